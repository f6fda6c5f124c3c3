"""The time up to which an edge's events are complete."""

import random
import time
from datetime import UTC, datetime

import pytest

from tests.sdk.streams import Core
from tidegate import CompletenessTracker, Consumer, StreamPartition
from tidegate.watermarks.complete_times import COMMIT_MARGIN_MS, CompleteTimes
from tidegate.watermarks.lost_periods import Doubt, LostPeriod, UnknownPeriod
from tidegate_wire.kafka.offset_jumps import OffsetJump
from tidegate_wire.uplink.receipts import Resend
from tidegate_wire.uplink.status_report import StatusReport, StreamStatus, Watch

NEVER = 2**62


def report(time_ms, *streams, is_old=False, **fields):
    return StatusReport(
        edge="north",
        online=True,
        time_ms=time_ms,
        complete_ms=None if is_old else time_ms,
        streams=tuple(StreamStatus(name=n, stored=s, freed=f, complete_ms=ms) for n, s, f, ms in streams),
        **fields,
    )


@pytest.mark.parametrize(("streams", "expected"), [(["a"], 900), (["a", "b"], 400), (["unused"], 900), (None, 400)])
def test_only_the_backlog_of_the_chosen_streams_holds_the_time_back(streams, expected) -> None:
    times = CompleteTimes(streams)
    times.note(report(900, ("a", 5, 5, None), ("b", 5, 2, 400)), NEVER)
    assert times.in_core() == {"north": expected}


def test_a_time_waits_for_the_loss_records_that_were_written_before_it() -> None:
    times = CompleteTimes(["a"])
    times.note(report(100, ("a", 5, 5, None), ("tidegate.losses", 1, 0, 90)), NEVER)
    assert times.in_core() == {"north": None}
    times.note(report(200, ("a", 9, 9, None), ("tidegate.losses", 2, 1, 190)), NEVER)
    assert times.in_core() == {"north": 100}


def test_a_last_will_a_fast_clock_and_a_duplicate_edge_id_do_not_advance_the_time() -> None:
    times = CompleteTimes(["a"])
    times.note(StatusReport(edge="north", online=False), 100)
    assert times.in_core() == {"north": None}
    times.note(report(NEVER), 200)
    times.note(report(300, twin_address="10.0.0.2"), 300)
    assert times.in_core() == {"north": 200}


@pytest.mark.parametrize("is_old", [False, True])
@pytest.mark.parametrize("seed", range(10))
def test_no_event_arrives_before_a_time_that_was_called_complete(seed: int, *, is_old: bool) -> None:
    chance, times, now_ms, is_online = random.Random(seed), CompleteTimes(["a", "b"]), 100_000, True
    backlogs, stored = {"a": [], "b": []}, {"a": 0, "b": 0}
    logs = {StreamPartition(stream, number): [] for stream in "ab" for number in range(3)}
    offsets = dict.fromkeys(logs, 0)

    def send_report():
        oldest = {s: None if is_old else next(iter(backlogs[s]), None) for s in "ab"}
        streams = [(s, stored[s], stored[s] - len(backlogs[s]), oldest[s]) for s in "ab"]
        times.note(report(now_ms, *streams, is_old=is_old), now_ms)
        times.checkpoint({partition: len(log) for partition, log in logs.items()})

    for _ in range(600):
        now_ms += chance.randrange(1, 20_000)
        stream, partition = chance.choice("ab"), chance.choice(list(logs))
        backlogs[stream].append(now_ms)
        stored[stream] += 1
        is_online ^= chance.random() < 0.03
        if is_online:
            for _ in range(min(chance.randrange(6), len(backlogs[partition.stream]))):
                logs[partition].append(backlogs[partition.stream].pop(0))
            send_report()
        offsets[partition] = chance.randint(offsets[partition], len(logs[partition]))
        unread = [*backlogs["a"], *backlogs["b"], *(ms for p, log in logs.items() for ms in log[offsets[p] :])]
        assert (times.at(offsets).get("north") or 0) <= min(unread, default=NEVER)
    backlogs, now_ms = {"a": [], "b": []}, now_ms + 60_000
    send_report()
    assert times.at({p: len(log) for p, log in logs.items()}) == {"north": now_ms - is_old * COMMIT_MARGIN_MS}


A = StreamPartition("a", 0)
RESTORE, JUMP = LostPeriod(150, 500), OffsetJump(170, 500, 500, 150)


def note(times, time_ms, events=5, **fields):
    times.note(report(time_ms, ("a", events, events, None), **{"has_receipts": True} | fields), time_ms, time_ms)


def resend(**counts):
    return (Resend(stream="a", cause="rolled_back", noticed_ms=600, **counts),)


@pytest.mark.parametrize(
    "reveal",
    [
        lambda times: times.restored([JUMP]),
        lambda times: note(times, 600, resends=resend(waiting=3)),
        lambda times: (times.forget_reports(), note(times, 100)),
    ],
)
def test_a_reader_keeps_what_it_had_reached_before_a_loss_and_passes_no_earlier_checkpoint(reveal) -> None:
    times = CompleteTimes(["a"])
    for time_ms in (100, 200):
        note(times, time_ms)
        times.checkpoint({A: time_ms})
    assert times.at({A: 150}) == {"north": 100}
    reveal(times)
    times.checkpoint({A: 10**15})
    assert times.at({A: 10**15}) == {"north": 100}
    note(times, 700, resends=resend(returned=3))
    times.checkpoint({A: 10**15 + 3})
    assert [times.at({A: 10**15 + n}) for n in (2, 3)] == [{"north": 100}, {"north": 700}]


@pytest.mark.parametrize("streams", [["a"], None])
@pytest.mark.parametrize("checks", [{"a": "pending"}, {"a": "unknown"}, {"tidegate.losses": "unknown"}])
def test_an_open_check_proves_nothing_new(streams, checks) -> None:
    times = CompleteTimes(streams)
    note(times, 100)
    note(times, 200, checks=checks)
    assert times.in_core() == {"north": 100}


@pytest.mark.parametrize("passes_unknown", [False, True])
@pytest.mark.parametrize(
    ("before", "after", "doubt"),
    [
        ({}, {}, None),
        ({}, None, Doubt.NOT_HEARD),
        ({}, {"clock_offset_ms": 300}, Doubt.NOT_HEARD),  # a retained report from before the restore
        ({"has_receipts": False}, {"has_receipts": False}, Doubt.NO_RECEIPTS),
        ({"has_receipts": False}, {}, Doubt.NO_RECEIPTS),
        ({}, {"events": 0}, Doubt.REPLACED),
    ],
)
def test_only_an_edge_with_receipts_accounts_for_a_restore(before, after, doubt, *, passes_unknown) -> None:
    times = CompleteTimes(["a"], passes_unknown=passes_unknown)
    times.restored([JUMP])
    note(times, 100, **before)
    note(times, 160, **before)  # the backup has this report, and perhaps not its events
    if after is not None:
        note(times, 600, **after)
    assert times.unknown_periods() == [UnknownPeriod("north", 100, RESTORE, doubt)] * bool(doubt)
    moves_on = doubt is None or (passes_unknown and doubt is not Doubt.NOT_HEARD)
    assert times.in_core() == {"north": 600 if moves_on else 100}


@pytest.mark.parametrize("has_receipts", [True, False])
@pytest.mark.parametrize("after_ms", [20, 600, 20_000])
@pytest.mark.parametrize("restore_ms", [10, 500, 9000])
@pytest.mark.parametrize("backup_ms", [5, 150, 10_000])
def test_the_offset_of_a_report_shows_whether_it_follows_a_restore(backup_ms, restore_ms, after_ms, has_receipts):
    times = CompleteTimes(["a"])
    times.restored([OffsetJump(2, 1000, restore_ms, backup_ms)])
    times.note(report(backup_ms - 1, has_receipts=has_receipts), backup_ms - 1, 1)
    assert [one.doubt for one in times.unknown_periods()] == [Doubt.NOT_HEARD]
    times.note(report(after_ms, has_receipts=True), after_ms, 1000)
    assert [one.doubt for one in times.unknown_periods()] == [Doubt.NO_RECEIPTS] * (not has_receipts)


def test_the_offsets_of_a_restore_do_not_hold_on_the_cluster_that_the_gateway_has_moved_to() -> None:
    times = CompleteTimes(["a"])
    times.restored([JUMP])
    times.restored([])
    times.note(report(600, has_receipts=True), 600, 0)
    assert times.in_core() == {"north": 600}


def test_a_report_proves_nothing_about_a_deleted_stream_until_the_edge_can_have_noticed() -> None:
    times = CompleteTimes(["a"])
    times.lose(LostPeriod(0, 500, "a", 300))
    note(times, 400)
    note(times, 550)
    assert times.in_core() == {"north": None}
    note(times, 700, resends=resend(withheld=5))
    assert times.in_core() == {"north": 700}


async def test_the_tracker_waits_for_the_reader_and_asks_an_idle_edge_for_a_report(core: Core) -> None:
    stream, time_ms = core.new_stream(), 1000 * (int(time.time()) - 7200)
    core.produce(stream, 8)
    producer = core.producer()
    producer.produce("tidegate.watches", Watch(for_ms=0).encode(), partition=0)
    producer.produce("tidegate.edges", b"[" * 100_000, b"south")
    producer.produce("tidegate.edges", report(time_ms, (stream, 8, 8, None)).encode(), b"north")
    assert producer.flush(20) == 0
    complete = {"north": datetime.fromtimestamp(time_ms / 1000, UTC)}
    async with (
        CompletenessTracker(stream, core=core.address) as tracker,
        Consumer(stream, core=core.address, until_end=True) as consumer,
    ):
        await anext(consumer)
        assert await tracker.complete_up_to() == complete
        assert await tracker.complete_up_to(consumer.next_offsets) == {"north": None}
        assert len([event async for event in consumer]) == 7
        assert await tracker.complete_up_to(consumer.next_offsets) == complete
    async with Consumer("tidegate.watches", core=core.address, start={0: 1}) as watches:
        assert Watch.decode((await anext(watches)).payload).edges == ("north",)


def test_no_time_is_reached_while_the_core_lacks_loss_records() -> None:
    times = CompleteTimes(["a"])
    note(times, 100)
    times.checkpoint({A: 5})
    note(times, 600, resends=(Resend(stream="tidegate.losses", cause="rolled_back", noticed_ms=600, waiting=1),))
    assert times.in_core() == times.at({A: 5}) == {"north": None}
