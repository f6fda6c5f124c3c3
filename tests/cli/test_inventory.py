"""Lists of sites as spreadsheets save them, labels, and selecting sites by labels."""

import csv
import json

import pytest

from tests.cli.commands.tidegate import in_process
from tests.support.certificates import Authority
from tidegate_cli.configuration.fleet import FleetFile
from tidegate_cli.configuration.loading import read_toml
from tidegate_cli.inventory.folder import Inventory
from tidegate_cli.inventory.labels import Selector
from tidegate_cli.inventory.lists import read_devices
from tidegate_cli.sites import SiteOffice
from tidegate_edge.configuration.desired import mistake_in
from tidegate_runtime.enrolment.signing import Statement
from tidegate_wire.errors import ConfigError

LABELS = {"a": {"region": "Nord-Süd", "link-type": "lte"}, "b": {"region": "west"}, "c": {}}


@pytest.fixture
def pki(tmp_path):
    directory = Authority(tmp_path / "pki").directory
    SiteOffice(directory).open(join="127.0.0.1:1", uplink="mqtts://127.0.0.1:2")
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
            "cp1252"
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
