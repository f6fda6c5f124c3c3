"""A sink's hold outlasts its group on Apache Kafka, up to a bound. These tests do no I/O."""

from dataclasses import replace
from random import Random

import pytest

from tidegate.sink_report import SinkReport
from tidegate_bridge.kafka.arrivals import SLOTS, Arrivals, Moment, Retained
from tidegate_bridge.kafka.hold_memory import REWRITE_MS, HoldMemory
from tidegate_runtime.sink_holds import ABANDONED_MS, KAFKA_WAIT_MS_MAX, Commit, held_from
from tidegate_wire.records import Record
from tidegate_wire.uplink.json_fields import UplinkMessageError

NOW_MS, HOUR_MS, DAY_MS = 1_800_000_000_000, 3_600_000, 86_400_000
SERVICE = SinkReport(sink="mqtt", time_ms=NOW_MS, holds=True, streams=("events",))


class Bridges:
    """Each round is that of a new bridge, which knows only what the earlier ones have written."""

    def __init__(self):
        self.records = []

    def round(self, report=None, offset=5, *, is_running=False, topic_id="a", now_ms=NOW_MS):
        memory = HoldMemory()
        for record in self.records:
            memory.learn(record)
        groups = {"g": (is_running, {("events", 0): Commit(offset, report.encode())})} if report else {}
        holds, records = memory.update(groups, {"events": topic_id}, now_ms)
        self.records += [Record(0, now_ms, key.encode(), value, ()) for key, value in records.items()]
        return held_from(holds, "events", 0)


def test_a_hold_outlasts_its_group_until_it_is_released():
    bridges = Bridges()
    assert [bridges.round(SERVICE), bridges.round(), bridges.round(topic_id="created again")] == [5, 5, 0]
    assert [bridges.round(replace(SERVICE, holds=False, is_released=True)), bridges.round()] == [None, None]


def test_a_running_sink_is_written_rarely_unless_it_goes_back():
    bridges = Bridges()
    for offset, now_ms, remembered in [(5, 0, 5), (6, 1, 5), (7, REWRITE_MS, 7), (2, REWRITE_MS + 1, 2)]:
        assert bridges.round(SERVICE, offset, is_running=True, now_ms=NOW_MS + now_ms) == offset
        assert bridges.round() == remembered


def test_only_a_group_that_was_abandoned_at_the_first_round_holds_nothing():
    earlier, late_ms = SinkReport(sink="mqtt", time_ms=NOW_MS), NOW_MS + ABANDONED_MS + 1
    assert Bridges().round(earlier, now_ms=late_ms) is None
    bridges = Bridges()
    assert [bridges.round(), bridges.round(earlier, now_ms=late_ms)] == [None, 5]


@pytest.mark.parametrize("value", [b"", b"{}", b'{"offsets":[[1]]}', b'{"offsets":[],"sink":"mqtt","streams":[1]}'])
def test_an_unreadable_record_is_refused(value):
    with pytest.raises(UplinkMessageError):
        HoldMemory().learn(Record(0, NOW_MS, b"sink:g", value, ()))


@pytest.mark.parametrize("seed", range(3))
def test_held_events_go_only_after_the_bound_and_others_after_their_retention(seed):
    """One event arrives in each partition every hour, so an offset is also the hour of its arrival."""
    held, arrivals = Random(seed).randrange(300), Arrivals()
    stream = Retained(name="events", topic_id="a", retention_ms=7 * DAY_MS, partitions=2, held={0: held})
    kept_hours = [(stream.retention_ms + wait_ms) // HOUR_MS for wait_ms in (KAFKA_WAIT_MS_MAX, 0)]
    deleted = [0, 0]
    for hour in range(1, 120 * 24):
        now = Moment(NOW_MS + hour * HOUR_MS, hour * HOUR_MS)
        for key, value in arrivals.checkpoint(stream, {0: hour, 1: hour}, now).items():
            arrivals.learn(Record(0, now.cluster_ms, key.encode(), value, ()), 0)
        deleted = [max(end, arrivals.expired(stream, now).get(index, 0)) for index, end in enumerate(deleted)]
        allowed = [max(hour - kept_hours[0], min(held, hour - kept_hours[1]), 0), max(hour - kept_hours[1], 0)]
        assert all(most - 48 <= end <= most for end, most in zip(deleted, allowed, strict=True))
    assert len(arrivals.keys("events")) <= SLOTS
