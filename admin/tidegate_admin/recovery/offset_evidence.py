"""Decides at which offset a restored node continues, from the evidence of the offsets in use (ADR 0055). No I/O.

A restored node must not continue where its backup ends. The lost server has given the following offsets to other
records, and a reader that stores its own offset would skip the new ones without an error. Nobody knows how far the lost
server had counted, but it can't have counted faster than a million offsets a second.

A *mark* states that no partition was beyond some offset at some time. Each backup has one, and each earlier jump has
left one. Counting on from every mark at the highest rate gives an offset that nobody has used: a *small jump*. That is
safe only if no mark is missing, because an unknown restore may have jumped further. With any *gap* in the evidence, the
node makes a *large jump* to the Unix time in microseconds, which needs no marks. `tidegate_core.log.leaps` has the
arithmetic.

For example, the only backup ends at offset 5,000, and is restored 60 s after it was made:

    all marks are known      5,000 + 60 s x 1,000,000 + a margin of 1,000,000,000 = 1,060,005,000
    a backup is unreadable   about 1,800,000,000,000,000

A small jump is preferred, because a reader of offset ranges, such as Spark, steps through every skipped offset.
"""

from pathlib import Path
from typing import Final, NamedTuple

from tidegate_core.log.leaps import CLOCK_MIN_MS, CLOCK_OFFSET_MIN, Mark, plan_restore
lazy from tidegate_core.cluster.backup import NodeCopy

HAS_SEVERAL_NODES: Final = "the cluster has several nodes; they don't jump if most nodes still have their data"
HAD_SEVERAL_NODES: Final = "the cluster has had several nodes"
NO_SOURCE: Final = "neither the node's data nor its other backups show which offsets were used"
WAS_LARGE_BEFORE: Final = "they have done so before"
WRONG_CLOCK: Final = "the clock is wrong now, or was wrong at a backup or a restore"


class NextOffset(NamedTuple):
    """Where a restored node continues."""

    plan: Mark | None
    """None means that each partition's leader takes the offset from its clock."""
    why_large: str = ""
    """It completes the sentence "offsets jump as far as the Unix time, because". It is empty for a small jump."""


class Evidence:
    """Collects the marks for a restore of one node's copy. Add all that can be found, and then call `choose`."""

    def __init__(self, restored: NodeCopy) -> None:
        self._restored = restored
        self._backups: list[Mark] = []
        self.jumps: list[Mark] = []
        """Where the cluster's earlier jumps have ended."""
        self._gaps: list[str] = []
        """Why higher offsets may have been used than the marks show."""

    def concerns(self, cluster_id: str) -> bool:
        """Return whether a backup or a data directory of this cluster says anything about the restored one."""
        return cluster_id == self._restored.cluster_id

    def add_backup(self, folder: Path, copy: NodeCopy, mark: Mark | None) -> bool:
        """Add the mark that was found in a backup. If the result is false, the caller must add that copy's jumps.

        Version 0.4.0 writes no mark. It may copy one that a restore has left in the data, which has another time.
        """
        has_own_mark = mark is not None and mark.time_ms == copy.time_ms
        if mark is not None and has_own_mark:
            self._backups.append(mark)
        else:
            self._gaps.append(f"an earlier version made {folder}, and may have restored it")
        if not _is_only_node(copy):
            self._gaps.append(HAD_SEVERAL_NODES)
        return has_own_mark

    def add_unreadable(self, path: Path) -> None:
        """Record that a file or folder, which may have had a mark, can't be read."""
        self._gaps.append(f"{path} is damaged or can't be read")

    def choose(self, now_ms: int, *, has_data: bool, has_all_backups: bool) -> NextOffset:
        """Choose the offset. An earlier restore shows in the node's data, or follows from the set of all backups."""
        if not _is_only_node(self._restored):
            return NextOffset(None, HAS_SEVERAL_NODES)
        gaps = self._gaps if has_data or has_all_backups else [*self._gaps, NO_SOURCE]
        plan = plan_restore(now_ms, self._restored.time_ms, self._backups, self.jumps, is_complete=not gaps)
        if plan is not None and plan.offset < CLOCK_OFFSET_MIN:
            return NextOffset(plan)
        if any(mark.offset >= CLOCK_OFFSET_MIN for mark in (*self._backups, *self.jumps)):
            return NextOffset(plan, WAS_LARGE_BEFORE)
        return NextOffset(plan, gaps[0] if gaps else WRONG_CLOCK)


def _is_only_node(copy: NodeCopy) -> bool:
    return all(node == copy.node_id for _, replicas in copy.placement.values() for node in replicas)


def mark_to_remember(plan: Mark | None, remembered: Mark | None) -> Mark:
    """Return the mark that a restore leaves for the next one. It never replaces a higher mark.

    Without a plan, the leaders make a large jump later. The mark then shows only that the jump was large.
    """
    mark = plan or Mark(CLOCK_OFFSET_MIN, CLOCK_MIN_MS)
    return max(mark, remembered) if remembered else mark
