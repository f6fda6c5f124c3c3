"""Shares the status reports that a consumer reads for its completeness, so that a service needs no second reader."""

import asyncio
import time
from collections.abc import Sequence
from typing import Final, NamedTuple, Protocol

from tidegate.errors import UnreachableError
from tidegate_values.event import Event
from tidegate_wire.uplink.event import EDGES_STREAM
lazy from tidegate_wire.uplink.status_report import StatusReport

type _StatusReport = StatusReport  # without this alias, a field of that type would load the lazy import

STALLED_S: Final = 30.0
_POLL_S: Final = 0.05


class ReportRecord(NamedTuple):
    """A record of `tidegate.edges`. A tombstone has no report."""

    event: Event
    report: _StatusReport | None


class ReportListener(Protocol):
    """Receives the reports on the application's event loop."""

    async def take_reports(self, records: Sequence[ReportRecord], *, is_first: bool) -> None:
        """Take the next records. With `is_first`, the stream is being read from its beginning, perhaps again."""


class ReportFeed:
    """Tidegate's own services pass this as a consumer's `completeness`.

    The consumer's times are then by the bridge's clock, and it asks no site for a report. The listeners get each report
    before `complete_up_to` returns a time that rests on it.
    """

    def __init__(self, *listeners: ReportListener) -> None:
        self.problem = ""
        """The error of the consumer's last attempt to read."""
        self._listeners = listeners
        self._loop = asyncio.get_running_loop()
        self._read_s = time.monotonic()
        self._ends_reached = 0

    async def pass_on(self, records: Sequence[ReportRecord], *, is_first: bool = False) -> None:
        """Call the listeners from the consumer's thread. It waits for them, so that no queue can grow."""
        for listener in self._listeners:
            taking = listener.take_reports(records, is_first=is_first)
            await asyncio.wrap_future(asyncio.run_coroutine_threadsafe(taking, self._loop))
        if records:
            self._read_s = time.monotonic()

    def note_end(self) -> None:
        """Record that the listeners have all reports that have arrived."""
        self._read_s, self.problem = time.monotonic(), ""
        self._ends_reached += 1

    def check(self) -> None:
        """Raise `UnreachableError` if the consumer has been unable to read for `STALLED_S`."""
        if time.monotonic() - self._read_s > STALLED_S:
            raise UnreachableError(f"{EDGES_STREAM} can't be read: {self.problem or 'the core does not deliver it'}")

    async def wait_for_end(self, *, again: bool = False) -> None:
        """Wait until the consumer has reached the end of the reports, or reaches it `again`. Raises like `check`."""
        before = self._ends_reached if again else 0
        while self._ends_reached == before:
            self.check()
            await asyncio.sleep(_POLL_S)
