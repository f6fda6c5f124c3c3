"""Decides when a problem of the gateway or of the rules becomes an alarm of the rule `status`. It does no I/O."""

from collections.abc import Callable, Iterable, Sequence
from typing import Any, Final, NamedTuple

from tidegate.alarms import STATUS_RULE, Alarm, Severity
from tidegate_alarms.episodes import alarm_id

INTERVAL_S_MAX: Final = 30.0
_TEXT_CHARS_MAX: Final = 1000
_SENSORS_MAX: Final = 20
_SENSOR_CHARS_MAX: Final = 200
NAMES_MAX: Final = 100
RECONNECT_MS_MAX: Final = 300_000
"""The most time that sites get to reconnect after the bridges have started."""
_CONFIRM_MS_MAX: Final = 60_000
STALLED: Final = "progress stalled"
"""The kind of problem of an online site whose alarms can't be judged."""


class Problem(NamedTuple):
    """Something that needs attention now."""

    key: str
    """It stays the same while the problem lasts."""
    text: str
    site: str = ""
    since_ms: int | None = None
    rules: tuple[str, ...] = ()
    """Those that are not being applied because of it."""
    hint: str = ""
    """What an operator should do. The alarm's text ends with it."""
    reachable_ms: int | None = None
    """Only for an outage, which counts from `since_ms`: since when the server has been there to connect to."""
    has_lasted: bool = False
    """Whether it is found only after it has lasted, so that it is raised at once."""
    is_urgent: bool = False
    """Whether it stops every site until an operator acts, so that a second look is enough."""
    allowed_ms: int | None = None
    """For an outage: how long it may last, in place of `status_after`."""
    sites: tuple[str, ...] = ()
    sensors: tuple[str, ...] = ()
    sensor_count: int = 0
    """For a summary of the table of outcomes: the sites that it names, its first sensors, and how many it has."""
    severity: Severity = "critical"
    """It counts only if the problem hides no rules."""

    def details(self) -> dict[str, Any]:
        """Return those fields of its alarm that may change while it lasts."""
        hint = self.hint[: _TEXT_CHARS_MAX // 2].strip()
        ending = hint and f" {hint}"
        text = self.text[: _TEXT_CHARS_MAX - len(ending)] + ending
        sensors = unwatched(self.sensors, self.sensor_count, self.rules)
        return {"text": text, "hint": hint, "sites": self.sites[:NAMES_MAX], **sensors}


class Problems:
    """Raises a problem that has lasted, and clears it once it has been gone for a fifth of that time. No I/O."""

    def __init__(self, after_ms: int) -> None:
        self.interval_s = min(max(after_ms / 10_000, 1.0), INTERVAL_S_MAX)
        self._after_ms = after_ms
        self._seen_ms: dict[str, int] = {}
        self._gone_ms: dict[str, int] = {}

    def update(
        self, found: Iterable[Problem], raised: Iterable[Alarm], now_ms: int, is_hidden: Callable[[Alarm], bool]
    ) -> list[Alarm]:
        """Return the raises and clears. An alarm stays open while nobody can see whether its problem is gone."""
        problems = {one.key: one for one in found}
        own = [one for one in raised if one.rule == STATUS_RULE and not one.topic]
        alarms = {one.field: one for one in sorted(own, key=lambda one: one.raised_ms)}
        # A restore can bring back an earlier alarm about the same problem.
        replaced = [
            one.model_copy(update={"state": "cleared", "reason": f"the alarm {alarms[one.field].id} replaces it"})
            for one in own
            if one is not alarms[one.field]
        ]
        self._seen_ms = {key: self._seen_ms.get(key, now_ms) for key in problems}
        gone = [key for key, alarm in alarms.items() if key not in problems and not is_hidden(alarm)]
        self._gone_ms = {key: self._gone_ms.get(key, now_ms) for key in gone}
        cleared = [
            alarms[key].model_copy(update={"state": "cleared", "ended_ms": gone_ms})
            for key, gone_ms in self._gone_ms.items()
            if 5 * (now_ms - gone_ms) >= self._after_ms
        ]
        new = [
            _raise(problem, self._seen_ms[key], now_ms)
            for key, problem in problems.items()
            if key not in alarms and now_ms >= self._due_ms(problem)
        ]
        return replaced + cleared + new

    def _due_ms(self, problem: Problem) -> int:
        """An old outage is watched briefly too, because the reports are out of date when the core has just started."""
        seen_ms, after_ms = self._seen_ms[problem.key], self._after_ms
        if problem.has_lasted:
            return seen_ms
        if problem.is_urgent:
            return seen_ms + min(after_ms, round(1000 * self.interval_s))
        allowed_ms = after_ms if problem.allowed_ms is None else problem.allowed_ms
        if problem.since_ms is None:
            return seen_ms + allowed_ms
        confirmed_ms = seen_ms + min(after_ms // 5, _CONFIRM_MS_MAX)
        reconnected_ms = seen_ms + after_ms
        if problem.reachable_ms is not None:
            reconnected_ms = problem.reachable_ms + min(after_ms, RECONNECT_MS_MAX)
        return min(seen_ms + allowed_ms, max(problem.since_ms + allowed_ms, confirmed_ms, reconnected_ms))


def unwatched(sensors: Sequence[str], count: int, rules: Sequence[str]) -> dict[str, Any]:
    """Return the fields of an alarm that say what its problem hides."""
    return {
        "unwatched_sensors": tuple(name[:_SENSOR_CHARS_MAX] for name in sensors[:_SENSORS_MAX]),
        "unwatched_count": count,
        "unapplied_rules": tuple(rules[:NAMES_MAX]),
    }


def _raise(problem: Problem, seen_ms: int, now_ms: int) -> Alarm:
    return Alarm(
        id=alarm_id(STATUS_RULE, problem.key, now_ms),
        state="raised",
        rule=STATUS_RULE,
        site=problem.site,
        field=problem.key,
        severity=problem.severity,
        began_ms=min(problem.since_ms or now_ms, seen_ms),
        raised_ms=now_ms,
        **problem.details(),
    )
