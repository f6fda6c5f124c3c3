"""Sums up the rules of one field, and says which values they can use. It does no I/O."""

import re
from collections.abc import Sequence
from dataclasses import dataclass
from math import inf
from typing import Final, NamedTuple

from tidegate_alarms.rules import GuardRule, Rule
from tidegate_alarms.states import Raw, is_placeholder
from tidegate_values.payloads import WHOLE_PAYLOAD, PayloadValues, Value
from tidegate_values.payloads.meanings import with_device

TEXT_CHARS_MAX: Final = 256
NULL: Final = "it is null"
_DOUBTFUL: Final = "its message says that the quality is bad; a mapping's quality or guess settles what that means"
_QUOTED_CHARS_MAX: Final = 40
ERROR_CODES: Final = frozenset({-127.0, -196.6, -327.68, -999.0, -999.9, -3276.8, -9999.0, -32768.0})
"""What a DS18B20 and other probes send when they fail. To an upper limit, these look like a very cold freezer."""
_JUMP_MIN: Final = 40
"""Such a number is a measurement if the value before it was nearer than this."""
_ERROR_WORD: Final = re.compile(
    r"(?:(?:sensor|probe|read)[ _-]?)?(?:err|error|fault|fail|failed|failure|invalid|timeout)"
)
_AVAILABILITY: Final = frozenset({"online", "offline", "connected", "disconnected"})


class Sample(NamedTuple):
    """A value as a series keeps it."""

    time_ms: int
    raw: Raw
    number: float | None
    flaw: str = ""
    """Why the rules can't use it."""


@dataclass(frozen=True, slots=True, eq=False)
class Plan:
    """The rules of a series. Series with the same rules share one."""

    rules: tuple[Rule, ...] = ()
    limits: tuple[Rule, ...] = ()
    states: tuple[Rule, ...] = ()
    """Those of the rules and guards that need a number, and those that have a state."""
    guards: tuple[Rule, ...] = ()
    judging: tuple[Rule, ...] = ()
    """The rules and guards that are about values."""
    usual_ms: float = inf
    """After a shorter pause, a value that no rule minds changes nothing. It is 0 if a rule follows every value."""
    low: float = -inf
    high: float = inf
    """No rule minds a number between these two."""
    silent_ms: float = inf
    """The shortest `silent_for`."""
    needs_number: bool = False
    """Whether a rule has a limit, or a state such as `open` or `true`."""
    is_required: bool | None = None
    """The setting `field_required`."""
    reports_silence: bool = False
    """Whether a limit, a guard or a required field has no `silent_for` beside it, which would report a dead sensor."""
    status_after_ms: int = 0

    @classmethod
    def of(cls, rules: tuple[Rule, ...], status_after_ms: int, *, watches_messages: bool) -> Plan:
        """Return the plan for these rules. With `watches_messages`, another rule reports the sensor's silence."""
        judging = tuple(rule for rule in rules if not rule.silent_ms)
        guards = tuple(rule for rule in rules if isinstance(rule, GuardRule))
        states = tuple(rule for rule in judging if rule.state is not None)
        limits = tuple(rule for rule in judging if rule.state is None and not rule.unchanged_for)
        silent_ms = min((rule.silent_ms for rule in rules if rule.silent_ms), default=inf)
        is_required = max((rule.field_required for rule in rules if rule.field_required is not None), default=None)
        minds_changes = states or guards or any(rule.is_deferred for rule in rules)
        must_send = bool(limits or guards or is_required) and is_required is not False
        return cls(
            tuple(rule for rule in rules if not isinstance(rule, GuardRule)),
            limits,
            states,
            guards,
            judging,
            usual_ms=0 if any(rule.within_ms for rule in rules) else silent_ms,
            low=inf if minds_changes else max((rule.below for rule in limits if rule.below is not None), default=-inf),
            high=min((rule.above for rule in limits if rule.above is not None), default=inf),
            silent_ms=silent_ms,
            needs_number=bool(limits) or any(rule.has_numeric_states for rule in states),
            is_required=is_required,
            reports_silence=must_send and silent_ms == inf and not watches_messages,
            status_after_ms=status_after_ms,
        )

    @property
    def is_used(self) -> bool:
        """Whether any rule or guard needs the field."""
        return bool(self.rules or self.guards)

    def flaw_of(self, value: Value, last_raw: Raw, last_number: float | None) -> str:
        """Say why the rules can't use a value, if so, given the last usable one."""
        raw, number = storable(value.raw), value.number
        if value.quality != "good":
            if number is None:
                return f"it is {quoted(raw)}, whose quality is {value.quality}"
            return "" if self.is_alarming(raw, number) else _DOUBTFUL
        if raw is None:
            return NULL
        word, last_word = str(raw).strip().lower(), str(last_raw).strip().lower()
        was_measured = last_number is not None and not last_word.isalpha()
        if word in _AVAILABILITY and last_raw is not None and last_word not in _AVAILABILITY:
            # It reads as 0 or 1, but so far this field was not about being online.
            is_flawed: object = (self.needs_number or (self.states and number == 0)) and not any(
                rule.names_any(_AVAILABILITY)
                or (value.name == WHOLE_PAYLOAD and number == 0 and rule.is_alarming(raw, number, is_raised=False))
                for rule in self.states
            )
        elif self.states and any(rule.lists(raw, number) for rule in self.states):
            is_flawed = False
        elif number is not None:
            is_code = number in ERROR_CODES and (last_number is None or abs(number - last_number) > _JUMP_MIN)
            is_flawed = self.limits and (
                (is_code and not self.is_alarming(raw, number)) or (was_measured and word == "false")
            )
        elif is_placeholder(raw) or (raw == "" and self.needs_number):
            is_flawed = True
        else:
            is_named = self.states or any(rule.field == value.name for rule in self.judging)
            is_flawed = (is_named and _ERROR_WORD.fullmatch(word)) or (
                was_measured and (self.limits or not self.states)
            )
        return f"it is {quoted(raw)}" if is_flawed else ""

    def is_alarming(self, raw: Raw, number: float | None) -> bool:
        """Whether a value meets the condition of any rule."""
        rules = (rule for rule in self.limits + self.states if not (rule.within_ms or isinstance(rule, GuardRule)))
        return any(rule.is_alarming(raw, number, is_raised=False) for rule in rules)


def with_doubts(found: PayloadValues) -> Sequence[Value]:
    """`"quality": "bad"` may describe the air or the probe. A number beside it can raise an alarm, and clears none."""
    objects = tuple(
        value.name[: -len("quality")]
        for value in found.values
        if value.name.rpartition(".")[2].lower() == "quality"
        and isinstance(value.raw, str)
        and value.raw.lower().startswith(("bad", "err", "invalid"))
    )
    if not objects or all(problem.kind != "hint" for problem in found.problems):
        return found.values
    return [
        with_device(value._replace(quality="uncertain"), value.device)
        if value.number is not None and value.name.startswith(objects)
        else value
        for value in found.values
    ]


def storable(raw: Raw) -> Raw:
    """Return a value in a form that JSON can hold."""
    if isinstance(raw, str):
        return raw[:TEXT_CHARS_MAX].encode(errors="replace").decode()
    return raw if raw is None or abs(raw) < 1e300 else "not a number"


def quoted(raw: Raw) -> str:
    """Return a value as a message shows it."""
    if raw is None or raw in ("", "not a number"):
        return "null" if raw is None else str(raw or "empty")
    return repr(raw[:_QUOTED_CHARS_MAX]) if isinstance(raw, str) else str(raw).lower()[:_QUOTED_CHARS_MAX]
