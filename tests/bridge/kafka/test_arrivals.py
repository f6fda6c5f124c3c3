"""Tests which offsets the checkpoints of `tidegate.arrivals` allow a bridge to delete, without I/O."""

import json
from dataclasses import replace
from random import Random

import pytest

from tidegate_bridge.kafka.arrivals import (
    CHECKPOINTS_PER_RETENTION,
    CLOCK_KEY,
    SLOTS,
    STEP_MS_MAX,
    Arrivals,
    Moment,
    Retained,
    retained_streams,
)
from tidegate_runtime.kafka_client.metadata import PartitionInfo, TopicInfo
from tidegate_runtime.kafka_client.retention import RetentionRecords
from tidegate_wire.kafka.retention_records import RetentionKey
from tidegate_wire.records import Record
from tidegate_wire.uplink.json_fields import UplinkMessageError

STREAM = Retained(name="events", topic_id="a", retention_ms=100_000, partitions=2)


def at(time_ms):
    return Moment(time_ms, time_ms)


def write(records, time_ms, *readers, monotonic_ms=0):
    for key, value in records.items():
        for reader in readers:
            reader.learn(Record(0, time_ms, key.encode(), value, ()), monotonic_ms)


def noted(ends, time_ms=1_000):
    arrivals = Arrivals()
    write(arrivals.checkpoint(STREAM, ends, at(time_ms)), time_ms, arrivals)
    return arrivals


@pytest.mark.parametrize("seed", range(4))
@pytest.mark.parametrize("wrong_clock", ["cluster", "bridges"])
def test_nothing_is_deleted_early_while_one_clock_is_right(seed, wrong_clock):
    random, stream = Random(seed), STREAM
    bridges, arrived, keys, deleted = [Arrivals(), Arrivals()], [[], []], set(), 0
    for now_ms in range(10**10, 10**10 + 1_500_000, 1_000):
        if random.random() < 0.01:
            stream = replace(stream, retention_ms=random.choice([10_000, 100_000, 300_000]))
        if random.random() < 0.003:  # the topic is deleted and created again
            stream, arrived = replace(stream, topic_id=str(now_ms)), [[], []]
        random.choice(arrived).append(now_ms)
        wrong_ms = now_ms + random.choice([0] * 100 + [10**9, -(10**9)])
        now = Moment(wrong_ms, now_ms) if wrong_clock == "cluster" else Moment(now_ms, wrong_ms)
        ends = {index: len(times) for index, times in enumerate(arrived) if random.random() < 0.9}
        for one in bridges:
            one.distrust(stream, ends, now)
        # Both bridges decide before either has read what the other wrote.
        for records in [one.checkpoint(stream, ends, now) for one in bridges]:
            keys |= records.keys()
            if random.random() < 0.9:
                write(records, now.cluster_ms, *bridges)
        for partition, offset in random.choice(bridges).expired(stream, now).items():
            assert arrived[partition][offset - 1] + stream.retention_ms <= now_ms
            deleted += 1
    assert deleted
    assert len(keys) <= SLOTS


def test_records_are_deleted_within_a_fiftieth_of_the_retention():
    arrivals, interval_ms = Arrivals(), STREAM.retention_ms // CHECKPOINTS_PER_RETENTION
    for now_ms in range(1_000, 400_000, 1_000):  # a record's offset is the second of its arrival
        write(arrivals.checkpoint(STREAM, {0: now_ms // 1_000, 1: 0}, at(now_ms)), now_ms, arrivals)
        assert arrivals.expired(STREAM, at(now_ms)).get(0, 0) * 1_000 >= now_ms - STREAM.retention_ms - interval_ms
    assert len(arrivals.keys("events")) <= CHECKPOINTS_PER_RETENTION + 2


def test_bridges_pass_the_running_time_on_and_count_it_once():
    first, second, later = Arrivals(), Arrivals(), Arrivals()
    for now_ms in range(0, 100_001, 1_000):
        record = {CLOCK_KEY: (second if now_ms % 2_000 else first).clock_record(now_ms)}
        write(record, 1, first, second, monotonic_ms=now_ms)
    assert first.running_ms(100_000) == second.running_ms(100_000) == 100_000
    write(record, 1, later, monotonic_ms=10**12)
    write({CLOCK_KEY: b"{}"}, 1, later, monotonic_ms=10**12)  # from a bridge that knows only format 1
    assert later.running_ms(10**12 + 500) == 100_500
    assert first.running_ms(10**12) == 100_000 + STEP_MS_MAX


@pytest.mark.parametrize("value", [None, b"{}"])
def test_a_clock_record_without_a_time_adds_none(value):
    arrivals = Arrivals()
    write({CLOCK_KEY: value}, 1, arrivals)
    assert arrivals.running_ms(0) == 0


def test_a_checkpoint_passes_the_running_time_on_too():
    arrivals = Arrivals()
    arrivals.running_ms(0)
    write(arrivals.checkpoint(STREAM, {0: 1}, at(9_000)), 1, arrivals, monotonic_ms=500)
    assert arrivals.running_ms(600) == 9_100
    assert arrivals.expired(STREAM, at(109_000)) == {0: 1}


@pytest.mark.parametrize(
    ("retention_ms", "settings", "is_retained"),
    [
        (100_000, {}, True),
        (0, {"cleanup.policy": "compact,delete"}, True),
        (100_000, {"cleanup.policy": "compact"}, False),
        (100_000, {"retention.ms": "999"}, False),
        (-1, {}, False),
    ],
)
def test_only_a_stream_with_a_limit_that_kafka_does_not_apply_loses_records(retention_ms, settings, is_retained):
    records = RetentionRecords()
    records.retentions_ms[RetentionKey("events", "a", "operator")] = retention_ms
    partitions = tuple(
        PartitionInfo(partition=n, leader=1, leader_epoch=0, replicas=(1,), in_sync=(1,)) for n in (0, 1)
    )
    topics = {"events": TopicInfo(name="events", internal=False, partitions=partitions, topic_id="a")}
    found = retained_streams(topics, {"events": {"retention.ms": "-1"} | settings}, records)
    assert found == [replace(STREAM, retention_ms=retention_ms)] * is_retained


def test_a_partition_is_left_alone_if_its_end_is_unknown_or_its_expired_records_are_gone():
    arrivals, now, ends = noted({0: 5, 1: 7}), at(101_000), {0: 9, 1: 9}
    assert arrivals.to_delete(STREAM, now, ends, {"b": {0: 5}}) == {0: 5, 1: 7}
    assert arrivals.to_delete(STREAM, now, {1: 9}, {}) == {1: 7}
    assert arrivals.to_delete(STREAM, now, ends, {"a": {0: 5, 1: 6}}) == {1: 7}
    assert arrivals.to_delete(STREAM, at(100_999), ends, {}) == {}


def test_a_checkpoint_is_due_after_a_fiftieth_of_the_retention_and_keeps_the_end_of_a_silent_partition():
    arrivals, stream = noted({0: 5, 1: 7}), replace(STREAM, retention_ms=100_049)
    assert arrivals.checkpoint(stream, {0: 6}, at(2_999)) == {}
    assert json.loads(arrivals.checkpoint(stream, {0: 6}, at(3_000))["events/1"])["ends"] == [6, 7]


def test_a_slot_is_used_again_once_the_next_checkpoint_has_expired_too():
    arrivals = noted({0: 5})
    write(arrivals.checkpoint(STREAM, {0: 6}, at(3_000)), 3_000, arrivals)
    assert [list(arrivals.checkpoint(STREAM, {0: 7}, at(now_ms))) for now_ms in (102_999, 103_000)] == [
        ["events/2"],
        ["events/0"],
    ]
    write(arrivals.checkpoint(STREAM, {0: 7}, at(103_000)), 103_000, arrivals)
    assert arrivals.expired(STREAM, at(203_000)) == {0: 7}
    assert (arrivals.keys("events"), arrivals.keys("other")) == (["events/0", "events/1"], [])


def test_without_a_free_slot_the_checkpoint_that_the_next_one_follows_soonest_goes():
    arrivals = Arrivals()
    for slot in range(SLOTS):
        time_ms = 10_000 + 3_000 * slot - 500 * (slot > 20)
        write(arrivals.checkpoint(STREAM, {0: slot + 1}, Moment(0, time_ms)), time_ms, arrivals)
    assert list(arrivals.checkpoint(STREAM, {0: 99}, Moment(0, 10**6))) == ["events/20"]


@pytest.mark.parametrize(("retention_ms", "tolerated_ms"), [(100_000, 5_000), (450_000, 9_000)])
def test_a_small_step_back_of_the_clusters_clock_is_tolerated(retention_ms, tolerated_ms):
    arrivals, stream = noted({0: 5}, 50_000), replace(STREAM, retention_ms=retention_ms)
    assert arrivals.distrust(stream, {}, at(50_000 - tolerated_ms)) == ""
    reason = arrivals.distrust(stream, {}, at(49_999 - tolerated_ms))
    assert reason == f"the cluster's clock has gone back by at least {tolerated_ms // 1000} s"
    assert noted({0: 5}).distrust(stream, {0: 4}, at(1_000)) == "the end offset of a partition has gone back"


def test_an_idle_stream_gets_no_checkpoints():
    assert Arrivals().checkpoint(STREAM, {0: 0, 1: 0}, at(1_000)) == {}
    assert noted({0: 5, 1: 7}).checkpoint(STREAM, {0: 5}, at(50_000)) == {}


def test_checkpoints_of_another_topic_with_that_name_are_void():
    arrivals = noted({0: 5, 1: 7})
    assert arrivals.expired(STREAM, at(101_000)) == {0: 5, 1: 7}
    assert arrivals.expired(STREAM, at(100_999)) == arrivals.expired(replace(STREAM, topic_id="b"), at(101_000)) == {}


@pytest.mark.parametrize(
    ("ends", "now"),
    [({0: 9, 1: 8}, at(60_000)), ({0: 9, 1: 9}, Moment(20_000, 60_000))],
    ids=["an offset", "the cluster's clock"],
)
def test_going_backwards_voids_even_the_checkpoints_that_look_right(ends, now):
    arrivals, other = noted({0: 5, 1: 7}), noted({0: 5, 1: 7})
    write(arrivals.checkpoint(STREAM, {0: 9, 1: 9}, at(50_000)), 50_000, arrivals, other)
    assert not arrivals.distrust(STREAM, {0: 9}, Moment(49_000, 60_000))
    assert arrivals.distrust(STREAM, ends, now)
    assert arrivals.expired(STREAM, at(10**9)) == {}, "even if the deletions can't be written"
    write(arrivals.checkpoint(STREAM, ends, now), now.cluster_ms, other)
    assert other.expired(STREAM, at(159_999)) == {}
    assert other.expired(STREAM, at(160_000)) == ends


def test_checkpoints_of_format_1_are_replaced():
    arrivals = Arrivals()
    write(dict.fromkeys(["events/0", "events/7"], b'{"topic_id":"a","end_offsets":[5,7]}'), 1_000, arrivals)
    assert arrivals.expired(STREAM, at(10**9)) == {}
    records = arrivals.checkpoint(STREAM, {0: 5, 1: 7}, at(500_000))
    assert (json.loads(records["events/0"])["ends"], records["events/7"]) == ([5, 7], None)
    write(records, 500_000, arrivals)
    assert arrivals.expired(STREAM, at(600_000)) == {0: 5, 1: 7}


def test_a_checkpoint_that_the_cluster_did_not_stamp_is_ignored():
    assert noted({0: 5, 1: 7}, time_ms=0).expired(STREAM, at(10**12)) == {}


@pytest.mark.parametrize(
    ("key", "value", "reason"),
    [
        *((key, b"{}", "^the key is not STREAM/SLOT$") for key in (None, b"\xff", b"events", b"events/64")),
        (b"clock", b"[", r"\bclock\b"),
        (b"events/1", b"[", r"\bcheckpoint\b"),
        (b"events/1", b'{"ends": [1], "running_ms": 1}', "topic_id"),
        *(
            (b"events/1", b'{"topic_id":"a","ends":[1],"running_ms":%d}' % time_ms, "^running_ms is not a duration$")
            for time_ms in (-1, 2**53)
        ),
        *(
            (b"events/1", b'{"topic_id":"a","running_ms":1,"ends":[%s]}' % end, "^ends is not a list of offsets$")
            for end in (b"-1", b"true", b"1e3", b"%d" % 2**63)
        ),
    ],
)
def test_an_unreadable_record_deletes_nothing(key, value, reason):
    arrivals = Arrivals()
    with pytest.raises(UplinkMessageError, match=reason):
        arrivals.learn(Record(0, 1_000, key, value, ()), 0)
    assert arrivals.expired(STREAM, at(10**12)) == {}
