"""Decides whether an edge can account for a period whose events the core has lost. It does no I/O.

An edge finds a loss by its receipts (ADR 0054). It can't if it had no receipts then, or if its event log was replaced.

A restore is an offset jump in `tidegate.edges`. So a report's offset shows whether it follows the restore, whatever the
clocks were (ADR 0055). Only a loss without a jump, such as a deleted stream, is compared by time.
"""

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


class Moment(NamedTuple):
    """When a report was made and written, and its offset if it is in the partition whose jumps are known."""

    made_ms: int
    written_ms: int
    offset: int | None

    def follows_start(self, lost: LostPeriod, skipped: range | None) -> bool:
        """Whether this is after the start of a lost period. For a restore, `skipped` are the offsets of its jump."""
        if skipped is None or self.offset is None:
            return self.made_ms > max(lost.from_ms, lost.existed_ms)
        return self.offset >= skipped.start

    def follows_end(self, lost: LostPeriod, skipped: range | None) -> bool:
        """Whether this is after the end of a lost period."""
        if skipped is None or self.offset is None:
            return self.made_ms >= lost.to_ms
        # A bridge of 0.3.0 writes a broker's retained report as if it were new. Later ones mark its checks as pending.
        is_replayed = self.made_ms < lost.to_ms <= self.written_ms
        return self.offset >= skipped.stop and not is_replayed

    def precedes(self, other: Moment) -> bool:
        """Whether time and offset are both earlier. A clock can be set back, and a rollback reuses offsets."""
        is_higher = self.offset is not None and other.offset is not None and self.offset > other.offset
        return self.made_ms < other.made_ms and not is_higher


NEVER: Final = Moment(0, 0, -1)


class ReceiptHistory:
    """Follows one edge's reports, and remembers between which of them its receipts had a break."""

    __slots__ = ("_breaks", "_had_receipts", "_heard", "_started_ms", "_stored", "noticed_ms")

    def __init__(self) -> None:
        self.noticed_ms: dict[str, int] = {}
        """For each stream, when the edge last noticed a loss in the core."""
        self._breaks: list[tuple[Moment, Moment, Doubt]] = []
        self._had_receipts = True
        self._heard = NEVER
        self._started_ms: int | None = None
        self._stored: dict[str, int] = {}

    def note(self, report: StatusReport, at: Moment) -> None:
        """Add a report. One from before the end of a handshake shows nothing yet."""
        if at.precedes(self._heard):  # the reports are being read again
            return
        stored = {status.name: status.stored for status in report.streams if status.stored}
        has_shrunk = any(stored.get(name, 0) < before for name, before in self._stored.items())
        if has_shrunk and at.made_ms < self._heard.made_ms and report.started_ms == self._started_ms:
            return  # two bridges have written the reports of one process out of order
        self.noticed_ms = {resend.stream: resend.noticed_ms for resend in report.resends}
        if not report.online or Check.PENDING in report.checks.values():
            return
        if has_shrunk:
            self._add_break(at, Doubt.REPLACED)
        elif not (report.has_receipts and self._had_receipts):
            self._add_break(at, Doubt.NO_RECEIPTS)
        self._had_receipts, self._heard, self._stored = report.has_receipts, at, stored
        self._started_ms = report.started_ms

    def _add_break(self, at: Moment, doubt: Doubt) -> None:
        since, breaks = self._heard, self._breaks
        if breaks and (breaks[-1][1:] == (since, doubt) or len(breaks) >= _BREAKS_MAX):
            since = breaks.pop()[0]
        breaks.append((since, at, doubt))

    def has_noticed(self, lost: LostPeriod) -> bool:
        """Whether the edge has reported the deletion of a stream."""
        return self.noticed_ms.get(lost.stream, 0) > lost.existed_ms

    def doubt(self, lost: LostPeriod, skipped: range | None) -> Doubt | None:
        """Return None if the edge has checked its receipts for the whole period."""
        if not (self._heard.follows_end(lost, skipped) or self.has_noticed(lost)):
            return Doubt.NOT_HEARD
        return self.break_in(lost, skipped)

    def break_in(self, lost: LostPeriod, skipped: range | None) -> Doubt | None:
        """Return why the edge's receipts don't cover a part of this period, or None."""
        for since, until, why in self._breaks:
            if until.follows_start(lost, skipped) and not since.follows_end(lost, skipped):
                return why
        return None
