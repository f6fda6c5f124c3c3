"""`server install` checks before it writes, and a failure leaves the machine as it was. No service runs here."""

import shutil
import socket
from dataclasses import replace

import pytest

from tests.support.server import Machine
from tidegate_admin.install import preflight
from tidegate_admin.install.rollback import Rollback
from tidegate_admin.install.server.layout import ServerLayout
from tidegate_admin.trust.ca.bridge_addresses import BridgeAddresses
from tidegate_runtime.enrolment.signing import Statement
from tidegate_wire.errors import ConfigError

pytestmark = pytest.mark.slow


@pytest.fixture
def server(tmp_path):
    return Machine(tmp_path, systemd=False)


def refusal(server, *words):
    before, done = server.installed(), server.run(*words)
    assert (done.returncode in (2, 3, 4), server.installed()) == (True, before), done.stderr
    return done.stderr


def resolver(monkeypatch, **names):
    """Answer for these names, so that no test asks a DNS server."""
    real = socket.getaddrinfo

    def getaddrinfo(host, port, **options):
        return real(names.get(host, host), port, **options | {"flags": socket.AI_NUMERICHOST})

    monkeypatch.setattr(socket, "getaddrinfo", getaddrinfo)


@pytest.mark.parametrize(
    ("host", "option", "reason"),
    [
        ("gw.invalid", "--debug", "the host name gw.invalid does not resolve"),
        ("gw:8883", "--debug", "without a port"),
        ("0.0.0.0", "--debug", "not an address that another machine can connect to"),
        ("gw", "--set=listen=0.0.0.0:1", "is not core.NAME=VALUE or bridge.NAME=VALUE"),
        ("gw", "--set=core.lsiten=0.0.0.0:1", "did you mean listen"),
        ("gw", "--set=bridge.listen=127.0.0.1:0", "needs a fixed port"),
        ("gw", "--set=bridge.tls_key=/missing", "nothing was installed"),
    ],
)
def test_a_wrong_option_is_named_and_leaves_nothing(server, monkeypatch, host, option, reason):
    resolver(monkeypatch, gw="127.0.0.1")
    assert reason in refusal(server, *server.server_install(option, host=host))


@pytest.mark.parametrize("port", ["core", "readers", "uplink", "join"])
def test_a_port_in_use_is_named_and_leaves_nothing(server, port):
    with socket.create_server(("127.0.0.1", server.ports[port])):
        assert f"port {server.ports[port]}, which is in use by process" in refusal(server, *server.server_install())


def test_two_listeners_on_one_port_are_refused(server):
    assert "both use port" in refusal(
        server, *server.server_install(f"--set=bridge.listen=127.0.0.1:{server.ports['core']}")
    )


def test_a_host_is_accepted_only_if_connections_to_it_arrive_here(server, monkeypatch):
    monkeypatch.setattr(preflight, "check_resolves", lambda _: ["192.0.2.1"])  # never connected to: it is only bound
    preflight.check_host("127.0.0.1", server.ports["join"])
    with pytest.raises(ConfigError, match="does not arrive at this machine"):
        preflight.check_host("::1", server.ports["join"])


def test_a_token_whose_host_does_not_resolve_leaves_nothing(server, tmp_path, monkeypatch):
    resolver(monkeypatch, gw="127.0.0.1")
    server.must(*server.server_install(host="gw"))
    monkeypatch.undo()
    resolver(monkeypatch)
    plant = Machine(tmp_path / "plant-1")
    assert "the host name gw does not resolve" in refusal(plant, *plant.edge_join(server.token("plant-1")))


def test_installing_again_keeps_the_name_the_ca_and_edited_settings(server, tmp_path):
    server.must(*server.server_install("--set=core.default_partitions=9"))
    shutil.move(server.etc / "pki", tmp_path / "laptop")
    assert "needs the CA's folder" in refusal(server, "server", "install", "--host", "127.0.0.1")
    before = server.installed()
    server.must("server", "install")
    assert server.installed() == before
    (server.etc / "tls/authority.crt").unlink()
    assert "a new CA would lock out every site" in refusal(server, "server", "install")


def test_the_addresses_that_others_use_follow_a_changed_port(server):
    server.must(*server.server_install())
    port = server.ports["metrics"]
    server.must("server", "install", f"--set=bridge.join_listen=127.0.0.1:{port}")
    assert Statement.unverified(server.token("plant-1")).join == f"localhost:{port}"
    assert ServerLayout(server.root).installation("core").settings().join == f"localhost:{port}"


def test_an_installation_that_a_power_cut_stopped_is_completed(server):
    server.must(*server.server_install())
    authority = (server.etc / "pki/authority.crt").read_bytes()
    for name in ("core.toml", "bridge.toml", "contexts.toml", "pki/sites.json", "pki/bridge-1.crt"):
        (server.etc / name).unlink()
    shutil.rmtree(server.etc / "tls")
    server.must(*server.server_install())
    assert (server.etc / "tls/authority.crt").read_bytes() == authority
    server.token("plant-1")


def test_a_rollback_restores_files_and_keeps_data_that_was_there(server):
    server.must(*server.server_install())
    core = ServerLayout(server.root).installation("core")
    core.state.mkdir()
    (core.state / "log").write_text("events")
    before = server.installed()

    def interrupted():
        with Rollback() as rollback:
            rollback.install(core, core.settings_with({"default_partitions": "9"}, {}))
            raise KeyboardInterrupt

    with pytest.raises(KeyboardInterrupt):
        interrupted()
    assert server.installed() == before


@pytest.mark.parametrize(("noted", "port"), [({}, 9097), ({"readers_port": None}, 9094)])
def test_a_restored_ca_folder_keeps_the_readers_port_of_its_version(server, tmp_path, monkeypatch, noted, port):
    def install(machine):
        machine.must(*(word for word in machine.server_install() if "core.listeners" not in word))
        return ServerLayout(machine.root).installation("core").settings().advertised_listeners

    # Another test's server may listen on a default port.
    monkeypatch.setattr("tidegate_admin.install.server.addresses.check_ports", lambda *_, **__: None)
    assert install(server) == ("readers=localhost:9097",)
    restored = Machine(tmp_path / "restored", systemd=False)
    shutil.copytree(server.etc / "pki", pki := restored.etc / "pki")
    replace(BridgeAddresses.read(pki), **noted).write(pki)
    assert install(restored) == install(restored) == (f"readers=localhost:{port}",)
