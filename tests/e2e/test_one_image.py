"""Tests that machines join from one image with a reusable token, and that a site's edge can be replaced."""

import json
import os
import shutil
import subprocess
import sys
import tomllib
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path
from urllib.request import urlopen

import pytest
from paho.mqtt import publish

from tests.cli.commands.tidegate import in_process
from tests.e2e.cards import DATA, SETTINGS, boot, card, is_online, new_token, operate, run_edge
from tests.support.gateway import BRIDGES, Gateway
from tests.support.peers import require_peer
from tests.support.server import Machine
from tests.support.site import PATIENCE_S
from tests.support.tls_clients import ACCEPTED, CONNECT, heard
from tests.support.tmpfs import small_disk
from tests.support.waiting import wait_until
from tidegate_admin.fleet.sites.bridge_client import BridgeClient
from tidegate_admin.trust.ca.inventory import Inventory
from tidegate_edge.configuration.accounts import StoredAccounts
from tidegate_edge.configuration.stored import Stored
from tidegate_edge.event_log.recovery.backup import back_up
from tidegate_runtime.address import Address
from tidegate_runtime.enrolment.signing import new_key, pem
from tidegate_runtime.tls.identity import TlsIdentity, TlsTrust
from tidegate_wire.errors import RefusedError

pytestmark = [pytest.mark.slow, pytest.mark.timeout(300)]


@pytest.fixture(scope="module")
def gateway(tmp_path_factory):
    with Gateway(tmp_path_factory.mktemp("image")) as gateway:
        yield gateway.secure()


def states(gateway):
    return json.loads(operate(gateway, "site", "list", "--json").stdout)


def token_entry(gateway):
    return json.loads(operate(gateway, "site", "token", "list", "--json").stdout)[-1]


def needs_attention(gateway, words):
    wait_until(lambda: words in operate(gateway, "status", "--json", with_core=True).stdout, PATIENCE_S, words)


def is_admitted(gateway, root):
    files = (root / "var/lib/tidegate/edge/tls" / name for name in ("site.crt", "site.key", "authority.crt"))
    return heard(gateway.uplink, TlsIdentity(*files), CONNECT) == ACCEPTED


def test_copies_of_an_image_join_as_sites_that_the_folder_knows(gateway, tmp_path):
    token = new_token(gateway, "--uses", "2", "--label", "region=north")
    first, second, third = (card(tmp_path / one, token, "raspberrypi", f"00000000{one}") for one in ("a1", "b2", "c3"))
    assert [boot(first), boot(second)] == ["raspberrypi-a1", "raspberrypi-b2"]
    assert "is used up" in boot(third)
    assert [file.name for file in (first / "boot/firmware").iterdir()] == ["tidegate-join.log"]
    assert tomllib.loads((first / "etc/tidegate/edge.toml").read_text())["retain_available"] is True
    assert is_admitted(gateway, first)

    key = gateway.pki / "authority.key"
    key.rename(tmp_path / "key")  # the folder learns of sites even while the CA's key is off the server
    try:
        operate(gateway, "device", "add", "meter", "--label", "region=north", with_core=True)
    finally:
        (tmp_path / "key").rename(key)
    assert {"raspberrypi-a1", "raspberrypi-b2"} <= set(Inventory(gateway.pki).sites_with_accounts())
    assert token.rpartition(".")[2] not in (gateway.pki / "site-list.jsonl").read_text()

    operate(gateway, "site", "token", "revoke", token_entry(gateway)["id"])
    assert (token_entry(gateway)["state"], token_entry(gateway)["used"]) == ("revoked", 2)
    assert "is revoked" in boot(third)
    assert is_admitted(gateway, first)


@pytest.mark.parametrize("line", ["lisen=127.0.0.1:0", "proxy=127.0.0.1:1"])
def test_a_wrong_setting_is_reported_for_the_token_file(gateway, tmp_path, line):
    report = boot(card(tmp_path, f"{new_token(gateway)}\n{line}", "typo"))
    assert f"tidegate-token.txt: {line.partition('=')[0]}" in report
    assert "edge.toml" not in report


def test_two_bridges_agree_on_names_and_uses(gateway):
    secret = new_token(gateway, "--uses", "3").rpartition(".")[2]
    bridges = [Address.parse(gateway.address(f"{name}-join")) for name in BRIDGES]

    def ask(number):
        client = BridgeClient([bridges[number % 2]], TlsTrust(gateway.admin.authorities).client_context())
        key = pem(new_key().public_key()).decode()
        try:
            return client.ask({"ask": "claim", "secret": secret, "site": f"race-{number // 2}", "key": key})["site"]
        except RefusedError:
            return None

    with ThreadPoolExecutor(10) as pool:
        admitted = list(filter(None, pool.map(ask, range(10))))
    assert len(admitted) == len(set(admitted)) == 3


def test_a_token_takes_over_no_site(gateway, tmp_path):
    operate(gateway, "site", "add", "Before")
    operate(gateway, "site", "revoke", "revoked", "--force")
    token = new_token(gateway)
    operate(gateway, "site", "add", "after")
    operate(gateway, "pki", "issue", "by-hand", "--role", "edge")
    assert boot(card(tmp_path / "first", token, "joined")) == "joined"
    for name in ("before", "after", "revoked", "by-hand", "joined"):
        assert "belongs to a site" in boot(card(tmp_path / name, token, name))
    assert "can't be named" in boot(card(tmp_path / "core", token, "core-9"))
    assert token_entry(gateway)["sites"] == ["joined"]
    needs_attention(gateway, "these names belong to other sites")


@pytest.mark.parametrize(
    "step", ["tidegate_admin.trust.enrolment.steps_file", "tidegate_admin.install.first_boot._erase"]
)
def test_an_interrupted_join_is_completed_at_the_next_boot(gateway, tmp_path, monkeypatch, step):
    def cut_power(*_):
        raise SystemExit

    name = f"cut-{len(step)}"
    root = card(tmp_path, new_token(gateway, "--uses", "1"), name)
    with monkeypatch.context() as patch:
        patch.setattr(step, cut_power)
        with pytest.raises(SystemExit):
            boot(root)
    (root / "etc/hostname").write_text("renamed")
    assert (boot(root), token_entry(gateway)["used"], boot(root)) == (name, 1, None)
    assert is_admitted(gateway, root)


def save(root, token, host=None, serial=None):
    """Save a token on a card that has booted before, and perhaps give it another host name or board."""
    (root / "boot/firmware/tidegate-token").write_text(token)
    for name, text in (("etc/hostname", host), ("sys/firmware/devicetree/base/serial-number", serial)):
        if text is not None:
            (root / name).write_text(text)
    return root


def copy_of(root, target):
    shutil.copytree(root, target, symlinks=True)
    settings = target / "etc/tidegate/edge.toml"
    settings.write_text(settings.read_text().replace(str(root), str(target)))
    return target


def settings_of(root):
    return tomllib.loads((root / "etc/tidegate/edge.toml").read_text())


def key_of(root):
    return (root / DATA / "tls/site.key").read_bytes()


@pytest.fixture(scope="module")
def used_card(gateway, tmp_path_factory):
    """The card of the site `first`, with an account, a desired configuration and events."""
    token = new_token(gateway)
    root = card(tmp_path_factory.mktemp("first"), f"{token} --set default_stream=first", "first", "a1")
    (root / "first.token").write_text(token)
    assert boot(root) == "first"
    edge = run_edge(gateway, root)
    publish.single(
        "sensors/pump", "1", 1, hostname="127.0.0.1", port=Address.parse(edge.wait_ready(PATIENCE_S)["listen"]).port
    )
    (fleet := root / "fleet.toml").write_text("[sites.first.devices.pump]\nspeed = 3\n")
    # The account comes last, because the first password restarts the edge.
    for command in (("config", "apply", str(fleet), "--site", "first"), ("device", "add", "first/pump")):
        wait_until(lambda: is_online(gateway, "first"), PATIENCE_S, "the site is online, so a command waits for it")
        operate(gateway, *command, with_core=True)
    edge.kill()
    return root


@pytest.mark.parametrize(
    "machine",
    [
        ("renamed-copy", True, "renamed-copy", "b2"),
        ("copy-without-serial", True, "copy-without-serial", ""),
        ("raspberrypi-c9", True, "raspberrypi", "c9"),
        ("cloned-vm", True, "cloned-vm", None),
        ("one-time-copy", False, None, "d4"),
        ("moved-pi", False, "moved-pi", None),
    ],
)
def test_a_copied_card_becomes_a_new_site(gateway, used_card, tmp_path, machine):
    name, is_reusable, host, serial = machine
    token = new_token(gateway) if is_reusable else operate(gateway, "site", "add", name).stdout
    copy = save(copy_of(used_card, tmp_path / "copy"), token, host, serial)
    assert boot(copy) == name
    (aside,) = (copy / DATA).glob("copied-from-first-*")
    assert str(aside) in (copy / "boot/firmware/tidegate-join.log").read_text()
    assert set((copy / DATA).iterdir()) == {aside, copy / DATA / "tls"}, "all that an edge writes is put aside"
    kept, original = (back_up(one, tmp_path / f"{one.name}.db") for one in (aside, used_card / DATA))
    assert (kept.edge, kept.events) == ("first", original.events)
    assert not [file for file in copy.rglob("*") if file.is_file() and key_of(used_card) in file.read_bytes()]
    assert (settings_of(copy)["id"], "default_stream" in settings_of(copy)) == (name, False)
    assert is_admitted(gateway, copy)
    assert is_admitted(gateway, used_card)
    assert boot(save(copy, token)) == name


@pytest.mark.parametrize(
    "step",
    [
        "edge.put_aside",
        "copied_card.shutil.rmtree",
        "edge.replace_file",
        "edge.Notice",
        "installation.Installation.install",
    ],
)
def test_a_power_cut_does_not_mix_a_copy_with_the_first_site(gateway, used_card, tmp_path, monkeypatch, step):
    def cut_power(*_, **__):
        raise SystemExit

    name = f"copy-{len(step)}"
    copy = save(copy_of(used_card, tmp_path / "copy"), new_token(gateway, "--uses", "1"), name, "")
    with monkeypatch.context() as patch:
        patch.setattr(f"tidegate_admin.install.{step}", cut_power)
        with pytest.raises(SystemExit):
            boot(copy)
    assert (boot(copy), settings_of(copy)["id"], is_admitted(gateway, copy)) == (name, name, True)
    assert [file.parent.name[:17] for file in (copy / DATA).rglob("event-log.db")] == ["copied-from-first"]


def test_a_card_stays_its_site_unless_it_is_certainly_a_copy(gateway, used_card, tmp_path):
    root, token = copy_of(used_card, tmp_path / "card"), new_token(gateway)
    assert boot(save(root, f"{token} --set metered=true")) == "first"
    assert (settings_of(root)["metered"], token_entry(gateway)["used"]) == (True, 0)
    assert "is the edge first, not mixed-up" in boot(save(root, operate(gateway, "site", "add", "mixed-up").stdout))
    assert "to stay first, delete the token file" in boot(save(root, (root / "first.token").read_text(), "new-name"))
    assert "site replace first" in boot(save(root, token, host="first", serial="e5"))
    (root / DATA / "tls/machine.json").unlink()  # as on a card that has joined with an earlier version
    assert "to stay first, delete the token file" in boot(save(root, token, host="new-name"))
    assert boot(save(root, token, host="first")) == "first"
    assert (key_of(root), (root / DATA / "event-log.db").exists()) == (key_of(used_card), True)


def test_a_copy_that_is_refused_keeps_all_its_files(gateway, used_card, tmp_path):
    copy = save(copy_of(used_card, tmp_path / "copy"), new_token(gateway), "refused-copy", "f6")
    operate(gateway, "site", "token", "revoke", token_entry(gateway)["id"])
    assert "is revoked" in boot(copy)
    assert {one.name for one in (copy / DATA).iterdir()} == {one.name for one in (used_card / DATA).iterdir()}
    assert (key_of(copy), settings_of(copy)["id"]) == (key_of(used_card), "first")


@pytest.mark.parametrize("is_reusable", [True, False])
def test_a_copy_replaces_its_own_site_with_the_data_and_a_new_key(gateway, tmp_path, is_reusable):
    site = f"spare-{is_reusable:d}"
    used = new_token(gateway) if is_reusable else operate(gateway, "site", "add", site).stdout
    old = card(tmp_path / "old", used, site, "a1")
    boot(old)
    (old / DATA / "event-log.db").write_text("the backlog")
    spare = copy_of(old, tmp_path / "spare")
    refusal = f"site replace {site}" if is_reusable else f"a copy of the SD card of {site}"
    assert refusal in boot(save(spare, used, serial="b2"))
    one_time = operate(gateway, "site", "replace", site, with_core=True).stdout
    assert boot(save(spare, used if is_reusable else one_time)) == site
    assert (spare / DATA / "event-log.db").read_text() == "the backlog"
    assert key_of(spare) != key_of(old)
    assert is_admitted(gateway, spare)


@pytest.mark.parametrize("in_ram", ["card", "card/etc", "card/var", "data"])
def test_no_token_is_used_where_the_next_boot_would_lose_the_data(gateway, tmp_path, in_ram):
    token = f"{new_token(gateway)} --set data_dir={tmp_path}/data"
    with small_disk(tmp_path, 1 << 20) as ram:
        (tmp_path / in_ram).parent.mkdir(exist_ok=True)
        (tmp_path / in_ram).symlink_to(ram.path)
        root = card(tmp_path / "card", token, "in-ram")
        assert "at the next boot, because" in boot(root)
        assert (root / "boot/firmware/tidegate-token.txt").read_text("utf-8-sig").startswith(token)
        assert token_entry(gateway)["used"] == 0
        if in_ram == "data":
            assert boot(save(root, f"{token} --set allow_volatile_storage=true\n{SETTINGS}")) == "in-ram"


def test_a_root_in_a_temporary_folder_may_be_in_ram(gateway, tmp_path, monkeypatch):
    with small_disk(tmp_path, 1 << 20) as ram:
        monkeypatch.setattr("tempfile.tempdir", str(ram.path))
        assert boot(card(ram.path / "trial", new_token(gateway), "trial")) == "trial"


@pytest.mark.peer("faketime")
@pytest.mark.parametrize("year", [1970, 2060])
def test_a_machine_joins_with_a_wrong_clock(gateway, tmp_path, year):
    root = card(tmp_path, new_token(gateway), f"in-{year}")
    command = [sys.executable, "-m", "tidegate", "edge", "join", "--first-boot", "--root", str(root)]
    environment = os.environ | {"FAKETIME_DONT_FAKE_MONOTONIC": "1"}
    subprocess.run([require_peer("faketime"), f"{year}-01-02", *command], check=True, env=environment, timeout=120)
    assert is_admitted(gateway, root)


def test_a_site_waits_for_approval(gateway, tmp_path):
    token = new_token(gateway, "--approve", "--label", "batch=2")
    good, bad = card(tmp_path / "good", token, "good"), card(tmp_path / "bad", token, "bad")
    assert ("waits for approval" in boot(good), "waits for approval" in boot(bad)) == (True, True)
    assert (states(gateway)["good"], "good" in Inventory(gateway.pki).sites()) == ("waiting", False)
    needs_attention(gateway, "These sites wait for approval: bad, good.")
    with urlopen(f"http://{gateway.part('bridge').wait_ready()['metrics']}/metrics") as metrics:
        assert b'tidegate_bridge_machines_waiting{reason="approval"} 2.0' in metrics.read()
    operate(gateway, "site", "revoke", "bad")
    operate(gateway, "site", "approve", "bad", exit_code=2)
    operate(gateway, "site", "approve", "--all")
    assert (boot(good), "was revoked" in boot(bad)) == ("good", True)
    assert Inventory(gateway.pki).sites()["good"] == {"batch": "2"}


def test_a_revoked_token_admits_no_waiting_machine_and_frees_its_name(gateway, tmp_path):
    leaked = new_token(gateway, "--approve", "--label", "batch=3")
    early, ours, stray = (card(tmp_path / name, leaked, name) for name in ("early", "ours", "stray"))
    assert all("waits for approval" in boot(one) for one in (early, ours, stray))
    operate(gateway, "site", "approve", "early")
    assert "ours, stray asked to join" in operate(gateway, "site", "token", "revoke", leaked).stderr
    assert [states(gateway)[name] for name in ("early", "ours", "stray")] == ["joined", "rejected", "rejected"]
    assert "token that is now revoked" in operate(gateway, "site", "approve", "stray", exit_code=2).stderr
    assert "token that is now revoked" in operate(gateway, "site", "approve", "--all").stderr
    assert (boot(early), "is revoked" in boot(ours), token_entry(gateway)["sites"]) == ("early", True, ["early"])

    token = new_token(gateway, "--approve", "--label", "batch=4")
    (ours / "boot/firmware/tidegate-token.txt").write_text(f"{token}\n{SETTINGS}")
    namesake = card(tmp_path / "namesake", token, "stray")
    assert all("waits for approval" in boot(one) for one in (ours, namesake))
    operate(gateway, "site", "approve", "--all")
    assert (boot(ours), boot(namesake), "is revoked" in boot(stray)) == ("ours", "stray", True)
    assert [Inventory(gateway.pki).sites()[name] for name in ("ours", "stray")] == [{"batch": "4"}] * 2


def test_a_fresh_card_gets_everything_back_and_the_old_one_stays_out(gateway, tmp_path, monkeypatch):
    token = new_token(gateway, "--uses", "1", "--label", "link=lte")
    old, new = card(tmp_path / "old", token, "mill"), card(tmp_path / "new", token, "mill")
    boot(old)
    edge = run_edge(gateway, old)
    operate(gateway, "device", "add", "mill/pump", with_core=True)
    (fleet := tmp_path / "fleet.toml").write_text("[sites.mill.devices.pump]\nspeed = 3\n")
    operate(gateway, "config", "apply", str(fleet), "--site", "mill", "--no-wait", with_core=True)
    edge.wait_for_log("settings.applied", PATIENCE_S)
    edge.kill()
    assert "site replace mill" in boot(new)

    async def after_a_month(*_):
        return []

    monkeypatch.setattr("tidegate.Gateway.history", after_a_month)
    one_time = operate(gateway, "site", "replace", "mill", with_core=True).stdout
    assert boot(new) == "mill"
    data = new / "var/lib/tidegate/edge"
    assert StoredAccounts.read(data).access.requires_login, "before the edge has ever run"
    edge = run_edge(gateway, new)
    edge.wait_for_log("settings.applied", PATIENCE_S)
    edge.wait_for_log("accounts.applied", PATIENCE_S)
    edge.kill()
    assert StoredAccounts.read(data).accounts == Inventory(gateway.pki).accounts("mill")
    assert Stored.read(data / "wanted-settings.json").kept.devices == {"pump": {"speed": 3}}
    assert (Inventory(gateway.pki).sites()["mill"], is_admitted(gateway, old)) == ({"link": "lte"}, False)
    assert "another machine" in boot(card(tmp_path / "third", one_time, "other"))
    assert "belongs to a site" in boot(card(tmp_path / "fourth", token, "mill"))


def test_a_replacement_needs_the_sites_own_token_and_its_approval(gateway, tmp_path):
    own, other = new_token(gateway, "--approve"), new_token(gateway)
    old, new = card(tmp_path / "old", own, "weir"), card(tmp_path / "new", own, "weir")
    boot(old)
    operate(gateway, "site", "approve", "weir")
    assert boot(old) == "weir"
    assert "weir and approve it" in operate(gateway, "site", "replace", "weir", with_core=True).stderr
    assert "has not joined with this token" in boot(card(tmp_path / "stranger", other, "weir"))
    assert "site approve" in boot(new)
    assert states(gateway)["weir"] == "waiting"
    operate(gateway, "site", "approve", "weir")
    assert (boot(new), states(gateway)["weir"]) == ("weir", "joined")
    assert (is_admitted(gateway, new), is_admitted(gateway, old)) == (True, False)


@pytest.mark.parametrize("way", ["add", "replace"])
def test_a_password_that_is_newer_than_the_token_keeps_anonymous_devices_out(gateway, tmp_path, way):
    def requires_login(root, token):
        assert boot(card(root, token, site)) == site
        return StoredAccounts.read(root / "var/lib/tidegate/edge").access.requires_login

    site = f"late-{way}"
    token = new_token(gateway) if way == "replace" else operate(gateway, "site", "add", site).stdout
    if way == "replace":
        assert not requires_login(tmp_path / "old", token)
        operate(gateway, "site", "replace", site, with_core=True)
    done = operate(gateway, "device", "add", f"{site}/pump", "--wait", "0", with_core=True)
    assert f"{site}: queued" in done.stderr
    assert requires_login(tmp_path / "new", token)
    operate(gateway, "site", "remove", site, "--yes")
    assert not requires_login(tmp_path / "unrelated", operate(gateway, "site", "add", site).stdout)


def test_changes_for_a_revoked_site_are_not_called_queued(gateway, tmp_path):
    operate(gateway, "site", "add", "gone")
    operate(gateway, "site", "revoke", "gone")
    assert "gone: revoked: " in operate(gateway, "device", "add", "gone/pump", with_core=True).stderr
    (fleet := tmp_path / "fleet.toml").write_text("[sites.gone]\nmetered = true\n")
    for _ in range(2):
        done = operate(gateway, "config", "apply", str(fleet), "--site", "gone", with_core=True, exit_code=3)
        assert "gone: revoked: " in done.stdout


def test_a_mounted_card_gets_its_own_paths_and_an_image_gets_no_key(gateway, tmp_path):
    def files_of(root):
        return {str(path.relative_to(root)) for path in root.rglob("*") if path.is_file() or path.is_symlink()}

    image, single, units = tmp_path / "image", tmp_path / "single", "etc/systemd/system"
    (image / "boot").mkdir(parents=True)
    shutil.copytree(image, single)
    token = new_token(gateway)
    assert in_process("edge", "join", token, "--root", str(image), "--set", "metered=true").exit_code == 0
    join_unit = {f"{units}/tidegate-join.service", f"{units}/multi-user.target.wants/tidegate-join.service"}
    assert files_of(image) == {"etc/tidegate/edge.toml", "etc/tidegate/tidegate-token", *join_unit}
    one_time = gateway.registry.token("single", hosts=[], hours=1)
    assert in_process("edge", "join", one_time, "--root", str(single)).exit_code == 0
    link = single / units / "multi-user.target.wants/tidegate-edge.service"
    assert link.readlink() == Path("/", units, link.name)
    texts = [path.read_text() for root in (image, single) for path in root.glob("etc/**/*") if path.is_file()]
    assert [text for text in texts if str(tmp_path) in text or sys.prefix in text] == []
    assert is_admitted(gateway, single)
    assert "all copies of it would share" in in_process("edge", "join", token, "--root", str(single)).stderr


def test_a_reader_and_a_machine_never_share_a_name(tmp_path):
    with Machine(tmp_path / "server") as server:
        server.must(*server.server_install())
        token = server.must("site", "token", "--approve").stdout.strip()
        add_reader = ("reader", "add", "--stream", "events", "--output", tmp_path / "reader.properties")
        assert "waits for approval" in boot(card(tmp_path / "first", token, "mill"))
        assert "belongs to a site" in server.run(*add_reader, "mill").stderr
        server.must(*add_reader, "grafana")
        assert "or to a reader" in boot(card(tmp_path / "second", token, "grafana"))


@pytest.mark.long
def test_an_image_outlives_a_restore_and_a_ca_rotation_but_not_a_stolen_ca(tmp_path):
    with Machine(tmp_path / "lost") as lost, Machine(tmp_path / "server") as server, Machine(tmp_path / "site") as site:
        lost.must(*lost.server_install())
        token = lost.must("site", "token", "--label", "batch=1").stdout.strip()
        (backups := tmp_path / "backups").mkdir()
        lost.must("server", "backup", backups)
        site.etc.mkdir(parents=True)
        (site.root / "etc/hostname").write_text("Mill.example.com\n")
        site.must(*site.edge_join(token))
        lost.kill()
        lost.root.rename(tmp_path / "gone")
        server.must("server", "restore", backups)
        wait_until(
            lambda: "mill  batch=1" in server.must("site", "list").stdout, PATIENCE_S, "the site is listed again"
        )
        assert "belongs to a site" in boot(card(tmp_path / "second", token, "mill"))

        server.must("pki", "rotate")
        server.must("pki", "rotate", "--retire", "--yes")
        assert boot(card(tmp_path / "late", token, "late")) == "late"
        server.must("pki", "rotate", "--stolen", "--yes")
        assert "is revoked" in boot(card(tmp_path / "thief", token, "thief"))
        wait_until(lambda: server.run("site", "logs", "mill", "--wait=5").returncode == 0, PATIENCE_S, "it is back")
