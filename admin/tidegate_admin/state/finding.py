"""Defines what a cause reports."""

from __future__ import annotations

from collections.abc import Sequence
from typing import Final, NamedTuple

from tidegate_admin.state.model import Health
from tidegate_admin.units import count

RECENT_MS: Final = 3_600_000
"""For how long a loss, or an event that a sink has set aside, stays an alert."""


class Finding(NamedTuple):
    """Describes one thing that needs attention."""

    health: Health
    subject: str
    kind: str
    text: str
    hint: str
    """The command that helps, in a sentence."""
    since_ms: int | None = None
    """When the problem began, if that is known better than from when it was first seen."""


def some(names: Sequence[str]) -> str:
    """List the first few names, and count the others."""
    return ", ".join(names[:3]) + f" and {count(len(names) - 3)} more" * (len(names) > 3)
