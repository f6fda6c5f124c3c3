"""The rule by which a default retention waits for sinks, on the reports that sinks really write."""

from dataclasses import replace

import pytest

from tidegate.rollback.commit_record import CommitRecord
from tidegate.sink_report import METADATA_LENGTH_MAX, SinkReport
from tidegate_runtime.disks.usage import Disk, SinkUsage
from tidegate_runtime.kafka_client.retention import RetentionRecords
from tidegate_runtime.sink_holds import ABANDONED_MS, Commit, held_from, hold_of, margin_bytes
from tidegate_wire.kafka.retention_records import RetentionKey, encode_retention
from tidegate_wire.kafka.stream_records import StreamRecord
from tidegate_wire.records import Record

NOW_MS, DAY_MS, GIB = 1_800_000_000_000, 86_400_000, 1024**3
SERVICE = SinkReport(sink="postgres", time_ms=NOW_MS, holds=True, streams=("events", "later"))
EARLIER_VERSION = SinkReport(sink="postgres", time_ms=NOW_MS)


def commit(report, offset=5, **fields):
    return Commit(offset, CommitRecord(offset, **fields).encode(report.encode()) + "\0")


def hold(report, offset=5, *, is_running=False, since_ms=NOW_MS, **fields):
    commits = {("events", 0): commit(report, offset, **fields)}
    return hold_of("g", commits, is_running=is_running, since_ms=since_ms)


@pytest.mark.parametrize("kind", ["postgres", "parquet", "mqtt"])
def test_a_sink_holds_its_streams_also_where_it_has_never_read(kind):
    holds = [hold(replace(SERVICE, sink=kind))]
    asked = [("events", 0), ("events", 1), ("later", 0), ("other", 0)]
    assert [held_from(holds, *one) for one in asked] == [5, 0, 0, None]


def test_the_slowest_sink_counts_and_unknown_holds_keep_everything():
    assert held_from([hold(SERVICE, 9), hold(SERVICE, 3)], "events", 0) == 3
    assert (held_from([], "events", 0), held_from(None, "events", 0)) == (None, 0)


def test_an_offset_that_only_carries_a_report_is_no_progress():
    assert held_from([hold(SERVICE, is_commit=False)], "events", 0) == 0
    assert held_from([hold(SERVICE, -1)], "events", 0) == 0


def test_a_sink_of_all_streams_holds_unlisted_ones_only_while_it_is_stopped():
    stopped, running = (hold(replace(SERVICE, all_streams=True), is_running=one) for one in (False, True))
    assert [stopped.first_unread(name, 0) for name in ("new", "tidegate.losses")] == [0, None]
    assert running.first_unread("forbidden", 0) is None


def test_a_customers_stopped_sink_holds_no_stream_of_another_customer():
    stopped = hold(replace(SERVICE, all_streams=True, readable=("acme.*", "events")), is_running=False)
    assert [stopped.first_unread(name, 0) for name in ("acme.new", "globex.events", "events2")] == [0, None, None]


@pytest.mark.parametrize(
    "report",
    [
        replace(SERVICE, holds=False, is_released=True),
        replace(SERVICE, holds=False, until_end=True),
        replace(EARLIER_VERSION, sink="alarms"),
    ],
)
def test_released_and_one_off_sinks_and_the_alarm_service_hold_nothing(report):
    assert hold(report) is None


@pytest.mark.parametrize("metadata", ["", "note", '{"sink":', '{"sink":7,"time_ms":[]}', '{"tidegate":[5]}'])
def test_other_consumers_hold_nothing(metadata):
    assert hold_of("g", {("events", 0): Commit(5, metadata)}, is_running=True, since_ms=0) is None


def test_only_a_sink_of_an_earlier_version_that_was_silent_long_before_the_upgrade_is_abandoned():
    late_ms = NOW_MS + ABANDONED_MS + 1
    assert hold(EARLIER_VERSION, since_ms=late_ms) is None
    assert hold(EARLIER_VERSION, since_ms=late_ms - 1).streams == {"events"}
    assert hold(EARLIER_VERSION, since_ms=late_ms, is_running=True) is not None
    assert hold(SERVICE, since_ms=late_ms) is not None


@pytest.mark.parametrize("report", [SERVICE, EARLIER_VERSION])
def test_a_stream_that_the_sink_no_longer_copies_is_not_held(report):
    before = replace(report, time_ms=NOW_MS - DAY_MS, streams=("old",) if report.streams else ())
    found = hold_of("g", {("old", 0): commit(before), ("events", 0): commit(report)}, is_running=True, since_ms=0)
    assert [found.first_unread(name, 0) for name in ("old", "events")] == [None, 5]


def test_a_report_with_very_many_streams_fits_and_holds_those_with_offsets():
    report = replace(SERVICE, streams=tuple(f"stream-{number}" for number in range(1000)))
    assert len(report.encode()) < METADATA_LENGTH_MAX
    assert hold(report).first_unread("events", 0) == 5


@pytest.mark.parametrize(
    ("kind", "disk_gib", "floor_gib", "backlog_bytes", "margin_gib"),
    [
        ("postgres", 100, 2, GIB, 4),
        ("parquet", 100, 5, GIB, 10),
        ("postgres", 100, 0, GIB, 2),
        ("postgres", 100, 10**6, GIB, 50),
        ("postgres", 100, 2, GIB // 16, 0),
        ("postgres", 500, 2, GIB, 0),
        ("postgres", None, 0, GIB, 2),
        ("mqtt", None, 0, GIB, 0),
    ],
)
def test_a_node_leaves_room_to_a_lagging_sink_that_may_share_its_disk(
    kind, disk_gib, floor_gib, backlog_bytes, margin_gib
):
    usage = disk_gib and SinkUsage(Disk("before the reboot", 1, disk_gib * GIB, 0), floor_gib * GIB, ())
    backlogs = [(hold(replace(SERVICE, sink=kind, usage=usage)), backlog_bytes)]
    assert margin_bytes(backlogs, 100 * GIB) == margin_gib * GIB


@pytest.mark.parametrize(
    ("written", "waits"),
    [
        ({}, False),
        ({"bridge": (3, True)}, True),
        ({"bridge": (3, False)}, False),
        ({"bridge": (3, True), "operator": (3, False)}, False),
        ({"bridge": (9, False), "operator": (3, True)}, True),
        ({"bridge": (3, None)}, True),
        ({"bridge": (7, None)}, True),
        ({"bridge": (30, None)}, False),
        ({"operator": (3, None)}, True),
        ({"operator": (7, None)}, False),
        ({"bridge": (3, None), "operator": (3, None)}, False),
    ],
)
def test_on_apache_kafka_only_a_retention_that_nobody_chose_waits(written, waits):
    records = RetentionRecords()
    for author, (days, is_default) in written.items():
        value = encode_retention(days * DAY_MS, is_default=is_default)
        records.learn(Record(0, 0, RetentionKey("events", "a", author).encode(), value, ()))
    assert records.waits_for_sinks("events", "a", 3 * DAY_MS) == waits


@pytest.mark.parametrize("waits", [True, False])
def test_a_stream_is_created_again_without_a_retention_that_nobody_chose(waits):
    settings = {"retention.ms": str(7 * DAY_MS)}
    record = StreamRecord(cluster="c", topic_id="a", partitions=1, settings=settings, waits_for_sinks=waits)
    assert StreamRecord.decode(record.encode()).chosen_retention == ({} if waits else settings)
