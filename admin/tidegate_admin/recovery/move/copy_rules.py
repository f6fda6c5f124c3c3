"""Decides which records a move copies to the new cluster, and which keys it deletes there. It does no I/O.

A move can't remember an offset up to which it has copied. It may be killed between a write and its acknowledgement,
offsets differ between clusters, and after a move back the new cluster already has an older copy. So it compares the
records by content, and appends only what is missing. Running it twice copies nothing twice.

Each record fills a *slot*. In a log, such as the commands, every record counts, so the slot is a digest of the content.
In a table, which is a compacted stream, only the last record of a key counts, so the slot is the key. A record is
copied unless the same slot on the new cluster has the same digest. For example, in the table of mappings:

    key   old cluster   new cluster   the move appends
    a     1             1             nothing
    b     2             1             b = 2
    c     3                           c = 3
    d     tombstone     1             a tombstone for d
    e     tombstone                   nothing
    f                   1             a tombstone for f, because compaction may have dropped the old cluster's
"""

import hashlib
import json
import re
from contextlib import suppress
from enum import IntEnum
from typing import Final, NamedTuple

from tidegate.alarms import ALARMS_STATE_STREAM
from tidegate_runtime.enrolment.lasting_keys import lasting_key
from tidegate_wire.internal_streams import Kind, find_internal
from tidegate_wire.records import Record
from tidegate_wire.uplink.commands import implied_id
from tidegate_wire.uplink.json_fields import UplinkMessageError, from_json

_ALARM_POSITION: Final = re.compile(rb"(sent|sent-copy|outbox)/[^/]+")
"""These keys hold an offset in the old cluster. With it, a destination would get all past alarms again."""


class Side(IntEnum):
    """One of the two clusters."""

    OLD = 0
    NEW = 1


class Entry(NamedTuple):
    """A record, prepared for the comparison."""

    slot: bytes
    digest: bytes
    record: Record
    """The record as it would be written to the other cluster."""


def kind_of(stream: str) -> Kind | None:
    """Return what a stream holds, or None if a move does not copy its records."""
    row = find_internal(stream)
    return None if row is None else row.moved_as


def entry_of(side: Side, stream: str, kind: Kind, record: Record) -> Entry | None:
    """Prepare a record for the comparison, or return None if it is left out.

    No reader uses a table's record without a key, or a log's record without a value.
    """
    if kind is Kind.COMMANDS:
        record = _with_id(record)
    if kind is Kind.SITES and record.value is not None:  # the new cluster's stream is compacted
        record = record._replace(key=lasting_key(record.key or b"", record.value))
    digest = _digest(kind, record)
    if not kind.is_table:
        return None if record.value is None else Entry(digest, digest, record)
    if record.key is None or (
        side is Side.OLD and stream == ALARMS_STATE_STREAM and _ALARM_POSITION.fullmatch(record.key)
    ):
        return None
    return Entry(record.key, digest, record)


def is_missing(digest: bytes, digest_in_new: bytes | None, *, is_tombstone: bool) -> bool:
    """Return whether an old cluster's record must be copied. `digest_in_new` is None if its slot is empty there."""
    return not is_tombstone if digest_in_new is None else digest != digest_in_new


def is_extra(digest_in_old: bytes | None, *, is_tombstone: bool) -> bool:
    """Return whether only the new cluster has a record. `digest_in_old` is None if the old cluster's slot is empty."""
    return digest_in_old is None and not is_tombstone


def records_to_append(record: Record, report_before: Record | None, since_ms: int | None) -> list[Record]:
    """Return what is written for a missing record. A will follows its report, and `since_ms` skips older records."""
    if since_ms is not None and record.timestamp_ms < since_ms:
        return []
    return [record] if report_before is None else [report_before, record]


def deletes_extra_keys(kind: Kind | None) -> bool:
    """Return whether a key that only the new cluster has is deleted there. In these tables, keys get removed."""
    return kind in (Kind.EDGES, Kind.MAPPINGS, Kind.DESIRED, Kind.ALARM_STATE)


def tombstone_for(record: Record, now_ms: int) -> Record:
    """Return the record that deletes this one's key."""
    return record._replace(timestamp_ms=now_ms, value=None, headers=())


def identifies_gateway(kind: Kind | None) -> bool:
    """Return whether such records, if only the new cluster has them, suggest that another gateway uses that cluster."""
    return kind in (Kind.SITES, Kind.OUTCOMES, Kind.COMMANDS, Kind.EDGES, Kind.MAPPINGS)


def is_will(kind: Kind, record: Record) -> bool:
    """Return whether a record is an edge's MQTT will: a status report without a time, which only says "offline"."""
    if kind is Kind.EDGES and record.value:
        with suppress(UplinkMessageError):
            return from_json(record.value, "status report").get("time_ms") == 0
    return False


def report_before_will(last: Record, report_before_last: Record | None) -> Record | None:
    """Return the full report that is copied before a will, given the site's last record and the one kept with that.

    Readers take a site's details from that report. A tombstone ends it, because the site was removed.
    """
    if last.value is None:
        return None
    return report_before_last if is_will(Kind.EDGES, last) else last


def _digest(kind: Kind, record: Record) -> bytes:
    """Digest a record's content. A command's timestamp is part of it, because its deadline counts from there."""
    time_ms = record.timestamp_ms if kind is Kind.COMMANDS else None
    headers = () if record.value is None else tuple(record.headers)
    return hashlib.blake2b(repr((time_ms, record.key, record.value, headers)).encode(), digest_size=20).digest()


def _with_id(record: Record) -> Record:
    """Write out the id of a command that has none, because its implied id depends on its offset."""
    with suppress(UplinkMessageError):
        if record.value and "id" not in (fields := from_json(record.value, "command")):
            fields["id"] = implied_id(record.offset, record.timestamp_ms)
            text = json.dumps(fields, separators=(",", ":"), ensure_ascii=False)
            return record._replace(value=text.encode(errors="backslashreplace"))  # JSON's escape for a lone surrogate
    return record
