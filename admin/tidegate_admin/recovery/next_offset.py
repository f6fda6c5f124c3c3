"""Reads the marks that show which offsets a cluster has used, and leaves one for the next restore (ADR 0055).

`offset_evidence.py` explains marks, and chooses the offset at which the restored node continues.
"""

import json
from collections.abc import Iterator, Mapping, Sequence
from contextlib import contextmanager, suppress
from pathlib import Path
from typing import Final

from tidegate_admin.recovery.offset_evidence import Evidence, NextOffset, mark_to_remember
from tidegate_admin.recovery.starting_offsets import MANUAL, READERS, starting_offsets
from tidegate_core.cluster.backup import NodeCopy, read_copies
from tidegate_core.cluster.offset_marks import MARK_NAME, encode_mark, jumps_in, read_mark
from tidegate_core.log.files import DamagedFile
from tidegate_core.partition.data_dir import META_NAME
from tidegate_runtime.files import replace_file
from tidegate_wire.errors import TidegateError
from tidegate_wire.internal_streams import OWN_PREFIXES

FOLDER_NAME: Final = "core-offsets"
"""The folder beside the node's settings that has the mark of each cluster's last restore."""

_STREAMS_MAX: Final = 5
_PARTITIONS_MAX: Final = 16
"""The restore prints the offsets of this many streams, unless they have more partitions than this."""


def choose_next_offset(
    folder: Path, copy: NodeCopy, *, others: Sequence[Path] | None, data_dir: Path, etc: Path, now_ms: int
) -> NextOffset:
    """Choose the offset for a restore of `copy` from `folder`, before `data_dir` is replaced.

    `others` are the folders of the server's other backups, or None if it is not known which exist.
    """
    evidence = Evidence(copy)
    for path in (folder, *(others or ())):
        with _reading(path, evidence):
            for found in read_copies(path):
                if not evidence.concerns(found.cluster_id):
                    continue
                if not evidence.add_backup(path, found, read_mark(path / found.name / MARK_NAME)):
                    evidence.jumps += jumps_in(path / found.name)
    with _reading(file := _mark_file(etc, copy.cluster_id), evidence):
        evidence.jumps += filter(None, [read_mark(file)])
    if has_data := evidence.concerns(_cluster_of(data_dir)):
        with _reading(data_dir, evidence):
            evidence.jumps += jumps_in(data_dir)
    return evidence.choose(now_ms, has_data=has_data, has_all_backups=others is not None)


def remember(chosen: NextOffset, etc: Path, cluster_id: str) -> None:
    """Leave a mark for the next restore, if possible. A container's folder of settings may be read-only."""
    file, remembered = _mark_file(etc, cluster_id), None
    with suppress(DamagedFile, OSError):
        remembered = read_mark(file)
    with suppress(OSError):
        file.parent.mkdir(mode=0o755, exist_ok=True)
        replace_file(file, encode_mark(mark_to_remember(chosen.plan, remembered)), mode=0o644)


def describe(chosen: NextOffset, partition_counts: Mapping[str, int]) -> list[str]:
    """Return the lines that tell readers of offset ranges where to continue in these streams."""
    lines = []
    if chosen.why_large:
        lines.append(f"offsets jump as far as the Unix time in microseconds, because {chosen.why_large}")
    command = "`tidegate stream describe STREAM`"
    if chosen.plan is None:
        return [*lines, f"{READERS} continue where {command} shows once the core runs; {MANUAL}"]
    lines.append(f"{READERS} continue at offset {chosen.plan.offset} in every partition")
    shown = [
        f"  {starting_offsets(name, dict.fromkeys(range(count), chosen.plan.offset))}"
        for name, count in sorted(partition_counts.items())
        if count <= _PARTITIONS_MAX and not name.startswith(OWN_PREFIXES)
    ]
    return [*lines, *shown[:_STREAMS_MAX], f"{command} prints startingOffsets for any stream; {MANUAL}"]


@contextmanager
def _reading(path: Path, evidence: Evidence) -> Iterator[None]:
    """Turn a failure to read the path into a gap in the evidence."""
    try:
        yield
    except TidegateError, DamagedFile, OSError:
        evidence.add_unreadable(path)


def _mark_file(etc: Path, cluster_id: str) -> Path:
    return etc / FOLDER_NAME / Path(cluster_id).name


def _cluster_of(data_dir: Path) -> str:
    with suppress(OSError, ValueError, KeyError, TypeError):
        return str(json.loads((data_dir / META_NAME).read_bytes())["cluster_id"])
    return ""
