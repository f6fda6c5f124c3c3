"""Tests which streams of a full log refuse events, and which lose their oldest ones."""

import pytest

from tidegate_edge.event_log.room import DISK_SHARE_BYTES, Room
from tidegate_edge.event_log.state import LogLimits, LogState, StreamState
from tidegate_edge.stream_policy import StreamPolicy
from tidegate_wire.uplink.event import LOSS_STREAM

MIB = 2**20
POLICIES = {
    "pictures": StreamPolicy(priority=1, when_full="drop_oldest"),
    "logs": StreamPolicy(priority=1),
    "values": StreamPolicy(priority=5, when_full="drop_oldest"),
    "orders": StreamPolicy(priority=5),
    "alarms": StreamPolicy(priority=9),
}


def room_of(*names, **limits):
    return Room(LogLimits(policies=POLICIES, **limits), [*(names or POLICIES), LOSS_STREAM])


def log_with(event_bytes=1, **events):
    counts = dict.fromkeys([*POLICIES, LOSS_STREAM], 0) | events
    streams = {
        name: StreamState(1, name, events=count, stored_bytes=count * event_bytes, event_bytes=event_bytes)
        for name, count in counts.items()
    }
    return LogState(streams, file_bytes=sum(counts.values()) * event_bytes)


def test_events_are_dropped_from_the_lowest_priority_and_never_for_a_lower_one():
    room, log = room_of(), log_with(**dict.fromkeys(POLICIES, 5))
    assert room.droppable(log, ["logs"]) == [["pictures"]]
    assert room.droppable(log, ["logs", "orders"]) == room.droppable(log, []) == [["pictures"], ["values"]]


def test_loss_records_are_never_dropped():
    log = log_with(logs=5, pictures=5, **{LOSS_STREAM: 5})
    assert room_of(when_full="drop_oldest").droppable(log, ["alarms"]) == [["logs", "pictures"]]


@pytest.mark.parametrize("limit", ["backlog_bytes_max", "backlog_events_max"])
@pytest.mark.parametrize(
    ("events", "refused"),
    [
        ({"logs": 159}, []),
        ({"logs": 160}, ["logs"]),
        ({"logs": 159, "pictures": 50}, []),
        ({"logs": 160, "pictures": 50}, ["logs"]),
        ({"logs": 500, "orders": 9, "alarms": 9}, ["logs"]),
        ({"logs": 500, "orders": 5, "values": 5}, ["logs", "orders"]),
        ({"logs": 140, "values": 50}, ["logs"]),
        ({"orders": 169}, ["logs"]),
        ({"orders": 170}, ["logs", "orders"]),
        ({"orders": 159, "values": 50}, ["logs"]),
        ({"orders": 160, "values": 50}, ["logs", "orders"]),
        ({"orders": 166, "values": 4}, ["logs", "orders"]),
        ({"alarms": 179}, ["logs"]),
        ({"alarms": 180}, ["logs", "alarms"]),
    ],
)
def test_each_higher_priority_has_one_more_share_and_droppable_events_make_room(limit, events, refused):
    assert room_of(**{limit: 160}).refused(log_with(**events)) == dict.fromkeys(refused, "backlog_full")


def test_a_log_that_has_kept_events_or_no_events_refuses_nothing():
    room, keeping, empty = room_of(backlog_bytes_max=160), log_with(logs=500), log_with()
    keeping.streams["logs"].kept_events, empty.file_bytes = 1, 500
    assert room.refused(keeping) == room.refused(empty) == {}


def test_only_streams_of_one_priority_that_all_refuse_wait_together():
    assert room_of("logs").is_uniform
    assert room_of("logs", backlog_bytes_max=160).refused(log_with(logs=500)) == {}
    assert not room_of("logs", "pictures").is_uniform
    assert not room_of("logs", "orders").is_uniform


def test_on_a_full_disk_the_log_keeps_its_size_and_drops_nothing_to_give_space_back():
    room, log = room_of(backlog_bytes_max=160 * MIB + 1), log_with(MIB, logs=18)
    assert (room.bytes_max(), room.share_bytes()) == (160 * MIB + 1, 10 * MIB)
    log.free_bytes = 2 * MIB
    assert room.note_disk(log, has_space=False)
    assert not room.note_disk(log_with(MIB, logs=30), has_space=False)
    assert (room.bytes_max(), room.share_bytes()) == (20 * MIB, DISK_SHARE_BYTES)
    assert (room.refused(log), room.refused(log_with(MIB, logs=19))) == ({}, {"logs": "disk_full"})
    assert room.note_disk(log_with(logs=1), has_space=False)
    assert room.bytes_max() == DISK_SHARE_BYTES
    assert room.note_disk(log, has_space=True)
    assert room.bytes_max() == 160 * MIB + 1


def test_a_share_of_events_is_rounded_up():
    assert [room_of(backlog_events_max=count).share_events() for count in (None, 16, 17)] == [0, 1, 2]


def test_a_streams_bytes_are_counted_only_where_a_limit_depends_on_them():
    room = room_of()
    assert [name for name in (*POLICIES, LOSS_STREAM) if not room.needs_size(name)] == ["logs", LOSS_STREAM]
    assert not room_of("pictures").needs_size("pictures")
    assert Room(LogLimits(policies={"own": StreamPolicy(backlog_bytes_max=1)}), ["own"]).needs_size("own")
