"""Decides when a field has lacked a usable value for so long that somebody must be told. It does no I/O.

A null says that the probe has failed. A message without the field may only say that it has not changed, so it counts
only if the device is known to send unchanged values too. A series keeps that evidence as a score, its habit.
"""

from collections.abc import Sequence
from dataclasses import dataclass
from typing import Final

from tidegate_alarms.episodes import Episode
from tidegate_alarms.plan import Plan, storable
from tidegate_values.payloads import WHOLE_PAYLOAD, Value

MISSING: Final = "the device's messages lack it"
SILENT: Final = "the sensor has stopped sending"
FORGOTTEN: Final = "nothing has come for longer than forget_after"
SILENT_MS_MIN: Final = 86_400_000
"""Without `silent_for`, a machine that is off at night must stay quiet."""

REGULAR: Final = 100
"""With this habit, the field is expected. One repeated value gets there, and so do this many changes in a row."""
HABIT_MAX: Final = 10 * REGULAR
_HABIT_MIN: Final = -2 * REGULAR
_SURE: Final = 4 * REGULAR

_MESSAGES_MIN: Final = 3
"""Fewer messages without a usable value may be a glitch."""
_NEWCOMER_FACTOR: Final = 3
_PATIENCE_FACTOR: Final = 12
"""These multiply `status_after`: for a device whose habit is unknown, and at most for a field that comes rarely."""
_SKIPS_FACTOR: Final = 4
_OTHERS_MAX: Final = 16


@dataclass(slots=True)
class Gap:
    """The messages since a field's last usable value."""

    episode: Episode
    why: str = MISSING
    messages: int = 0
    others: tuple[str, ...] = ()
    """The other numbers that the last messages have in common."""
    repeats: int = 0
    """The number of those messages."""
    has_cancelled_clear: bool = False
    """Whether the last usable value was normal, but had not lasted for `clear_after`."""
    is_idle: bool = False
    """Whether the field has been null where that may be its normal state, as in a button's `action`."""

    @property
    def has_failed(self) -> bool:
        """False while the field may only have been left out because it has not changed."""
        return self.why != MISSING or self.episode.raised_ms is not None or self.episode.due_ms is not None

    def note_flaw(self, why: str, time_ms: int, interval_ms: int, plan: Plan) -> None:
        """Take an unusable value, which has come `interval_ms` after the message before it."""
        episode, after_ms = self.episode, plan.status_after_ms
        if episode.due_ms is None and episode.raised_ms is None:
            wait_ms = min(round((_MESSAGES_MIN - 0.5) * interval_ms), _PATIENCE_FACTOR * after_ms)
            episode.began_ms, episode.due_ms, self.messages = time_ms, time_ms + max(after_ms, wait_ms), 0
        self.why, self.messages = why, self.messages + 1
        if self.messages == _MESSAGES_MIN and episode.raised_ms is None:
            episode.due_ms = max(time_ms, episode.began_ms + after_ms)

    def note_absence(self, others: Sequence[Value], time_ms: int, plan: Plan, *, habit: int, skips: int) -> None:
        """Take a message without the field. `skips` is how many of those in a row have lately been harmless."""
        episode = self.episode
        if episode.due_ms is not None:
            return
        self.messages += 1
        if habit < 0 or episode.raised_ms is not None:
            return
        if habit < REGULAR:
            self._compare(others, habit)
            if self.repeats < _MESSAGES_MIN or not plan.limits:
                return
        factor = _PATIENCE_FACTOR if skips else _NEWCOMER_FACTOR if habit < REGULAR else 1
        has_lasted = time_ms - episode.began_ms >= factor * plan.status_after_ms
        if has_lasted and self.messages >= _MESSAGES_MIN + _SKIPS_FACTOR * skips:
            episode.due_ms = time_ms

    def lesson(self, habit: int, skips: int, *, has_changed: bool) -> tuple[int, int]:
        """Return the habit and the skips after the field has come back. A repaired probe teaches nothing."""
        if self.why != MISSING or (self.episode.raised_ms is not None and habit >= _SURE and not skips):
            return habit, skips
        return max(_HABIT_MIN, habit - has_changed * REGULAR // 2), max(skips, self.messages)

    def describe(self, name: str, rules: Sequence[str]) -> dict[str, str]:
        """Return the texts of its alarm, given the names of the field and of its rules."""
        trouble = "is no longer watched" if self.why == FORGOTTEN else "has no usable value"
        problem = f"{'the sensor' if name in ('', WHOLE_PAYLOAD) else name} {trouble}"
        which = f"the rule {rules[0]!r} is" if len(rules) == 1 else f"{len(rules)} rules are"
        hint = "If that is normal, give the rule field_required = false." if self.why in (MISSING, SILENT) else ""
        return {
            "field": problem,
            "text": f"{problem} ({self.why}), so {which} not applied. {hint}".strip(),
            "hint": hint,
        }

    def _compare(self, values: Sequence[Value], habit: int) -> None:
        """Messages without any number are alike if their texts are, or if the field used to be in every message."""
        numbers = [one for one in values if one.number is not None and one.name[-2:].lower() not in ("", "id")]
        others = [ascii((one.name, one.number)) for one in numbers[:_OTHERS_MAX]]
        others = others or [
            "" if habit >= _MESSAGES_MIN else ascii([storable(one.raw) for one in values[:_OTHERS_MAX]])
        ]
        shared = tuple(one for one in others if one in self.others)
        self.others, self.repeats = (shared, self.repeats + 1) if shared else (tuple(others), 1)


def habit_after(habit: int, *, is_repeat: bool) -> int:
    """Return the habit after a usable value."""
    return min(HABIT_MAX, habit + REGULAR) if is_repeat else habit + (habit < REGULAR)


def has_only_changes(topic: str, values: Sequence[Value]) -> bool:
    """Whether a message is in a format that leaves unchanged fields out: Sparkplug B, or a Shelly's notification."""
    return topic.startswith("spBv1.0/") or any(
        one.name == "method" and one.raw in ("NotifyStatus", "NotifyEvent") for one in values
    )
