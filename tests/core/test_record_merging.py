"""Which record wins between a node's log and the copy beside its settings."""

import random

import pytest

from tidegate_core.cluster.metadata import record_merging
from tidegate_core.cluster.metadata.record_merging import (
    BATCH_BYTES,
    Change,
    batch_of,
    in_groups,
    merged_copy,
    missing_from_log,
)
from tidegate_wire.records import read_records

COMPACTED, EXPIRING = "tidegate.mappings", "tidegate.commands"


def record(offset, value=b"v", *, key=b"k", time_ms=0, epoch=0):
    return Change(epoch, offset, time_ms, key, value)


def merged(copy, log, stream=COMPACTED, *, start=0, removed_to=0):
    return merged_copy(stream, copy, log, log_start=start, tombstones_removed_to=removed_to)


PRESENT = record(7, b"present", time_ms=10, epoch=1)


@pytest.mark.parametrize(
    ("epoch", "offset", "time_ms", "wins"),
    [(1, 9, 8, True), (1, 5, 11, True), (2, 0, 0, True), (1, 3, 9, False), (0, 9, 9, False), (1, 7, 10, False)],
)
@pytest.mark.parametrize("value", [b"added", None])
def test_the_added_record_wins_if_it_is_newer_by_its_place_or_by_its_time(epoch, offset, time_ms, wins, value):
    added = record(offset, value, time_ms=time_ms, epoch=epoch)
    assert merged([PRESENT], [added]) == [added if wins else PRESENT]
    assert missing_from_log(COMPACTED, [added], [PRESENT], 0) == ([added] if wins else [])


def test_a_value_that_the_log_has_is_not_appended_again():
    assert missing_from_log(COMPACTED, [record(9, time_ms=9)], [record(1)], 0) == []


@pytest.mark.parametrize("stream", [EXPIRING, "unknown"])
def test_without_compaction_each_record_of_a_key_counts(stream):
    first, second = record(1, b"first"), record(2, b"second")
    assert merged([second], [first], stream) == [first, second]
    assert missing_from_log(stream, [first, second], [second], 0) == [first]


def test_a_record_leaves_the_copy_only_if_retention_has_deleted_it():
    copy = [record(4, key=b"expired"), record(5, key=b"rolled back")]
    assert merged(copy, [], EXPIRING, start=5) == copy[1:]
    assert merged(copy, [], EXPIRING, start=None) == merged(copy, [], COMPACTED, start=5) == copy


def test_a_key_whose_tombstone_compaction_has_removed_stays_deleted():
    gone, old, alive, lost = (
        record(1, None, key=b"a"),
        record(2, key=b"b", time_ms=9),
        record(3, key=b"c"),
        record(5, key=b"d"),
    )
    copy = [gone, old, alive, lost]
    assert merged(copy, [alive], removed_to=5) == [gone, alive, record(5, None, key=b"b", time_ms=9), lost]
    assert merged(copy, [], start=None, removed_to=5) == copy
    assert missing_from_log(COMPACTED, [*copy, newer := record(6, key=b"e")], [], 5) == [newer]


def test_only_the_oldest_tombstones_give_way(monkeypatch):
    monkeypatch.setattr(record_merging, "TOMBSTONES_MAX", 2)
    log = [record(offset, None if offset else b"v", key=bytes([9 - offset])) for offset in range(4)]
    assert merged([], log) == [log[0], *log[2:]]


def table(log):
    return {key: value for key, value in {change.key: change.value for change in log}.items() if value is not None}


@pytest.mark.parametrize("has_rollbacks", [False, True], ids=["wrong clocks", "rollbacks"])
def test_a_log_from_any_backup_catches_up_with_every_change_of_the_operator(has_rollbacks):
    for seed in range(30):
        rng, log, copy, backups, wanted = random.Random(seed), [], [], [], {}
        for step in range(1, 25):
            key, value = rng.choice([b"a", b"b", b"c"]), rng.choice([None, b"%d" % step])
            time_ms = step if has_rollbacks else 1_000 - step
            log = [*log, record(len(log) + 1, value, key=key, time_ms=time_ms)]
            wanted[key], copy = value, merged(copy, log[-1:], start=None)
            backups.append(log)
            if has_rollbacks and rng.random() < 0.2:
                log = rng.choice(backups)
        for backup in backups:
            restored = [*backup, *missing_from_log(COMPACTED, copy, backup, 0)]
            assert table(restored) == {key: value for key, value in wanted.items() if value}, seed
            assert missing_from_log(COMPACTED, copy, restored, 0) == []


def of_size(size_bytes):
    return record(0, bytes(size_bytes - 33))  # the key and the overhead take the rest


@pytest.mark.parametrize("groups", [[], [[50, 50], [50, 50]], [[50], [51]], [[40, 40], [40]], [[101], [40], [101]]])
def test_records_are_sent_in_order_in_groups_that_fit(groups):
    expected = [[*map(of_size, sizes)] for sizes in groups]
    assert list(in_groups([change for group in expected for change in group], 100)) == expected


def test_a_tombstone_takes_the_room_of_its_key():
    assert [*map(len, in_groups([record(0, None)] * 4, 99))] == [3, 1]


def test_appended_records_keep_their_times_unless_those_lie_in_the_future():
    batch = batch_of([record(1, time_ms=5), record(2, None, key=b"gone", time_ms=99)], 10)
    found = [(read.timestamp_ms, read.key, read.value) for read in read_records(batch)]
    assert found == [(5, b"k", b"v"), (10, b"gone", None)]


def test_only_a_large_record_is_compressed():
    plain, large = (len(batch_of([of_size(2 * BATCH_BYTES + more)], 0)) for more in (0, 1))
    assert large < 1_000 < 2 * BATCH_BYTES < plain
