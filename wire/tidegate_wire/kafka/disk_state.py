"""Defines the read-only setting in which a node of the built-in core reports that its disk is full."""

from enum import StrEnum
from typing import Final

DISK_STATE_SETTING: Final = "tidegate.disk.state"

FULL_BELOW_BYTES: Final = 1024 * 1024
"""A disk with less free space can't take a large batch, so it counts as full on any node."""

FULL_DISK_REMEDY: Final = (
    "free some space on that disk, or find the largest stream with `tidegate stream list` and run "
    "`tidegate stream alter NAME --retention DURATION`; the node then resumes by itself"
)


class DiskState(StrEnum):
    """What a node can still store."""

    OK = "ok"
    FULL = "full"
    """It refuses events, and still stores status reports, offsets and alarms."""
    EXHAUSTED = "exhausted"
    """It refuses status reports too, so their age says nothing about bridges and sites."""
