"""Complete times by the bridge's clock."""

import pytest

from tidegate import StreamPartition
from tidegate.watermarks.complete_times import CompleteTimes
from tidegate.watermarks.unread_times import UnreadTimes
from tidegate_wire.records import RecordBatchBuilder
from tidegate_wire.uplink.status_report import StatusReport, StreamStatus

NOW_MS, PARTITION = 1_790_000_000_000, StreamPartition("events", 0)


@pytest.mark.parametrize("offset_ms", [3_600_000, -3_600_000, 100_000 - NOW_MS])
def test_a_wrong_clock_moves_the_time_past_no_event_that_waits_or_is_unread(offset_ms):
    times, unread = CompleteTimes(["events"], by_bridge_clock=True), UnreadTimes(by_bridge_clock=True)
    clock_ms = NOW_MS + offset_ms
    clock = {"time_ms": clock_ms, "complete_ms": clock_ms, "clock_offset_ms": offset_ms}
    for oldest_ms, expected_ms in ((0, None), (clock_ms - 1000, NOW_MS - 1000)):
        stream = StreamStatus(name="events", stored=2, freed=1, complete_ms=oldest_ms)
        times.note(StatusReport(edge="shop", online=True, streams=(stream,), **clock), NOW_MS)
        assert times.in_core() == {"shop": expected_ms}

    batch = RecordBatchBuilder()
    headers = [(b"edge", b"shop"), (b"received", b"%d" % (clock_ms - 9000)), (b"edge-clock", b"%d" % offset_ms)]
    batch.append(clock_ms, b"freezer", b"-20", headers)
    unread.resume_at(PARTITION, 0)
    unread.add(PARTITION, bytes(batch.build()))
    times.checkpoint({PARTITION: 1})
    assert times.at({PARTITION: 0}, unread=unread) == {"shop": NOW_MS - 9000}
