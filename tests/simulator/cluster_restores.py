"""Runs one seed in which nodes are restored from backups several times, and crash in the elections that follow."""

import asyncio
import json
from collections.abc import Callable, Iterable
from contextlib import nullcontext
from dataclasses import asdict
from random import Random
from typing import Final
from unittest.mock import patch

from tests.simulator.clients import Clients, Place
from tests.simulator.cluster import Cluster, SimulatedNode, temporary_base
from tests.simulator.disk import Directory, File, Loss
from tests.simulator.virtual_loop import virtual_time
from tests.support.history import Sent
from tidegate_core.partition.partition import Partition
from tidegate_core.partition.restore_note import RestoreNote
from tidegate_wire.kafka.messages import ErrorCode

ROUNDS: Final = 3
WITHIN_S: Final = 120.0
YEARS_MS: Final = 3 * 365 * 86_400_000
"""Moves the simulated clock into the years that the core takes for plausible."""


def run_restores_seed(seed: int, show: Callable[[str], None] | None = None) -> None:
    """Raise AssertionError if a number is used twice, or if offsets jump although nothing can be lost."""
    chance = Random(f"restores {seed}")
    count = (3, 1, 3)[seed % 3]
    with temporary_base() as base, virtual_time(chance.getrandbits(32)) as loop:
        cluster = Cluster(loop, base, Random(chance.random()), count=count, voter_count=count, settings={}, show=show)
        try:
            with patch.object(cluster.observer, "watching", nullcontext), cluster.running():  # records do get lost
                loop.run(_Run(cluster, chance).run())
        except BaseException as error:
            error.add_note("\n".join(cluster.trace.last_lines))
            raise


class _Run:
    def __init__(self, cluster: Cluster, chance: Random) -> None:
        self.cluster = cluster
        self.chance = chance
        self.nodes = list(cluster.nodes.values())
        self.sent: dict[Place, list[Sent]] = {}
        self.epochs: dict[Place, int] = {}
        self.producer_ids: set[int] = set()

    async def run(self) -> None:
        for node in self.nodes:
            node.clock_skew_ms = YEARS_MS
        await self._start(self.nodes)
        early, late = Place("early", 0), Place("late", 0)
        backups = []
        for _ in range(ROUNDS):
            await self._write(early)
            backups.append({node: _back_up(node) for node in self.nodes})
            await self._write(early)
            await self._write(late)  # the first backup does not have this stream
            jumped = self.cluster.said["offsets_jumped"]
            restored = self.chance.sample(self.nodes, self.chance.choice((1, 2, 3, 3)) if len(self.nodes) > 1 else 1)
            await self._restore(restored, self.chance.choice(backups))
            for place in (early, late):
                await self._write(place)
            assert (self.cluster.said["offsets_jumped"] > jumped) == (2 * len(restored) > len(self.nodes))

    async def _restore(self, restored: list[SimulatedNode], backup: dict[SimulatedNode, Directory]) -> None:
        for node in self.nodes:
            node.kill(Loss.NOTHING)
        await asyncio.sleep(self.chance.uniform(10, 1000))
        for node in restored:
            node.disk.restore(backup[node])
        for node in self.nodes:
            await node.start()
        for _ in range(self.chance.randint(0, 2)):
            await asyncio.sleep(self.chance.choice((0.003, 0.03, 1, 2)) * self.chance.uniform(0.5, 1.5))
            node = self.chance.choice(self.nodes)
            node.kill(self.chance.choice((Loss.NOTHING, Loss.EVERYTHING)))
            await asyncio.sleep(0.01)
            await node.start()
        await self._start(())

    async def _start(self, nodes: Iterable[SimulatedNode]) -> None:
        for node in nodes:
            await node.start()
        await self._until(lambda: all(node.is_ready for node in self.nodes))

    async def _write(self, place: Place) -> None:
        """Produce with a new producer, and check its numbers against all that were ever acknowledged."""
        clients = Clients(self.cluster, Random(self.chance.random()), places=[place], admin_topics=())

        async def exists() -> bool:
            code = await clients.make_topic(place.topic, 1, len(self.nodes))
            return code in (ErrorCode.none, ErrorCode.topic_already_exists)

        await clients.until(exists)
        clients.start(producers=1, readers=0, admins=0, committers=0)
        await self._until(lambda: clients.history.acknowledged > 3)
        await clients.stop()
        before = self.sent.setdefault(place, [])
        first = min(event.offset for event in clients.history.sent if event.offset is not None)
        stored = max((event.offset + 1 for event in before if event.offset is not None), default=0)
        assert first >= stored, f"{place}: offset {first} is used again"
        before += clients.history.sent

        def agree() -> bool:
            replicas = [_replica(node, place) for node in self.nodes]
            told = {one and (one.client_span, one.high_watermark == one.log_end_offset) for one in replicas}
            return None not in told and len(told) == 1 and told.pop()[1]

        await self._until(agree)
        leader = next(node for node in self.nodes if _replica(node, place).is_leader)
        partition = _replica(leader, place)
        assert len({_replica(node, place).client_offsets.jumps for node in self.nodes}) == 1
        _, events = await clients.fetch(leader, place, stored)
        assert len(events) == len(clients.history.sent), "a reader that stored its offset gets every new event"
        assert partition.leader_epoch >= self.epochs.get(place, 0)
        self.epochs[place] = partition.leader_epoch
        (producer_id,) = {
            header.producer_id for header in partition.log.headers_from(partition.client_offsets.to_log(first))
        } - {-1}
        assert producer_id not in self.producer_ids
        self.producer_ids.add(producer_id)

    async def _until(self, is_reached: Callable[[], bool]) -> None:
        async with asyncio.timeout(WITHIN_S):
            while not is_reached():  # noqa: ASYNC110 # the time is virtual
                await asyncio.sleep(0.1)


def _replica(node: SimulatedNode, place: Place) -> Partition | None:
    return None if node.node is None else node.node.replicas.partitions.get(place)


def _back_up(node: SimulatedNode) -> Directory:
    """Return the node's files as `tidegate cluster restore` would write them."""
    logs = {
        one.log.directory.name: (one.key.topic_id.hex, one.log_end_offset) for one in node.node.logs.partitions.values()
    }
    note = json.dumps(asdict(RestoreNote(node.clock_ms(), logs))).encode()
    added = {"restored": File(note, note), "seal": File(b"{}", b"{}")}
    image = node.disk.backup()
    return Directory(image.entries | added, image.safe | added)
