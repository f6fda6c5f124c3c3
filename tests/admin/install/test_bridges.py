"""What `server install --bridges` writes and refuses, and what a further bridge starts with. No service runs here."""

import socket
import tomllib

import pytest

from tests.support.ports import free_ports
from tests.support.server import Machine
from tidegate_admin.install.bridges.files import BridgeFiles
from tidegate_admin.install.bridges.plan import further_bridges, is_further_bridge, parse_ports, ports_for
from tidegate_admin.install.server.layout import ServerLayout
from tidegate_bridge.settings import BridgeSettings
from tidegate_bridge.shared_settings import shared_values
from tidegate_runtime.files import replace_file
from tidegate_wire.errors import ConfigError


@pytest.mark.parametrize(
    ("bridges", "present", "ports"),
    [
        (1, [], []),
        (3, [], [8885, 8887]),
        (2, [9000, 7000], [9000]),
        (4, [9000, 7000], [9000, 7000, 9001]),
        (1, [9000], []),
    ],
)
def test_bridges_that_stay_keep_their_ports(bridges, present, ports):
    assert ports_for(bridges, present, after=8884, taken={8886}) == ports


def test_each_bridge_has_a_name_and_addresses_of_its_own():
    first = {"listen": "[::]:8883", "advertise": "gw:443", "metrics_listen": "127.0.0.1:9102"}
    derived = [
        (one.name("bridge-1"), *map(str, (one.listen, one.advertise, one.metrics_listen)))
        for one in further_bridges(first | {"further_ports": (8885, 8890)})
    ]
    assert derived == [
        ("bridge-1.2", "[::]:8885", "gw:8885", "127.0.0.1:9202"),
        ("bridge-1.3", "[::]:8890", "gw:8890", "127.0.0.1:9302"),
    ]
    names = ("bridge-2.12", "bridge-2", "bridge-21.2", "bridge-2.example")
    assert [is_further_bridge(name, of="bridge-2") for name in names] == [True, False, False, False]


def test_a_range_has_one_port_for_each_further_bridge():
    assert (parse_ports("8885"), parse_ports("8885-8887")) == ([8885], [8885, 8886, 8887])
    for text, reason in {"8887-8885": "rising range", "8885,8886": "rising range", "9000-9031": "holds 32"}.items():
        with pytest.raises(ConfigError, match=reason):
            parse_ports(text)


@pytest.fixture
def server(tmp_path):
    server = Machine(tmp_path, systemd=False)
    server.must(*server.server_install())
    return server


def settings(server):
    return ServerLayout(server.root).installation("bridge").settings()


def with_ports(*ports):
    return "server", "install", f"--set=bridge.further_ports={','.join(map(str, ports))}"


@pytest.mark.slow
def test_the_number_stays_until_it_is_given_again(server):
    before, ports = server.installed(), free_ports(2)
    server.must("server", "install", "--bridges=1")
    assert server.installed() == before
    told = server.must(*with_ports(*ports)).stderr
    assert f"Open TCP ports {ports[0]}, {ports[1]} for sites too, so that they spread over the 3 bridges" in told
    server.must("server", "install")
    assert (settings(server).further_ports, settings(server).spread_sites) == (tuple(ports), True)
    server.must("server", "install", "--set=bridge.spread_sites=false")
    assert "spread_sites is false" in server.must("server", "install", "--bridges=2").stderr
    assert (settings(server).further_ports, settings(server).spread_sites) == ((ports[0],), False)
    server.must("server", "install", "--bridges=1")
    assert "further_ports" not in (server.etc / "bridge.toml").read_text()


@pytest.mark.slow
def test_going_back_to_one_bridge_restores_the_settings(server):
    before = server.installed()
    server.must(*with_ports(*free_ports(2)), "--set=bridge.spread_window_s=1m")
    server.must("server", "install", "--bridges=1", "--set=bridge.spread_sites=", "--set=bridge.spread_window_s=")
    assert server.installed() == before


@pytest.mark.slow
def test_an_impossible_number_or_port_changes_nothing(server):
    before, (busy, free) = server.installed(), free_ports(2)
    refusals = {
        ("server", "install", "--bridges=0"): "at least one bridge",
        ("server", "install", "--bridges=33"): "list of bridges holds 32",
        (*with_ports(free), "--bridges=3"): "give only one of them",
        with_ports(busy): "--set bridge.further_ports=PORT",
        with_ports(free, free): f"port {free} is used twice",
        with_ports(server.ports["join"]): "is used twice",
        with_ports(server.ports["core"]): "core.listen and bridge.further_ports[0] both use",
        with_ports(443): "1024",
        (*with_ports(free), f"--set=bridge.metrics_listen=127.0.0.1:{busy - 100}"): "each further bridge adds 100",
    }
    with socket.create_server(("127.0.0.1", busy)):
        for words, reason in refusals.items():
            done = server.run(*words)
            assert (done.returncode > 0, reason in " ".join(done.stderr.split())) == (True, True), done.stderr
            assert server.installed() == before


@pytest.mark.slow
def test_a_further_bridge_starts_from_the_files_of_the_first_and_can_neither_sign_nor_change_them(server, monkeypatch):
    server.must(*with_ports(*free_ports(1)), "--set=bridge.streams=events,alarms")
    first, state = settings(server), server.root / "var/lib/tidegate/bridge"
    monkeypatch.setenv("STATE_DIRECTORY", str(state))
    (bridge,) = further_bridges(dict(first))
    files = BridgeFiles(first, state, bridge.listen.port)
    state.mkdir()
    (state / "site-list.jsonl").write_text("a revocation")
    (state / "site-list.rotation").write_text("2 plant-1\n")
    files.path("cluster.json").write_text("a cluster that the operator has given up")

    own = BridgeSettings.model_validate(tomllib.loads(files.write(bridge).read_text()))
    assert (own.name, own.join, own.join_listen) == ("bridge-1.2", f"localhost:{server.ports['join']}", None)
    assert (shared_values(own), own.further_ports) == (shared_values(first), ())
    assert (own.site_list_file.read_text(), own.cluster_file.exists()) == ("a revocation", False)
    assert own.site_list_file.with_suffix(".rotation").read_text() == "2 plant-1\n"
    assert "PRIVATE KEY" not in own.site_authority.read_text()
    replace_file(first.tls_certificate, b"renewed by the first", mode=0o644)
    assert own.tls_certificate.read_text() == "renewed by the first"
    replace_file(own.tls_certificate, b"renewed by the second", mode=0o644)
    assert first.tls_certificate.read_text() == "renewed by the first"
