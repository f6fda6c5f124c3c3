"""A gateway's only server in virtual time: a real bridge and a real core node, whose disk can be rolled back.

The bridge is `UplinkService` with its Kafka client. Only its MQTT listener and the sockets are replaced.
"""

import asyncio
import contextlib
from collections import defaultdict
from contextvars import Context
from itertools import count
from random import Random
from unittest.mock import patch

from tests.simulator.cluster import Cluster
from tests.simulator.disk import Loss
from tests.simulator.edge_site import BridgeConnection, Pipe
from tests.simulator.virtual_loop import Life, current_life, living
from tidegate_bridge.kafka.client import KafkaClient
from tidegate_bridge.settings import BridgeSettings
from tidegate_bridge.uplink.service import UplinkService
from tidegate_core.cluster import backup
from tidegate_runtime.kafka_client.fetch import fetch_request, read_fetched
from tidegate_wire.mqtt.encode import encode
from tidegate_wire.mqtt.packets import Connect, Disconnect, Publish
from tidegate_wire.records import iter_batches, read_records
from tidegate_wire.uplink.topics import parse_topic

_PRODUCE = 0


class _KafkaConnection:
    """The node's end of a client's connection. It answers the requests in order."""

    def __init__(self, answer):
        self.pipe = self.task = None
        self._answer, self._received, self._frames = answer, bytearray(), asyncio.Queue()

    def receive(self, data):
        self._received += data
        while len(self._received) >= (end := 4 + int.from_bytes(self._received[:4])):
            self._frames.put_nowait(self._received[4:end])
            del self._received[:end]

    async def serve(self):
        try:
            while frame := await self._frames.get():
                acks_at = 12 + int.from_bytes(frame[8:10])
                is_answered = int.from_bytes(frame[:2]) != _PRODUCE or any(frame[acks_at : acks_at + 2])
                answer = await self._answer(memoryview(frame))
                if is_answered:
                    self.pipe.send(len(answer).to_bytes(4) + answer)
        finally:
            self.pipe.abort()

    def lost(self):
        self._frames.put_nowait(None)


class _Uplink(BridgeConnection):
    def __init__(self, server):
        super().__init__(None)
        self._server, self._will = server, None

    def _answers(self, packet):
        if isinstance(packet, Connect | Disconnect):
            self._will = getattr(packet, "will", None)
        return super()._answers(packet)

    def _published(self, packet):
        self._server.receive(self, packet)
        return ()

    def publish(self, name, payload):
        if self._decoder.version is not None:
            self.pipe.send(encode(Publish(topic=name, payload=payload), self._decoder.version))

    def lost(self):
        if self._will is not None:
            self._server.receive(self, self._will)


class Server:
    """`on_message(kind, payload)` sees what the edge sends."""

    def __init__(self, loop, base, on_message):
        self.records = defaultdict(list)
        """By stream, what `read` has found in the core since it was last rolled back."""
        settings = {"offsets_partitions": 1}
        chance = Random(loop.random.random())
        self._cluster = Cluster(loop, base, chance, count=1, voter_count=1, settings=settings, show=None)
        self._loop, self._base, self._on_message = loop, base, on_message
        self._node = self._cluster.nodes[1]
        self._bridge = self._bridge_life = self._uplink = self._reader = None
        self._pipes, self._offsets, self._names = defaultdict(list), defaultdict(int), count()

    @contextlib.contextmanager
    def installed(self):
        """Replace the node's disk and the clients' sockets. Other connections go to the loop's present method."""
        other = self._loop.create_connection

        def connect(make, *address, **options):
            return other(make, **options) if "sock" in options else self._connect_core(make)

        with (
            patch.object(self._cluster.observer, "watching", contextlib.nullcontext),  # it rules out any rollback
            patch.object(self._loop, "create_connection", connect),
            patch("tidegate_bridge.uplink.producers.random", self._loop.random),
            patch("tidegate_runtime.kafka_client.connection.diagnose", lambda *_: None),
            self._cluster.running(),
        ):
            try:
                yield
            finally:
                if self._bridge_life is not None:
                    self._bridge_life.is_dead = True

    async def _connect_core(self, make):
        await asyncio.sleep(0.001)
        if not self._node.is_ready:
            raise ConnectionRefusedError
        _, node_life, _, answer = self._cluster.network._servers[self._node.address]
        peer, life = _KafkaConnection(answer), current_life() or Life("reader")
        pipe = peer.pipe = Pipe(self._loop, life, peer, 1e8, 0.001)
        self._pipes[life].append(pipe)
        with living(node_life):
            peer.task = self._loop.create_task(peer.serve())
        pipe.protocol = make()
        pipe.protocol.connection_made(pipe)
        return pipe, pipe.protocol

    # The bridge

    async def start_bridge(self):
        self._bridge_life = Life("bridge")
        settings = BridgeSettings(listen="10.0.0.2:1883", core=[str(self._node.address)], stream_partitions=3)
        with living(self._bridge_life):
            self._bridge = UplinkService(settings, self._publish, chance=self._loop.random.random)
            await self._bridge.__aenter__()

    async def kill_bridge(self):
        life, self._bridge = self._bridge_life, None
        self._loop.kill(life)
        for pipe in self._pipes.pop(life, ()):
            pipe.abort()
        if self._uplink is not None:
            self._uplink.pipe.abort()
        await self._loop.bury(life)
        self._loop.cancel_timers(life)

    def accept(self):
        if self._bridge is None:
            return None
        if self._uplink is not None:
            self._uplink.pipe.abort()
        self._uplink = _Uplink(self)
        return self._uplink

    def receive(self, uplink, message):
        if self._bridge is not None and uplink is self._uplink:
            edge, kind = parse_topic(message.topic)
            self._on_message(kind, message.payload)
            with living(self._bridge_life):
                self._bridge.receive(edge, kind, bytes(message.payload))

    def _publish(self, name, payload):
        if self._uplink is not None and current_life() is self._bridge_life and self._bridge is not None:
            self._loop.call_soon(self._uplink.publish, name, payload, context=Context())

    # The core

    async def start_core(self):
        await self._node.start()
        while not self._node.is_ready:  # noqa: ASYNC110 - virtual time
            await asyncio.sleep(0.05)
        self._reader = KafkaClient([self._node.address], request_timeout_ms=10_000, chance=self._loop.random.random)

    async def kill_core(self):
        await self._reader.close()
        self._node.kill(Loss.NOTHING)
        await self._loop.bury(self._node.life)

    def snapshot(self):
        """Return a function that rolls the stopped node back to now, as a virtual machine's snapshot does."""
        image = self._node.disk.backup()
        return lambda: self._replace_disk(image)

    def back_up(self):
        """Return a function that restores a backup of the node as it is now."""
        folder = self._base / f"backup-{next(self._names)}"
        copy = backup.back_up(self._node.disk.root, folder)

        def restore():
            target = self._base / f"restored-{next(self._names)}"
            backup.restore(folder, copy, target)
            self._replace_disk(self._node.disk._image(str(target), target.stat().st_ino, Loss.NOTHING))

        return restore

    def wipe(self):
        self._node.disk.wipe()
        self._replace_disk(self._node.disk.image)

    def _replace_disk(self, image):
        self._node.disk.image = image
        self.records.clear()
        self._offsets.clear()

    async def read(self, streams):
        """Add the streams' new records to `records`, one stream after the other."""
        reader = self._reader
        await reader.refresh(streams)
        for stream in streams:
            for partition in range(reader.partition_count(stream) or 0):
                end = await reader.end_offset(stream, partition)
                while (offset := self._offsets[stream, partition]) < end:
                    connection = await reader.leader(stream, partition)
                    fetched = read_fetched(await connection.call(fetch_request(stream, partition, offset, 2**20)))
                    found = [one for batch in iter_batches(fetched.records) for one in read_records(batch)]
                    found = [one for one in found if one.offset >= offset]
                    self.records[stream] += found
                    self._offsets[stream, partition] = found[-1].offset + 1 if found else end
