"""Decides which of two records of an internal stream wins: the one in a node's log, or the one in a copy (ADR 0056).

A server keeps a copy of the operators' records, such as mappings and mutes, beside its settings. Records flow both
ways. The copy takes the log's news after each command, and a restored log takes what it lacks from the copy.

Neither the offset nor the timestamp alone says which of two records is newer. A rolled-back log uses offsets again, and
a record has the time of the machine that wrote it, whose clock may be wrong. So the record that is being added wins
unless it is older by both. For example, the copy has a mapping from offset 7, written at 10:00:

    the log's record for that key   what has happened                       the copy takes
    offset 9, 08:00                 a laptop with a slow clock changed it   the log's record
    offset 5, 11:00                 it was changed after a rollback         the log's record
    offset 3, 09:00                 the log was rolled back                 nothing, and the log gets the copy's record

This module does no I/O. `later_records.py` reads the logs, and `catch_up.py` appends to them.
"""

from collections.abc import Iterable, Iterator, Sequence
from typing import Final, NamedTuple

from tidegate_wire.internal_streams import find_internal
from tidegate_wire.records import Compression, RecordBatchBuilder

TOMBSTONES_MAX: Final = 50_000
"""A copy keeps this many of a stream's tombstones, because an old backup still has their keys."""
BATCH_BYTES: Final = 128 * 1024
_RECORD_OVERHEAD_BYTES: Final = 32


class Change(NamedTuple):
    """One record. Changes sort in the order of their log."""

    epoch: int
    offset: int
    time_ms: int
    key: bytes
    value: bytes | None

    @property
    def place(self) -> tuple[int, int]:
        """Its place in the log. Leader epochs also rise across a restore."""
        return self.epoch, self.offset


def _replaces(added: Change, present: Change | None) -> bool:
    return present is None or added.place > present.place or added.time_ms > present.time_ms


def _by_identity(stream: str, changes: Iterable[Change]) -> dict[tuple[bytes, bytes | None], Change]:
    """In a compacted stream, a record replaces the earlier ones of its key. In any other stream, each record counts."""
    is_compacted = _is_compacted(stream)
    return {(change.key, None if is_compacted else change.value): change for change in changes}


def _is_compacted(stream: str) -> bool:
    return (row := find_internal(stream)) is not None and row.settings.get("cleanup.policy") == "compact"


def merged_copy(
    stream: str, copy: Iterable[Change], log: Iterable[Change], *, log_start: int | None, tombstones_removed_to: int
) -> list[Change]:
    """Return a stream's copy with the news of its log, in the log's order.

    If `log` is the whole log, `log_start` is its first offset, and otherwise None. A record that the whole log lacks
    usually stays in the copy, because a rollback may have taken it. There are two exceptions. Before `log_start`,
    retention has deleted it. Before `tombstones_removed_to`, its key was deleted and compaction has removed the
    tombstone too, so the copy gets a tombstone of its own.
    """
    merged, in_log = _by_identity(stream, copy), _by_identity(stream, log)
    if log_start is not None:
        for identity in merged.keys() - in_log.keys():
            change = merged[identity]
            if not _is_compacted(stream) and change.offset < log_start:
                del merged[identity]
            elif change.value is not None and change.offset < tombstones_removed_to:
                merged[identity] = change._replace(offset=tombstones_removed_to, value=None)
    merged |= {identity: change for identity, change in in_log.items() if _replaces(change, merged.get(identity))}
    changes = sorted(merged.values(), key=lambda change: (change.place, change.key))
    surplus = set([change for change in changes if change.value is None][:-TOMBSTONES_MAX])
    return [change for change in changes if change not in surplus]


def missing_from_log(
    stream: str, copy: Iterable[Change], log: Iterable[Change], tombstones_removed_to: int
) -> list[Change]:
    """Return the records of a copy that have to be appended to the whole `log`.

    If the log lacks a key whose record lies where compaction has removed the tombstones, the key was deleted.
    """
    in_log = _by_identity(stream, log)

    def is_missing(change: Change, present: Change | None) -> bool:
        if present is None:
            return change.offset > tombstones_removed_to
        return change.value != present.value and _replaces(change, present)

    return [
        change for identity, change in _by_identity(stream, copy).items() if is_missing(change, in_log.get(identity))
    ]


def _size_bytes(change: Change) -> int:
    return len(change.key) + len(change.value or b"") + _RECORD_OVERHEAD_BYTES


def in_groups(changes: Iterable[Change], bytes_max: int) -> Iterator[list[Change]]:
    """Split the records into groups of at most `bytes_max`. A larger record is a group of its own."""
    group: list[Change] = []
    size_bytes = 0
    for change in changes:
        if group and size_bytes + _size_bytes(change) > bytes_max:
            yield group
            group, size_bytes = [], 0
        group.append(change)
        size_bytes += _size_bytes(change)
    if group:
        yield group


def batch_of(changes: Sequence[Change], now_ms: int) -> memoryview:
    """Encode a group of `BATCH_BYTES`. The records keep their times, so that another node's newer copy still wins."""
    is_large = _size_bytes(changes[0]) > 2 * BATCH_BYTES  # a large mapping needs compression
    batch = RecordBatchBuilder(compression=Compression.ZSTD if is_large else Compression.NONE)
    for change in changes:
        batch.append(min(change.time_ms, now_ms), change.key, change.value)
    return memoryview(batch.build())
