"""Sums up the rules of one field, and says which judged values they can use. It does no I/O."""

from dataclasses import dataclass, field
from math import inf
from typing import Final, NamedTuple

from tidegate_alarms.limit_units import converted
from tidegate_alarms.rules import GuardRule, Rule
from tidegate_alarms.states import Raw
from tidegate_values.payloads import Value
from tidegate_values.quality import (
    Past,
    Suspect,
    has_numbers,
    is_about_link,
    is_placeholder,
    is_stray_link_word,
    judge_strictly,
    thermometer_codes,
)
from tidegate_values.units import conversion

TEXT_CHARS_MAX: Final = 256
NULL: Final = "it is null"
SUSPECT: Final = "it is probably no measurement"
"""The flaw of a sample that counts only for the rules that heed it."""
_QUOTED_CHARS_MAX: Final = 40
_UNITS_MAX: Final = 32


class Sample(NamedTuple):
    """A value as a series keeps it."""

    time_ms: int
    raw: Raw
    number: float | None
    flaw: str = ""
    """Why the rules can't use it."""
    unit: str | None = None

    @property
    def is_usable(self) -> bool:
        """Whether any rule can use it."""
        return self.flaw in ("", SUSPECT)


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
    minds_changes: bool = False
    calm: dict[str | None, tuple[float, float]] = field(default_factory=dict)
    """The results of `calm_in` so far."""
    silent_ms: float = inf
    """The shortest `silent_for`."""
    needs_number: bool = False
    """Whether a rule has a limit, or a state such as `open` or `true`."""
    is_required: bool | None = None
    """The setting `field_required`."""
    reports_silence: bool = False
    """Whether a limit, a guard or a required field has no `silent_for` beside it, which would report a dead sensor."""
    status_after_ms: int = 0
    unit: str | None = None
    """The first unit among the limits. A value that states none is checked for the error codes of this one."""

    @classmethod
    def of(cls, rules: tuple[Rule, ...], status_after_ms: int, *, watches_messages: bool) -> Plan:
        """Return the plan for these rules. With `watches_messages`, another rule reports the sensor's silence."""
        judging = tuple(rule for rule in rules if not rule.silent_ms)
        guards = tuple(rule for rule in rules if isinstance(rule, GuardRule))
        states = tuple(rule for rule in judging if rule.state is not None)
        limits = tuple(rule for rule in judging if rule.has_limit)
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
            usual_ms=0 if any(rule.within_ms or rule.momentary for rule in rules) else silent_ms,
            minds_changes=bool(minds_changes),
            silent_ms=silent_ms,
            needs_number=bool(limits) or any(rule.states.are_numeric for rule in states),
            is_required=is_required,
            reports_silence=must_send and silent_ms == inf and not watches_messages,
            status_after_ms=status_after_ms,
            unit=next((rule.unit for rule in limits if rule.unit), None),
        )

    @property
    def is_used(self) -> bool:
        """Whether any rule or guard needs the field."""
        return bool(self.rules or self.guards)

    def calm_in(self, unit: str | None) -> tuple[float, float]:
        """Return the two numbers between which no rule minds a value in this unit, and no thermometer has a code."""
        codes, _ = thermometer_codes(unit or self.unit)
        low, high = inf if self.minds_changes else -inf, min(codes, default=inf) - 1
        for rule in self.limits:
            back = conversion(rule.unit, unit) if rule.unit and unit else None
            below, above = (one if one is None or back is None else back.of(one) for one in (rule.below, rule.above))
            low, high = max(low, -inf if below is None else below), min(high, inf if above is None else above)
        return self.calm.setdefault(unit, (low, high)) if len(self.calm) < _UNITS_MAX else (low, high)

    def sample_of(self, given: Value, past: Past) -> tuple[Sample, Past]:
        """Return what the rules can make of a value, and the field's next past."""
        value, past = judge_strictly(given, past, self.unit)
        raw, is_suspect = storable(value.raw), isinstance(value, Suspect)
        number = value.read_as if isinstance(value, Suspect) else given.number
        if value.quality != "good" and not is_suspect:
            flaw = f"it is {quoted(raw)}, whose quality is {value.quality}"
        elif raw is None:
            flaw = f"it is {quoted(raw)}"
        elif is_stray_link_word(raw, past) or (is_suspect and (has_numbers(past) or number is not None)):
            rules = self.limits + self.states or self.judging
            heeded = (rule.heeds(raw, converted(number, given.unit, given.name, rule.unit)) for rule in rules)
            flaw = SUSPECT if any(heeded) else f"it is {quoted(raw)}"
        else:  # a rule may know the other words of a switch
            is_blank = raw == "" if self.needs_number else self.states and number == 0 and is_about_link(raw)
            is_missing = is_placeholder(raw) or is_blank
            flaw = f"it is {quoted(raw)}" if is_missing and not any(r.heeds(raw, number) for r in self.states) else ""
        return Sample(value.time_ms, raw, number, flaw, given.unit), past

    def is_alarming(self, sample: Sample, name: str) -> bool:
        """Whether a value of the field with this name meets the condition of any rule."""
        _, raw, number, _, unit = sample
        rules = (rule for rule in self.limits + self.states if not (rule.within_ms or isinstance(rule, GuardRule)))
        return any(rule.is_alarming(raw, converted(number, unit, name, rule.unit), is_raised=False) for rule in rules)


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
