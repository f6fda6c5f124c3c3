"""Moved to `log.snapshots`."""

from tidegate_core.log.snapshots import PartitionSnapshot

__all__ = ["PartitionSnapshot"]
