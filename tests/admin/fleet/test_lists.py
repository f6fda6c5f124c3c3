"""Lists of sites as spreadsheets save them, labels, and selecting sites by labels."""

import csv
import json

import pytest

from tests.cli.commands.tidegate import in_process
from tests.support.certificates import Authority
from tidegate_admin.fleet.configuration.fleet import FleetFile
from tidegate_admin.fleet.sites.labels import Selector
from tidegate_admin.fleet.sites.lists import read_devices
from tidegate_admin.fleet.sites.registry import SiteRegistry
from tidegate_admin.settings.loading import read_toml
from tidegate_admin.trust.ca.authority import issue
from tidegate_admin.trust.ca.inventory import Inventory
from tidegate_edge.configuration.desired import mistake_in
from tidegate_runtime.csv_tables import csv_text
from tidegate_runtime.enrolment.signing import Statement
from tidegate_runtime.tls.identity import read_certificate
from tidegate_wire import fleet_size
from tidegate_wire.errors import ConfigError
from tidegate_wire.uplink.device_accounts import Account

LABELS = {"a": {"region": "Nord-Süd", "link-type": "lte"}, "b": {"region": "west"}, "c": {}}


@pytest.fixture
def pki(tmp_path):
    directory = Authority(tmp_path / "pki").directory
    SiteRegistry(directory).open(join="127.0.0.1:1", uplink="mqtts://127.0.0.1:2")
    return directory


def add(pki, content, *options):
    (file := pki.parent / "sites.csv").write_bytes(content.encode() if isinstance(content, str) else content)
    return in_process("site", "add", "--from", str(file), "--dir", str(pki), *options)


def tokens_in(result):
    assert result.exit_code == 0, result.output
    rows = csv.DictReader(result.stdout.splitlines())
    return {row["site"]: Statement.unverified(row["command"].split()[-1]) for row in rows}


@pytest.mark.parametrize(
    "content",
    [
        "site,region,link-type\na,Nord-Süd,lte\nb,west\nc\n",
        "Site (all);;\r\n;;\r\nSite name;Region;Link type\r\n a ;Nord-Süd;lte\r\nb;west;\r\nc;;\r\nTotal;3;\r\n".encode(
            "utf-8-sig"
        ),
        "#\tRegion\tSITE\tLink_Type\n1\tNord-Süd\ta\tlte\n2\twest\tb\t\n3\t\tc\t\n2\twest\tb\t\n".encode("utf-16"),
        ",site,region,link type\n0,a,Nord-Süd,lte\n1,b,west,\n2,c,,\n",
        '\ufeffname,labels\na,"region=Nord-Süd, link type=lte"\nb,region=west\nname,labels\nc,\n',
    ],
    ids=["plain", "excel", "unicode text", "row numbers", "one column"],
)
def test_a_list_is_read_as_it_was_saved(pki, content):
    assert {name: token.name for name, token in tokens_in(add(pki, content)).items()} == {name: name for name in LABELS}
    assert Inventory(pki).sites() == LABELS


@pytest.mark.parametrize(
    ("content", "reason"),
    [
        ("a\nb\n", "no row names the column `site`"),
        ("site\n", "names no site"),
        ("site\ngood\nplant 7\n../x\n", ":4: '../x' can't be"),
        ("site,region\ngood,n\n,s\n", ":3: the row has no site name"),
        ("site,region\ngood,n\nb,s,t\n", ":3: the row has a cell without a heading"),
        ("site,region\ngood,n\ngood,s\n", ":3: good is also in line 2"),
        ("site\ngood\nGOOD\n", ":3: GOOD is also in line 2"),
        ("site,Link type,link_type\ngood,a,b\n", ":1: two columns stand for the label link-type"),
        ("site,host\ngood,\nb,no_host!\n", ":3: "),
        ("site\ngood\nAdmin\n", ":3: a site can't be named Admin"),
        ("site\ngood\ncore-2\n", ":3: a site can't be named core-2"),
    ],
)
def test_a_mistake_is_named_with_its_line_and_adds_no_site(pki, content, reason):
    result = add(pki, content)
    assert (result.exit_code, result.stdout) == (2, "")
    assert reason in result.stderr
    assert Inventory(pki).sites() == {}


@pytest.mark.parametrize(
    ("row", "reason"),
    [
        ("a,pump,wet\xa0cold,x", "invisible character"),
        ("a,pump,wet,x,y", "without a heading"),
        ("a,fan,other,x", "also in an earlier line"),
        ("aa,pump,wet,x", "did you mean a"),
    ],
)
def test_a_doubtful_row_of_devices_is_refused(tmp_path, row, reason):
    (file := tmp_path / "devices.csv").write_text(f"site,device,password,publish\na,fan,dry,x\n{row}\n")
    with pytest.raises(ConfigError, match=f":3: .*{reason}"):
        read_devices(file, ["a"], lambda _name, _row: None, hint="")


POLISH = "site;device;password;deny\r\na;pump;Zażółć;hala/piec-łukowy/#\r\n"


@pytest.mark.parametrize(
    ("saved_as", "named"),
    [("cp1250", "windows-1250"), ("cp852", "cp852"), ("utf-8", "UTF-8"), ("utf-8-sig", "cp1250"), ("utf-16", "cp1250")],
)
def test_a_password_and_a_denied_topic_keep_their_letters(tmp_path, saved_as, named):
    (file := tmp_path / "devices.csv").write_bytes(POLISH.encode(saved_as))
    pump = read_devices(file, ["a"], lambda _name, _row: None, hint="", encoding=named)[0]["a", "pump"]
    assert (pump.password, pump.filters["deny"]) == ("Zażółć", ("hala/piec-łukowy/#",))


@pytest.mark.parametrize(
    ("content", "named", "reason"),
    [
        (POLISH.encode("cp1250"), {}, ":2: is not UTF-8"),
        (POLISH.encode("utf-8-sig") + "a;fan;łódź;\r\n".encode("cp1250"), {"encoding": "cp1250"}, ":3: is not UTF-8"),
        ("subscribe,site,device,password\r#,a,pump,łódź\r".encode("cp1250"), {}, ":2: is not UTF-8"),
        ("site,device,password\na,pump,Ťuk\n".encode("cp1250"), {"encoding": "cp1252"}, ":2: is not cp1252"),
        (POLISH.encode("cp1250"), {"encoding": "ANSI"}, "'ANSI' is not a known text encoding"),
        (POLISH.encode("cp1250"), {"encoding": "base64"}, "'base64' is not a known text encoding"),
    ],
)
def test_an_encoding_is_never_guessed(tmp_path, content, named, reason):
    (file := tmp_path / "devices.csv").write_bytes(content)
    with pytest.raises(ConfigError, match=reason) as caught:
        read_devices(file, ["a"], lambda _name, _row: None, hint="", **named)
    assert "cp1250" in caught.value.hint


def test_a_site_does_not_take_the_name_of_a_certificate_with_another_role(pki):
    issue(pki, "north", days=1, role="bridge")
    issue(pki, "bridge-9", days=1, role="edge")
    assert "the gateway's bridge certificate" in add(pki, "site\nnorth\n").stderr
    assert tokens_in(add(pki, "site\nbridge-9\nsouth\n", "--renew")).keys() == {"bridge-9", "south"}
    with pytest.raises(ConfigError, match="belongs to a site"):
        issue(pki, "south", days=1, role="admin")


@pytest.mark.parametrize(("between", "within"), [(",", ";"), (";", ","), ("\t", ";")])
def test_the_header_decides_which_separator_a_list_has(pki, between, within):
    rows = "".join(f"p{n}{between}10.0.0.{n}{within}p{n}.local\n" for n in range(9))
    assert list(tokens_in(add(pki, f"site{between}host\n{rows}"))["p1"].hosts) == ["10.0.0.1", "p1.local"]


def devices_in(tmp_path, headings, *cells, device="fan"):
    with (file := tmp_path / "devices.csv").open("w") as stream:
        csv.writer(stream).writerows([["site", "device", *headings], ["a", device, *cells]])
    return read_devices(file, ["a"], lambda _name, _row: None, hint="")[0]


@pytest.mark.parametrize(
    ("cell", "filters"),
    [
        ("sensors/%u/# alarms/fans", ("sensors/%u/#", "alarms/fans")),
        ("sensors/a, sensors/b", ("sensors/a", "sensors/b")),
        ("a/b\nc/d", ("a/b", "c/d")),
        ('"a/*"', ("a/*",)),
        ('"z/Front door/set"', ("z/Front door/set",)),
        ("'z/Bob's door; left/set' a/b", ("z/Bob's door; left/set", "a/b")),
    ],
)
def test_topic_filters_are_split_where_that_is_certain(tmp_path, cell, filters):
    assert devices_in(tmp_path, ["deny"], cell)["a", "fan"].filters == {"deny": filters}


@pytest.mark.parametrize(
    ("headings", "cells"),
    [
        (["deny"], ["z/Front door/set"]),
        (["publish"], ["z/Front door/#"]),
        (["publish"], ["room/living room/#"]),
        (["publish"], ["hall/pump #"]),
        (["password", "deny"], ["z/#"]),
        (["deny"], ["z/Front\xa0door"]),
        (["deny"], ["z/left,right/set"]),
        (["deny"], ["z/left;right/set"]),
        (["deny"], ["\u201cz/door\u201d"]),
        (["deny"], ["z/door'"]),
        *((["deny"], [cell]) for cell in ("z/*", "z/a|z/b", "[z/a]", "z/%U", "z/${user}", "z/a\u200b")),
        (["note", "deny"], ["z/#"]),
        (["Disabled"], ["TRUE"]),
        (["Publish topics"], ["meters"]),
        (["Publish (denied)"], ["meters"]),
        (["Pubilsh"], ["meters"]),
        (["Verboten"], ["meters/1"]),
        (["deny", "Deny"], ["a", "b"]),
        (["", "deny"], ["meters/1", "b"]),
        ([], ["meters/#"]),
    ],
)
def test_a_row_that_leaves_rights_in_doubt_is_refused(tmp_path, headings, cells):
    with pytest.raises(ConfigError, match=r"devices.csv:2: "):
        devices_in(tmp_path, headings, *cells)


@pytest.mark.parametrize("column", ["publish", "deny"])
def test_an_empty_cell_does_not_lift_an_accounts_limits(tmp_path, column):
    row = devices_in(tmp_path, [column], "")["a", "fan"]
    assert row.applied_to(Account(subscribe=("a",))) == Account(subscribe=("a",))
    with pytest.raises(ConfigError, match="would lift"):
        row.applied_to(Account(**{column: ("a",)}))


def test_columns_that_are_not_about_rights_are_ignored(tmp_path):
    headings = ["Room", "Installed", "Manual", "Notes", "Serial"]
    assert devices_in(tmp_path, headings, "Hall 1/2", "12/05/2024", "https://example.com/fan", "hot/cold", "n/a")


@pytest.mark.parametrize("name", ["=cmd()", "-1", "@a", "'=a", "a;=cmd()", 'a;"=cmd()', "it's"])
def test_a_name_is_no_formula_in_a_written_list_and_is_read_back(tmp_path, name):
    text = csv_text([("site", "device"), ("a", name)])
    for separator in ",;":
        cells = [cell for row in csv.reader(text.splitlines(), delimiter=separator) for cell in row]
        assert not any(cell.startswith(("=", "-", "@")) for cell in cells)
    (file := tmp_path / "passwords.csv").write_text(text)
    assert read_devices(file, ["a"], lambda _name, _row: None, hint="")[0].keys() == {("a", name)}


def test_a_second_run_updates_labels_and_makes_tokens_only_for_new_sites(pki):
    assert tokens_in(add(pki, "site,host,x,y\na,10.0.0.1 a.example,1,2\n", "--label", "z=3"))["a"].hosts
    assert tokens_in(add(pki, "site,x,y\na,,5\nb,1,\n")).keys() == {"b"}
    assert Inventory(pki).sites() == {"a": {"y": "5", "z": "3"}, "b": {"x": "1"}}
    assert tokens_in(add(pki, "site\na\nb\n", "--renew")).keys() == {"a", "b"}


def test_labels_are_changed_by_name_and_by_selection(pki):
    def label(*words):
        result = in_process("site", "label", *words, "--json", "--dir", str(pki))
        return json.loads(result.stdout) if result.exit_code == 0 else result.stderr

    add(pki, "site,region\nplant-1,north\nplant-2,south\n")
    assert label("--label", "region=NORTH", "team=arctic", "region=") == {"plant-1": {"team": "arctic"}}
    assert "did you mean plant-2?" in label("plnt-2", "a=b")
    assert "name the sites" in label("a=b")
    assert label() == {"plant-1": {"team": "arctic"}, "plant-2": {"region": "south"}}
    (pki / "labels.json").write_text('{"format": 1, "sites": {"plant-1": 7}}')
    assert "labels.json can't be used" in label()


def test_a_selector_needs_every_key_and_one_of_its_values():
    assert Selector.parse(["region=west", "Region=nord-süd"]).select(LABELS) == ["a", "b"]
    assert Selector.parse(["region=west", "region=nord-süd", "link type=lte"]).select(LABELS) == ["a"]
    assert Selector.parse(["region="]).select(LABELS) == ["c"]
    for text, reason in (
        ("regon=west", "did you mean region"),
        ("region=wset", "did you mean west"),
        ("west", "not a"),
    ):
        with pytest.raises(ConfigError, match=reason):
            Selector.parse([text]).select(LABELS)


def test_desired_configuration_selects_by_labels_and_refuses_a_folder_without_them(tmp_path):
    def fleet(labels, sites=LABELS):
        (tmp_path / "fleet.toml").write_text(f"[groups.g]\nlabels = {labels}\nmetered = true")
        return FleetFile(read_toml(tmp_path / "fleet.toml"), mistake_in, lambda: sites)

    file = fleet('{region = ["west", "east"]}')
    assert [file.document(site).settings for site in "ab"] == [{}, {"metered": True}]
    assert file.choose(["c"], [], ["g"]) == ["b"]
    assert file.choose(["c"], [], [], ["link-type=lte"]) == ["a"]
    for labels, sites in (('{region = "west"}', {}), ('"west"', LABELS), ("{}", LABELS), ("{region = []}", LABELS)):
        with pytest.raises(ConfigError, match=r":2: groups.g.labels"):
            fleet(labels, sites)


def test_a_list_of_devices_is_read_as_a_spreadsheet_saves_it_and_whole_or_not_at_all(tmp_path):
    registry, file = SiteRegistry(Authority(tmp_path / "pki").directory), tmp_path / "devices.csv"
    registry.open(join="127.0.0.1:1", uplink="mqtts://127.0.0.1:1")
    registry.token("plant-7", hosts=[], hours=1)
    text = "Geräte, 2026\r\n\r\nRoom;Device ID;SITE\r\n1;boiler;Plant-7\r\n;;\r\n2; 007 ;PLANT-7\r\n"
    file.write_bytes(f"{text}3;fan;plant-9\r\n4;../fan;plant-7".encode())
    with pytest.raises(ConfigError, match=r"(?s):7: 'plant-9' is not a known site.*:8: '../fan' can't be"):
        registry.issue_devices(file, days=1, renew=False)
    file.write_bytes(f"{text}Total;2;".encode("utf-16"))
    issued = registry.issue_devices(file, days=1, renew=False)
    assert {read_certificate(path).full_name for path in issued if issued[path]} == {"plant-7/boiler", "plant-7/007"}
    assert not any(registry.issue_devices(file, days=1, renew=False).values())
    with pytest.raises(ConfigError, match="has no record of plnat-7"):
        registry.revoke("plnat-7", remove=False, force=False)


def test_sites_beyond_the_limit_are_refused_and_none_of_them_is_added(pki, monkeypatch):
    monkeypatch.setattr(fleet_size, "SITES_MAX", 3)
    assert list(tokens_in(add(pki, "site\na\nb\n"))) == ["a", "b"]
    refused = add(pki, "site\nb\nc\nd\n")
    assert refused.exit_code != 0
    assert "2 sites can't be added, because a gateway can have at most 3 sites, and this one has 2" in refused.stderr
    assert "tidegate site remove" in refused.stderr
    assert list(Inventory(pki).sites()) == ["a", "b"]
    exit_codes = [in_process("site", "add", name, "--dir", str(pki)).exit_code for name in ("c", "d", "a")]
    assert exit_codes == [0, refused.exit_code, 0]
