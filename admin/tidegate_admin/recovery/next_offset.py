"""Chooses the offset at which a restored node continues, and describes it for readers of offset ranges (ADR 0055)."""

from __future__ import annotations

import json
from collections.abc import Iterator, Mapping, Sequence
from contextlib import contextmanager, suppress
from dataclasses import dataclass, field
from pathlib import Path
from typing import Final

from tidegate_admin.recovery.starting_offsets import MANUAL, READERS, starting_offsets
from tidegate_core.cluster.backup import NodeCopy, read_copies
from tidegate_core.cluster.offset_marks import MARK_NAME, encode_mark, jumps_in, read_mark
from tidegate_core.log.files import DamagedFile
from tidegate_core.log.leaps import CLOCK_MIN_MS, CLOCK_OFFSET_MIN, Mark, plan_restore
from tidegate_core.partition.data_dir import META_NAME
from tidegate_runtime.files import replace_file
from tidegate_wire.errors import TidegateError
from tidegate_wire.internal_streams import OWN_PREFIXES

FOLDER_NAME: Final = "core-offsets"
"""The folder beside the node's settings that has the mark of each cluster's last restore."""

_STREAMS_MAX: Final = 5
_PARTITIONS_MAX: Final = 16
"""The restore prints the offsets of this many streams, unless they have more partitions than this."""


@dataclass(frozen=True, slots=True)
class NextOffset:
    """Where a restored node continues."""

    plan: Mark | None
    """None means that each partition's leader takes the offset from its clock."""
    why_large: str = ""

    def remember(self, etc: Path, cluster_id: str) -> None:
        """Leave a mark for the next restore. A container's folder of settings may be read-only."""
        file = _record(etc, cluster_id)
        mark = self.plan or Mark(CLOCK_OFFSET_MIN, CLOCK_MIN_MS)
        with suppress(DamagedFile, OSError):
            mark = max(mark, read_mark(file) or mark)
        with suppress(OSError):
            file.parent.mkdir(mode=0o755, exist_ok=True)
            replace_file(file, encode_mark(mark), mode=0o644)

    def describe(self, partition_counts: Mapping[str, int]) -> list[str]:
        """Return what the restore prints for these streams."""
        lines = []
        if self.why_large:
            lines.append(f"offsets jump as far as the Unix time in microseconds, because {self.why_large}")
        command = "`tidegate stream describe STREAM`"
        if self.plan is None:
            return [*lines, f"{READERS} continue where {command} shows once the core runs; {MANUAL}"]
        lines.append(f"{READERS} continue at offset {self.plan.offset} in every partition")
        shown = [
            f"  {starting_offsets(name, dict.fromkeys(range(count), self.plan.offset))}"
            for name, count in sorted(partition_counts.items())
            if count <= _PARTITIONS_MAX and not name.startswith(OWN_PREFIXES)
        ]
        return [*lines, *shown[:_STREAMS_MAX], f"{command} prints startingOffsets for any stream; {MANUAL}"]


@dataclass(slots=True)
class _Evidence:
    backups: list[Mark] = field(default_factory=list)
    jumps: list[Mark] = field(default_factory=list)
    gaps: list[str] = field(default_factory=list)
    """Why higher offsets may have been used than the marks show."""

    @contextmanager
    def reading(self, path: Path) -> Iterator[None]:
        try:
            yield
        except (TidegateError, DamagedFile, OSError):
            self.gaps.append(f"{path} is damaged or can't be read")

    def add_backup(self, folder: Path, copy: NodeCopy) -> None:
        mark = read_mark(folder / copy.name / MARK_NAME)
        if mark is not None and mark.time_ms == copy.time_ms:
            self.backups.append(mark)
        else:  # an earlier version copies the mark that a restore has left in the data directory
            self.gaps.append(f"an earlier version made {folder}, and may have restored it")
            self.jumps += jumps_in(folder / copy.name)
        if not _is_alone(copy):
            self.gaps.append("the cluster has had several nodes")


def choose_next_offset(
    folder: Path, copy: NodeCopy, *, others: Sequence[Path] | None, data_dir: Path, etc: Path, now_ms: int
) -> NextOffset:
    """Choose the offset for a restore of `copy` from `folder`, before `data_dir` is replaced.

    `others` are the folders of the server's other backups, or None if it is not known which exist.
    """
    if not _is_alone(copy):
        return NextOffset(None, "the cluster has several nodes; they don't jump if most nodes still have their data")
    found = _Evidence()
    for path in (folder, *(others or ())):
        with found.reading(path):
            for one in read_copies(path):
                if one.cluster_id == copy.cluster_id:
                    found.add_backup(path, one)
    with found.reading(record := _record(etc, copy.cluster_id)):
        found.jumps += filter(None, [read_mark(record)])
    if _cluster_of(data_dir) == copy.cluster_id:
        with found.reading(data_dir):
            found.jumps += jumps_in(data_dir)
    elif others is None:
        found.gaps.append("neither the node's data nor its other backups show which offsets were used")
    plan = plan_restore(now_ms, copy.time_ms, found.backups, found.jumps, is_complete=not found.gaps)
    if plan is not None and plan.offset < CLOCK_OFFSET_MIN:
        return NextOffset(plan)
    if any(mark.offset >= CLOCK_OFFSET_MIN for mark in (*found.backups, *found.jumps)):
        return NextOffset(plan, "they have done so before")
    return NextOffset(plan, next(iter(found.gaps), "the clock is wrong now, or was wrong at a backup or a restore"))


def _is_alone(copy: NodeCopy) -> bool:
    return all(node == copy.node_id for _, replicas in copy.placement.values() for node in replicas)


def _record(etc: Path, cluster_id: str) -> Path:
    return etc / FOLDER_NAME / Path(cluster_id).name


def _cluster_of(data_dir: Path) -> str:
    with suppress(OSError, ValueError, KeyError, TypeError):
        return str(json.loads((data_dir / META_NAME).read_bytes())["cluster_id"])
    return ""
