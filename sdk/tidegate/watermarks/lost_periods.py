"""Decides whether an edge can account for a period whose events the core has lost. It does no I/O.

An edge finds a loss by its receipts (ADR 0054). It can't if it had no receipts then, or if its event log was replaced.
"""

from __future__ import annotations

from enum import StrEnum
from typing import Final, NamedTuple

from tidegate_wire.uplink.receipts import Check
from tidegate_wire.uplink.status_report import StatusReport

_BREAKS_MAX: Final = 8


class LostPeriod(NamedTuple):
    """The core may have lost what it acknowledged between these times, in ms since the Unix epoch."""

    from_ms: int
    to_ms: int
    stream: str = ""
    """The stream that was deleted. It is empty for a restore, which concerns all streams."""
    existed_ms: int = 0
    """A time at which that stream still existed."""


class Doubt(StrEnum):
    """Why an edge does not account for a lost period."""

    NOT_HEARD = "has not reported since"
    """This is the only doubt that a later report can remove."""
    NO_RECEIPTS = "or its bridge was too old to check what the core has lost"
    REPLACED = "was replaced or restored, and no longer knows what it had delivered"
    REVOKED = "was revoked or removed, and can't resend"


class UnknownPeriod(NamedTuple):
    """Some of the events that an edge received in this period may be missing, without a loss record."""

    edge: str
    from_ms: int | None
    """The time up to which the edge was complete before the loss, or None if that is not known."""
    lost: LostPeriod
    doubt: Doubt


def reported_ms(report: StatusReport, written_ms: int) -> int:
    """When the edge made a report, by the bridge's clock. A bridge that starts may write an old, retained report."""
    return written_ms if report.clock_offset_ms is None else min(written_ms, report.time_ms - report.clock_offset_ms)


class ReceiptHistory:
    """Follows one edge's reports, and remembers between which of them its receipts had a break."""

    __slots__ = ("_breaks", "_had_receipts", "_heard_ms", "_stored", "noticed_ms")

    def __init__(self) -> None:
        self.noticed_ms: dict[str, int] = {}
        """For each stream, when the edge last noticed a loss in the core."""
        self._breaks: list[tuple[int, int, Doubt]] = []
        self._had_receipts = True
        self._heard_ms = 0
        self._stored: dict[str, int] = {}

    def note(self, report: StatusReport, at_ms: int) -> None:
        """Add a report. One from before the end of a handshake shows nothing yet."""
        if at_ms < self._heard_ms:  # the reports are being read again
            return
        self.noticed_ms = {resend.stream: resend.noticed_ms for resend in report.resends}
        if not report.online or Check.PENDING in report.checks.values():
            return
        stored = {status.name: status.stored for status in report.streams if status.stored}
        if any(stored.get(name, 0) < before for name, before in self._stored.items()):
            self._add_break(at_ms, Doubt.REPLACED)
        elif not (report.has_receipts and self._had_receipts):
            self._add_break(at_ms, Doubt.NO_RECEIPTS)
        self._had_receipts, self._heard_ms, self._stored = report.has_receipts, at_ms, stored

    def _add_break(self, at_ms: int, doubt: Doubt) -> None:
        since_ms, breaks = self._heard_ms, self._breaks
        if breaks and (breaks[-1][1:] == (since_ms, doubt) or len(breaks) >= _BREAKS_MAX):
            since_ms = breaks.pop()[0]
        breaks.append((since_ms, at_ms, doubt))

    def has_noticed(self, lost: LostPeriod) -> bool:
        """Whether the edge has reported the deletion of a stream."""
        return self.noticed_ms.get(lost.stream, 0) > lost.existed_ms

    def doubt(self, lost: LostPeriod) -> Doubt | None:
        """Return None if the edge has checked its receipts for the whole period."""
        if self._heard_ms < lost.to_ms and not self.has_noticed(lost):
            return Doubt.NOT_HEARD
        return self.break_between(max(lost.from_ms, lost.existed_ms), lost.to_ms)

    def break_between(self, from_ms: int, to_ms: int) -> Doubt | None:
        """Return why the edge's receipts don't cover a part of this period, or None."""
        return next((why for since, until, why in self._breaks if since < to_ms and until > from_ms), None)
