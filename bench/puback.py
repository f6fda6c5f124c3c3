"""How many QoS 1 messages a second the edge acknowledges, each one on disk, beside mosquitto and NATS. The first rows
are a site's real load, in which each device waits for its PUBACK. In the later rows a client has 100 in flight.
"""

import resource
import shutil
import socket
import sqlite3
import ssl
import time
from collections.abc import Iterable, Iterator, Mapping, Sequence
from contextlib import ExitStack, closing, contextmanager, nullcontext
from pathlib import Path

from tests.support.certificates import Authority, tls_options
from tests.support.injection import SYNCS
from tests.support.peers import require_peer
from tests.support.ports import free_port
from tests.support.processes import Process, TidegatePart, accepts_connections, mosquitto_broker
from tests.support.waiting import wait_until

from bench.generator import Load, generate
from bench.report import Measurement, ratio
from bench.site_load import SiteLoad, pubacks_per_second
from tidegate_edge.event_log.committer import CHECKPOINT_BYTES
from tidegate_edge.event_log.storage.schema import PAGE_BYTES, configure
from tidegate_runtime.address import Address
from tidegate_wire.mqtt.encode import encode
from tidegate_wire.mqtt.packets import Connect, ProtocolVersion, Subscribe, Subscription

CLIENTS = (1, 10)
WINDOW = 100
PAYLOAD_BYTES = 100
RUNS = 5
TURN_S = 1.0
WARM_UP_S = 0.4

NATS = Path(__file__).parents[1] / "build" / "nats" / "nats-server"
"""`make bench` builds it."""
SYNCED_PEER_LOADS = (SiteLoad(devices=1), SiteLoad(devices=20))
"""NATS syncs each message separately, so its rate is no higher with more devices."""
SITE_LOADS = (
    *SYNCED_PEER_LOADS,
    SiteLoad(devices=200),
    SiteLoad(devices=1_000),
    SiteLoad(devices=200, has_properties=True),
    SiteLoad(devices=200, has_tls=True),
    SiteLoad(devices=200, has_subscriber=True),
    SiteLoad(devices=200, is_retained=True),  # last, or the subscriber would get these messages too
)

SLOW_SYNC_MS = 10
"""What an SD card adds to each sync."""

STORED_BYTES = 115
"""The size of one such event in the log, including the data that detects its retransmission."""

MOSQUITTO_LIMITS = "max_inflight_messages 0\nmax_queued_messages 0"

LIMIT = """With few devices, each PUBACK waits for a whole commit: Python prepares the transaction, SQLite's thread
writes and syncs it, and each thread has to wake the other. With many devices, the interpreter limits the rate.
"""


def run(directory: Path) -> list[Measurement]:
    rows = [*site_rows(directory / "site"), *slow_card_rows(directory / "card"), _sqlite_alone(directory)]
    for is_varied in (False, True):
        for clients in CLIENTS:
            folder = directory / "servers"
            folder.mkdir()
            rows += _in_turns(folder, clients, is_varied=is_varied)
            shutil.rmtree(folder)
    return rows


def site_rows(directory: Path) -> list[Measurement]:
    """The edge and its peers take turns under each load, because a machine's speed drifts."""
    directory.mkdir()
    _, files_max = resource.getrlimit(resource.RLIMIT_NOFILE)
    resource.setrlimit(resource.RLIMIT_NOFILE, (files_max, files_max))
    identity = Authority(directory / "ca").identity("bench")
    tls, edge_tls, mosquitto_tls = ssl.create_default_context(cafile=identity.authorities), free_port(), free_port()
    options = [*tls_options(identity), "--tls-listen", f"127.0.0.1:{edge_tls}"]
    env = {"TLS_REQUIRE_CERTIFICATE": "false"}
    config = f"user root\nset_tcp_nodelay true\nlog_dest none\nlistener {mosquitto_tls} 127.0.0.1\n"
    config += f"certfile {identity.certificate}\nkeyfile {identity.key}"
    rows = []
    with (
        offline_edge(directory, options, env) as edge,
        mosquitto_broker(require_peer("mosquitto"), directory, extra_config=config) as mosquitto,
        _nats(directory, "always") if NATS.exists() else nullcontext() as nats,
    ):
        if nats is None:
            print(f"NATS is left out, because {NATS} is missing. `make bench` builds it if Go is installed.")
        for load in SITE_LOADS:
            ports = [edge_tls, mosquitto_tls] if load.has_tls else [Address.parse(edge).port, mosquitto]
            servers = [("tidegate edge", "on disk before each PUBACK"), ("mosquitto", "in memory")]
            if nats is not None and load in SYNCED_PEER_LOADS:
                ports.append(Address.parse(nats).port)
                servers.append(("NATS", "JetStream file, synced before each PUBACK"))
            rates = [pubacks_per_second(load, port, tls, seconds=TURN_S, warm_up_s=WARM_UP_S) for port in ports]
            rows += _compared(str(load), servers, rates)
    return rows


def slow_card_rows(directory: Path) -> list[Measurement]:
    """strace delays the syncs of both servers. Its seccomp filter leaves their other system calls alone."""
    if not NATS.exists():
        return []
    directory.mkdir()
    calls = ",".join(SYNCS)
    slowly = [require_peer("strace"), "-D", "-f", "--seccomp-bpf", "-o", "/dev/null", f"--trace={calls}"]
    slowly.append(f"--inject={calls}:delay_enter={SLOW_SYNC_MS}ms")
    servers = [(name, "synced before each PUBACK") for name in ("tidegate edge", "NATS")]
    rows = []
    with offline_edge(directory, wrapper=slowly) as edge, _nats(directory, "always", slowly) as nats:
        for load in SYNCED_PEER_LOADS:
            ports = [Address.parse(address).port for address in (edge, nats)]
            rates = [pubacks_per_second(load, port, None, seconds=3 * TURN_S, warm_up_s=TURN_S) for port in ports]
            rows += _compared(f"{load}, syncs of {SLOW_SYNC_MS} ms", servers, rates)
    return rows


def _compared(load: str, servers: Iterable[tuple[str, str]], rates: Sequence[float]) -> list[Measurement]:
    """`servers` are names and notes, with the edge first. Each peer's row is followed by the edge's ratio to it."""
    rows = []
    for number, ((name, note), rate) in enumerate(zip(servers, rates, strict=True)):
        rows.append(Measurement(subject=f"{name}, {load}", value=rate, unit="PUBACK/s", note=note))
        if number:
            rows.append(ratio(f"edge / {name}, {load}", rates[0], rate))
    return rows


def _in_turns(directory: Path, clients: int, *, is_varied: bool) -> list[Measurement]:
    """Run the servers in turns, so that a drift in the machine's speed affects all of them equally."""
    servers = {
        ("tidegate edge, SQLite FULL", "on disk before each PUBACK; the uplink is down"): offline_edge(directory),
        ("mosquitto, persistence off", "in memory"): _mosquitto(directory / "off", persistence=False),
    }
    if not is_varied:
        servers["mosquitto, persistence on", "saves to disk now and then"] = _mosquitto(
            directory / "on", persistence=True
        )
    if not is_varied and NATS.exists():
        for interval, note in (("2m", "every 2 minutes (its default)"), ("always", "before each PUBACK")):
            servers[f"NATS, sync_interval {interval}", f"JetStream file, synced {note}"] = _nats(directory, interval)
    with ExitStack() as stack:
        addresses = [stack.enter_context(server) for server in servers.values()]
        rates = [_measure(address, clients, is_varied=is_varied) for address in addresses]
    load = f"{clients} {'client' if clients == 1 else 'clients'}{', varied' if is_varied else ''}"
    return _compared(load, servers, rates)


def _sqlite_alone(directory: Path) -> Measurement:
    with closing(sqlite3.connect(directory / "alone.db", isolation_level=None)) as connection:
        configure(connection)
        connection.execute(f"PRAGMA wal_autocheckpoint = {CHECKPOINT_BYTES // PAGE_BYTES}")
        connection.execute("CREATE TABLE runs (run)")
        commits, start_s = 0, time.perf_counter()
        while (seconds := time.perf_counter() - start_s) < 2 * TURN_S:
            connection.execute("INSERT INTO runs VALUES (?)", (b"x" * WINDOW * STORED_BYTES,))
            commits += 1
    note = f"one synced row for each {WINDOW} events, and no other work"
    return Measurement(subject="SQLite alone", value=commits * WINDOW / seconds, unit="events/s", note=note)


@contextmanager
def offline_edge(
    directory: Path, options: Sequence[str] = (), settings: Mapping[str, str] | None = None, wrapper: Sequence[str] = ()
) -> Iterator[str]:
    arguments = ["edge", "--id", "bench", "--listen", "127.0.0.1:0", "--data-dir", str(directory / "edge")]
    arguments += ["--uplink", f"mqtt://127.0.0.1:{free_port()}", *options]
    env = {f"TIDEGATE_EDGE_{name}": value for name, value in (settings or {}).items()}
    with TidegatePart(arguments, directory, env=env, wrapper=wrapper) as edge:
        yield edge.wait_ready()["listen"]


@contextmanager
def _mosquitto(directory: Path, *, persistence: bool) -> Iterator[str]:
    directory.mkdir()
    config = MOSQUITTO_LIMITS
    if persistence:
        config += f"\nuser root\npersistence true\npersistence_location {directory}/"
    with mosquitto_broker(require_peer("mosquitto"), directory, extra_config=config) as port:
        yield f"127.0.0.1:{port}"


@contextmanager
def _nats(directory: Path, sync_interval: str, wrapper: Sequence[str] = ()) -> Iterator[str]:
    """NATS takes MQTT too, and keeps a QoS 1 message in JetStream if a session is subscribed to it."""
    port, store = free_port(), directory / f"nats-{sync_interval}"
    config = store.with_suffix(".conf")
    config.write_text(
        f'server_name: bench\nlisten: "127.0.0.1:{free_port()}"\nmqtt {{ listen: "127.0.0.1:{port}" }}\n'
        f'jetstream {{ store_dir: "{store}", sync_interval: {sync_interval} }}\n'
    )
    with Process([*wrapper, str(NATS), "-c", str(config)], store.with_suffix(".log")):
        wait_until(lambda: accepts_connections(port), 10, "nats-server listens")
        _leave_a_subscription(port)
        yield f"127.0.0.1:{port}"


def _leave_a_subscription(port: int) -> None:
    """A persistent session for all that is published, offline while it is measured."""
    with socket.create_connection(("127.0.0.1", port), timeout=10) as connection:
        connection.sendall(encode(Connect(client_id="reader", clean_start=False), ProtocolVersion.V311))
        connection.recv(4, socket.MSG_WAITALL)
        wanted = Subscribe(packet_id=1, subscriptions=(Subscription(topic_filter="#", qos=1),))
        connection.sendall(encode(wanted, ProtocolVersion.V311))
        assert connection.recv(5, socket.MSG_WAITALL)[:1] == b"\x90", "SUBACK"


def _measure(server: str, clients: int, *, is_varied: bool) -> float:
    load = Load(
        server=server,
        clients=clients,
        window=WINDOW,
        payload_bytes=PAYLOAD_BYTES,
        is_varied=is_varied,
        seconds=TURN_S,
        warm_up_s=WARM_UP_S,
    )
    return generate(load).per_second
