"""Tests which acknowledged events the edge stops keeping: by their time, and for lack of space."""

from random import Random

import pytest

from tidegate_edge.event_log.resend.keeping_time import MARKS, KeepingTime
from tidegate_edge.event_log.resend.kept_space import disk_share_bytes, excess_bytes, giving_way, log_bytes_max
from tidegate_edge.event_log.state import LogLimits, LogState, StreamState
from tidegate_edge.stream_policy import StreamPolicy
from tidegate_wire.uplink.event import LOSS_STREAM

HOUR_MS = 3_600_000
KEEP_MS = 72 * HOUR_MS
MIB, GIB = 2**20, 2**30


def test_events_outlast_their_time_and_three_confirmations_and_then_expire():
    for seed in range(30):
        chance, time, now_ms, delivered = Random(seed), KeepingTime(KEEP_MS, (), 0), 0, []
        for step in range(30):  # each step confirms the earlier events, and delivers one
            now_ms += chance.choice([1, 2, 20, 200]) * HOUR_MS
            time = time.confirmed(now_ms).marked(now_ms, step + 1)
            delivered.append(now_ms)
            expired = delivered[: time.expired_before()]
            assert all(now_ms - delivered_ms >= KEEP_MS for delivered_ms in expired), seed
            assert len(expired) <= max(0, len(delivered) - 3), seed
        for _ in range(3):
            time = time.confirmed(now_ms := now_ms + 24 * HOUR_MS)
        assert time.expired_before() == 30, seed


@pytest.mark.parametrize(("keep_ms", "counted_ms"), [(KEEP_MS + 1, 24 * HOUR_MS), (6_000, 5_000)])
@pytest.mark.parametrize("paused_ms", [1, 168 * HOUR_MS])
def test_an_outage_counts_for_a_third_of_the_time_but_at_least_five_seconds(keep_ms, counted_ms, paused_ms):
    now_ms = 100 + counted_ms + paused_ms
    time = KeepingTime(keep_ms, ((0, 5), (now_ms, 9)), 100).confirmed(now_ms)
    assert [now_ms - ms for ms, _ in time.marks] == [100 + counted_ms, 0]
    assert time.confirmed(0) == time, "an older confirmation changes nothing"


def test_a_mark_is_due_for_the_first_events_and_for_new_ones_after_an_interval():
    time, interval_ms = KeepingTime(KEEP_MS + 1, (), 0), KEEP_MS // MARKS
    assert (time.needs_mark(0, 5, 5), time.needs_mark(0, 5, 6)) == (False, True)
    time = time.marked(0, 3).marked(50, 4).marked(100, 6)
    assert time.needs_mark(100 + interval_ms, 1, 7)
    assert not time.needs_mark(99 + interval_ms, 1, 7)
    assert not time.needs_mark(100 + interval_ms, 1, 6)


def test_at_the_limit_of_marks_the_newest_events_stay_longer():
    marks = tuple((at, at) for at in range(2 * MARKS))
    assert KeepingTime(KEEP_MS, marks, 0).marked(999, 999).marks == (*marks[:-1], (999, 999))


def test_a_confirmation_is_requested_and_saved_before_the_pause_looks_like_an_outage():
    time = KeepingTime(KEEP_MS + 3, (), 100 * HOUR_MS)
    assert [time.needs_confirmation(109 * HOUR_MS + ms) for ms in (-1, 0)] == [False, True]
    assert [time.is_far_ahead_of(88 * HOUR_MS + ms) for ms in (1, 0)] == [False, True]
    assert [KeepingTime(keep_ms, (), 0).needs_confirmation(HOUR_MS) for keep_ms in (0, 1)] == [False, True]


def log_with(kept_bytes, *, backlog_bytes=0, kept_events=1, **fields):
    stream = StreamState(1, "events", events=1, event_bytes=backlog_bytes, kept_events=kept_events)
    return LogState({"events": stream}, file_bytes=kept_bytes + backlog_bytes, **fields)


@pytest.mark.parametrize(
    ("disk_bytes", "left_bytes"), [(8 * GIB + 1, 2 * GIB), (20 * GIB, 4 * GIB), (50 * GIB + 1, 5 * GIB)]
)
def test_kept_events_take_half_of_what_remains_of_the_disk(disk_bytes, left_bytes):
    state, limits = log_with(300, free_bytes=20), LogLimits(disk_free_bytes_min=MIB)
    for spare_bytes in (80, 81):
        assert disk_share_bytes(state, limits, left_bytes + MIB + spare_bytes, disk_bytes) == 200
    assert disk_share_bytes(state, limits, 0, disk_bytes) == 0


def test_kept_events_leave_a_margin_of_the_log_to_the_next_commit():
    sizes = [log_bytes_max(LogLimits(backlog_bytes_max=size_bytes)) for size_bytes in (1_601, GIB)]
    assert sizes == [1_501, GIB - 32 * MIB]


@pytest.mark.parametrize(
    ("state", "share_bytes", "excess"),
    [
        (log_with(500, backlog_bytes=1_000), 500, 0),
        (log_with(500, backlog_bytes=1_007), GIB, 7),
        (log_with(500), GIB, 0),
        (log_with(500), 490, 10),
        (log_with(0, backlog_bytes=100), 0, 1),
        (log_with(0, backlog_bytes=9_000, kept_events=0), 0, 0),
    ],
)
def test_only_what_exceeds_a_limit_has_to_go(state, share_bytes, excess):
    assert excess_bytes(state, LogLimits(backlog_bytes_max=1_600), share_bytes) == excess


def test_the_lowest_priority_gives_way_first_then_the_oldest_events_and_loss_records_last():
    def stream(name, marks=(), kept_events=5):
        return StreamState(1, name, kept_events=kept_events, kept_from=10, delivery_marks=marks)

    streams = [
        stream("low"),
        stream("old", ((200, 11),)),
        stream("new", ((100, 10), (300, 15))),
        stream("large", kept_events=6),
        stream("small"),
        stream("high", ((1, 15),)),
        stream(LOSS_STREAM, ((1, 15),)),
    ]
    state = LogState({stream.name: stream for stream in (*reversed(streams), stream("empty", kept_events=0))})
    limits = LogLimits(policies={"low": StreamPolicy(priority=1), "high": StreamPolicy(priority=9)})
    assert giving_way(state, limits) == [stream.name for stream in streams]
