"""Tests which offsets the checkpoints of `tidegate.arrivals` allow a bridge to delete, without I/O."""

from dataclasses import replace
from random import Random

import pytest

from tidegate_bridge.kafka.arrivals import CHECKPOINTS_PER_RETENTION, SLOTS, Arrivals, Retained
from tidegate_wire.records import Record
from tidegate_wire.uplink.json_fields import UplinkMessageError

STREAM = Retained(name="events", topic_id="a", retention_ms=100_000, partitions=2)


def write(records, time_ms, *readers):
    for key, value in records.items():
        for reader in readers:
            reader.learn(Record(0, time_ms, key.encode(), value, ()))


def noted(ends, time_ms=1_000):
    arrivals = Arrivals()
    write(arrivals.checkpoint(STREAM, ends, time_ms), time_ms, arrivals)
    return arrivals


@pytest.mark.parametrize("seed", range(4))
def test_nothing_is_deleted_early_whatever_the_bridges_clocks_say(seed):
    random, stream = Random(seed), STREAM
    bridges, arrived, keys, deleted = [Arrivals(), Arrivals()], [[], []], set(), 0
    for now_ms in range(1_000, 600_000, 1_000):
        if random.random() < 0.01:
            stream = replace(stream, retention_ms=random.choice([10_000, 100_000, 300_000]))
        if random.random() < 0.003:  # the topic is deleted and created again
            stream, arrived = replace(stream, topic_id=str(now_ms)), [[], []]
        random.choice(arrived).append(now_ms)
        believed_ms = now_ms + random.choice([0, 0, 0, 10**9, -(10**9)])
        ends = {index: len(times) for index, times in enumerate(arrived) if random.random() < 0.9}
        # Both bridges decide before either has read what the other wrote.
        for records in [
            one.checkpoint(stream, ends, believed_ms) for one in bridges if one.is_due(stream, believed_ms)
        ]:
            keys |= records.keys()
            if random.random() < 0.9:
                write(records, now_ms, *bridges)
        for partition, offset in random.choice(bridges).expired(stream, now_ms).items():
            assert arrived[partition][offset - 1] + stream.retention_ms <= now_ms
            deleted += 1
    assert deleted
    assert len(keys) <= SLOTS


def test_records_are_deleted_within_a_fiftieth_of_the_retention():
    arrivals, interval_ms = Arrivals(), STREAM.retention_ms // CHECKPOINTS_PER_RETENTION
    for now_ms in range(1_000, 400_000, 1_000):  # a record's offset is the second of its arrival
        if arrivals.is_due(STREAM, now_ms):
            write(arrivals.checkpoint(STREAM, {0: now_ms // 1_000, 1: 0}, now_ms), now_ms, arrivals)
        assert arrivals.expired(STREAM, now_ms).get(0, 0) * 1_000 >= now_ms - STREAM.retention_ms - interval_ms
    assert len(arrivals.keys("events")) <= CHECKPOINTS_PER_RETENTION + 2


def test_an_idle_stream_gets_no_checkpoints():
    assert Arrivals().checkpoint(STREAM, {0: 0, 1: 0}, 1_000) == {}
    assert noted({0: 5, 1: 7}).checkpoint(STREAM, {0: 5}, 50_000) == {}


def test_checkpoints_of_another_topic_with_that_name_are_void():
    arrivals = noted({0: 5, 1: 7})
    assert arrivals.expired(STREAM, 101_000) == {0: 5, 1: 7}
    assert arrivals.expired(STREAM, 100_999) == arrivals.expired(replace(STREAM, topic_id="b"), 101_000) == {}


def test_a_truncated_partition_voids_the_checkpoints_beyond_its_end():
    arrivals = noted({0: 5, 1: 7})
    write(arrivals.checkpoint(STREAM, {0: 5, 1: 3}, 50_000), 50_000, arrivals)
    assert arrivals.expired(STREAM, 101_000) == {}
    assert arrivals.expired(STREAM, 150_000) == {0: 5, 1: 3}


def test_a_checkpoint_that_the_cluster_did_not_stamp_is_ignored():
    assert noted({0: 5, 1: 7}, time_ms=0).expired(STREAM, 10**12) == {}


@pytest.mark.parametrize(
    ("key", "value"),
    [
        ("events", b"{}"),
        ("events/64", b"{}"),
        ("events/1", b"["),
        ("events/1", b'{"end_offsets": [1]}'),
        *(("events/1", b'{"topic_id": "a", "end_offsets": [%s]}' % end) for end in (b"-1", b"true", b"1e3", b"9" * 30)),
    ],
)
def test_an_unreadable_record_deletes_nothing(key, value):
    arrivals = Arrivals()
    with pytest.raises(UplinkMessageError):
        write({key: value}, 1_000, arrivals)
    assert arrivals.expired(STREAM, 10**12) == {}
