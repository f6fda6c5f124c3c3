"""Decides what a sink reports about itself, and when. It does no I/O but for reading its certificates."""

import time
from collections.abc import Sequence
from dataclasses import replace
from typing import Final

from tidegate.sink_report import INTERVAL_MS, PROBLEM_LENGTH_MAX, SinkGaps, SinkNotice, SinkReport
from tidegate_runtime.causes import SINK_STUCK_MS
from tidegate_runtime.disks.usage import SinkUsage
from tidegate_runtime.tls.identity import certificate_expiries

UNAVAILABLE_S: Final = 5.0
"""A sink is stuck when its destination has failed for this long."""
UNANSWERED_S: Final = SINK_STUCK_MS / 1000
"""A sink is also stuck when one write takes this long."""


class SinkStatus:
    """Builds the reports of one sink process."""

    def __init__(self, kind: str, *, until_end: bool, service_name: str = "") -> None:
        self._report = SinkReport(sink=kind, time_ms=0, until_end=until_end, service_name=service_name)
        self._working_s = time.monotonic()
        """When the destination last had no problem."""

    def update(
        self,
        *,
        batch_age_s: float,
        problem: str | None,
        set_aside: int,
        all_streams: bool,
        streams: Sequence[str] = (),
        readable: Sequence[str] = (),
        holds: bool = False,
        notices: Sequence[SinkNotice] = (),
        usage: SinkUsage | None = None,
        gaps: SinkGaps | None = None,
    ) -> SinkReport:
        """Return the current report. Its time changes only when its content does, or when a report is due."""
        before, now_ms = self._report, time.time_ns() // 1_000_000
        if not problem:
            self._working_s = time.monotonic()
        waited_s = max(batch_age_s, time.monotonic() - self._working_s)
        is_stuck = waited_s > (UNAVAILABLE_S if problem else UNANSWERED_S)
        report = replace(
            before,
            stuck_since_ms=(before.stuck_since_ms or now_ms - round(1000 * waited_s)) if is_stuck else None,
            problem=(problem or "the destination does not answer")[:PROBLEM_LENGTH_MAX] if is_stuck else "",
            set_aside=set_aside,
            set_aside_ms=now_ms if set_aside > before.set_aside else before.set_aside_ms,
            all_streams=all_streams,
            streams=tuple(streams),
            readable=tuple(readable),
            holds=holds,
            notices=tuple(notices),
            gaps=gaps,
        )
        has_changed = report != before or _essence(usage) != _essence(before.usage)
        if has_changed or not 0 <= now_ms - before.time_ms < INTERVAL_MS:
            self._report = replace(report, time_ms=now_ms, usage=usage, certificates=certificate_expiries())
        return self._report


def _essence(usage: SinkUsage | None) -> object:
    """Sizes and free space also change while the sink is idle, so they alone make no report due."""
    stores = [(one.retention_ms, one.events, one.kept_percents, one.holder) for one in usage.stores] if usage else None
    return usage and (usage.paused_since_ms, stores)
