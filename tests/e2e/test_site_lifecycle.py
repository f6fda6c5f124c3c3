"""Tests with real services what a site keeps when it is replaced, added again or renamed."""

import json
import socket
import tomllib
from contextlib import ExitStack

import pytest
from paho.mqtt import publish

from tests.support.server import PATIENCE_S, Machine
from tests.support.tls_clients import ACCEPTED, CONNECT, heard
from tests.support.waiting import wait_until
from tidegate_admin.fleet.accounts.password_file import set_password
from tidegate_admin.install.edge import join_site
from tidegate_admin.install.installation import Installation
from tidegate_admin.trust.ca.inventory import Inventory
from tidegate_edge import last_backlog
from tidegate_edge.settings import EdgeSettings
from tidegate_runtime.tls.identity import TlsIdentity
from tidegate_wire.errors import RefusedError

pytestmark = [pytest.mark.slow, pytest.mark.timeout(900)]


@pytest.fixture(scope="module")
def server(tmp_path_factory):
    with Machine(tmp_path_factory.mktemp("lifecycle")) as server:
        server.must(*server.server_install())
        yield server


@pytest.fixture
def machine(tmp_path):
    with ExitStack() as stack:
        yield lambda name: stack.enter_context(Machine(tmp_path / name))


def join(root, token, **given):
    """Join without starting the edge. Return its settings, and what the command says."""
    notices, installation = [], Installation("edge", EdgeSettings, root)
    join_site(installation, token, {"metrics_listen": "127.0.0.1:0", **given}, notify=notices.append)
    return tomllib.loads(installation.config.read_text()), " ".join(one.text for one in notices)


def replace(server, site, *options):
    done = server.must("site", "replace", site, *options)
    return done.stdout.split()[-1], done.stderr


def is_admitted(server, site):
    files = (site.root / "var/lib/tidegate/edge/tls" / name for name in ("site.crt", "site.key", "authority.crt"))
    return heard(f"localhost:{server.ports['uplink']}", TlsIdentity(*files), CONNECT) == ACCEPTED


def route_flow(site, stream):
    site.etc.mkdir(parents=True)
    (site.etc / "edge.toml").write_text(f'streams = [{{name = "{stream}", topics = ["flow"]}}]\n')


def send(site, *payloads, **options):
    publish.multiple([("flow", one, 1) for one in payloads], "127.0.0.1", site.ports["devices"], "pump", **options)


def stored(server, stream, count):
    """Wait for this many events, and return their payloads and sites."""
    lines = server.must("tail", stream, "--from", "earliest", "--count", count, "--json").stdout.splitlines()
    return sorted((one["payload"], one["edge"]) for one in map(json.loads, lines))


def test_each_replacement_gets_the_join_options(server, tmp_path):
    token = server.token("mill")
    join(tmp_path / "first", token, listen="127.0.0.2:0", default_stream="mistake", metered="true")
    join(tmp_path / "first", token, default_stream="mill")
    token, shown = replace(server, "mill")
    assert '"default_stream": "mill"' in shown
    second, _ = join(tmp_path / "second", token, metered="", keepalive_s="77")
    assert (second["listen"], second["default_stream"], "metered" in second) == ("127.0.0.2:0", "mill", False)

    third, _ = join(tmp_path / "third", replace(server, "mill")[0])
    assert (third["default_stream"], third["keepalive_s"], "metered" in third) == ("mill", 77, False)
    fourth, _ = join(tmp_path / "fourth", replace(server, "mill", "--fresh")[0], listen="127.0.0.1:0")
    assert "default_stream" not in fourth


def test_a_replacement_with_the_reusable_token_gets_the_join_options(server, tmp_path):
    token = server.must("site", "token").stdout.split()[-1]
    for name in ("old", "new"):
        (tmp_path / name / "etc").mkdir(parents=True)
        (tmp_path / name / "etc/hostname").write_text("lock\n")
    join(tmp_path / "old", token, listen="127.0.0.2:0", keepalive_s="77")
    replace(server, "lock")
    assert join(tmp_path / "new", token)[0]["keepalive_s"] == 77


def test_site_remove_asks_unless_the_site_reports_an_empty_backlog(server, machine):
    def state():
        return json.loads(server.must("site", "list", "--json").stdout)["pier"]

    def is_offline():
        sites = json.loads(server.run("status", "--json").stdout)["sites"]
        return [one["state"] for one in sites if one["name"] == "pier"] == ["offline"]

    def refusal(*words):
        done = server.run("site", *words, "pier")
        assert (done.returncode, "add --yes" in done.stderr, state()) == (2, True, "joined"), done.stderr
        return done.stderr

    site = machine("site")
    route_flow(site, "pier")
    site.must(*site.edge_join(server.token("pier")))
    settings = (site.etc / "edge.toml").read_text()
    site.must("edge", "install", "--set=uplink=mqtts://127.0.0.1:1")
    send(site, "a", "b")
    wait_until(is_offline, PATIENCE_S, "the site is offline")
    assert "its backlog is unknown, because it is offline" in refusal("remove")
    (site.etc / "edge.toml").write_text(settings)
    site.must("edge", "install", "--set=uplink_linger_ms=3600000")
    stored(server, "pier", 2)
    send(site, "c")
    assert "events that it has not sent: 1" in refusal("remove")
    assert "events that it has not sent: 1" in refusal("replace")
    site.must("edge", "install", "--set=uplink_linger_ms=")
    stored(server, "pier", 3)
    server.must("site", "remove", "pier")
    assert state() == "removed"


def test_edge_install_stops_a_topic_with_readings_only_if_that_is_meant(server, machine):
    site = machine("site")
    route_flow(site, "ford")
    site.must(*site.edge_join(server.token("ford")))
    send(site, "a")
    site.must("edge", "install")
    settings, typo = (site.etc / "edge.toml").read_text(), "--set=forward=flwo"
    refused = site.run("edge", "install", typo)
    assert (refused.returncode, "forward does not match flow" in refused.stderr) == (4, True), refused.stderr
    assert (site.etc / "edge.toml").read_text() == settings
    send(site, "b")
    site.must("edge", "install", typo, "--may-stop-readings")
    send(site, "meant to be dropped")
    site.must("edge", "install", "--set=forward=")
    send(site, "c")
    assert [payload for payload, _ in stored(server, "ford", 3)] == ["a", "b", "c"]
    site.must("edge", "install", typo, "--set=local=flow")


def test_a_replacement_needs_the_inherited_ports_and_not_the_default_ones(server, tmp_path, monkeypatch):
    join(tmp_path / "old", server.token("dam"), listen="127.0.0.2:0", metrics_listen="127.0.0.3:0")
    token, new = replace(server, "dam")[0], Installation("edge", EdgeSettings, tmp_path / "new")
    with socket.create_server(("127.0.0.1", 0)) as other_program:
        taken = f"127.0.0.1:{other_program.getsockname()[1]}"
        monkeypatch.setattr("tidegate_admin.install.edge._METRICS_LISTEN", taken)
        with pytest.raises(RefusedError, match="the token still works"):
            join_site(new, token, {"listen": taken})
        join_site(new, token, {})
    settings = tomllib.loads(new.config.read_text())
    assert (settings["listen"], settings["metrics_listen"]) == ("127.0.0.2:0", "127.0.0.3:0")


def test_a_replacement_opens_no_listener_without_the_old_password_file(server, tmp_path):
    set_password(file := tmp_path / "passwords", "pump", "wet")
    own = {"listen": "127.0.0.1:0"}
    join(tmp_path / "old", server.token("dam"), password_file=str(file), listen_ws="127.0.0.2:0", **own)
    token, shown = replace(server, "dam")
    settings, said = join(tmp_path / "new", token, **own)
    assert ("password_file" in shown, "listen_ws, password_file" in said) == (True, True)
    assert not settings.keys() & {"listen_ws", "password_file"}


@pytest.mark.long
def test_a_second_token_revokes_the_first_edge_only_once_that_has_stopped(server, machine):
    old, new = machine("old"), machine("new")
    route_flow(old, "quay")
    old.must(*old.edge_join(server.token("quay")))
    again = server.must("site", "add", "quay")
    assert "site replace" in again.stderr
    new.run(*new.edge_join(again.stdout.split()[-1]))  # its first event may have to wait for its turn
    wait_until(lambda: "uplink.twin" in (new.root / "tidegate-edge.log").read_text(), PATIENCE_S, "the duplicate id")
    assert is_admitted(server, old)

    old.must("edge", "install", "--set=uplink=mqtts://127.0.0.1:1")
    send(old, "late")
    new.must("edge", "uninstall")
    server.must("bridge", "install")  # both would remember the duplicate id for five minutes
    new.must("edge", "install")
    log = server.root / "tidegate-bridge.log"
    wait_until(lambda: "earlier_certificates_revoked" in log.read_text(), PATIENCE_S, "the revocation")
    wait_until(lambda: not is_admitted(server, old), PATIENCE_S, "the old edge is rejected")
    assert is_admitted(server, new)
    assert json.loads(server.must("site", "list", "--json").stdout)["quay"] == "joined"

    new.kill()
    old.must(*old.edge_join(server.token("quay")))
    assert stored(server, "quay", 1) == [("late", "quay")]


@pytest.mark.long
def test_a_renamed_site_keeps_its_backlog_accounts_labels_and_settings(server, machine, monkeypatch):
    site, login = machine("site"), {"auth": {"username": "pump", "password": "wet and cold"}}
    route_flow(site, "plant-7")
    site.must(*site.edge_join(server.token("plant-7", "--label", "link=lte")))
    (server.home / "devices.csv").write_text("site,device,password\nplant-7,pump,wet and cold\n")
    server.must("device", "add", "--from", "devices.csv")
    (server.home / "fleet.toml").write_text("[sites.plant-7.devices.pump]\nspeed = 3\n")
    server.must("config", "apply", "fleet.toml", "--site", "plant-7")
    assert "already exists" in server.run("site", "rename", "plant-7", "plant-7").stderr
    assert "did you mean plant-7" in server.run("site", "rename", "plant7", "weir").stderr
    line = server.must("site", "rename", "plant-7", "weir").stdout.split()[2:]
    assert "is no site, not plant-7" in machine("other").run(*line).stderr

    settings = (site.etc / "edge.toml").read_text()
    site.must("edge", "install", "--set=uplink=mqtts://127.0.0.1:1")
    send(site, "a", **login)
    with monkeypatch.context() as patch:
        patch.setattr(last_backlog, "STALL_S", 0.5)
        assert "the site keeps its name" in site.run(*line).stderr
    send(site, "b", **login)
    (site.etc / "edge.toml").write_text(settings)
    for _ in range(2):  # the command can be repeated
        assert "weir has joined" in site.must(*line).stderr
    send(site, "c", **login)
    server.must("site", "remove", "plant-7")

    expected = [("a", "plant-7"), ("b", "plant-7"), ("c", "weir")]
    assert stored(server, "plant-7", 3) == expected
    inventory = Inventory(server.etc / "pki")
    assert (inventory.sites()["weir"], list(inventory.accounts("weir"))) == ({"link": "lte"}, ["pump"])
    assert inventory.declarations()[-1].document("weir", {}, 0).devices == {"pump": {"speed": 3}}
    assert "weir: applied" in server.must("device", "add", "weir/valve").stderr
    wait_until(lambda: "STATE" not in server.must("site", "desired").stdout, PATIENCE_S, "no site differs")
