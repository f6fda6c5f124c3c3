"""Which operators' records a copy takes from a log, and which ones it gives back."""

from tidegate_core.cluster.metadata.later_records import decode_copy, encode_copy, lacking, updated
from tidegate_core.log.segment import segment_path
from tidegate_core.log.swap import CompactionState, save_state
from tidegate_wire.records import RecordBatchBuilder

STREAM = "tidegate.mappings"
OLD, REMOVED = (0, 5000, b"a", b"old"), (1, 5000, b"b", b"removed")


def log(directory, *records):
    with segment_path(directory, 0).open("wb") as file:
        for offset, *record in records:
            (batch := RecordBatchBuilder()).append(*record)
            file.write(offset.to_bytes(8) + batch.build()[8:])
    return directory


def values(changes):
    return {one.key: one.value for one in changes}


def test_changes_from_a_machine_with_a_slow_clock_return(tmp_path):
    marks = {}
    copy = updated(STREAM, [], log(tmp_path, OLD, REMOVED), marks)
    copy = updated(STREAM, copy, log(tmp_path, OLD, REMOVED, (2, 1, b"a", b"new"), (3, 1, b"b", None)), marks)
    copy = decode_copy(encode_copy({STREAM: copy}))[STREAM]
    assert lacking(STREAM, copy, tmp_path) == []
    assert values(lacking(STREAM, copy, log(tmp_path, OLD, REMOVED))) == {b"a": b"new", b"b": None}


def test_a_rolled_back_log_adds_its_new_changes_to_the_copy_and_undoes_none(tmp_path):
    marks = {}
    copy = updated(STREAM, [], log(tmp_path, OLD, (1, 6000, b"a", b"new"), (2, 6000, b"c", b"1")), marks)
    copy = updated(STREAM, copy, log(tmp_path, OLD, (1, 7000, b"c", b"2")), marks)
    assert values(copy) == {b"a": b"new", b"c": b"2"}


def test_an_outdated_copy_undoes_nothing_even_after_compaction_has_removed_a_tombstone(tmp_path):
    copy = updated(STREAM, [], log(tmp_path, OLD, REMOVED), {})
    save_state(log(tmp_path, (3, 6000, b"a", b"new")), CompactionState(tombstones_removed_to=2))
    assert lacking(STREAM, copy, tmp_path) == []
    assert values(updated(STREAM, copy, tmp_path, {})) == {b"a": b"new", b"b": None}


def test_a_key_that_is_not_among_the_logs_news_does_not_count_as_deleted(tmp_path):
    marks = {}
    save_state(log(tmp_path, OLD, REMOVED), CompactionState(tombstones_removed_to=2))
    copy = updated(STREAM, [], tmp_path, marks)
    assert updated(STREAM, copy, tmp_path, marks) == copy


def test_only_the_operators_records_are_copied(tmp_path):
    log(tmp_path, (0, 5000, b"mute/a", b"1"), (1, 5000, b"position", b"1"), (2, 5000, None, b"1"))
    assert values(updated("tidegate.alarms.state", [], tmp_path, {})) == {b"mute/a": b"1"}
    assert updated("tidegate.edges", [], tmp_path, {}) == []
