"""Defines a rule: which sensors it applies to, and which of their values are alarming."""

from collections.abc import Iterator
from fnmatch import fnmatchcase
from functools import cached_property
from math import inf
from typing import Any, Self

from pydantic import BaseModel, ConfigDict, Field, field_validator, model_validator

from tidegate.alarms import STATUS_RULE, Severity
from tidegate_admin.fleet.sites.labels import Labels
from tidegate_admin.settings.reader_settings import checked_topic_filter
from tidegate_alarms.setting_types import Duration, LabelTable, Texts, duration_ms, sites_with
from tidegate_alarms.states import Raw, States, problem_of_states
from tidegate_runtime.desired.scope import Match
from tidegate_values.payloads import WHOLE_PAYLOAD
from tidegate_values.payloads.scalars import is_word
from tidegate_wire.mqtt.topics import filter_matches


class Guard(BaseModel):
    """The `while` of a rule."""

    model_config = ConfigDict(extra="forbid", frozen=True, allow_inf_nan=False)

    topic: str | None = Field(
        default=None,
        examples=["pumps/+/state"],
        description="Another topic of the same site. Each + repeats the level that the rule's + in that order has "
        "matched. Unset: the same sensor.",
    )
    field: str | None = Field(
        default=None, min_length=1, examples=["running"], description="The value's name. Unset: a bare payload."
    )
    above: float | None = Field(default=None, strict=True, examples=[5], description="The rule applies above this.")
    below: float | None = Field(default=None, strict=True, examples=[1], description="The rule applies below this.")
    unit: str | None = Field(default=None, min_length=1, examples=["°C"], description="The unit of above and below.")
    state: Any = Field(default=None, examples=[True], description="The rule applies in this state, or any of a list.")
    off: Any = Field(
        default=None,
        examples=[["stopped"]],
        description="The states in which the rule does not apply. Any other is unknown. A boolean needs none.",
    )

    @model_validator(mode="after")
    def _check(self) -> Self:
        if (self.above is not None or self.below is not None) == (self.state is not None):
            raise ValueError("while needs exactly one condition: a limit (above, below or both), or state")
        if self.unit and self.state is not None:
            raise ValueError("while has a unit, which belongs to above or below")
        if "*" in (self.field or ""):
            raise ValueError("while needs the whole name of one field, without *")
        if self.topic is not None and "#" in checked_topic_filter(self.topic):
            raise ValueError("while needs one topic for each sensor, so its topic can't have a #")
        if problem := problem_of_states(self.state, self.off, "off"):
            raise ValueError(f"while {problem}")
        return self


class Rule(BaseModel):
    """One `[[alarm]]` table."""

    model_config = ConfigDict(extra="forbid", frozen=True, allow_inf_nan=False)

    name: str = Field(min_length=1, max_length=100, examples=["freezer too warm"], description="The rule's own name.")
    topics: Texts = Field(
        alias="topic", min_length=1, examples=["freezers/+"], description="Its sensors' MQTT topic filter, or a list."
    )
    exclude: Texts = Field(default=(), examples=[["freezers/spare"]], description="Topic filters to leave out.")
    fields: Texts | None = Field(
        default=None,
        alias="field",
        min_length=1,
        examples=["celsius"],
        description="The value's name, or SOURCE/NAME for one sensor's, or a list. * matches any text. "
        "Unset: a bare payload, or for silent_for any message.",
    )
    field_required: bool | None = Field(
        default=None,
        examples=[True],
        description="true: report every sensor on the topic whose messages lack the field. false: report none. "
        "Unset: report those that used to send it regularly, or have never sent it.",
    )
    above: float | None = Field(default=None, strict=True, examples=[-15], description="A greater value is alarming.")
    below: float | None = Field(default=None, strict=True, examples=[-30], description="A smaller value is alarming.")
    unit: str | None = Field(
        default=None,
        min_length=1,
        max_length=100,
        examples=["°C"],
        description="The unit of above, below, rises_by and hysteresis. Values in another unit are converted to it.",
    )
    state: Any = Field(
        default=None, examples=["open"], description="The alarming text, number or boolean, or a list of them."
    )
    normal: Any = Field(
        default=None,
        examples=[["closed", "locked"]],
        description="The states that are normal. Any other is not judged. A boolean needs none.",
    )
    momentary: bool = Field(default=False, description="The state is an event, such as a button's press.")
    rises_by: float | None = Field(
        default=None, strict=True, ge=0, examples=[500], description="It is alarming if a counter rises by more."
    )
    within: Duration | None = Field(default=None, examples=["1h"], description="The time that rises_by is about.")
    unchanged_for: Duration | None = Field(
        default=None, examples=["6h"], description="It is alarming if the value stays the same for this long."
    )
    silent_for: Duration | None = Field(
        default=None, examples=["30m"], description="It is alarming if a sensor sends nothing for this long."
    )
    lasts: Duration | None = Field(
        default=None, alias="for", examples=["10m"], description="How long the value must be alarming. Unset: at once."
    )
    hysteresis: float = Field(
        default=0, ge=0, description="A raised alarm clears only when the value is this far inside the limit."
    )
    clear_after: Duration | None = Field(
        default=None, examples=["2m"], description="How long the value must be normal again. Unset: at once."
    )
    guard: Guard | None = Field(
        default=None,
        alias="while",
        examples=[{"field": "running", "state": True}],
        description="The rule applies only while another field meets this condition.",
    )
    message: str | None = Field(
        default=None,
        min_length=1,
        max_length=1000,
        examples=["Move the goods to another freezer."],
        description="What the recipient of its alarms should do.",
    )
    severity: Severity = Field(default="critical", description="Destinations can select alarms by it.")
    sites: Texts = Field(default=("*",), description="The sites' names, in which * matches any text.")
    labels: LabelTable = Field(
        default={}, examples=[{"region": "north"}], description="The labels that a site must have."
    )
    per_client: bool | None = Field(
        default=None,
        examples=[True],
        description="Each MQTT client on a topic is a sensor of its own. Unset: as in the sinks and the monitor.",
    )

    @cached_property
    def lasts_ms(self) -> int:
        """The setting `for` or `unchanged_for`."""
        return duration_ms(self.lasts or self.unchanged_for)

    @cached_property
    def within_ms(self) -> int:
        """The setting `within`, or 0 in a rule that is not about a counter."""
        return duration_ms(self.within)

    @cached_property
    def is_deferred(self) -> bool:
        """Whether only the site's progress can decide its alarms, as deferred.py explains."""
        return bool(self.guard or self.unchanged_for)

    @cached_property
    def guard_rule(self) -> GuardRule | None:
        """The setting `while`, in the form in which the engine finds and judges its field."""
        if (guard := self.guard) is None:
            return None
        own = self.model_dump(include={"name", "sites", "labels", "topics", "exclude"})
        own |= {"topics": (guard.topic,), "exclude": ()} if guard.topic else {}
        own |= {"field_required": False} if self.field_required is False else {}
        own |= guard.model_dump(include={"above", "below", "unit", "state"})
        return GuardRule.model_construct(**own, fields=(guard.field,) if guard.field else None, normal=guard.off)

    @cached_property
    def clear_after_ms(self) -> int:
        """The setting `clear_after`."""
        return duration_ms(self.clear_after)

    @cached_property
    def silent_ms(self) -> int:
        """The setting `silent_for`, or 0 in a rule about values."""
        return duration_ms(self.silent_for)

    @cached_property
    def field_patterns(self) -> tuple[str, ...]:
        """The setting `field` or its default. The empty name stands for the message as a whole."""
        return self.fields or ("" if self.silent_for else WHOLE_PAYLOAD,)

    @cached_property
    def has_limit(self) -> bool:
        """Whether it compares numbers with `above`, `below` or `rises_by`."""
        return self.state is None and not (self.silent_for or self.unchanged_for)

    @cached_property
    def states(self) -> States:
        """The settings `state`, `normal` and `momentary`."""
        return States(self.state, self.normal, is_momentary=self.momentary)

    @cached_property
    def _sites(self) -> Match:
        return sites_with(self.sites, self.labels)

    def has_site(self, site: str, labels: Labels) -> bool:
        """Whether the rule applies at this site."""
        return self._sites.has(site, labels)

    def has_field(self, name: str) -> bool:
        """Whether the rule applies to the value with this name, whichever sensor sends it."""
        return any(is_like(name, pattern) for pattern in self.field_patterns)

    def guard_topic(self, topic: str) -> str:
        """Return the topic that has the guard of a sensor on this topic."""
        assert self.guard is not None
        filters, own = [one.split("/") for one in self.topics], topic.split("/")
        matched = next((one for one in filters if filter_matches(one, own)), filters[0])
        levels = (level for level, wanted in zip(own, matched, strict=False) if wanted == "+")
        return "/".join(next(levels, "") if one == "+" else one for one in (self.guard.topic or topic).split("/"))

    def guard_name(self, topic: str) -> str:
        """Return the guard's field, after its topic if that is not the sensor's own."""
        assert self.guard is not None
        return " ".join(filter(None, [self.guard.topic and self.guard_topic(topic), self.guard.field]))

    def heeds(self, raw: Raw, number: float | None) -> bool:
        """Whether a value that is no measurement counts: it is a state that the rule lists, or a code that raises."""
        if self.state is not None:
            return self.states.heeds(raw, number, is_bare=WHOLE_PAYLOAD in self.field_patterns)
        verdict = self.is_alarming(raw, number, is_raised=False)
        is_limit = not (self.within_ms or isinstance(self, GuardRule))
        return verdict is not None and not is_word(raw) and bool(self.unchanged_for or (is_limit and verdict))

    def is_alarming(self, raw: Raw, number: float | None, *, is_raised: bool) -> bool | None:
        """Judge a value, or a counter's rise. Return None if it says nothing about the condition."""
        if self.state is not None:
            return self.states.verdict(raw, number)
        if number is None:
            return None
        # Rounding keeps 0.2 inside a limit of 0.3 with a hysteresis of 0.1.
        return round(self.excess(number) + (self.hysteresis if is_raised else 0), 12) > 0

    def excess(self, number: float) -> float:
        """How far a number is beyond the nearer limit. It is negative inside the limits."""
        above = self.rises_by if self.above is None else self.above
        return max(-inf if above is None else number - above, -inf if self.below is None else self.below - number)

    def describe(self, field: str, topic: str = "") -> str:
        """Say what is wrong while the alarm of a sensor on this topic is open."""
        if self.silent_for:
            return f"no {field or 'message'} for {self.silent_for}"
        guard = f" while {self.guard_rule.describe(self.guard_name(topic))}" if self.guard_rule else ""
        if self.unchanged_for:
            return f"{field} has not changed for {self.unchanged_for}{guard}"
        unit = f" {self.unit}" if self.unit else ""
        if self.rises_by is not None:
            return f"the rise of {field} within {self.within} is above {self.rises_by:.15g}{unit}{guard}"
        if self.state is not None:
            return f"{field} is {self.states.describe()}{guard}"
        limits = (("above", self.above), ("below", self.below))
        conditions = [f"{side} {limit:.15g}{unit}" for side, limit in limits if limit is not None]
        return f"{field} is {' or '.join(conditions)}{guard}"

    @field_validator("name")
    @classmethod
    def _check_name(cls, name: str) -> str:
        if name == STATUS_RULE:
            raise ValueError(f"the gateway's own alarms are named {name!r}: choose another name")
        return name

    @field_validator("topics", "exclude")
    @classmethod
    def _check_filters(cls, given: tuple[str, ...]) -> object:
        for text in given:
            checked_topic_filter(text)
        return given

    @field_validator("fields")
    @classmethod
    def _check_fields(cls, given: tuple[str, ...] | None) -> object:
        if "" in (given or ()):
            raise ValueError(f"a name is empty: a bare payload needs no field, and in a list it is {WHOLE_PAYLOAD!r}")
        return given

    @model_validator(mode="after")
    def _check_condition(self) -> Self:
        if problem := next(self._problems(), ""):
            raise ValueError(f"the rule {self.name!r} {problem}")
        return self

    def _problems(self) -> Iterator[str]:
        limit = self.below if self.above is None else self.above
        conditions = limit, self.state, self.silent_for, self.unchanged_for, self.rises_by
        if sum(one is not None for one in conditions) != 1:
            yield (
                "needs exactly one condition: a limit (above, below or both), state, silent_for, unchanged_for, "
                "or rises_by"
            )
        if self.unit and not self.has_limit:
            yield "has a unit, which belongs to above, below or rises_by"
        yield from self._problems_of_states()
        for name, time in (("a silent_for", self.silent_for), ("an unchanged_for", self.unchanged_for)):
            if time and (self.lasts or self.clear_after or not duration_ms(time)):
                yield f"needs {name} above 0, and then takes neither for nor clear_after"
        if self.silent_for and self.field_required is not None:
            yield "has field_required, which belongs to a limit or a state: silent_for always requires its field"
        if (self.rises_by is not None or self.within) and not (self.rises_by is not None and self.within_ms):
            yield 'needs both rises_by and a time above 0, such as within = "1h"'
        if self.hysteresis and limit is None and self.rises_by is None:
            yield "has a hysteresis without above or below: for a state, use clear_after"
        if self.above is not None and self.below is not None and self.above - self.below < 2 * self.hysteresis:
            yield "could never clear: above is the upper limit, and must exceed below by twice the hysteresis"
        if self.rises_by is not None and self.hysteresis > self.rises_by:
            yield "could never clear: its hysteresis must not exceed rises_by"
        if self.guard:
            yield from self._problems_of_guard(self.guard)

    def _problems_of_states(self) -> Iterator[str]:
        if problem := problem_of_states(self.state, self.normal, "normal"):
            yield problem
        if self.momentary and (self.state is None or self.normal is not None or self.lasts):
            yield "is momentary, so it needs a state, and takes neither normal nor for"

    def _problems_of_guard(self, guard: Guard) -> Iterator[str]:
        if self.silent_for:
            yield "has while, which belongs to a rule about values: use unchanged_for, which a silent sensor meets too"
        if (guard.topic or "").split("/").count("+") > min(one.split("/").count("+") for one in self.topics):
            yield "has more + in the topic of while than in its own: each must repeat a level of the sensor's topic"
        if not (guard.topic or guard.field):
            yield "needs a field or a topic in while"
        if guard.above is not None and guard.below is not None and guard.above < guard.below:
            yield "would always apply: in while, above is the upper limit, and the rule applies outside the range"


class GuardRule(Rule):
    """The `while` of the rule with the same name. Its alarming values are those under which that rule applies."""


def is_like(name: str, pattern: str) -> bool:
    """Whether a field's name fits a pattern, in which only `*` is special. The empty name fits only itself."""
    return name == pattern or (bool(name) and fnmatchcase(name, pattern.replace("[", "[[]").replace("?", "[?]")))
