"""Tests that messages handled as bursts give the same result as single messages."""

from dataclasses import replace

import pytest
from hypothesis import given
from hypothesis import strategies as st

from tidegate_edge.devices.router import Route, Router
from tidegate_edge.devices.table import DeviceTable
from tidegate_edge.event_log.event import EventEncoder, count_events
from tidegate_edge.event_log.storage.packing import pack_run, unpack_runs
from tidegate_wire.mqtt.messages import Burst, find_bursts

NOW_MS = 1_800_000_000_000


def messages_of(arrivals):
    return [message for one in arrivals for message in (one if isinstance(one, Burst) else (one,))]


@st.composite
def bursts(draw):
    topics = draw(st.lists(st.sampled_from(["a", "b/°", "alarm", "$SYS/x", "t" * 70]), min_size=1, max_size=3))
    payloads = st.binary(max_size=3) | st.sampled_from([b"x" * 63, b"x" * 64, b"x" * 8192])
    messages = st.tuples(st.sampled_from(topics), payloads, st.sampled_from([0, 1, 256, 65_535]))
    columns = zip(*draw(st.lists(messages, min_size=1, max_size=12)), strict=True)
    return Burst(draw(st.sampled_from(["pump", "fan"])), *map(list, columns))


@pytest.mark.slow
@given(st.lists(bursts(), max_size=3), st.sampled_from([1, 8, 98, 998, 1_998, 9_999, 10**12 - 2]))
def test_they_become_the_same_records(arrivals, first):
    def stored(arrivals, stream):
        events = Router([Route(stream="alarms", filters=("alarm",))], "events").events(arrivals, NOW_MS)
        own = [one for one in events if one.stream == stream]
        rows = EventEncoder("edge-1").encode(range(first, first + count_events(own)), own)
        read = unpack_runs(stream, b"".join(pack_run(stream, run) for run in rows.runs()))
        assert (read, read.size_bytes) == (rows, rows.size_bytes)
        return rows, DeviceTable.heard_in(events)

    for stream in ("alarms", "events"):
        assert stored(arrivals, stream) == stored(messages_of(arrivals), stream)


@pytest.mark.slow
@given(st.lists(st.tuples(bursts(), st.integers(1, 20), st.sampled_from([{}, {"retain": True}, {"content_type": ""}]))))
def test_long_runs_of_plain_messages_become_bursts_and_nothing_else_changes(runs):
    messages = [replace(one, **extra) for burst, times, extra in runs for one in [*burst] * times]
    arrivals = find_bursts(messages)
    assert messages_of(arrivals) == messages
    long = [len(burst) * times for burst, times, extra in runs if not extra and len(burst) * times >= 16]
    assert sum(len(one) for one in arrivals if isinstance(one, Burst)) >= sum(long)


@pytest.mark.slow
@given(bursts(), st.integers(0, 12), st.integers(0, 12), st.integers(0, 1_000))
def test_a_part_of_their_rows_knows_its_size(burst, start, end, room_bytes):
    events = Router([], "events").events([burst], NOW_MS)
    rows = EventEncoder("edge-1").encode(range(1, 1 + count_events(events)), events)
    sizes = [len(pack_run("events", rows[: at + 1])) for at in range(len(rows))]
    assert rows.fitting(room_bytes) == sum(size <= room_bytes for size in sizes)
    part = rows[start:end]
    assert part.size_bytes == (len(pack_run("events", part)) if part else 0)
