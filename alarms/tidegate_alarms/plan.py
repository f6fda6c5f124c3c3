"""Sums up the rules of one field, and says which judged values they can use. It does no I/O."""

from dataclasses import dataclass
from math import inf
from typing import Final, NamedTuple

from tidegate_alarms.rules import GuardRule, Rule
from tidegate_alarms.states import Raw
from tidegate_values.payloads import Value
from tidegate_values.quality import Past, Suspect, has_numbers, is_about_link, is_placeholder, is_stray_link_word, judge

TEXT_CHARS_MAX: Final = 256
NULL: Final = "it is null"
SUSPECT: Final = "it is probably no measurement"
"""The flaw of a sample that counts only for the rules that heed it."""
_QUOTED_CHARS_MAX: Final = 40


class Sample(NamedTuple):
    """A value as a series keeps it."""

    time_ms: int
    raw: Raw
    number: float | None
    flaw: str = ""
    """Why the rules can't use it."""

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

    def sample_of(self, given: Value, past: Past) -> tuple[Sample, Past]:
        """Return what the rules can make of a value, and the field's next past."""
        value, past = judge(given, past)
        raw, is_suspect = storable(value.raw), isinstance(value, Suspect)
        number = value.read_as if isinstance(value, Suspect) else given.number
        if value.quality != "good" and not is_suspect:
            flaw = f"it is {quoted(raw)}, whose quality is {value.quality}"
        elif raw is None:
            flaw = f"it is {quoted(raw)}"
        elif is_stray_link_word(raw, past) or (is_suspect and (has_numbers(past) or number is not None)):
            rules = self.limits + self.states or self.judging
            flaw = SUSPECT if any(rule.heeds(raw, number) for rule in rules) else f"it is {quoted(raw)}"
        else:  # a rule may know the other words of a switch
            is_blank = raw == "" if self.needs_number else self.states and number == 0 and is_about_link(raw)
            is_missing = is_placeholder(raw) or is_blank
            flaw = f"it is {quoted(raw)}" if is_missing and not any(r.heeds(raw, number) for r in self.states) else ""
        return Sample(value.time_ms, raw, number, flaw), past

    def is_alarming(self, raw: Raw, number: float | None) -> bool:
        """Whether a value meets the condition of any rule."""
        rules = (rule for rule in self.limits + self.states if not (rule.within_ms or isinstance(rule, GuardRule)))
        return any(rule.is_alarming(raw, number, is_raised=False) for rule in rules)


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
