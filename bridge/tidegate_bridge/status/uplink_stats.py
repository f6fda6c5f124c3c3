"""Counts the messages of edges, and logs those that are refused."""

from collections import Counter
from dataclasses import asdict, dataclass, field
from typing import Final

import structlog

from tidegate_wire.uplink.messages import UplinkMessageError
from tidegate_wire.uplink.topics import UplinkKind

LOGGED_REFUSALS_MAX: Final = 10_000
"""The most kinds of refusal (edge and code) that are remembered as logged. At the limit, they are all forgotten."""

_log = structlog.get_logger()


@dataclass(slots=True)
class UplinkStats:
    """What happened since the start."""

    batches: int = 0
    stored: int = 0
    stored_events: int = 0
    stored_bytes: int = 0
    refused: Counter[str] = field(default_factory=Counter)
    """The batches that were answered with an error, by code, including retriable errors."""
    unreadable: int = 0
    """The messages that were malformed, or named another edge than their topic."""
    passed_over: int = 0
    """Handshakes, status reports and polls that were dropped at a limit."""
    busy_notices: int = 0
    """How often an edge was asked to wait."""

    def to_log(self) -> dict[str, object]:
        """The counters as fields of a log line."""
        return asdict(self) | {"refused": dict(self.refused)}


class RefusalLog:
    """Logs what the bridge refuses, without letting an edge flood the log."""

    def __init__(self, stats: UplinkStats) -> None:
        self._stats = stats
        self._logged: set[tuple[str, str]] = set()

    def once(self, event: str, edge: str, kind: str, reason: str) -> None:
        """Log one line for each edge and kind of refusal. The counters have the rest."""
        if (edge, kind) in self._logged:
            return
        if len(self._logged) >= LOGGED_REFUSALS_MAX:
            self._logged.clear()
        self._logged.add((edge, kind))
        _log.warning(event, edge=edge, kind=kind, reason=reason)

    def unreadable(self, edge: str, kind: UplinkKind, error: UplinkMessageError) -> None:
        """Count and log a malformed message."""
        self._stats.unreadable += 1
        self.once("uplink_message_unreadable", edge, kind.value, str(error))
