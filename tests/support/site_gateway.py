"""A gateway in TLS that sites join, as real processes, and raw clients for its listeners."""

import socket
import ssl
import time
from contextlib import suppress

from tests.cli.commands.tidegate import tidegate
from tests.support.certificates import Authority, tls_options
from tests.support.ports import free_port
from tests.support.processes import TidegatePart
from tests.support.waiting import wait_until
from tidegate_admin.fleet.sites.registry import SiteRegistry
from tidegate_admin.trust.enrolment import enrol
from tidegate_runtime.address import Address
from tidegate_runtime.tls.identity import TlsIdentity

CONNECT = b"\x10\x0c\x00\x04MQTT\x04\x02\x00\x00\x00\x00"
ACCEPTED = b"\x20\x02\x00\x00"
API_VERSIONS = b"\0\0\0\x0a\0\x12\0\0\0\0\0\1\xff\xff"
PATIENCE_S = 60


def local():
    return f"127.0.0.1:{free_port()}"


class Gateway:
    """A core and two bridges, with roles. Sites join at the first bridge, and have their uplink at the second."""

    def __init__(self, directory, stack, nodes=3):
        self.directory, self.stack, self.parts, self.words = directory, stack, {}, {}
        self.authority = Authority(directory / "pki")
        self.pki = self.authority.directory
        self.nodes, self.join, self.uplink = [local() for _ in range(nodes)], local(), local()
        self.site("init", "--join", self.join, "--uplink", f"mqtts://{self.uplink}")
        self.registry = SiteRegistry(self.pki)
        voters = ",".join(f"{number}@{node}" for number, node in enumerate(self.nodes, 1))
        for number, node in enumerate(self.nodes, 1):
            own = ["--node-id", str(number), "--listen", node, "--data-dir", str(directory / f"data-{number}")]
            self.words[f"core-{number}"] = ["core", *own, "--voters", voters]
        bridge = ["bridge", "--core", ",".join(self.nodes), "--site-authority", str(self.pki / "site-authority.pem")]
        bridge += ["--metrics-listen", "127.0.0.1:0"]
        self.words["bridge-1"] = [*bridge, "--listen", local(), "--join-listen", self.join]
        self.words["bridge-2"] = [*bridge, "--listen", self.uplink, "--join-listen", local()]
        for name, words in self.words.items():
            words.extend(tls_options(self.authority.identity(name, role="node" if "core" in name else "bridge")))
            self.start(name)
        self.ready = {name: part.wait_ready(PATIENCE_S) for name, part in self.parts.items()}
        self.admin = self.authority.identity("admin", role="admin")
        self.wait_for_bridges()

    def wait_for_bridges(self):
        for name in ("bridge-1", "bridge-2"):
            listen = self.ready[name]["listen"]
            wait_until(lambda at=listen: heard(at, self.admin, CONNECT) == ACCEPTED, PATIENCE_S, f"{name} admits")

    def start(self, name):
        if name in self.parts:
            self.parts[name].kill()
        home = self.directory / f"{name}-{time.monotonic_ns()}"
        home.mkdir()
        self.parts[name] = self.stack.enter_context(TidegatePart(self.words[name], home))
        return self.parts[name]

    def site(self, *words):
        done = tidegate("site", *words, cwd=self.directory, timeout_s=2 * PATIENCE_S)
        assert done.returncode == 0, done.stderr
        return done.stdout

    def enrolled(self, name, home):
        """The identity of a site that has joined; `start(name)` runs its edge."""
        enrol(self.registry.token(name, hosts=["127.0.0.1"], hours=1), home / "tls")
        identity = TlsIdentity(*(home / "tls" / file for file in ("site.crt", "site.key", "authority.crt")))
        links = ["--uplink", f"mqtts://{self.uplink}", "--join", self.join, "--listen", "127.0.0.1:0"]
        self.words[name] = ["edge", "--id", name, "--data-dir", str(home), *links, *tls_options(identity)]
        return identity


def connect(address, identity):
    at = Address.parse(address)
    with socket.create_connection((at.host, at.port), PATIENCE_S) as plain:
        return identity.client_context().wrap_socket(plain, server_hostname=at.host)


def answer(connection, question=b""):
    with suppress(ssl.SSLError, ConnectionError):
        connection.sendall(question)
        return connection.recv(65_536)
    return b""


def heard(address, identity, question):
    with connect(address, identity) as connection:
        return answer(connection, question)
