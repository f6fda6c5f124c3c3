"""What `server install` writes and refuses when a gateway's names change. No service runs here."""

import shutil

import pytest

from tests.support.server import Machine
from tidegate_admin.install.server.hosts import HOSTS_CHARS_MAX, HOSTS_MAX
from tidegate_admin.install.server.install import install_server
from tidegate_admin.install.server.layout import ServerLayout
from tidegate_admin.install.server.record import OuterPorts
from tidegate_admin.trust.ca.authority import issue, read_certificates
from tidegate_admin.trust.ca.rotation import FolderRotation
from tidegate_admin.trust.contexts.store import ContextFile
from tidegate_bridge.sites.authorities import SiteAuthorityFile
from tidegate_runtime.enrolment import QUESTION_BYTES_MAX
from tidegate_runtime.enrolment.renewal import successors_in
from tidegate_runtime.enrolment.signing import Statement, hosts_of, read_pem

pytestmark = pytest.mark.slow

OLD, NEW = "localhost", "127.0.0.1"


@pytest.fixture
def server(tmp_path):
    server = Machine(tmp_path, systemd=False)
    server.must(*server.server_install())
    return server


def install(*hosts):
    return ["server", "install", *(f"--host={host}" for host in hosts)]


def refusal(server, *words):
    before, done = server.installed(), server.run(*words)
    assert (done.returncode in (2, 3, 4), server.installed()) == (True, before), done.stderr
    return done.stderr


def host_in_token(server):
    return Statement.unverified(server.token("plant-1")).join.rpartition(":")[0]


def settings(server, component):
    return ServerLayout(server.root).installation(component).settings()


def test_every_renewal_has_an_added_name(server):
    assert "--host gw.example.com --switch-host" in server.must(*install(OLD, "GW.example.com.")).stderr
    bridge = SiteAuthorityFile.read(ServerLayout(server.root).site_authority)
    for component in ("core", "bridge"):
        series = read_pem(file := settings(server, component).tls_certificate)[:1]
        for sealed in successors_in(file):
            series.append(bridge.unsealed(sealed.hex(), series[-1])[0])
        assert (len(series) > 20, set(map(hosts_of, series))) == (True, {(OLD, "gw.example.com")})
    assert host_in_token(server) == OLD


def test_known_names_change_the_main_name_only_on_request(server):
    server.must(*install(OLD, NEW))
    before = server.installed()
    server.must(*install(NEW, OLD))
    assert server.installed() == before
    key = (server.etc / "pki/authority.key").rename(server.home / "key")
    server.must(*install(NEW), "--switch-host")
    key.rename(server.etc / "pki/authority.key")
    server.must(*server.server_install())
    assert host_in_token(server) == NEW
    contexts = ContextFile.of_machine(server.root).read().contexts
    assert {name: one.core for name, one in contexts.items()} == {OLD: f"{NEW}:{server.ports['core']}"}


def test_wrong_names_and_a_missing_key_change_nothing(server):
    assert "without a port" in refusal(server, *install(OLD, "gw:8883"))
    assert "sites can't connect" in refusal(server, *install("*.example.com"))
    assert "does not arrive at this server" in refusal(server, *install("127.0.0.2"))
    assert "needs the name" in refusal(server, *install(), "--switch-host")
    (server.etc / "pki/authority.key").unlink()
    assert "needs the CA's key" in refusal(server, *install(NEW))


def test_the_most_names_fit_in_a_renewal_request(server):
    length = (HOSTS_CHARS_MAX - len(OLD)) // (HOSTS_MAX - 1)
    server.must(*install(OLD, *(f"{number}.".ljust(length, "x") for number in range(HOSTS_MAX - 1))))
    assert len(successors_in(settings(server, "core").tls_certificate)[0].hex()) < QUESTION_BYTES_MAX - 1_000
    assert f"can have {HOSTS_MAX} names" in refusal(server, *install(NEW))


def test_an_unfinished_retirement_comes_first(server):
    rotation = FolderRotation(server.etc / "pki")
    rotation.begin()
    rotation.retire(is_stolen=False)
    assert "pki rotate --retire" in refusal(server, *install(NEW))


def test_the_node_keeps_its_address_for_added_servers(server):
    issue(server.etc / "pki", "bridge-2", hosts=["127.0.0.2"], days=1, role="bridge")
    assert f"still reach this server at {OLD}" in server.must(*install(NEW)).stderr
    node, ports = settings(server, "core"), server.ports
    assert node.advertise == f"{OLD}:{ports['core']}"
    assert node.advertised_listeners == (f"readers={NEW}:{ports['readers']}",)


def test_a_restored_ca_folder_knows_the_main_name(server, tmp_path):
    server.must(*install(NEW))
    restored = Machine(tmp_path / "restored", systemd=False)
    shutil.copytree(server.etc / "pki", restored.etc / "pki")
    restored.must(*restored.server_install())
    assert host_in_token(restored) == NEW


def test_containers_move_only_their_outer_addresses(tmp_path):
    server = Machine(tmp_path, systemd=False)
    options = {"client_properties": None, "given": {}, "outer_ports": OuterPorts(443, 9097, 9093)}
    for host in ("2001:db8::1", "gw.example.com"):
        install_server(ServerLayout(server.root), hosts=[host], on_progress=lambda _: None, **options)
    node, bridge = settings(server, "core"), settings(server, "bridge")
    outer = ("readers=gw.example.com:9097", "operators=gw.example.com:9093")
    assert (node.advertise, node.advertised_listeners) == ("core:9092", (*outer, "services=core:9098"))
    assert (bridge.shared_advertise, host_in_token(server)) == ("gw.example.com:443", "gw.example.com")
    assert read_certificates(bridge.tls_certificate)[0].hosts == ("2001:db8::1", "core", "bridge", "gw.example.com")
