"""How many QoS 1 messages a second are acknowledged: the edge, on disk each time, beside mosquitto and NATS."""

from __future__ import annotations

import shutil
import socket
import sqlite3
import time
from contextlib import closing
from pathlib import Path

from tests.support.peers import require_peer
from tests.support.ports import free_port
from tests.support.processes import Process, TidegatePart, accepts_connections, mosquitto_broker, wait_until

from bench.generator import Load, generate_elsewhere
from bench.report import Measurement
from tidegate_edge.event_log.committer import CHECKPOINT_BYTES
from tidegate_edge.event_log.schema import PAGE_BYTES, configure
from tidegate_wire.mqtt.encode import encode
from tidegate_wire.mqtt.packets import Connect, ProtocolVersion, Subscribe, Subscription

CLIENTS = (1, 10)
WINDOW = 100
PAYLOAD_BYTES = 100
SECONDS = 5.0

LIMIT = """A lone client sends its window and waits, so its rate is 100 messages for each commit, and nothing overlaps.
The row of SQLite alone is the ceiling: the same bytes and syncs, without MQTT, records or a second thread.
Committing on the event loop would gain a third with one client and a seventh with ten, and stop the site's broker
whenever the card is slow. Larger pages, more groups in flight and another switch interval gain under a tenth each.
"""
STORED_BYTES = 205
"""Of one such event in the log."""

MOSQUITTO_LIMITS = "max_inflight_messages 0\nmax_queued_messages 0"


def run(directory: Path) -> list[Measurement]:
    rows = [_sqlite_alone(directory)]
    for clients in CLIENTS:
        folder = directory / f"{clients}"
        folder.mkdir()
        rows.append(_edge(folder, clients))
        rows.append(_mosquitto(folder, clients, persistence=False))
        rows.append(_mosquitto(folder, clients, persistence=True))
        if shutil.which("nats-server"):
            rows.append(_nats(folder, clients, "2m", "JetStream file, synced every 2 minutes (its default)"))
            rows.append(_nats(folder, clients, "always", "JetStream file, synced before each PUBACK"))
    return rows


def _sqlite_alone(directory: Path) -> Measurement:
    with closing(sqlite3.connect(directory / "alone.db", isolation_level=None)) as connection:
        configure(connection)
        connection.execute(f"PRAGMA wal_autocheckpoint = {CHECKPOINT_BYTES // PAGE_BYTES}")
        connection.execute("CREATE TABLE runs (run)")
        commits, start_s = 0, time.perf_counter()
        while (seconds := time.perf_counter() - start_s) < SECONDS / 2:
            connection.execute("INSERT INTO runs VALUES (?)", (b"x" * WINDOW * STORED_BYTES,))
            commits += 1
    note = f"one synced row for each {WINDOW} events, and no other work"
    return Measurement(subject="SQLite alone", value=commits * WINDOW / seconds, unit="events/s", note=note)


def _edge(directory: Path, clients: int) -> Measurement:
    arguments = ["edge", "--id", "bench", "--listen", "127.0.0.1:0", "--data-dir", str(directory / "edge")]
    arguments += ["--uplink", f"mqtt://127.0.0.1:{free_port()}"]
    with TidegatePart(arguments, directory, env={"TIDEGATE_EDGE_LOG_LEVEL": "error"}) as edge:
        rate = _measure(edge.wait_ready()["listen"], clients)
    return _row("tidegate edge, SQLite FULL", clients, rate, "on disk before each PUBACK; the uplink is down")


def _mosquitto(directory: Path, clients: int, *, persistence: bool) -> Measurement:
    config = MOSQUITTO_LIMITS
    if persistence:
        config += f"\nuser root\npersistence true\npersistence_location {directory}/"
    with mosquitto_broker(require_peer("mosquitto"), directory, extra_config=config) as port:
        rate = _measure(f"127.0.0.1:{port}", clients)
    name = f"mosquitto, persistence {'on' if persistence else 'off'}"
    return _row(name, clients, rate, "saves to disk now and then" if persistence else "in memory")


def _nats(directory: Path, clients: int, sync_interval: str, note: str) -> Measurement:
    """NATS takes MQTT too, and keeps a QoS 1 message in JetStream if a session is subscribed to it."""
    port, store = free_port(), directory / f"nats-{sync_interval}"
    config = directory / "nats.conf"
    config.write_text(
        f'server_name: bench\nlisten: "127.0.0.1:{free_port()}"\nmqtt {{ listen: "127.0.0.1:{port}" }}\n'
        f'jetstream {{ store_dir: "{store}", sync_interval: {sync_interval} }}\n'
    )
    with Process(["nats-server", "-c", str(config)], directory / "nats.log"):
        wait_until(lambda: accepts_connections(port), 10, "nats-server listens")
        _leave_a_subscription(port)
        rate = _measure(f"127.0.0.1:{port}", clients)
    return _row(f"NATS, sync_interval {sync_interval}", clients, rate, note)


def _leave_a_subscription(port: int) -> None:
    """A persistent session for all that is published, offline while it is measured."""
    with socket.create_connection(("127.0.0.1", port), timeout=10) as connection:
        connection.sendall(encode(Connect(client_id="reader", clean_start=False), ProtocolVersion.V311))
        connection.recv(4, socket.MSG_WAITALL)
        wanted = Subscribe(packet_id=1, subscriptions=(Subscription(topic_filter="bench/#", qos=1),))
        connection.sendall(encode(wanted, ProtocolVersion.V311))
        assert connection.recv(5, socket.MSG_WAITALL)[:1] == b"\x90", "SUBACK"


def _measure(server: str, clients: int) -> float:
    load = Load(server=server, clients=clients, window=WINDOW, payload_bytes=PAYLOAD_BYTES, seconds=SECONDS)
    return generate_elsewhere(load).per_second


def _row(name: str, clients: int, rate: float, note: str) -> Measurement:
    plural = "client" if clients == 1 else "clients"
    return Measurement(subject=f"{name}, {clients} {plural}", value=rate, unit="PUBACK/s", note=note)
