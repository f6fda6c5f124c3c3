"""A gateway adds a shared port, and a site reaches it only through tinyproxy, which closes idle tunnels."""

import json
import re
import shutil
import socket
import ssl
import threading
from contextlib import contextmanager, suppress
from dataclasses import replace
from datetime import UTC, datetime, timedelta
from types import SimpleNamespace

import pytest

from tests.support.certificates import LOOPBACK, Authority
from tests.support.ports import free_port
from tests.support.proxies import tinyproxy
from tests.support.server import PATIENCE_S, Machine
from tests.support.tls_clients import ACCEPTED, CONNECT, answer, connect, heard
from tests.support.waiting import wait_until
from tidegate_admin.install.server.layout import ServerLayout
from tidegate_admin.trust.ca.authority import issue, issue_for_device, make_authority, read_authority
from tidegate_admin.trust.ca.folder import CaFolder
from tidegate_runtime.enrolment.signing import Statement
from tidegate_runtime.tls.identity import TlsCertificate, TlsIdentity, TlsTrust
from tidegate_runtime.toml_text import with_values

pytestmark = [pytest.mark.slow, pytest.mark.peer("tinyproxy"), pytest.mark.timeout(600)]

PASSWORD = "s3cret-of-plant"


@pytest.fixture(scope="module")
def gateway(tmp_path_factory):
    directory, port = tmp_path_factory.mktemp("gateway"), free_port()
    with (
        Machine(directory / "server") as server,
        Machine(directory / "plant-1") as plant,
        tinyproxy(directory, f"BasicAuth plant {PASSWORD}", f"ConnectPort {port}", "Timeout 3") as proxy,
    ):
        server.must(*server.server_install())
        old_token = server.token("plant-0")
        server.must("server", "install", f"--set=bridge.shared_listen=127.0.0.1:{port}")
        token, file = server.token("plant-1"), directory / "proxy"
        file.write_text(url := f"http://plant:{PASSWORD}@{proxy}")
        joined = plant.must(*plant.edge_join(token), "--proxy-file", file, "--set=tls_listen=127.0.0.1:0")
        yield SimpleNamespace(**locals())


def log_of(plant):
    return (plant.root / "tidegate-edge.log").read_text()


def test_a_site_joins_and_delivers_through_the_proxy_and_the_password_shows_nowhere(gateway):
    server, plant, printed = gateway.server, gateway.plant, gateway.joined.stdout + gateway.joined.stderr
    assert "the first event has arrived in the core" in printed
    assert f"through http://{gateway.proxy}" in printed
    assert (plant.etc / "edge.toml").stat().st_mode & 0o777 == 0o600
    printed += plant.must("config", "explain", "edge", "--config", plant.etc / "edge.toml").stdout
    printed += server.run("site", "doctor", "plant-1").stdout + server.must("site", "logs", "plant-1").stdout
    assert (
        PASSWORD not in printed + log_of(plant) + (plant.root / "etc/systemd/system/tidegate-edge.service").read_text()
    )


def test_an_earlier_site_keeps_its_ports_until_desired_configuration_moves_it(gateway, tmp_path):
    def checked():
        printed = plant.run("doctor", "edge", "--config", plant.etc / "edge.toml").stdout
        return [int(port) for port in re.findall(r"(?m)^ok +(?:uplink|join) localhost:(\d+)", printed)]

    server, file = gateway.server, tmp_path / "fleet.toml"
    with Machine(tmp_path) as plant:
        plant.must(*plant.edge_join(gateway.old_token))
        assert checked() == [server.ports["uplink"], server.ports["join"]]
        file.write_text(f'[all]\nuplink = "mqtts://localhost:{gateway.port}"\nproxy = "{gateway.url}"\n')
        server.must("config", "apply", file, "--site", "plant-0", "--hold=1")
        wait_until(lambda: checked() == [gateway.port] * 2, PATIENCE_S, "the site uses only the shared port")


def test_tokens_follow_the_option_port_also_over_a_restored_ca(tmp_path):
    def ports_in_token(machine):
        token = Statement.unverified(machine.token("plant-1"))
        return [int(address.rpartition(":")[2]) for address in (token.join, token.uplink)]

    port = free_port()
    with Machine(tmp_path / "lost", systemd=False) as lost, Machine(tmp_path / "new", systemd=False) as new:
        assert f"Open TCP port {port} for sites" in lost.must(*lost.server_install("--port", port)).stderr
        lost.must("server", "install")
        assert ports_in_token(lost) == [port, port]
        shutil.copytree(lost.etc / "pki", new.etc / "pki")
        new.must(*new.server_install())
        assert f':{port}"' in (new.etc / "bridge.toml").read_text()
        assert ports_in_token(new) == [port, port]
        new.must("server", "install", "--port", 0)
        assert ports_in_token(new) == [new.ports["join"], new.ports["uplink"]]


def test_the_edge_adapts_to_the_idle_timeout_and_its_long_poll_does_not_fail(gateway):
    wait_until(lambda: "uplink.proxy_closes_idle_tunnels" in log_of(gateway.plant), PATIENCE_S, "the edge adapts")
    assert "sent no valid response" not in log_of(gateway.plant)


def test_a_desired_configuration_with_a_wrong_proxy_is_rolled_back(gateway):
    file = gateway.server.home / "fleet.toml"
    file.write_text(f'[all]\nproxy = "http://plant:wrong {PASSWORD}@{gateway.proxy}"\n')
    done = gateway.server.run("config", "apply", file, "--site", "plant-1", "--hold=1", "--trial=5")
    printed = done.stdout + done.stderr
    assert "went back from version" in printed
    assert "rejects the login" in printed
    assert PASSWORD not in printed + log_of(gateway.plant) + gateway.server.run("status", "--json").stdout


def test_the_shared_port_lets_anyone_ask_but_only_valid_certificates_use_mqtt(gateway, tmp_path):
    layout, shared = ServerLayout(gateway.server.root), f"localhost:{gateway.port}"

    def issued(name, **options):
        pair = issue(layout.pki, name, hosts=LOOPBACK, days=1, role="edge", **options)
        return TlsIdentity(pair.certificate, pair.key, layout.authorities)

    now, day = datetime.now(UTC), timedelta(days=1)
    issue_for_device(read_authority(layout.pki), layout.pki, "plant-1", "pump", days=1)
    device = CaFolder(layout.pki).device("plant-1", "pump")
    valid = issued("valid")
    rejected = [
        TlsTrust(layout.authorities),
        issued("expired", starts=now - 2 * day),
        issued("early", starts=now + day),
        replace(valid, certificate=device.certificate, key=device.key),
    ]
    assert heard(shared, valid, CONNECT) == ACCEPTED
    for identity in rejected:
        assert heard(shared, identity, CONNECT) == b""
        assert json.loads(heard(shared, identity, b'{"ask": "status"}\n')) == {"closed": "", "closed_code": ""}
    assert heard(shared, rejected[0], b"GET /.well-known/est/cacerts HTTP/1.1\r\nHost: a\r\n\r\n").startswith(
        b"HTTP/1.1 200"
    )
    assert heard(shared, replace(Authority(tmp_path).identity("valid"), authorities=layout.authorities), CONNECT) == b""
    with connect(shared, valid) as connection:
        assert answer(connection, CONNECT) == ACCEPTED
        gateway.server.must("site", "revoke", "valid")
        assert answer(connection) == b""
    assert heard(shared, valid, CONNECT) == b""


@contextmanager
def inspecting_proxy(directory):
    """Yield the URL of a proxy that answers every tunnel's handshake itself, with a company's CA."""
    make_authority(directory, name="Example Corp Firewall")
    context = TlsCertificate(*issue(directory, "localhost", hosts=LOOPBACK, days=1)).server_context()

    def serve():
        with suppress(OSError):
            while connection := listener.accept()[0]:
                with connection, suppress(OSError, ssl.SSLError):
                    connection.recv(4096)
                    connection.sendall(b"HTTP/1.1 200 OK\r\n\r\n")
                    with context.wrap_socket(connection, server_side=True) as inside:
                        inside.recv(4096)
                        inside.sendall(b"HTTP/1.1 400 Bad Request\r\n\r\n")

    with socket.create_server(("127.0.0.1", 0)) as listener:
        threading.Thread(target=serve).start()
        try:
            yield f"http://127.0.0.1:{listener.getsockname()[1]}"
        finally:
            listener.shutdown(socket.SHUT_RDWR)


def test_doctor_and_join_report_a_proxy_that_inspects_tls(gateway, tmp_path, monkeypatch):
    monkeypatch.setattr("tidegate_admin.fleet.sites.bridge_client.time", SimpleNamespace(sleep=lambda _: None))
    with inspecting_proxy(tmp_path / "ca") as url, Machine(tmp_path / "plant-2") as new:
        file = tmp_path / "edge.toml"
        file.write_text(with_values((gateway.plant.etc / "edge.toml").read_text(), {"proxy": url}))
        doctor = gateway.plant.run("doctor", "edge", "--config", file)
        join = new.run(*new.edge_join(gateway.server.token("plant-2")), "--proxy", url)
        for done in (doctor, join):
            printed = " ".join((done.stdout + done.stderr).split())
            assert done.returncode
            assert "inspects TLS" in printed
            assert "Example Corp Firewall" in printed
