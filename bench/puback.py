"""How many QoS 1 messages a second are acknowledged: the edge, on disk each time, beside mosquitto and NATS."""

from __future__ import annotations

import shutil
import socket
import sqlite3
import statistics
import time
from collections.abc import Iterator
from contextlib import ExitStack, closing, contextmanager
from pathlib import Path

from tests.support.peers import require_peer
from tests.support.ports import free_port
from tests.support.processes import Process, TidegatePart, accepts_connections, mosquitto_broker, wait_until

from bench.generator import Load, generate
from bench.report import Measurement
from tidegate_edge.event_log.committer import CHECKPOINT_BYTES
from tidegate_edge.event_log.schema import PAGE_BYTES, configure
from tidegate_wire.mqtt.encode import encode
from tidegate_wire.mqtt.packets import Connect, ProtocolVersion, Subscribe, Subscription

CLIENTS = (1, 10)
WINDOW = 100
PAYLOAD_BYTES = 100
TURNS = 7
TURN_S = 1.0
WARM_UP_S = 0.2

LIMIT = """Servers take turns of a second, and each row is the median of its turns. A client keeps 100 messages
unacknowledged. They have 100 B and one topic; *varied* ones have 80 to 120 B and eight topics, and are parsed singly.

A lone client waits for each commit, and nothing overlaps: the sync, two hops between threads and the interpreter's work
add up. The row of SQLite alone has the same bytes and syncs and nothing else. Committing on the event loop would gain a
quarter, and stop the site's broker whenever the card hangs. Larger pages, more groups in flight and another switch
interval gain under a tenth each. So the edge's rate for one client is about the same on hosts where mosquitto's differs
by half and more: the ratio of the two lies between 0.9 and 1.6.
"""
STORED_BYTES = 115
"""Of one such event in the log, with what tells its repeat."""

MOSQUITTO_LIMITS = "max_inflight_messages 0\nmax_queued_messages 0"


def run(directory: Path) -> list[Measurement]:
    rows = [_sqlite_alone(directory)]
    for is_varied in (False, True):
        for clients in CLIENTS:
            folder = directory / "servers"
            folder.mkdir()
            rows += _in_turns(folder, clients, is_varied=is_varied)
            shutil.rmtree(folder)
    return rows


def _in_turns(directory: Path, clients: int, *, is_varied: bool) -> list[Measurement]:
    """A machine's speed drifts: so all servers see the same of it."""
    servers = {
        ("tidegate edge, SQLite FULL", "on disk before each PUBACK; the uplink is down"): _edge(directory),
        ("mosquitto, persistence off", "in memory"): _mosquitto(directory / "off", persistence=False),
    }
    if not is_varied:
        servers["mosquitto, persistence on", "saves to disk now and then"] = _mosquitto(
            directory / "on", persistence=True
        )
    if not is_varied and shutil.which("nats-server"):
        for interval, note in (("2m", "every 2 minutes (its default)"), ("always", "before each PUBACK")):
            servers[f"NATS, sync_interval {interval}", f"JetStream file, synced {note}"] = _nats(directory, interval)
    with ExitStack() as stack:
        addresses = [stack.enter_context(server) for server in servers.values()]
        turns = [[_measure(address, clients, is_varied=is_varied) for address in addresses] for _ in range(TURNS)]
    load = f"{clients} {'client' if clients == 1 else 'clients'}{', varied' if is_varied else ''}"
    return [
        Measurement(subject=f"{name}, {load}", value=statistics.median(rates), unit="PUBACK/s", note=note)
        for (name, note), *rates in zip(servers, *turns, strict=True)
    ]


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
def _edge(directory: Path) -> Iterator[str]:
    arguments = ["edge", "--id", "bench", "--listen", "127.0.0.1:0", "--data-dir", str(directory / "edge")]
    arguments += ["--uplink", f"mqtt://127.0.0.1:{free_port()}"]
    with TidegatePart(arguments, directory, env={"TIDEGATE_EDGE_LOG_LEVEL": "error"}) as edge:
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
def _nats(directory: Path, sync_interval: str) -> Iterator[str]:
    """NATS takes MQTT too, and keeps a QoS 1 message in JetStream if a session is subscribed to it."""
    port, store = free_port(), directory / f"nats-{sync_interval}"
    config = store.with_suffix(".conf")
    config.write_text(
        f'server_name: bench\nlisten: "127.0.0.1:{free_port()}"\nmqtt {{ listen: "127.0.0.1:{port}" }}\n'
        f'jetstream {{ store_dir: "{store}", sync_interval: {sync_interval} }}\n'
    )
    with Process(["nats-server", "-c", str(config)], store.with_suffix(".log")):
        wait_until(lambda: accepts_connections(port), 10, "nats-server listens")
        _leave_a_subscription(port)
        yield f"127.0.0.1:{port}"


def _leave_a_subscription(port: int) -> None:
    """A persistent session for all that is published, offline while it is measured."""
    with socket.create_connection(("127.0.0.1", port), timeout=10) as connection:
        connection.sendall(encode(Connect(client_id="reader", clean_start=False), ProtocolVersion.V311))
        connection.recv(4, socket.MSG_WAITALL)
        wanted = Subscribe(packet_id=1, subscriptions=(Subscription(topic_filter="bench/#", qos=1),))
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
