"""Where the events are: counts taken from the fleet and the consumer group while the demo runs."""

from __future__ import annotations

import json
from collections.abc import Sequence
from dataclasses import dataclass
from pathlib import Path
from typing import Any

from tidegate_wire.ledger import read_ledger

EventName = tuple[str, int]
"""Device and sequence."""


@dataclass(frozen=True, slots=True, kw_only=True)
class Counts:
    """How many events got how far."""

    published: int = 0
    acknowledged: int = 0
    committed: int = 0
    consumed: int = 0

    @property
    def buffered(self) -> int:
        """Acknowledged, and on nothing but an edge's disk."""
        return max(0, self.acknowledged - self.committed)


class FleetCounts:
    """Reads the status file of `tidegate sim`."""

    def __init__(self, path: Path) -> None:
        self.path = path

    def read(self) -> tuple[int, int]:
        """Published and acknowledged; zeros before the fleet wrote them."""
        try:
            status: dict[str, Any] = json.loads(self.path.read_text(encoding="utf-8"))
        except FileNotFoundError:
            return 0, 0
        return status["published"], status["acknowledged"]


class GroupCounts:
    """Reads what the members of the consumer group noted, line by line as it comes."""

    def __init__(self, paths: Sequence[Path]) -> None:
        self.paths = tuple(paths)
        self.seen: set[EventName] = set()
        self._offsets = dict.fromkeys(paths, 0)

    def read(self) -> int:
        """How many different events the group saw."""
        for path, offset in self._offsets.items():
            if not path.exists():
                continue
            with path.open("rb") as lines:
                lines.seek(offset)
                data = lines.read()
            whole = data[: data.rfind(b"\n") + 1]
            for line in whole.decode().splitlines():
                device, sequence = line.split()
                self.seen.add((device, int(sequence)))
            self._offsets[path] = offset + len(whole)
        return len(self.seen)


def acknowledged_events(ledger: Path) -> set[EventName]:
    """The events that the ledger says were acknowledged."""
    return {(entry.device, entry.sequence) for entry in read_ledger(ledger) if entry.state == "acknowledged"}
