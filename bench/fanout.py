"""Compares the edge with mosquitto as a site's broker: the rate and latency of delivery to local subscribers.

One process plays all clients. It sends prebuilt bytes, and only counts those that arrive. Each round publishes 100
messages of 100 bytes, and ends when every subscriber has them all and, at QoS 1, every publisher its PUBACKs.
"""

import selectors
import socket
import statistics
import time
from collections.abc import Iterator
from contextlib import ExitStack
from pathlib import Path

from tests.support.gateway import lone_site
from tests.support.peers import require_peer
from tests.support.processes import mosquitto_broker
from tests.support.site import Site

from bench.report import Measurement
from tidegate_wire.mqtt import ProtocolVersion, encode
from tidegate_wire.mqtt.packets import Connect, Publish, Subscribe, Subscription

LIMIT = """At 100 to 1 each read brings a single message, so nothing is shared among many. The
edge then makes no more system calls a message than a read and, at QoS 1, a write; the rest is the interpreter's time.
"""

SHAPES = ((1, 1), (1, 100), (100, 1))
ROUND = 100
PAYLOAD = b"x" * 100
SECONDS = 1.5
SESSIONS = 10_000
V311 = ProtocolVersion.V311


def run(directory: Path) -> list[Measurement]:
    config = "max_queued_messages 0\nmax_inflight_messages 100\nset_tcp_nodelay true\nconnection_messages false"
    # The client that publishes to the waiting sessions needs one more.
    with lone_site(directory, f'local = ["local/#"]\nsessions_max = {SESSIONS + 1}') as site:
        site.start()
        port = site.gateway.enter_context(mosquitto_broker(require_peer("mosquitto"), directory, extra_config=config))
        brokers = (
            ("tidegate edge", site.port(), "local/a", "a local topic"),
            ("tidegate edge, stored too", site.port(), "event/a", "each message is also an event on disk"),
            ("mosquitto", port, "local/a", "in memory"),
        )
        rows = []
        for qos in (0, 1):
            for publishers, subscribers in SHAPES:
                for name, port, topic, note in brokers:
                    rate = ROUND * subscribers / statistics.fmean(rounds(port, topic, qos, publishers, subscribers))
                    subject = f"{name}, {publishers} to {subscribers}, QoS {qos}"
                    rows.append(Measurement(subject=subject, value=rate, unit="deliveries/s", note=note))
        for name, port, topic, note in brokers:
            percentiles_s = statistics.quantiles(rounds(port, topic, 0, 1, 1, messages=1), n=100)
            for percent in (50, 99):
                subject, value = f"{name}, one message, p{percent}", 1000 * percentiles_s[percent - 1]
                rows.append(Measurement(subject=subject, value=value, unit="ms", note=note))
        return [*rows, _restart(site)]


def rounds(
    port: int, topic: str, qos: int, publishers: int, subscribers: int, *, messages: int = ROUND
) -> Iterator[float]:
    """The seconds that each round takes."""
    packets = [
        encode(Publish(topic=topic, payload=PAYLOAD, qos=qos, packet_id=qos * (number + 1)), V311)
        for number in range(messages // publishers)
    ]
    burst, size = b"".join(packets), len(packets[0])
    with ExitStack() as stack:
        selector = stack.enter_context(selectors.DefaultSelector())
        writers = [stack.enter_context(_greet(port, f"p{number}")) for number in range(publishers)]
        readers = [stack.enter_context(_greet(port, f"s{number}", topic, qos)) for number in range(subscribers)]
        for client in (*writers, *readers):
            _read(client, 9 if client in readers else 4)
            selector.register(client, selectors.EVENT_READ, bytearray() if qos and client in readers else None)
        end_s = time.perf_counter() + SECONDS
        while (began_s := time.perf_counter()) < end_s:
            for writer in writers:
                writer.sendall(burst)
            missing = messages * (subscribers * size + 4 * qos)
            while missing:
                ready = selector.select(30)
                assert ready, "messages were dropped"
                for key, _ in ready:
                    data = key.fileobj.recv(1 << 16)
                    assert data, "the broker closed a connection"
                    missing -= len(data)
                    if key.data is not None:
                        key.data.extend(data)
                        key.fileobj.sendall(_pubacks(key.data, size))
            yield time.perf_counter() - began_s


def _pubacks(received: bytearray, size: int) -> bytearray:
    """Remove the complete packets from the buffer, and return their PUBACKs."""
    count, at = len(received) // size, size - len(PAYLOAD) - 2
    answers = bytearray(b"\x40\2\0\0" * count)
    answers[2::4], answers[3::4] = received[at : count * size : size], received[at + 1 : count * size : size]
    del received[: count * size]
    return answers


def _greet(port: int, name: str, topic: str = "", qos: int = 1, *, clean_start: bool = True) -> socket.socket:
    client = socket.create_connection(("127.0.0.1", port))
    client.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
    client.sendall(encode(Connect(client_id=name, clean_start=clean_start), V311))
    if topic:
        client.sendall(encode(Subscribe(packet_id=1, subscriptions=(Subscription(topic_filter=topic, qos=qos),)), V311))
    return client


def _read(client: socket.socket, size_bytes: int) -> bytes:
    data = client.recv(size_bytes, socket.MSG_WAITALL)
    assert len(data) == size_bytes, "the broker closed a connection"
    return data


def _restart(site: Site) -> Measurement:
    for first in range(0, SESSIONS, 200):
        for client in [_greet(site.port(), f"d{first + n}", "local/all", clean_start=False) for n in range(200)]:
            with client:
                _read(client, 9)
    site.client("operator").say("local/all", PAYLOAD)
    site.edge.kill()
    began_s = time.perf_counter()
    site.start()
    assert site.client("d0", clean_session=False).hear()[0] == "local/all"
    seconds = time.perf_counter() - began_s
    assert site.query("SELECT count(*) FROM deliveries") == [(SESSIONS,)]
    subject = f"tidegate edge, start after kill -9 with {SESSIONS:,} sessions"
    return Measurement(subject=subject, value=seconds, unit="s", note="each has a message waiting; until one has it")
