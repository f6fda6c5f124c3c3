"""Starts the gateway that the fleet connects to: its bridges, and one node of the built-in core or of Apache Kafka."""

import os
import re
import secrets
import shutil
import ssl
import subprocess
import sys
import time
from collections.abc import Iterator, Mapping, Sequence
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack
from dataclasses import replace
from datetime import UTC, datetime, timedelta
from pathlib import Path
from typing import NamedTuple

from confluent_kafka import Consumer, Message, Producer, TopicPartition
from tests.support.apache_kafka import ApacheKafka
from tests.support.certificates import Authority, tls_options
from tests.support.ports import free_ports
from tests.support.processes import Process, TidegatePart
from tests.support.waiting import wait_until

from bench.apache_kafka import SERVER_OPTIONS, require_java
from bench.fleet.key_exchange import edge_context
from bench.parts import resident_mib
from tidegate_admin.fleet.sites.registry import SiteRegistry
from tidegate_admin.trust.ca.authority import read_authority
from tidegate_admin.trust.ca.folder import CaFolder
from tidegate_admin.trust.contexts.store import CONTEXT_VARIABLE
from tidegate_bridge.settings import BridgeSettings
from tidegate_devtools.local import topology
from tidegate_devtools.local.processes import TIDEGATE
from tidegate_runtime.enrolment import SITES_STREAM
from tidegate_runtime.enrolment.lasting_keys import lasting_key
from tidegate_runtime.enrolment.signing import PublicKey, Signer, Statement, fingerprint, new_key, pem
from tidegate_runtime.enrolment.site_list import SiteRecord
from tidegate_runtime.tls.identity import TlsIdentity
from tidegate_runtime.tls.key_in_memory import load_from_memory
from tidegate_wire.uplink.event import HEADER_EDGE, HEADER_SEQUENCE

VARIANTS = {
    "core": "built-in core",
    "kafka": "Apache Kafka",
    "tls": "built-in core, TLS",
    "kafka-tls": "Apache Kafka, TLS",
}
START_S_MAX = 120.0


class CommandRun(NamedTuple):
    """What a command has printed, and what it has taken."""

    exit_code: int
    output: str
    seconds: float
    cpu_s: float
    peak_mib: float


class Joins:
    """Does for a site what the CA and a bridge do when it joins."""

    def __init__(self, pki: Path) -> None:
        site_authority = CaFolder(pki).site_ca.key
        self._signer, self._site_signer = read_authority(pki), Signer.read(site_authority, site_authority)
        self._addresses = SiteRegistry(pki).addressed(Statement(kind="join", expires_s=1))
        self._starts = datetime.now(UTC).replace(microsecond=0) - timedelta(hours=1)

    def record(self, site: str, key: PublicKey) -> str:
        """Return the site's record in the site list."""
        starts_s = int(self._starts.timestamp())
        token = replace(self._addresses, name=site, starts_s=starts_s, expires_s=starts_s, nonce=secrets.token_hex(8))
        return SiteRecord(token, self._signer.state(token), fingerprint(key)).encode()

    def join(self, site: str) -> tuple[str, ssl.SSLContext]:
        """Return the site's record, and a TLS context with its certificate."""
        key, ends = new_key(), self._starts + timedelta(days=365)
        certificate = self._site_signer.certify(site, key.public_key(), starts=self._starts, ends=ends, role="edge")
        context = edge_context()
        load_from_memory(context, pem(certificate) + pem(key))
        return self.record(site, key.public_key()), context


class FleetGateway:
    """In the variants with TLS, all connections use mutual TLS, and every site has joined and is in the site list."""

    def __init__(
        self,
        variant: str,
        sites: Sequence[str],
        directory: Path,
        stack: ExitStack,
        bridges: int = 1,
        *,
        connections: int = 0,
        bridge_options: Sequence[str] = (),
    ) -> None:
        """`connections` is how many sites a bridge must admit, if the caller lists them later with `list_sites`."""
        self.pki = directory / "pki"
        self._directory, self._stack = directory, stack
        self.port, core_port, self.join_port = free_ports(3)
        self.bridge_ports = {"bridge": [self.port, self.join_port]}
        """Each bridge's uplink port and join port."""
        self.bridge_ports |= {f"bridge-{number}": list(free_ports(2)) for number in range(2, bridges + 1)}
        self.parts: dict[str, TidegatePart] = {}
        self.core = f"127.0.0.1:{core_port}"
        self.contexts: dict[str, ssl.SSLContext] = {}
        """Each site's TLS context. The sites don't verify the bridge, because that is work for their own machines."""
        self.anonymous: ssl.SSLContext | None = None
        self.version = ""
        """The signed version of the site list."""
        self.pids: dict[str, int] = {}
        self._client: dict[str, str | int] = {"log_level": 0}
        self._login: list[str] = []
        self._bridge_options = list(bridge_options)
        if (connections := max(connections, len(sites))) > BridgeSettings.model_fields["connections_max"].default:
            self._bridge_options += ["--connections-max", str(connections)]
        identity = self._secure(f"127.0.0.1:{self.join_port}") if variant.endswith("tls") else None
        if variant.startswith("kafka"):
            self._start_kafka(identity, core_port)
        else:
            core_options = tls_options(identity) if identity else []
            self._start("core", topology.core_node(1, self.core, directory / "core", *core_options)).wait_ready()
        self._client["bootstrap.servers"] = self.core
        for bridge in [self.start_bridge(name) for name in self.bridge_ports]:
            bridge.wait_ready(START_S_MAX)
        self.empty_mib = {name: resident_mib(self.pids[name]) for name in self.bridge_ports}
        if identity and sites:
            self._enrol(sites)

    @property
    def uplinks(self) -> dict[str, str]:
        """The address that each bridge advertises."""
        return {name: f"127.0.0.1:{ports[0]}" for name, ports in self.bridge_ports.items()}

    def start_bridge(self, name: str = "bridge") -> TidegatePart:
        uplink, join = (f"127.0.0.1:{port}" for port in self.bridge_ports[name])
        options = ["--advertise", uplink, *self._bridge_options]
        if self._login:
            options += ["--join-listen", join, "--site-list-file", str(self._site_list(name))]
        return self._start(name, topology.bridge(uplink, self.core, *options))

    def start_reader(self, name: str, *arguments: str) -> TidegatePart:
        """Start a sink or the alarm service."""
        return self._start(name, [*arguments, "--core", self.core, *self._login])

    def run_command(self, *arguments: str) -> CommandRun:
        """Run a `tidegate` command with a context that names the CA's folder."""
        home = self._directory / "operator"
        env = os.environ | {"XDG_CONFIG_HOME": str(home), "TIDEGATE_ROOT": str(home), CONTEXT_VARIABLE: "bench"}
        if not home.exists():
            home.mkdir()
            context = ["context", "add", "bench", "--core", self.core, "--dir", str(self.pki), *self._login]
            subprocess.run([*TIDEGATE, *context], env=env, check=True, capture_output=True)
        log, began_s = home / f"{arguments[0]}-{time.monotonic_ns()}.log", time.monotonic()
        with log.open("wb") as output:
            process = subprocess.Popen([*TIDEGATE, *arguments], env=env, stdout=output, stderr=output)
        peak_kib = 0  # `ru_maxrss` would include this process's memory at the fork
        try:
            while not (ended := os.wait4(process.pid, os.WNOHANG))[0]:
                assert time.monotonic() < began_s + 5 * START_S_MAX, f"{arguments} does not end"
                if found := re.search(r"VmHWM:\s*(\d+)", Path(f"/proc/{process.pid}/status").read_text()):
                    peak_kib = int(found[1])
                time.sleep(0.05)
            process.returncode = os.waitstatus_to_exitcode(ended[1])
        finally:
            process.kill()
        cpu_s, seconds = ended[2].ru_utime + ended[2].ru_stime, time.monotonic() - began_s
        return CommandRun(process.returncode, log.read_text(), seconds, cpu_s, peak_kib / 1024)

    def producer(self, **settings: str | int) -> Producer:
        return Producer(self._client | {"allow.auto.create.topics": False} | settings)

    def start_monitor(self) -> Process:
        """Start `tidegate tui` on its screen of edges. It draws as usual, but into no terminal."""
        picture = ["--screenshot", str(self._directory / "monitor.svg"), "--seconds", "3600"]
        command = [*TIDEGATE, "tui", "--core", self.core, "--screen", "edges", *picture, *self._login]
        monitor = self._stack.enter_context(Process(command, self._directory / "monitor.log"))
        self.pids["monitor"] = monitor.pid
        return monitor

    def start_consumer(self) -> Process:
        """Start a consumer that follows each site's complete time. It has no login."""
        command = [sys.executable, "-m", "bench.completeness", self.core]
        consumer = self._stack.enter_context(Process(command, self._directory / "consumer.log"))
        self.pids["consumer"] = consumer.pid
        return consumer

    def stored_events(self) -> dict[str, int]:
        """Count each edge's events in the stream, and check that they have no gap, no duplicate and are in order."""
        stored: dict[bytes, int] = {}
        for message in self.records(topology.STREAM):
            headers = dict(message.headers())
            edge, sequence = headers[HEADER_EDGE], int(headers[HEADER_SEQUENCE])
            assert sequence == stored.get(edge, 0) + 1, f"{edge!r}: {sequence} follows {stored.get(edge)}"
            stored[edge] = sequence
        return {edge.decode(): events for edge, events in stored.items()}

    def records(self, stream: str) -> Iterator[Message]:
        """Read a stream from its start to its end."""
        consumer = Consumer(self._client | {"group.id": "bench-fleet", "enable.partition.eof": True})
        try:
            partitions = consumer.list_topics(stream, timeout=30).topics[stream].partitions
            consumer.assign([TopicPartition(stream, number, 0) for number in partitions])
            unread, deadline_s = set(partitions), time.monotonic() + 5 * START_S_MAX
            while unread:
                assert time.monotonic() < deadline_s, f"partitions {unread} were not read to their end"
                for message in consumer.consume(10_000, timeout=0.2):
                    if message.error() is not None:
                        unread.discard(message.partition())
                    else:
                        yield message
        finally:
            consumer.close()

    def _site_list(self, bridge: str) -> Path:
        return self._directory / f"{bridge}-site-list.jsonl"

    def _start(self, name: str, arguments: list[str]) -> TidegatePart:
        home = self._directory / f"{name}-{time.monotonic_ns()}"
        home.mkdir()
        part = self._stack.enter_context(TidegatePart(arguments, home, name=name))
        self.parts[name], self.pids[name] = part, part.pid
        return part

    def _start_kafka(self, identity: TlsIdentity | None, tls_port: int) -> None:
        require_java()
        home = self._directory / "kafka"
        home.mkdir()
        if identity is None:
            kafka = ApacheKafka(home, java_options=SERVER_OPTIONS)
            self.core = str(kafka.address)
        else:
            (home / "node.pem").write_text(identity.key.read_text() + identity.certificate.read_text())
            properties = {
                "listener.security.protocol.map": "CONTROLLER:PLAINTEXT,PLAINTEXT:PLAINTEXT,SSL:SSL",
                "ssl.client.auth": "required",
                "ssl.keystore.type": "PEM",
                "ssl.keystore.location": home / "node.pem",
                "ssl.truststore.type": "PEM",
                "ssl.truststore.location": identity.authorities,
            }
            kafka = ApacheKafka(home, java_options=SERVER_OPTIONS, listeners={"SSL": tls_port}, properties=properties)
        self.pids["core"] = self._stack.enter_context(kafka).pid(1)

    def _secure(self, join: str) -> TlsIdentity:
        """Create the CAs and the servers' certificates, and return the core's identity."""
        authority = Authority(self.pki)
        self._site_authority = SiteRegistry(authority.directory).open(
            join=join, uplink=f"mqtts://127.0.0.1:{self.port}"
        )
        admin = authority.identity("admin", role="admin")
        self._login = tls_options(admin)
        self._client |= {
            "security.protocol": "SSL",
            "ssl.ca.location": str(admin.authorities),
            "ssl.certificate.location": str(admin.certificate),
            "ssl.key.location": str(admin.key),
        }
        self._bridge_options += [
            *tls_options(authority.identity("bridge", role="bridge")),
            *("--site-authority", str(self._site_authority)),
        ]
        return authority.identity("core", role="node")

    def _enrol(self, sites: Sequence[str]) -> None:
        with ThreadPoolExecutor(2) as pool:  # OpenSSL loads a certificate without holding the interpreter's lock.
            joined = dict(zip(sites, pool.map(Joins(self.pki).join, sites), strict=True))
        self.contexts = {site: context for site, (_, context) in joined.items()}
        self.anonymous = edge_context()
        self.list_sites({site: record for site, (record, _) in joined.items()})

    def list_sites(self, records: Mapping[str, str]) -> None:
        """Write the sites' joins and a version into the site list, and wait until each bridge has read them."""
        producer = self.producer(**{"batch.num.messages": 50, "queue.buffering.max.messages": 0})
        for site, record in records.items():
            producer.produce(SITES_STREAM, record, lasting_key(site.encode(), record.encode()), partition=0)
        version = Statement(kind="version", starts_s=int(time.time()) - 3_600, expires_s=1)
        self.version = read_authority(self.pki).state(version)
        last = SiteRecord(version, self.version).encode()
        producer.produce(SITES_STREAM, last, lasting_key(b"", last.encode()), partition=0)
        assert not producer.flush(START_S_MAX)
        copies = [self._site_list(name) for name in self.bridge_ports]
        wait_until(
            lambda: all(_ends_with(copy, f"{last}\n".encode()) for copy in copies),
            5 * START_S_MAX,
            "each bridge has read the site list",
        )

    def copy_site_list(self, sites: Sequence[str]) -> None:
        """Give the CA's folder what `tidegate site add` and `site list` would have left there."""
        folder = CaFolder(self.pki)
        shutil.copy(self._site_list("bridge"), folder.site_list)
        for site in sites:
            folder.add_site(site)


def _ends_with(path: Path, end: bytes) -> bool:
    if not path.exists():
        return False
    with path.open("rb") as file:
        file.seek(max(0, path.stat().st_size - len(end)))
        return file.read() == end
