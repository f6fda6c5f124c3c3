"""Decides how much of the backups' disk the dumps may take, and which of them give way. It does no I/O.

The copies of the core come first. The dumps get half of what those leave, so that the next dump fits beside them.
"""

from __future__ import annotations

from collections.abc import Sequence
from typing import TYPE_CHECKING

if TYPE_CHECKING:
    from tidegate_admin.recovery.backup.database.dumps import Dump


def budget_bytes(*, room_bytes: int, dumps: Sequence[Dump], copies_bytes: Sequence[int], keep: int) -> int:
    """Return how large all dumps together may be.

    `room_bytes` is what may still be written, and `copies_bytes` has the size of each backup without its dumps.
    """
    future_bytes = max(0, (keep + 1) * copies_bytes[-1] - sum(copies_bytes[-keep - 1 :]))
    return max(0, room_bytes + sum(one.record.size_bytes for one in dumps) - future_bytes) // 2


def surplus(dumps: Sequence[Dump], limit_bytes: int, protected: Sequence[Dump]) -> list[Dump]:
    """Return the oldest dumps beyond a limit. They are given oldest first, and the last of each database stays."""
    needed, found = [*newest(dumps), *protected], []
    excess_bytes = sum(one.record.size_bytes for one in dumps) - limit_bytes
    for dump in dumps:
        if excess_bytes > 0 and dump not in needed:
            found.append(dump)
            excess_bytes -= dump.record.size_bytes
    return found


def newest(dumps: Sequence[Dump]) -> list[Dump]:
    """Return the last dump of each database."""
    return list({one.record.key: one for one in dumps}.values())
