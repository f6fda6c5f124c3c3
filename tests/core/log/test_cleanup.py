"""Which segments and records retention, compaction and erasure remove, without files."""

import random
from dataclasses import replace
from pathlib import Path

import pytest

from tests.core.log.support import make_batch
from tidegate_core.log.cleanup import (
    CompactionState,
    OffsetMap,
    StoredRecord,
    bytes_from,
    due_erasures,
    merged_groups,
    plan_erasure,
    removable_segments,
    retention_start,
    segments_to_compact,
)
from tidegate_core.log.config import UNLIMITED, LogConfig
from tidegate_core.log.segment import OFFSET_DELTA_MAX, Segment
from tidegate_runtime.enrolment.erasure import Erasure
from tidegate_wire.records import BatchHeader, Record
from tidegate_wire.records.header import ATTRIBUTE_CONTROL

ALL = 10**12
DELETE = LogConfig(retention_ms=UNLIMITED)
COMPACT = LogConfig(cleanup_policy=frozenset({"compact"}), min_cleanable_dirty_ratio=0)
HEADER = BatchHeader.parse(make_batch([(b"k", b"v")]))


def log_of(*sizes_bytes, appended_ms=None, offsets=10):
    """Return segments that each have `offsets` offsets, unless they are empty."""
    segments, end = [], 0
    for size_bytes, time_ms in zip(sizes_bytes, appended_ms or [0] * len(sizes_bytes), strict=True):
        segment = Segment.empty(Path(), end, None, time_ms, is_dense=True)
        end += offsets if size_bytes else 0
        segment.end_offset, segment.size_bytes = end, size_bytes
        segments.append(segment)
    return segments


# --- retention


@pytest.mark.parametrize("seed", range(5))
def test_retention_deletes_all_that_is_committed_and_beyond_a_limit_and_nothing_else(seed):
    chance = random.Random(seed)
    for _ in range(200):
        count, committed, now_ms = chance.randint(1, 5), chance.randrange(0, 60, 5), chance.randrange(8)
        segments = log_of(*chance.choices([1, 2], k=count), appended_ms=sorted(chance.choices(range(6), k=count)))
        limit_ms, limit_bytes = (chance.choice([UNLIMITED, UNLIMITED, 0, 1, 3]) for _ in range(2))
        held = chance.choice([None, chance.randrange(0, 60, 5)])
        start = retention_start(
            segments, LogConfig(retention_ms=limit_ms, retention_bytes=limit_bytes), committed, now_ms, held
        )
        for at, segment in enumerate(segments, 1):
            is_old = limit_ms != UNLIMITED and segment.last_append_ms + limit_ms < now_ms
            is_old &= held is None or segment.end_offset <= held
            left_bytes = [later.size_bytes for later in segments[at:]]
            is_surplus = limit_bytes != UNLIMITED and bool(left_bytes) and sum(left_bytes) >= limit_bytes
            assert (segment.base_offset < start) == (segment.end_offset <= committed and (is_old or is_surplus))


def test_the_size_from_an_offset_counts_a_share_of_its_segment():
    assert [bytes_from(log_of(100, 1000, 0), offset) for offset in (0, 9, 10, 13, 20)] == [1100, 1010, 1000, 700, 0]


def test_a_young_segment_protects_those_after_it():
    segments = log_of(1, 1, 1, appended_ms=[0, 100, 0])
    assert retention_start(segments, LogConfig(retention_ms=10), ALL, 100) == 10


def test_an_empty_active_segment_does_not_expire():
    assert retention_start(log_of(1, 0, appended_ms=[0, 0]), LogConfig(retention_ms=0), ALL, 1) == 10
    (empty,) = log_of(0)
    empty.base_offset = empty.end_offset = 7
    assert retention_start([empty], LogConfig(retention_ms=0), ALL, 1) == 0


def test_a_log_that_is_only_compacted_has_no_retention():
    assert retention_start(log_of(1, 1), replace(COMPACT, retention_ms=0, retention_bytes=0), ALL, 1) == 0


@pytest.mark.parametrize("limit", ["log_start", "recovery_offset", "snapshot_offset"])
@pytest.mark.parametrize(("offset", "count"), [(9, 0), (10, 1), (ALL, 2)])
def test_a_file_goes_only_below_every_limit_and_the_active_one_stays(limit, offset, count):
    segments, limits = log_of(1, 1, 1), dict.fromkeys(["log_start", "recovery_offset", "snapshot_offset"], ALL)
    assert removable_segments(segments, **limits | {limit: offset}) == segments[:count]


# --- the segments of a round of compaction


def compacted(segments, cleaned_to=0, committed=ALL, now_ms=0, **settings):
    chosen = segments_to_compact(segments, replace(COMPACT, **settings), CompactionState(cleaned_to), committed, now_ms)
    assert chosen == segments[: len(chosen)]
    return len(chosen)


def test_only_committed_segments_are_compacted():
    assert [compacted(log_of(1, 1), committed=offset) for offset in (9, 10, 19, 20)] == [0, 1, 1, 2]


def test_a_round_ends_before_the_first_segment_that_is_too_young():
    segments = log_of(1, 1, 1, appended_ms=[100, 200, 100])
    assert [compacted(segments, now_ms=now, min_compaction_lag_ms=50) for now in (149, 150, 249, 250)] == [0, 1, 1, 3]
    assert compacted(segments, now_ms=0) == 3, "without a lag, a clock that went back holds nothing up"


def test_a_round_needs_enough_dirty_bytes_or_an_overdue_dirty_segment():
    assert compacted(log_of(1, 1), cleaned_to=20) == 0
    assert compacted(log_of(5, 5), cleaned_to=10, min_cleanable_dirty_ratio=0.5) == 2
    segments = log_of(6, 5, appended_ms=[0, 100])
    settings = {"cleaned_to": 10, "min_cleanable_dirty_ratio": 0.5, "max_compaction_lag_ms": 100}
    assert [compacted(segments, now_ms=now_ms, **settings) for now_ms in (149, 150)] == [0, 2]


def group_sizes(segments, config=COMPACT, cleaned_to=ALL):
    groups = list(merged_groups(segments, config, cleaned_to))
    merged = [segment for group in groups for segment in group]
    assert merged == segments[: len(merged)]
    return [len(group) for group in groups]


def test_segments_are_merged_as_far_as_their_bytes_and_offsets_fit_into_one():
    assert group_sizes(log_of(200, 30, 30, 40, 1), replace(COMPACT, segment_bytes=100)) == [1, 3, 1]
    segments = log_of(1, 1, 1, 1, offsets=OFFSET_DELTA_MAX)
    for segment, bounds in zip(segments[1:], [(0, 5), (5, OFFSET_DELTA_MAX), (0, OFFSET_DELTA_MAX + 1)], strict=True):
        segment.base_offset, segment.end_offset = (OFFSET_DELTA_MAX + bound for bound in bounds)
    assert group_sizes(segments) == [1, 2, 1]


def test_segments_after_the_mapped_keys_are_not_rewritten():
    assert [group_sizes(log_of(1, 1), cleaned_to=offset) for offset in (0, 10, 11)] == [[], [1], [2]]


@pytest.mark.parametrize(
    ("policy", "retention_ms", "sizes"),
    [("compact,delete", 10_000, [2, 2]), ("compact,delete", UNLIMITED, [4]), ("compact", 10_000, [4])],
)
def test_merging_keeps_no_record_from_retention_for_longer_than_one_period(policy, retention_ms, sizes):
    config = LogConfig(cleanup_policy=frozenset(policy.split(",")), retention_ms=retention_ms, segment_ms=1000)
    assert group_sizes(log_of(1, 1, 1, 1, appended_ms=[1001, 1999, 2000, 2999]), config) == sizes


# --- the records of a round of compaction


def batch(base_offset, *keys, tombstones=(), **fields):
    records = [StoredRecord(offset, 0, key, offset in tombstones, b"") for offset, key in enumerate(keys, base_offset)]
    header = HEADER._replace(base_offset=base_offset, last_offset_delta=len(keys) - 1, record_count=len(keys), **fields)
    return header, records


def round_over(batches, end, state=CompactionState(), tombstones_end=0, keys_max=100):  # noqa: B008
    """Return the map, and the batches with the records that it keeps."""
    offsets = OffsetMap(state, tombstones_end, {})
    offsets.fill(batches, end, keys_max)
    return offsets, [
        (header, list(filter(offsets.keeps, records)) if offsets.may_change(header) else records)
        for header, records in batches
    ]


def offsets_in(batches):
    return [record.offset for _, records in batches for record in records]


@pytest.mark.parametrize("seed", range(10))
def test_each_keys_last_record_stays_and_a_tombstone_goes_only_late_and_after_its_values(seed):
    chance, delay_ms = random.Random(seed), 3
    keys = [None, b"", b"a", b"b", b"c" * 32, b"c" * 33, b"c" * 32 + b"d"]
    state, batches, written, written_ms = CompactionState(), [], [], {}
    for now_ms in range(40):
        for _ in range(chance.randint(1, 2) if now_ms < 20 else 0):
            end = len(written)
            tombstones = {end + at for at in range(3) if chance.random() < 0.3}
            batches.append(batch(end, *chance.choices(keys, k=chance.randint(1, 3)), tombstones=tombstones))
            written += batches[-1][1]
            written_ms |= dict.fromkeys(range(end, len(written)), now_ms)
        tombstones_end = state.tombstones_end(delay_ms, now_ms)
        offsets, batches = round_over(batches, len(written), state, tombstones_end, chance.choice([1, 100]))
        state = replace(state, tombstones_removed_to=offsets.tombstones_removed_to)
        state = state.after_round(offsets.cleaned_to, delay_ms, now_ms)

        kept, last = set(offsets_in(batches)), {record.key: record for record in written if record.key is not None}
        assert all(record.offset in kept for record in written if record.key is None)
        for key, record in last.items():
            if record.offset not in kept:
                assert record.is_tombstone
                assert written_ms[record.offset] + delay_ms <= now_ms
                assert record.offset <= state.tombstones_removed_to
                assert not any(other.key == key and other.offset in kept for other in written)
    assert {written[offset] for offset in kept if written[offset].key is not None} == {
        record for record in last.values() if not record.is_tombstone
    }


def test_a_round_with_too_many_keys_keeps_all_from_the_first_batch_that_it_has_not_mapped():
    batches = [batch(0, b"a", b"a", b"b"), batch(3, b"a", b"a", tombstones={3})]
    offsets, kept = round_over(batches, 5, tombstones_end=ALL, keys_max=2)
    assert (offsets.cleaned_to, offsets_in(kept)) == (3, [1, 2, 3, 4])
    assert not offsets.may_change(batches[1][0])
    assert offsets.keeps(batches[1][1][0])


def test_keys_that_an_earlier_round_has_mapped_do_not_count_again():
    batches = [batch(0, b"a", b"b"), batch(2, b"a"), batch(3, b"c"), batch(4, b"d")]
    offsets, kept = round_over(batches, 5, CompactionState(2), keys_max=2)
    assert (offsets.cleaned_to, offsets_in(kept)) == (4, [1, 2, 3, 4])


def test_a_control_batch_stays_and_supersedes_no_record():
    batches = [batch(0, b"a"), batch(1, b"a", b"b", attributes=ATTRIBUTE_CONTROL), batch(3, b"b")]
    assert offsets_in(round_over(batches, 4)[1]) == [0, 1, 2, 3]


@pytest.mark.parametrize(("earlier", "removed_to"), [(-1, 1), (7, 7)])
def test_the_highest_removed_tombstone_is_recorded(earlier, removed_to):
    batches, state = [batch(0, b"a", b"b", b"c", tombstones={0, 1, 2})], CompactionState(tombstones_removed_to=earlier)
    offsets, kept = round_over(batches, 3, state, tombstones_end=2)
    assert (offsets_in(kept), offsets.tombstones_removed_to) == ([2], removed_to)


def test_an_empty_batch_stays_only_if_it_is_its_producers_last():
    offsets, empty = OffsetMap(CompactionState(), 0, {5: 9}), HEADER._replace(record_count=0, producer_id=5)
    assert offsets.keeps_batch(empty._replace(base_offset=9))
    assert offsets.keeps_batch(empty._replace(record_count=1))
    assert not offsets.keeps_batch(empty._replace(base_offset=8))
    assert not offsets.keeps_batch(empty._replace(base_offset=9, producer_id=6))


def test_a_tombstone_goes_when_the_round_that_first_kept_it_is_old_enough():
    state = CompactionState().after_round(4, 60, 100).after_round(9, 60, 130)
    assert [state.tombstones_end(60, now_ms) for now_ms in (159, 160, 189, 190)] == [0, 4, 4, 9]
    assert state.after_round(12, 60, 190).rounds == ((9, 130), (12, 190))


@pytest.mark.parametrize(("second_ms", "offsets"), [(1009, [1, 3]), (1010, [1, 2, 3])])
def test_a_round_that_closely_followed_another_is_forgotten(second_ms, offsets):
    state = CompactionState(2, ((1, 1000), (2, second_ms))).after_round(3, 700, 1100)
    assert [offset for offset, _ in state.rounds] == offsets
    state = CompactionState(2, ((0, 900), (1, 1000), (2, second_ms))).after_round(3, 700, 1100)
    assert [offset for offset, _ in state.rounds] == [0, *offsets]


# --- erasure


def test_an_erasure_is_due_once_its_end_in_this_partition_is_committed():
    west, east = Erasure("west", (0, 5)), Erasure("east", (9,))
    assert [due_erasures([west, east], 1, committed) for committed in (4, 5)] == [{east}, {west, east}]


def erasing(*due, done=()):
    """The log has one control record at its start."""
    return plan_erasure(set(map(Erasure.parse, due)), set(map(Erasure.parse, done)), 1, lambda offset: offset + 1)


def test_only_the_sites_events_before_its_last_removal_are_erased():
    plan = erasing("west:0:3", "west:0:10", "new:9", "done:0:99", done=["done:0:99"])

    def erased(site):
        headers = [(b"edge", site)] if site else []
        return [offset for offset in range(20) if plan.erases(Record(offset, 0, None, None, headers))]

    assert erased(b"west") == list(range(11))
    assert erased(b"west-2") == erased(b"new") == erased(b"done") == erased(None) == []
    assert plan.sites == ["new", "west", "west"]


def test_only_segments_with_records_before_an_end_are_rewritten():
    segments = log_of(1, 0, 1, 1)
    assert erasing().segments(segments) == []
    assert erasing("west:0:9").segments(segments) == [segments[0]]
    assert erasing("west:0:10", "east:0:1").segments(segments) == [segments[0], segments[2]]
