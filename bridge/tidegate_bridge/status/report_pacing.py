"""Limits how many status reports a bridge handles in a second, so that they never crowd out batches and handshakes.

A report costs more than a batch, and every edge sends one when it connects. Beyond the limit, the edges take turns,
and only the newest report of each waits, which is also all that `tidegate.edges` keeps.
"""

import asyncio
from collections import OrderedDict
from collections.abc import Callable
from typing import Final, NamedTuple

from tidegate_runtime.token_bucket import TokenBucket

REPORTS_PER_S: Final = 150
"""Enough for 750 watched edges. The reports of 10,000 edges that connect at once take about a minute."""

BRIEF_WEIGHT: Final = 1 / 3
"""A brief report has no devices to check, and counts as this much of a report."""
_BRIEF_BYTES_MAX: Final = 4096

REPORTS_BURST: Final = 1_000
ROUND_S: Final = 0.1

WAITING_BYTES_MAX: Final = 128 * 1024 * 1024
"""Beyond this, the oldest reports are handled at once, so none is dropped."""


class Report(NamedTuple):
    """A status report that has not been read yet."""

    edge: str
    payload: bytes
    is_retained: bool

    @property
    def weight(self) -> float:
        """How much of the limit it uses."""
        return BRIEF_WEIGHT if len(self.payload) <= _BRIEF_BYTES_MAX and b'"brief":true' in self.payload else 1


class ReportPacing:
    """Passes reports to `handle`, at once or from `run`."""

    def __init__(self, handle: Callable[[Report], None]) -> None:
        self._handle = handle
        self._waiting: OrderedDict[str, Report] = OrderedDict()
        self._waiting_bytes = 0
        self._allowed = TokenBucket(burst=REPORTS_BURST, rate=REPORTS_PER_S)
        self._passed_s = 0.0

    def put(self, report: Report) -> None:
        """Take a report. It replaces the edge's waiting one, and keeps that one's place."""
        if (older := self._waiting.get(report.edge)) is not None:
            self._waiting_bytes -= len(older.payload)
        self._waiting[report.edge] = report
        self._waiting_bytes += len(report.payload)
        self._handle_allowed()

    def amend(self, change: Callable[[str, bytes], bytes]) -> None:
        """Replace the payload of each waiting report with `change(edge, payload)`."""
        for report in list(self._waiting.values()):
            payload = change(report.edge, report.payload)
            self._waiting[report.edge] = report._replace(payload=payload)
            self._waiting_bytes += len(payload) - len(report.payload)

    def passed(self, seconds: float) -> None:
        """Handle the reports that this much time allows."""
        self._passed_s += seconds
        self._allowed.refill(self._passed_s)
        self._handle_allowed()

    def flush(self) -> None:
        """Handle all waiting reports, because the bridge stops."""
        self._allowed.tokens = len(self._waiting)
        self._handle_allowed()

    async def run(self) -> None:
        """Work until cancelled. A busy bridge has longer rounds, and so handles fewer reports."""
        while True:
            await asyncio.sleep(ROUND_S)
            self.passed(ROUND_S)

    def _handle_allowed(self) -> None:
        while self._waiting and (self._allowed.tokens >= 1 or self._waiting_bytes > WAITING_BYTES_MAX):
            _, report = self._waiting.popitem(last=False)
            self._waiting_bytes -= len(report.payload)
            self._allowed.take(report.weight, debt_max=0)
            self._handle(report)
