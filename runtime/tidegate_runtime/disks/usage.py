"""Defines what core nodes, sinks and backups report about their disks. It does no I/O.

Each record is a JSON array, because a sink repeats its report with every commit. A later version may append fields.
Those need a default, because an earlier version leaves them out.
"""

from contextlib import suppress
from functools import cache
from typing import Any, Final, NamedTuple, cast, get_args, get_origin, get_type_hints

USAGE_SETTING: Final = "tidegate.disk.usage"
"""The read-only setting in which a node reports its `NodeUsage`."""
UNLIMITED: Final = -1
RETENTION_DAYS: Final = (730, 365, 180, 90, 60, 30, 21, 14, 10, 7, 5, 3, 2, 1)
"""The retentions that `status` may propose. Reports refer to them by their positions."""


class Disk(NamedTuple):
    """A file system at one moment."""

    machine: str
    device: int
    total_bytes: int
    free_bytes: int

    @property
    def key(self) -> tuple[str, int]:
        """It is the same in the reports of all services that use the disk."""
        return self.machine, self.device


class StreamUsage(NamedTuple):
    """A stream on one node. It has a rate for each of `rates.WINDOWS` that the node has observed."""

    name: str
    size_bytes: int
    segment_bytes: int
    """The sum of each partition's largest segment. Retention deletes only whole segments."""
    age_ms: int
    """The age of the oldest segment, as retention counts it."""
    retention_ms: int
    retention_bytes: int
    """Of all partitions on the node."""
    bytes_per_day: tuple[int, ...]
    events_per_day: tuple[int, ...]
    """Of the whole stream, also if the node has only some partitions."""


class NodeUsage(NamedTuple):
    """The disk of a core node."""

    disk: Disk
    free_bytes_min: int
    logs_bytes: int
    streams: tuple[StreamUsage, ...]
    other_bytes_per_day: tuple[int, ...]
    """The growth of everything on the disk but the node's logs, for each observed window."""


class StoreUsage(NamedTuple):
    """The data of a sink that has one retention."""

    name: str
    """`events`, `values`, `hourly` or `wal` in PostgreSQL, and `files` for Parquet."""
    size_bytes: int
    retention_ms: int = UNLIMITED
    size_bytes_max: int = UNLIMITED
    grown_bytes: int = 0
    events: int = 0
    """The store grew by `grown_bytes` while the sink read this many events."""
    is_compact: bool = False
    """Whether the store is compact history."""
    can_compact: bool = False
    """Whether the sink has the setting `compact_history` for this store, and does not use it yet."""
    table_bytes: int = 0
    """The size without the indexes, which can be rebuilt only when there is room."""
    kept_percents: tuple[int, ...] = ()
    """How much of that each of `RETENTION_DAYS` keeps, by the ages of the stored rows. Empty while there is room."""
    can_shrink: bool = True
    """Whether deleted rows give their space back. Otherwise only new rows can use it."""
    holder: str = ""
    """What keeps PostgreSQL from reusing a significant part of the WAL, such as `the replication slot x`."""

    @property
    def bytes_per_event(self) -> float:
        """It is 0 while the first pages of new tables could still distort it."""
        is_known = self.events >= 1000 or (self.events > 0 and self.grown_bytes >= 1024**2)
        return self.grown_bytes / self.events if is_known else 0.0


class SinkUsage(NamedTuple):
    """The disk of a sink's destination."""

    disk: Disk
    free_bytes_min: int
    stores: tuple[StoreUsage, ...]
    paused_since_ms: int = 0
    """0 while the sink has room."""
    resume_bytes: int = 0
    """The free space at which a paused sink resumes."""


class BackupUsage(NamedTuple):
    """The daily backups of a core node."""

    cluster_id: str
    disk: Disk
    """As it was after the last backup."""
    shares_disk: bool
    """Whether that is the node's disk. A reboot changes a disk's key."""
    keep: int
    with_ca_key: bool
    sizes_bytes: tuple[int, ...]
    """Of the backups that count towards `keep`, oldest first."""


def usage_in[T](kind: type[T], value: object) -> T | None:
    """Read one of these records from parsed JSON. Return None if it is missing or malformed."""
    with suppress(ValueError):
        return cast("T", _read(kind, value))
    return None


_field_types: Final = cache(get_type_hints)


def _read(kind: Any, value: object) -> object:
    if type(value) is kind and (not isinstance(value, int) or UNLIMITED <= value < 2**63):
        return value
    if isinstance(value, list):
        if get_origin(kind) is tuple:
            return tuple(_read(get_args(kind)[0], one) for one in value)
        if hasattr(kind, "_fields") and len(value) >= len(kind._fields) - len(kind._field_defaults):
            return kind(*map(_read, _field_types(kind).values(), value, strict=False))
    raise ValueError(f"not a {kind}")
