"""Decides when an edge sends a status report. No I/O: callers pass in the time in seconds.

The connection's keep-alive and last will already show whether the edge is online. So reports are sent every few seconds
only while a monitor is open, and otherwise when something has changed. A consumer can ask for a brief report in
between, which does not postpone the full ones.
"""

import math
from typing import Final

from tidegate_runtime.causes import BACKLOG_EVENTS_MIN, Cause, causes_in, has_overdue_events
from tidegate_wire.uplink.event import CLOCK_OFFSET_MS_MAX, LOSS_STREAM
from tidegate_wire.uplink.status_report import BRIEF_INTERVAL_S_MIN, StatusReport

LOOK_INTERVAL_S: Final = 5.0
"""How often an edge checks its status, and how often it reports while it is watched."""
NEWS_INTERVAL_S: Final = 30.0
"""The shortest time between unsolicited reports, so that a fluctuating value does not cost as much as a
monitor does.
"""
COUNTS_INTERVAL_S: Final = 3_600.0
"""Counters that only increase are reported after this long, or sooner if reports are a small part of the traffic."""
QUIET_INTERVAL_S: Final = 6 * 3_600.0
"""The interval while nothing changes. Four reports that name 200 devices are 70 kB a day."""
TRAFFIC_SHARE: Final = 0.05
"""The share that reports may take of the bytes that are sent anyway, and of a saturated link."""

FILL_STEP: Final = 0.02
"""The change in the fill level of the disk, or of the backlog's limit, that causes a report."""


class ReportSchedule:
    """The report schedule of one edge. With `interval_s`, reports are periodic, whether or not a monitor is open."""

    def __init__(self, interval_s: float | None, *, metered: bool) -> None:
        self.look_interval_s = interval_s or LOOK_INTERVAL_S
        self._is_fixed = interval_s is not None
        self._metered = metered
        self._watched_until_s = -math.inf
        self._last: StatusReport | None = None
        self._last_s = -math.inf
        self._last_bytes = 0
        self._traffic_bytes = 0
        self._looks = 0
        self._is_brief_wanted = False
        self._brief: StatusReport | None = None  # unless a full report has followed it
        self._brief_s = -math.inf
        self._brief_bytes = 0
        self.problems: list[Cause] = []
        """The causes in the latest status that was checked, whether or not it was sent."""

    def begin(self) -> None:
        """Start over, because the bridge may know nothing of this edge."""
        self._last = None

    def called(self, now_s: float, for_s: float) -> bool:
        """Note that a monitor watches for this long. 0 asks for one report. Return whether a report is due at once."""
        is_news = now_s >= self._watched_until_s or for_s == 0
        self._watched_until_s = max(self._watched_until_s, now_s + for_s)
        if is_news:
            self._last = None
        return is_news

    def ask_brief(self, now_s: float) -> None:
        """Note that a consumer asks for a brief report. Behind a broker, each bridge passes on the same request."""
        self._is_brief_wanted |= not self._metered and now_s - self._brief_s >= BRIEF_INTERVAL_S_MIN / 2

    def is_brief_due(self, now_s: float, slow_bytes_per_s: float | None) -> bool:
        """Whether to send a brief report, if no full one is due."""
        pause_s = self._brief_bytes / (TRAFFIC_SHARE * slow_bytes_per_s) if slow_bytes_per_s else 0.0
        return self._is_brief_wanted and now_s - self._brief_s >= pause_s

    def watched(self, now_s: float) -> bool | None:
        """Whether a monitor is watching, or None if that does not affect the schedule."""
        if self._is_fixed:
            return None
        return now_s < self._watched_until_s

    def interval_s(self, now_s: float, size_bytes: int, slow_bytes_per_s: float | None) -> float:
        """Return the longest time from a report of this size to the next."""
        if self.watched(now_s) is False:
            return QUIET_INTERVAL_S
        if slow_bytes_per_s is None:
            return self.look_interval_s
        return max(self.look_interval_s, size_bytes / (TRAFFIC_SHARE * slow_bytes_per_s))

    def is_due(self, now_s: float, report: StatusReport, traffic_bytes: int, slow_bytes_per_s: float | None) -> bool:
        """Whether this report should be sent. The uplink has sent `traffic_bytes` since it started."""
        self._looks += 1
        self.problems = causes_in(report)
        last, age_s = self._last, now_s - self._last_s
        if last is None or _state(last) != _state(report) or _has_recovered(self._brief or last, report):
            return True
        if age_s + self.look_interval_s / 2 >= self.interval_s(now_s, self._last_bytes, slow_bytes_per_s):
            return True
        has_counted = _counts(last) != _counts(report)
        if self._looks == 2 and has_counted:  # the first report was made before the devices were back
            return True
        if age_s < NEWS_INTERVAL_S * (30 if self._metered else 1):
            return False
        is_cheap = not self._metered and self._last_bytes <= TRAFFIC_SHARE * (traffic_bytes - self._traffic_bytes)
        return _has_moved(last, report) or (has_counted and (is_cheap or age_s >= COUNTS_INTERVAL_S))

    def sent(self, now_s: float, report: StatusReport, size_bytes: int, traffic_bytes: int) -> None:
        """A report went out."""
        self._is_brief_wanted, self._brief = False, report if report.brief else None
        if report.brief:
            self._brief_s, self._brief_bytes = now_s, size_bytes
            return
        self._last, self._last_s, self._last_bytes, self._traffic_bytes = report, now_s, size_bytes, traffic_bytes


def _state(report: StatusReport) -> tuple[object, ...]:
    """Return the fields whose change is reported at once."""
    return (
        report.session,
        report.watched,
        report.hears_bridge,
        report.stuck_batches,
        report.disk_trouble,
        bool(report.twin_address),
        report.certificate_ends_ms,
        report.settings_version,
        report.settings_trouble,
        report.policy_trouble,
        report.policy_note,
        report.readings_trouble,
        report.stopped_topics,
        report.upgrade,
        report.accounts,
        report.accounts_digest,
        report.possible_duplicates,
        report.checks,
        [(one.noticed_ms, bool(one.waiting), one.withheld, one.lost) for one in report.resends],
        # A loss record holds back the complete time until a report shows that it has been delivered.
        [one.freed for one in report.streams if report.resends and one.name == LOSS_STREAM],
    )


def _has_recovered(last: StatusReport, now: StatusReport) -> bool:
    """Whether the last report shows a backlog or a problem that has ended.

    That is reported at once. It costs at most one more report for each one that the usual intervals allow.
    """
    return (_has_backlog(last) and not _has_backlog(now)) or not set(causes_in(last)) <= set(causes_in(now))


def _has_backlog(report: StatusReport) -> bool:
    return has_overdue_events(report) or (report.backlog_events >= BACKLOG_EVENTS_MIN and not report.linger_ms)


def _counts(report: StatusReport) -> tuple[object, ...]:
    return [(one.name, one.stored, one.freed, one.filtered) for one in report.streams], report.devices_connected


def _has_moved(last: StatusReport, now: StatusReport) -> bool:
    """Whether a value that alerts depend on has changed significantly."""
    fewer, more = sorted((last.backlog_events, now.backlog_events))
    return (
        last.lost_events != now.lost_events
        or last.resends != now.resends
        or last.refused_streams != now.refused_streams
        or causes_in(last) != causes_in(now)
        or more > max(BACKLOG_EVENTS_MIN, 2 * fewer)
        or _is_behind(last) != _is_behind(now)
        or _differ(last.backlog_bytes, now.backlog_bytes, FILL_STEP * (now.backlog_bytes_max or math.inf))
        or _differ(last.disk_free_bytes, now.disk_free_bytes, FILL_STEP * (now.disk_total_bytes or math.inf))
        or _differ(last.clock_offset_ms, now.clock_offset_ms, CLOCK_OFFSET_MS_MAX)
    )


def _is_behind(report: StatusReport) -> bool:
    oldest_ms = report.oldest_event_time_ms
    return oldest_ms is not None and report.time_ms - oldest_ms > (report.linger_ms or 0) + 60_000


def _differ(one: int | None, other: int | None, step: float) -> bool:
    return abs((one or 0) - (other or 0)) >= step
