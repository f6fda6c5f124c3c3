"""Decides from evidence whether the rules are being applied, by this instance or by another one. It does no I/O."""

from collections import deque
from collections.abc import Iterable, Mapping
from typing import Final, Literal

from tidegate import StreamPartition
from tidegate.alarms import STATUS_RULE, Alarm
from tidegate.sink_report import SinkReport
from tidegate_alarms.episodes import alarm_id
from tidegate_runtime.hints import read_log

EVIDENCE_MS: Final = 30_000
"""How long evidence of work counts. It covers a start, a takeover, and two missed reports of the active instance."""
LAG_S_MAX: Final = 60.0
STEADY_MS_MAX: Final = 60_000
STARTING: Final = "it is starting"
_NO_ACTIVE: Final = "no instance is active; the core may be down or overloaded, or its disk may be full"
_STALLED: Final = "the core does not answer, or this machine is overloaded"
_BEHIND: Final = "it is more than a minute behind the events; the machine may be overloaded"
_KEY: Final = "alarm service fails"
_REASON_CHARS_MAX: Final = 800
_OWN_REPORTS_MAX: Final = 200
_WAITING_MAX: Final = 100


class Lag:
    """Measures how far a reader is behind. It uses offsets, because a site's backlog brings old times."""

    def __init__(self) -> None:
        self._read_up_to_s: float | None = None
        self._goal: tuple[Mapping[StreamPartition, int], float] | None = None

    def note(self, offsets: Mapping[StreamPartition, int], ends: Mapping[StreamPartition, int], now_s: float) -> None:
        """Take the reader's next offsets, and the end offsets that its partitions have now."""
        for goal, at_s in filter(None, (self._goal, (ends, now_s))):
            if any(offsets.get(partition, 0) < min(end, ends.get(partition, 0)) for partition, end in goal.items()):
                self._goal = goal, at_s
                return
            self._read_up_to_s, self._goal = at_s, None

    def seconds(self, now_s: float) -> float | None:
        """Return an upper bound of the lag, or None until the reader has the events from before its start."""
        return None if self._read_up_to_s is None else now_s - self._read_up_to_s


def add_notice(waiting: deque[Alarm], notice: Alarm) -> None:
    """Queue a notice for a recipient. In a full queue, a clear and its unsent raise cancel each other."""
    if len(waiting) >= _WAITING_MAX and waiting[-1].id == notice.id:
        waiting.pop()
    else:
        waiting.append(notice)


class Health:
    """The state of one instance. Failures with only moments of work between them count as one.

    `unended` has the notices that an earlier process of this instance has raised and not cleared.
    """

    def __init__(self, after_ms: int, now_ms: int, unended: Iterable[Alarm] = ()) -> None:
        self.role: Literal["active", "standby"] | None = None
        """It is None unless the rules are being applied."""
        self.problem = STARTING
        """Why the instance has no role."""
        self.notices = list(dict.fromkeys(unended))
        """The open alarms about the service itself. Only a restart can leave more than one."""
        self._after_ms = after_ms
        self._evidence_ms = self._working_since_ms = now_ms
        self._failed_ms: int | None = None
        self._suspicion = _NO_ACTIVE
        self._report_ms: int | None = None
        self._own_reports_ms: deque[int] = deque(maxlen=_OWN_REPORTS_MAX)

    @property
    def failing_since_ms(self) -> int | None:
        """When the present failure began. A start that takes its usual time is no failure."""
        return None if self.role else self._failed_ms

    def note_lag(self, lag_s: float | None, now_ms: int) -> None:
        """Take the lag of this instance, which the group has chosen. None means that it is still starting."""
        if lag_s is None:
            self._suspicion = "it has not finished starting; the machine may be overloaded"
            self.role, self.problem = None, self.problem or STARTING
        elif lag_s > LAG_S_MAX:
            self.note_failure(_BEHIND, now_ms)
        else:
            self._note_work("active", now_ms)

    def note_own_report(self, report: SinkReport) -> None:
        """Take a report before this instance stores it, so that it never counts as another instance's."""
        self._own_reports_ms.append(report.time_ms)

    def note_group_report(self, report: SinkReport | None, now_ms: int) -> None:
        """Take the report that the group has now. Only a change is evidence, so clocks need not agree."""
        before_ms, self._report_ms = self._report_ms, report.time_ms if report else 0
        if report is None or before_ms in (None, report.time_ms) or report.time_ms in self._own_reports_ms:
            return
        if report.stuck_since_ms:
            self._fail(f"the active instance fails: {report.problem}", now_ms)
        elif not report.problem:
            self._note_work("standby", now_ms)

    def note_failure(self, reason: str, now_ms: int) -> None:
        """Take an error of this instance. A report that it finds afterwards may be an old one."""
        self._report_ms = None
        self._fail(reason, now_ms)

    def update(self, now_ms: int) -> Alarm | None:
        """Let time pass. Return the raise or the clear that the destinations must get now, if any."""
        if abs(now_ms - self._evidence_ms) > EVIDENCE_MS and self.problem in ("", STARTING):
            self._fail(self._suspicion, now_ms)
        if self.role and abs(now_ms - self._working_since_ms) >= min(self._after_ms, STEADY_MS_MAX):
            notice, self._failed_ms = self.notices.pop() if self.notices else None, None
            return notice and notice.model_copy(update={"state": "cleared", "ended_ms": self._working_since_ms})
        if self.notices or (since_ms := self.failing_since_ms) is None or now_ms - since_ms < self._after_ms:
            return None
        log = read_log("alarms").removeprefix("run ")
        hint = f"Check the core's free disk space, and run `tidegate status` and {log}."
        notice = Alarm(
            id=alarm_id(STATUS_RULE, _KEY, now_ms),
            state="raised",
            rule=STATUS_RULE,
            field=_KEY,
            text=f"The alarm service can't work, so no other alarm is sent ({self.problem}). {hint}",
            hint=hint,
            began_ms=since_ms,
            raised_ms=now_ms,
        )
        self.notices.append(notice)
        return notice

    def _note_work(self, role: Literal["active", "standby"], now_ms: int) -> None:
        if self.role is None:
            self._working_since_ms = now_ms
        self.role, self.problem, self._evidence_ms = role, "", now_ms
        self._suspicion = _STALLED if role == "active" else _NO_ACTIVE

    def _fail(self, reason: str, now_ms: int) -> None:
        self.role, self.problem = None, reason[:_REASON_CHARS_MAX]
        self._failed_ms = min(self._failed_ms or now_ms, now_ms)
