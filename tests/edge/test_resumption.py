"""Tests real logs that are copied, restored and interrupted at random, against a bridge's record of their progress."""

import shutil
from dataclasses import replace
from random import Random

import pytest

from tests.edge.format1 import write_format1
from tests.edge.support import event, open_log
from tidegate_bridge.uplink.batch_checks import CheckedBatch
from tidegate_bridge.uplink.producer_progress import ProducerRecord, ProgressTracker
from tidegate_edge.event_log import AddBatchSet, Event, EventLog, LogLimits, SettleBatchSet
from tidegate_edge.event_log.batches import BatchSetPlan
from tidegate_edge.event_log.recovery import epochs
from tidegate_edge.uplink.backlog import Resumption
from tidegate_wire.records import BatchHeader, read_records
from tidegate_wire.uplink.messages import Hello, UplinkMessageError, Welcome
from tidegate_wire.uplink.resumption import Behind, Delivered, Reach, compare

LIMITS = LogLimits(disk_free_bytes_min=0, reserve_bytes=0)
WELCOME = Welcome(session="", producer_id=None, producer_epoch=0, streams=(), batch_bytes_max=1, window_batches_max=1)
HELLO = Hello(edge="e", session="", streams=("s",), wants_producer_id=True)


class PowerCut(Exception):  # noqa: N818
    pass


class World:
    def __init__(self, seed):
        self.chance = Random(seed)
        self.partitions = 3 * (seed % 2)
        self.progress = ProgressTracker(lambda *_: None)
        self.core = []
        self.count = self.producer_id = 0

    async def append(self, log):
        numbers = range(self.count, self.count + self.chance.choice((1, 5, 40)))
        self.count = numbers.stop
        await log.append([Event("s", f"d{n % 7}", "t", 0, 0, b"%d" % n, 0, (("a", "sequence"),)) for n in numbers])
        return numbers

    async def greet(self, log, steps):
        change = log.change

        async def until_cut(one):
            nonlocal steps
            if (steps := steps - 1) < 0:
                raise PowerCut
            return await change(one)

        resumption = Resumption(log, {"s": bool(self.partitions)})
        logs = Hello.decode(replace(HELLO, logs=resumption.logs({"s"})).encode()).logs
        behind = compare(logs["s"], self.progress.reaches("e", "").get("s", {}).values())
        welcome = Welcome.decode(replace(WELCOME, behind={"s": behind} if behind else {}).encode())
        log.change = until_cut
        await resumption.catch_up(resumption.welcomed(welcome, {"s"}))
        log.change = change
        self.producer_id += 1
        reach = Reach(resumption.logs({"s"})["s"].epochs, self.partitions, {})
        self.progress.learn(self.producer_id, ProducerRecord("e", 0, "", {"s": reach}).encode())

    async def deliver(self, log, rows_max, share):
        first = log.stats.streams["s"].first_unbatched
        rows = await log.read("s", first, 2**62, lambda rows: rows, rows_max=rows_max, bytes_max=2**30)
        if rows is None:
            return
        plan = BatchSetPlan(self.producer_id, 0, self.partitions, 0, {})
        encoded = [plan.encode(*dealt) for dealt in plan.deal(rows).items()]
        cut = await log.change(
            AddBatchSet(
                stream="s",
                read_from=first,
                first_sequence=rows.sequences[0],
                last_sequence=rows.sequences[-1],
                device_partitions=self.partitions,
                producer_id=self.producer_id,
                producer_epoch=0,
                batches=encoded,
            )
        )
        returned = frozenset(batch.number for batch in cut if self.chance.random() > share)
        for batch, made in zip(cut, encoded, strict=True):
            if batch.number not in returned:
                data = made.record_batch
                self.core += [(int(dict(one.headers)[b"sequence"]), int(one.value)) for one in read_records(data)]
                header = BatchHeader.parse(data)
                self.progress.stored(
                    CheckedBatch(
                        edge="e",
                        stream="s",
                        partition=batch.partition,
                        header=header,
                        record_batch=data,
                        sent_ms=0,
                        records_bytes=len(data),
                        last_sequence=self.core[-1][0],
                    ),
                    len(self.core),
                    0,
                )
        await log.change(SettleBatchSet(cut=cut[0].cut, returned=returned))


@pytest.mark.slow
@pytest.mark.parametrize("seed", range(6))
@pytest.mark.parametrize("restores", [1, 5])
async def test_no_event_of_the_card_is_lost_and_no_sequence_means_two_events(tmp_path, monkeypatch, seed, restores):
    monkeypatch.setattr(epochs, "STEP_EVENTS_MAX", 16)
    monkeypatch.setattr("tidegate_edge.event_log.committer.preallocate", lambda *_: None)
    world, card, owed, copies = World(seed), tmp_path / "card", set(), []
    chance, starts = world.chance, 10
    put_back_at = chance.sample(range(2, starts), restores)
    for start in range(starts):
        if start in put_back_at:
            copy, owed = chance.choice(copies)
            shutil.rmtree(card)
            shutil.copytree(copy, card)
        log = await EventLog.open(card, edge="e", streams=("s",), limits=LIMITS)
        try:
            owed = owed | set(await world.append(log))
            if start == starts - 1:
                await world.greet(log, 1_000)
                await world.deliver(log, 1_000, 1)
                assert log.stats.events == 0
            elif chance.random() < 0.7:
                await world.greet(log, chance.choice((2, 4, 6, 1_000)))
                await world.deliver(log, chance.choice((10, 1_000)), 0.8)
        except PowerCut:
            pass
        finally:
            await log.close()
        assert not list(card.glob("damaged*"))
        copies.append((shutil.copytree(card, tmp_path / f"copy-{start}"), owed))
    numbers = [number for _, number in world.core]
    assert owed <= set(numbers)
    assert len(dict(world.core)) == len(set(world.core))
    if restores == 1:  # a copy that was made between a restore and its first welcome may double events
        assert len(numbers) == len(set(numbers))
        for device in range(7):
            own = [number for number in numbers if number % 7 == device]
            assert own == sorted(own)
        if not world.partitions:
            assert [sequence for sequence, _ in world.core] == list(range(1, len(numbers) + 1))


@pytest.mark.parametrize(
    "log", [1, [], [1, 1, []], [-1, True, []], [1, True, [["x" * 33, 1, 1]]], [1, True, [["a", 1, 1]] * 257]]
)
def test_a_hello_with_something_else_for_a_log_is_refused(log):
    with pytest.raises(UplinkMessageError):
        Hello.decode(replace(HELLO, logs={"s": log}).encode())


async def test_a_log_of_the_first_format_catches_up_and_opens_again(tmp_path, monkeypatch):
    monkeypatch.setattr(epochs, "STEP_EVENTS_MAX", 16)
    events = [event(number) for number in range(100)]
    write_format1(tmp_path, events)
    async with open_log(tmp_path) as log:
        await Resumption(log, {}).catch_up({"events": Behind(reached=35, shared=30, delivered=(Delivered(1, 30),))})
    async with open_log(tmp_path) as log:
        rows = await log.read("events", 0, 2**62, lambda rows: rows, rows_max=1_000, bytes_max=2**30)
        assert (log.stats.events, log.stats.lost_events) == (70, 0)
    assert (rows.sequences, rows.payloads) == (list(range(36, 106)), [one.payload for one in events[30:]])
