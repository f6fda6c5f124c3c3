"""Devices that hold one CA outlast `tidegate pki rotate --cross-sign`. They use OpenSSL, and MicroPython's mbedTLS."""

import asyncio
import json
import os
import shutil
import socket
import ssl
import subprocess
from concurrent.futures import ThreadPoolExecutor
from contextlib import contextmanager, suppress

import pytest
from paho.mqtt import publish

from tests.support.commits import V0_3_0
from tests.support.peers import require_peer
from tests.support.ports import free_port
from tests.support.server import PATIENCE_S, Machine
from tests.support.waiting import wait_until
from tidegate_admin.trust.ca.folder import CaFolder
from tidegate_runtime.enrolment.renewal import asking
from tidegate_runtime.enrolment.signing import Signer, new_key, pem, read_key, read_pem
from tidegate_runtime.tls.identity import TlsIdentity

pytestmark = [pytest.mark.slow, pytest.mark.peer("micropython"), pytest.mark.timeout(900)]

HOST = "127.0.0.1"
MBEDTLS_CLIENT = """
import socket, ssl, sys
context = ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT)
context.verify_mode = ssl.CERT_REQUIRED
context.load_verify_locations(cafile=sys.argv[1])
plain = socket.socket()
plain.connect(socket.getaddrinfo(sys.argv[2], int(sys.argv[3]))[0][-1])
context.wrap_socket(plain, server_hostname=sys.argv[2])
"""


def accepts(ca, port):
    """Whether a device with this one CA accepts the server. Both libraries have to agree."""
    assert len(read_pem(ca)) == 1
    command = [require_peer("micropython"), "-c", MBEDTLS_CLIENT, ca, HOST, str(port)]
    mbedtls = subprocess.run(command, capture_output=True, text=True, check=False, timeout=PATIENCE_S)
    context = ssl.create_default_context(cafile=ca)
    context.verify_flags |= ssl.VERIFY_X509_STRICT
    try:
        with socket.create_connection((HOST, port)) as plain:
            context.wrap_socket(plain, server_hostname=HOST).close()
    except ssl.SSLCertVerificationError:
        assert "not correctly signed by the trusted CA" in mbedtls.stdout + mbedtls.stderr
        return False
    assert mbedtls.returncode == 0, mbedtls.stdout + mbedtls.stderr
    return True


@contextmanager
def server_with(file):
    """Yield a port that answers the two handshakes of `accepts`."""
    context = ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER)
    context.load_cert_chain(file)

    def answer():
        with suppress(OSError), listener.accept()[0] as plain:
            context.wrap_socket(plain, server_side=True).close()

    with socket.create_server((HOST, 0)) as listener, ThreadPoolExecutor(1) as pool:
        listener.settimeout(PATIENCE_S)
        for _ in range(2):
            pool.submit(answer)
        yield listener.getsockname()[1]


class Plant:
    """A server, and a site whose devices verify their edge."""

    def __init__(self, directory, server, site):
        self.directory, self.server, self.site, self.port = directory, server, site, free_port()
        self.folder, self.tls = CaFolder(server.etc / "pki"), site.root / "var/lib/tidegate/edge/tls"
        self.sent = 0
        server.must(*server.server_install())
        options = f"--set=tls_listen={HOST}:{self.port}", "--set=tls_require_certificate=false"
        site.must(*site.edge_join(server.token("plant", f"--host={HOST}")), *options)

    def keep(self, file, name):
        return shutil.copy(file, self.directory / name)

    def edge(self, verb, **env):
        subprocess.run([self.site.systemctl, verb, "tidegate-edge"], env=os.environ | self.site.env | env, check=True)

    def rotate(self, *options):
        """Return the kinds of those who depend on the old CA."""
        report = json.loads(self.server.must("pki", "rotate", "--json", "--yes", *options).stdout)
        return {one["kind"] for one in report["dependents"]}

    def wait_for_issuers(self, *names):
        wanted = [f"CN=Tidegate {name}" for name in names]
        wait_until(lambda: [one.issuer.rfc4514_string() for one in self.chain()] == wanted, PATIENCE_S, str(wanted))

    def chain(self):
        return read_pem(self.tls / "site.crt")

    def forge(self, signer, key, hosts, chain=()):
        own, file = self.chain()[0], self.directory / "forged.pem"
        times = {"starts": own.not_valid_before_utc, "ends": own.not_valid_after_utc}
        forged = signer.certify("plant", key.public_key(), hosts=hosts, role="edge", **times)
        file.write_bytes(b"".join(map(pem, (forged, *chain, key))))
        return file

    def is_renewed(self, file):
        ask = asking(f"localhost:{self.server.ports['join']}", TlsIdentity(file, file, self.folder.ca.certificate))
        return "certificate" in asyncio.run(ask({"ask": "check"}))

    def deliver(self, ca):
        self.sent += 1
        publish.single("meter", f"reading-{self.sent}", qos=1, hostname=HOST, port=self.port, tls={"ca_certs": str(ca)})
        tail = self.server.must("tail", "events", "--from=earliest", f"--count={self.sent + 1}")  # and the join
        assert f"reading-{self.sent}" in tail.stdout


@pytest.fixture
def plant(tmp_path):
    with Machine(tmp_path / "server") as server, Machine(tmp_path / "site") as site:
        yield Plant(tmp_path, server, site)


def test_one_file_works_before_and_after_the_retirement_and_the_old_key_gains_nothing(plant):
    old, (old_signer,) = plant.keep(plant.folder.site_ca.certificate, "old"), Signer.read_all(plant.folder.site_ca.key)
    plant.rotate("--cross-sign")
    single = plant.keep(plant.folder.device_anchor, "single")
    plant.wait_for_issuers("sites", "sites")
    assert all(accepts(ca, plant.port) for ca in (old, plant.folder.old_device_anchor, single))
    (released := plant.directory / "released").write_bytes(pem(old_signer.certificate))  # with a path length of 0
    plant.deliver(released)
    links, site_key = plant.chain()[1:], read_key(plant.tls / "site.key")
    cases = (new_key(), [HOST]), (site_key, [HOST, "other.example"]), (site_key, [HOST])
    assert [plant.is_renewed(plant.forge(old_signer, *case)) for case in cases] == [False, False, True]

    plant.rotate("--retire")
    plant.wait_for_issuers("sites 2", "sites")
    assert [accepts(ca, plant.port) for ca in (old, single, plant.folder.site_ca.certificate)] == [False, True, True]
    plant.deliver(single)
    for chain in ([], links, plant.chain()[1:], [old_signer.certificate, *links]):
        with server_with(plant.forge(old_signer, new_key(), [HOST], chain)) as port:
            assert not accepts(single, port)
    with server_with(plant.forge(old_signer, new_key(), [HOST])) as port:
        assert accepts(old, port)


@pytest.mark.long
def test_a_released_site_is_cross_signed_late_and_twice_and_a_theft_ends_that(plant):
    released = {"PYTHONPATH": V0_3_0.python_path()}
    plant.edge("restart", **released)
    plant.rotate()
    first = plant.keep(plant.folder.device_anchor, "first")
    assert not accepts(first, plant.port)
    plant.edge("stop")
    assert "devices of" in plant.rotate("--cross-sign")
    plant.edge("start", **released)
    plant.wait_for_issuers("sites", "sites")
    assert "devices of" not in plant.rotate("--status")
    plant.edge("restart", **released)  # so that the uplink presents the chain too
    plant.deliver(first)
    plant.rotate("--retire")
    plant.wait_for_issuers("sites 2", "sites")
    plain = plant.keep(plant.folder.site_ca.certificate, "plain")

    plant.rotate("--cross-sign")
    second = plant.keep(plant.folder.device_anchor, "second")
    plant.wait_for_issuers("sites 2", "sites 2", "sites")
    assert all(accepts(ca, plant.port) for ca in (first, plain, second))
    plant.rotate("--stolen")
    plant.wait_for_issuers("sites 4")
    assert not any(accepts(ca, plant.port) for ca in (first, plain, second))
    assert not plant.folder.device_anchor.exists()
    plant.deliver(plant.folder.site_ca.certificate)


@pytest.mark.long
def test_an_abandoned_rotation_locks_no_device_out(plant):
    files = [plant.keep(plant.folder.site_ca.certificate, "old")]
    plant.rotate("--cross-sign")
    files.append(plant.keep(plant.folder.device_anchor, "abandoned"))
    plant.wait_for_issuers("sites", "sites")
    plant.rotate("--abandon")
    plant.deliver(files[-1])
    plant.rotate("--cross-sign")
    files.append(plant.keep(plant.folder.device_anchor, "new"))
    plant.wait_for_issuers("sites", "sites", "sites")
    assert all(accepts(ca, plant.port) for ca in files)
    plant.rotate("--retire")
    plant.wait_for_issuers("sites 3", "sites")
    assert [accepts(ca, plant.port) for ca in files] == [False, False, True]
    plant.deliver(files[-1])
