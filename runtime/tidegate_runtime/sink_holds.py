"""Decides which events a stream's default retention keeps for the sinks that have yet to copy them. It does no I/O.

A sink's report is the metadata of its group's committed offsets, so the groups alone show what each sink holds. The
built-in core, the bridges on Apache Kafka and `tidegate status` all apply this rule. It never concerns a retention
that an operator has set.
"""

from collections.abc import Collection, Iterable, Mapping
from dataclasses import dataclass
from fnmatch import fnmatchcase
from typing import Any, Final, NamedTuple

from tidegate_runtime.disks.room import headroom_bytes
from tidegate_runtime.disks.usage import SinkUsage, usage_in
from tidegate_wire.internal_streams import OWN_PREFIXES
from tidegate_wire.uplink.json_fields import lenient_fields, number_in, text_in

SINK_KINDS: Final = ("postgres", "parquet", "mqtt")

WAITS_SETTING: Final = "tidegate.retention.waits"
"""A read-only setting that the built-in core reports for each stream whose retention waits for sinks.

Its value is the `since_ms` of `hold_of`.
"""

ABANDONED_MS: Final = 7 * 86_400_000
"""A sink that had been silent for this long when retention began to wait was already losing events."""

KAFKA_WAIT_MS_MAX: Final = 30 * 86_400_000
"""How long after its retention an event is kept for a sink on Apache Kafka, whose disks may serve other teams too."""

_STILL_READ_MS: Final = 3_600_000
"""A report that is older than the group's newest by more than this is on a stream that the sink no longer copies."""

_BACKLOG_SHARE: Final = 1 / 32
"""A backlog below this share of the disk's margin is what a working sink has between two batches."""

Partition = tuple[str, int]


class Commit(NamedTuple):
    """A group's committed offset in one partition. A sink commits -1 to store its report without a position."""

    offset: int
    metadata: str


@dataclass(frozen=True, slots=True, kw_only=True)
class Hold:
    """What one sink has yet to copy."""

    group: str
    sink: str
    is_running: bool
    streams: frozenset[str]
    all_streams: bool
    readable: frozenset[str] = frozenset()
    """The names and prefixes (`acme.*`) to which ACLs limit a sink of all streams. It is empty if that is not known."""
    offsets: Mapping[Partition, int]
    usage: SinkUsage | None = None

    def first_unread(self, stream: str, partition: int) -> int | None:
        """Return the offset from which the sink holds a partition, or None if it does not copy the stream.

        A running sink lists every stream that it copies. A stopped sink of all streams can't list the later ones,
        so it holds every stream that its login may read.
        """
        may_be_new = self.all_streams and not self.is_running and not stream.startswith(OWN_PREFIXES)
        may_be_new = may_be_new and any(fnmatchcase(stream, one) for one in self.readable or ["*"])
        return self.offsets.get((stream, partition), 0) if may_be_new or stream in self.streams else None


def has_report(metadata: str) -> bool:
    """Return whether an offset's metadata may be a sink's report. This is much faster than decoding it."""
    return metadata.startswith('{"sink":')


def is_released(metadata: str) -> bool:
    """Return whether an offset's metadata is the report of a sink that was uninstalled or replaced."""
    return has_report(metadata) and _decode(metadata).get("is_released") is True


def hold_of(group: str, commits: Mapping[Partition, Commit], *, is_running: bool, since_ms: int) -> Hold | None:
    """Return what a group holds, or None if it is no sink, or is a one-off, released or abandoned one.

    `since_ms` is the Unix time at which retention began to wait for sinks. It only concerns the reports of earlier
    versions, which don't say whether the sink was uninstalled. If a report does not list the streams, the streams with
    an offset stand in.
    """
    decoded = {text: _decode(text) for text in {one.metadata for one in commits.values()} if has_report(text)}
    report = max(decoded.values(), key=lambda one: number_in(one, "time_ms", 0), default={})
    if (sink := text_in(report, "sink")) not in SINK_KINDS or report.get("is_released"):
        return None
    if not report.get("holds"):
        was_abandoned = not is_running and number_in(report, "time_ms", 0) < since_ms - ABANDONED_MS
        if report.get("until_end") or was_abandoned:
            return None
    if not isinstance(streams := report.get("streams"), list):
        oldest_ms = number_in(report, "time_ms", 0) - _STILL_READ_MS
        older = {text for text, fields in decoded.items() if number_in(fields, "time_ms", 0) < oldest_ms}
        streams = [stream for (stream, _), one in commits.items() if one.offset >= 0 and one.metadata not in older]
    return Hold(
        group=group,
        sink=sink,
        is_running=is_running,
        streams=frozenset(map(str, streams)),
        all_streams=report.get("all_streams") is True,
        readable=frozenset(map(str, readable if isinstance(readable := report.get("readable"), list) else ())),
        offsets={key: one.offset for key, one in commits.items() if _is_stored(one, decoded.get(one.metadata, {}))},
        usage=usage_in(SinkUsage, report.get("usage")),
    )


def _decode(metadata: str) -> Mapping[str, Any]:
    return lenient_fields(metadata.rstrip("\0").encode(errors="replace"))  # confluent-kafka appends a NUL


def _is_stored(commit: Commit, fields: Mapping[str, Any]) -> bool:
    """The SDK also uses an offset to note what it has delivered to a sink that has stored nothing yet."""
    match fields.get("tidegate"):
        case [offset, _, False, *_] if offset == commit.offset:
            return False
    return commit.offset >= 0


def held_from(holds: Iterable[Hold] | None, stream: str, partition: int) -> int | None:
    """Return the first offset that a default retention keeps, or None if no sink copies the stream.

    `holds` is None while they are unknown. Then everything is kept.
    """
    if holds is None:
        return 0
    offsets = (hold.first_unread(stream, partition) for hold in holds)
    return min((offset for offset in offsets if offset is not None), default=None)


def margin_bytes(backlogs: Collection[tuple[Hold, int]], total_bytes: int) -> int:
    """Return how much of its disk a node leaves free, given each sink with the bytes that it has yet to read there.

    A sink pauses when its destination's disk is down to a margin. If the core filled that disk with held events, each
    would wait for the other forever. So while such a sink has a backlog, the core stops at twice the sink's margin,
    and the sink works in between. A PostgreSQL sink that can't see its database's disk never pauses, and that disk may
    be this one too. A disk is recognized by its size, because a reboot changes its other marks.
    """
    usual_bytes, margins = headroom_bytes(total_bytes), [0]
    for hold, backlog_bytes in backlogs:
        if backlog_bytes <= usual_bytes * _BACKLOG_SHARE:
            continue
        if hold.usage is None:
            margins.append(usual_bytes if hold.sink == "postgres" else 0)
        elif hold.usage.disk.total_bytes == total_bytes:
            margins.append(max(2 * hold.usage.free_bytes_min, usual_bytes))
    return min(max(margins), total_bytes // 2)
