"""One real edge in virtual time, with simulated devices, a simulated link, and a model of the bridge and the core.

The edge is the whole `Agent`: broker, screening, event log on SQLite, and uplink with its MQTT client. Only its
sockets, threads and clocks are replaced.
"""

import asyncio
import sqlite3
import time
from collections import defaultdict
from contextlib import ExitStack, contextmanager
from contextvars import Context
from dataclasses import replace
from functools import partial
from types import SimpleNamespace
from typing import NamedTuple
from unittest.mock import patch

from tests.simulator.virtual_loop import Life, VirtualExecutor, living
from tidegate_edge.agent import Agent
from tidegate_edge.event_log.storage.database import Database
from tidegate_edge.uplink.broker_client import _TCP_INFO
from tidegate_wire.mqtt.decode import Decoder
from tidegate_wire.mqtt.encode import encode
from tidegate_wire.mqtt.errors import ConnectReturnCode, ReasonCode
from tidegate_wire.mqtt.packets import (
    Connack,
    Connect,
    Pingreq,
    Pingresp,
    ProtocolVersion,
    Puback,
    Publish,
    Suback,
    Subscribe,
)
from tidegate_wire.records import check_batch, read_records
from tidegate_wire.uplink.messages import REQUIRED_OF_BRIDGE, Ack, AckError, Batch, Hello, StreamInfo, Welcome
from tidegate_wire.uplink.topics import UplinkKind, parse_topic, topic

PARTITIONS = 3
BATCHES_REMEMBERED = 5


class VirtualDatabase(Database):
    """A real connection whose thread is simulated. A crash keeps what was committed, so nothing is synced."""

    def __init__(self, path, mode):
        self._loop, self._thread = asyncio.get_running_loop(), VirtualExecutor(1)
        self._sqlite = sqlite3.connect(f"file:{path}?mode={mode}", uri=True, isolation_level=None)

    def submit(self, function, done):
        def job():
            self._sqlite.execute("PRAGMA synchronous = OFF")
            try:
                self._loop.call_soon_threadsafe(done, function(), None)
            except Exception as error:
                self._loop.call_soon_threadsafe(done, None, error)

        self._loop.run_in_executor(self._thread, job)

    async def close(self):
        self._sqlite.close()


class Pipe(asyncio.Transport):
    """The edge's end of a TCP connection, and its socket. `peer` gets its bytes, and `peer.lost()` its end."""

    def __init__(self, loop, life, peer, bytes_per_s, delay_s):
        super().__init__({"peername": ("10.0.0.2", 1883), "socket": self})
        self.protocol = None
        self._loop, self._life, self._peer = loop, life, peer
        self._bytes_per_s, self._delay_s = bytes_per_s, delay_s
        self._free_at_s, self._written_bytes, self._acked_bytes = 0.0, 0, 0
        self._unread = bytearray()
        self._is_paused = self._is_broken = self._is_closing = False

    def write(self, data):
        for start in range(0, len(data) * (not self._life.is_dead), 8_192):
            chunk = bytes(data[start : start + 8_192])
            self._written_bytes += len(chunk)
            self._free_at_s = max(self._free_at_s, self._loop.time()) + len(chunk) / self._bytes_per_s
            self._loop.call_at(self._free_at_s + self._delay_s, self._arrive, chunk, context=Context())

    def _arrive(self, data):
        if not self._is_broken:
            self._acked_bytes += len(data)
            self._peer.receive(data)

    def send(self, data):
        """The peer writes."""
        self._unread += data
        self._in_edge(self._delay_s, self._read, len(data))

    def _read(self, size_bytes):
        while size_bytes and self._unread and not (self._is_paused or self._is_broken or self._life.is_dead):
            buffer = self.protocol.get_buffer(-1)
            count = min(size_bytes, len(buffer), len(self._unread))
            buffer[:count], size_bytes = self._unread[:count], size_bytes - count
            del self._unread[:count]
            self.protocol.buffer_updated(count)

    def _in_edge(self, delay_s, callback, *arguments):
        if not self._life.is_dead:
            with living(self._life):
                self._loop.call_later(delay_s, callback, *arguments)

    def abort(self):
        if not self._is_broken:
            self._is_broken = self._is_closing = True
            self._in_edge(0, self.protocol.connection_lost, None)
            self._loop.call_soon(self._peer.lost, context=Context())

    def close(self):
        self._is_closing = True
        self._loop.call_at(max(self._free_at_s, self._loop.time()) + 2 * self._delay_s, self.abort, context=Context())

    write_eof = close

    def pause_reading(self):
        self._is_paused = True

    def resume_reading(self):
        self._is_paused = False
        self._in_edge(0, self._read, len(self._unread))

    def is_closing(self):
        return self._is_closing

    def is_reading(self):
        return False  # so the broker does not pass the socket to epoll

    def set_write_buffer_limits(self, high=None, low=None):
        pass

    def setsockopt(self, *_):
        pass

    def getsockname(self):
        return "10.0.0.1", 50_000

    def getsockopt(self, *_):
        return _TCP_INFO.pack(0, self._written_bytes > self._acked_bytes, self._acked_bytes, 0, 0, 0, 0)


class Weather(NamedTuple):
    """The state of the link."""

    name: str
    bytes_per_s: float = 0
    connection_s: float | None = None
    """How long a connection lasts."""
    delay_s: float = 0.1


class Cloud:
    """A bridge, and a core with Kafka's rules for idempotent producers."""

    def __init__(self, true_time_ms, on_record):
        self.records = defaultdict(list)
        """By stream, in the order of their arrival."""
        self._true_time_ms, self._on_record = true_time_ms, on_record
        self._producer_id = 0
        self._batches = defaultdict(list)

    def answer(self, kind, payload):
        if kind is UplinkKind.HELLO:
            return UplinkKind.WELCOME, self._welcome(Hello.decode(payload))
        return (UplinkKind.ACK, self._produce(Batch.decode(payload))) if kind is UplinkKind.BATCH else None

    def _welcome(self, hello):
        self._producer_id += 1
        return Welcome(
            session=hello.session,
            producer_id=self._producer_id if hello.wants_producer_id else None,
            producer_epoch=0,
            streams=tuple(StreamInfo(name=name, partitions=PARTITIONS) for name in hello.streams),
            batch_bytes_max=1_000_000,
            window_batches_max=16,
            features=tuple(sorted(REQUIRED_OF_BRIDGE)),
            time_ms=self._true_time_ms(),
        )

    def _produce(self, batch):
        header, error = check_batch(memoryview(batch.record_batch)), None
        history = self._batches[batch.stream, batch.partition, header.producer_id]
        span = (header.base_sequence, header.record_count)
        if batch.stream.startswith("tidegate.latest.") or span in history[-BATCHES_REMEMBERED:]:
            pass
        elif header.base_sequence != sum(history[-1] if history else ()):
            error = AckError(code="out_of_order_sequence_number", reason="a gap", retriable=True)
        else:
            history.append(span)
            for record in read_records(batch.record_batch):
                self.records[batch.stream].append(record)
                self._on_record(batch.stream, record)
        same = {name: getattr(header, name) for name in ("producer_id", "producer_epoch", "base_sequence")}
        return Ack(stream=batch.stream, partition=batch.partition, offset=0, error=error, records=span[1], **same)


class BridgeConnection:
    """The bridge's end of the uplink: as much of an MQTT broker as one edge needs."""

    def __init__(self, cloud):
        self.pipe = None
        self._cloud, self._decoder = cloud, Decoder(packet_bytes_max=2**21)

    def receive(self, data):
        for packet in self._decoder.feed(data):
            for answer in self._answers(packet):
                self.pipe.send(encode(answer, self._decoder.version))

    def _answers(self, packet):
        match packet:
            case Connect():
                yield Connack(
                    reason_code=(ReasonCode if packet.version is ProtocolVersion.V5 else ConnectReturnCode)(0)
                )
            case Subscribe():
                yield Suback(packet_id=packet.packet_id, reason_codes=(ReasonCode(1),) * len(packet.subscriptions))
            case Pingreq():
                yield Pingresp()
            case Publish():
                yield Puback(packet_id=packet.packet_id)
                yield from self._published(packet)

    def _published(self, packet):
        edge, kind = parse_topic(packet.topic)
        if answer := self._cloud.answer(kind, packet.payload):
            yield Publish(topic=topic(edge, answer[0]), payload=answer[1].encode())

    def lost(self):
        pass


class Device:
    """An MQTT 3.1.1 client with a persistent session, which resends what was not acknowledged."""

    def __init__(self, site, name):
        self.unacknowledged, self.acknowledged = {}, []
        self.pipe = None
        self._site, self._name, self._packet_id = site, name, 0
        self._is_connected = False
        self._connect()

    def publish(self, name, payload):
        self._packet_id += 1
        self.unacknowledged[self._packet_id] = Publish(topic=name, payload=payload, qos=1, packet_id=self._packet_id)
        if self._is_connected:
            self._send(self.unacknowledged[self._packet_id])

    def _send(self, packet):
        self.pipe.send(encode(packet, ProtocolVersion.V311))
        if isinstance(packet, Publish):
            self.unacknowledged[packet.packet_id] = replace(packet, dup=True)

    def _connect(self):
        self._decoder = Decoder(version=ProtocolVersion.V311, packet_bytes_max=1_000)
        self.pipe = self._site.accept(self)
        if self.pipe is None:
            self.lost()
        else:
            self._send(Connect(client_id=self._name, version=ProtocolVersion.V311, clean_start=False, keep_alive_s=0))

    def receive(self, data):
        for packet in self._decoder.feed(data):
            if isinstance(packet, Connack):
                self._is_connected = True
                for waiting in list(self.unacknowledged.values()):
                    self._send(waiting)
            else:
                self.acknowledged.append(self.unacknowledged.pop(packet.packet_id))

    def lost(self):
        self._is_connected = False
        self._site.loop.call_later(1, self._connect)


class EdgeMachine:
    """The machine of the edge, and its link."""

    def __init__(self, loop, settings, on_record):
        self.loop, self.settings = loop, settings
        self.agent = None
        self.clock_ahead_s = 0
        self.free_bytes = 2**40
        self._true_ns = time.time_ns
        self.cloud = Cloud(lambda: self._true_ns() // 10**6, on_record)
        self.connect_bridge = lambda: BridgeConnection(self.cloud)
        """Returns the bridge's end of a new uplink, or None if no bridge listens."""
        self._weather = Weather("outage")
        self._life, self._make_protocol, self._uplink = None, None, None
        self._pipes, self._databases = [], []
        self._boots, self._booted_s = 0, loop.time()

    @contextmanager
    def installed(self):
        """Replace the edge's sockets, threads and clocks."""
        replacements = {
            "time.time_ns": lambda: self._true_ns() + self.clock_ahead_s * 10**9,
            "time.time": lambda: time.time_ns() / 1e9,
            "tidegate_runtime.boot_clock._ticks_ms": lambda: int(1000 * self.loop.time()),
            "tidegate_runtime.boot_clock.BOOT_ID_PATH": SimpleNamespace(read_text=lambda **_: f"boot-{self._boots}"),
            "tidegate_runtime.boot_clock.UPTIME_PATH": SimpleNamespace(
                read_text=lambda **_: str(self.loop.time() - self._booted_s)
            ),
            "tidegate_broker.listeners.endpoint.listen": self._listen,
            "tidegate_edge.event_log.storage.database.Database.open": self._open_database,
            "tidegate_edge.event_log.committer.free_bytes": lambda _: self.free_bytes,
            "tidegate_edge.event_log.committer.preallocate": lambda *_: None,
            "tidegate_edge.event_log.storage.space.Reserve.hold": lambda _: True,
            "tidegate_edge.uplink.broker_client.dial": self._dial,
            "tidegate_edge.uplink.broker_client._source_address": lambda _: "10.0.0.1",
            "tidegate_edge.uplink.connector.speaks_tls": lambda *_: asyncio.sleep(0, False),
            "tidegate_edge.uplink.uplink.random": self.loop.random,
        }
        with ExitStack() as stack:
            for target, replacement in replacements.items():
                stack.enter_context(patch(target, replacement))
            stack.enter_context(patch.object(self.loop, "create_connection", self._attach))
            try:
                yield
            finally:
                self.kill()

    def kill(self):
        if self._life is not None and not self._life.is_dead:
            self._kill()

    async def start(self, *, is_reboot=False):
        if is_reboot:
            self._boots, self._booted_s = self._boots + 1, self.loop.time()
        self._life = Life("edge")
        with living(self._life):
            self.agent = Agent(self.settings)
            starting = self.loop.create_task(self.agent.start())
        await starting

    def run(self, work):
        """Start a coroutine in the edge's process."""
        with living(self._life):
            return self.loop.create_task(work)

    async def stop(self, *, is_crash):
        self._make_protocol = None
        if not is_crash:
            await self.run(self.agent.close())
        self._kill(is_locked=is_crash)
        await self.loop.bury(self._life)
        self.loop.cancel_timers(self._life)

    def _kill(self, *, is_locked=True):
        self.loop.kill(self._life)
        while self._pipes:
            self._pipes.pop().abort()
        while self._databases:
            self._databases.pop()._sqlite.close()
        if is_locked and self.agent._log is not None:
            self.agent._log._lock.release()

    def set_weather(self, weather):
        self._weather = weather
        if self._uplink is not None:
            self._uplink.abort()

    def accept(self, device):
        if self._make_protocol is None:
            return None
        pipe = Pipe(self.loop, self._life, device, 1e7, 0.002)
        self._pipes.append(pipe)
        with living(self._life):
            pipe.protocol = self._make_protocol()
            pipe.protocol.connection_made(pipe)
        return pipe

    async def _listen(self, make, _address, **_):
        self._make_protocol = make
        socket = SimpleNamespace(getsockname=lambda: ("10.0.0.1", 1883), fileno=lambda: -1)
        return SimpleNamespace(sockets=[socket], close=lambda: None, wait_closed=partial(asyncio.sleep, 0))

    async def _open_database(self, path, options):
        self._databases.append(VirtualDatabase(path, options.removeprefix("mode=")))
        return self._databases[-1]

    async def _dial(self, *_):
        await asyncio.sleep(2 * self._weather.delay_s)
        weather = self._weather
        if not weather.bytes_per_s or (bridge := self.connect_bridge()) is None:
            raise ConnectionRefusedError
        self._uplink = bridge.pipe = Pipe(self.loop, self._life, bridge, weather.bytes_per_s, weather.delay_s)
        self._pipes.append(bridge.pipe)
        if weather.connection_s is not None:
            self.loop.call_later(weather.connection_s, bridge.pipe.abort, context=Context())
        return bridge.pipe

    async def _attach(self, make, *, sock, **_):
        sock.protocol = make()
        sock.protocol.connection_made(sock)
