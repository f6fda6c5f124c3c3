"""Defines a rule: which sensors it applies to, and which of their values are alarming."""

from __future__ import annotations

from fnmatch import fnmatchcase
from functools import cached_property
from math import inf
from typing import Annotated, Any, Final, Self

from pydantic import AfterValidator, BaseModel, BeforeValidator, ConfigDict, Field, field_validator, model_validator

from tidegate.alarms import STATUS_RULE
from tidegate.errors import ConfigError
from tidegate.values import WHOLE_PAYLOAD
from tidegate.values.scalars import number_of
from tidegate_admin.fleet.sites.labels import Labels, Selector
from tidegate_admin.settings.reader_settings import checked_topic_filter
from tidegate_admin.units import parse_duration_ms
from tidegate_runtime.desired.scope import Match

Raw = bool | int | float | str | None
_PLACEHOLDERS: Final = frozenset({"unavailable", "unknown", "undefined", "null", "n/a", "nan", "-nan", "not a number"})


def is_placeholder(raw: Raw) -> bool:
    """Whether a device sends this in place of a value that it does not have."""
    return raw is None or (isinstance(raw, str) and raw.strip().lower() in _PLACEHOLDERS)


def duration_ms(text: str | None) -> int:
    """Return the length of a `Duration`, or 0 if it is unset."""
    return 0 if text is None or text in ("0s", "0m") else parse_duration_ms(text, "")


def _checked_duration(given: object) -> object:
    try:
        if isinstance(given, str) and duration_ms(given) >= 0:
            return given
    except ConfigError:
        pass
    raise ValueError(
        f'{given!r} is not a duration: write a number and a unit in quotes, such as "90s", "10m" or "1d12h"'
    )


def sites_with(names: tuple[str, ...], labels: dict[str, Any]) -> Match:
    """Return the sites that the settings `sites` and `labels` choose."""
    return Match(frozenset(names), Selector.from_table(labels).values if labels else {})


def _checked_labels(labels: dict[str, Any]) -> dict[str, Any]:
    try:
        sites_with((), labels)
    except ConfigError as error:
        raise ValueError(str(error)) from error
    return labels


LabelTable = Annotated[dict[str, Any], AfterValidator(_checked_labels)]
Duration = Annotated[str, BeforeValidator(_checked_duration)]
Texts = Annotated[tuple[str, ...], BeforeValidator(lambda given: [given] if isinstance(given, str) else given)]


class Rule(BaseModel):
    """One `[[alarm]]` table."""

    model_config = ConfigDict(extra="forbid", frozen=True, allow_inf_nan=False)

    name: str = Field(min_length=1, max_length=100, examples=["freezer too warm"], description="The rule's own name.")
    topic: str = Field(examples=["freezers/+"], description="The MQTT topic filter of its sensors.")
    exclude: Texts = Field(default=(), examples=[["freezers/spare"]], description="Topic filters to leave out.")
    field: str | None = Field(
        default=None,
        min_length=1,
        examples=["celsius"],
        description="The value's name, or SOURCE/NAME for one sensor's. * matches any text. "
        "Unset: a bare payload, or for silent_for any message.",
    )
    field_required: bool | None = Field(
        default=None,
        examples=[True],
        description="true: report every sensor on the topic whose messages lack the field. false: report none. "
        "Unset: report those that used to send it regularly.",
    )
    above: float | None = Field(default=None, strict=True, examples=[-15], description="A greater value is alarming.")
    below: float | None = Field(default=None, strict=True, examples=[-30], description="A smaller value is alarming.")
    state: Any = Field(
        default=None, examples=["open"], description="The alarming text, number or boolean, or a list of them."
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
        """The setting `for`."""
        return duration_ms(self.lasts)

    @cached_property
    def clear_after_ms(self) -> int:
        """The setting `clear_after`."""
        return duration_ms(self.clear_after)

    @cached_property
    def silent_ms(self) -> int:
        """The setting `silent_for`, or 0 in a rule about values."""
        return duration_ms(self.silent_for)

    @cached_property
    def field_pattern(self) -> str:
        """The setting `field` or its default. The empty name stands for the message as a whole."""
        return self.field or ("" if self.silent_for else WHOLE_PAYLOAD)

    @cached_property
    def has_numeric_states(self) -> bool:
        """Whether each alarming state is a number, a boolean, or a word such as `open` that stands for one."""
        return not any(isinstance(key, str) for key in self._state_keys)

    @cached_property
    def _states(self) -> list[Raw]:
        return self.state if isinstance(self.state, list) else [self.state]

    @cached_property
    def _state_keys(self) -> set[float | str]:
        return {_state_key(one, number_of(one)) for one in self._states}

    @cached_property
    def _sites(self) -> Match:
        return sites_with(self.sites, self.labels)

    def has_site(self, site: str, labels: Labels) -> bool:
        """Whether the rule applies at this site."""
        return self._sites.has(site, labels)

    def has_field(self, name: str, prefix: str = "") -> bool:
        """Whether the rule applies to the value with this name. A prefix such as `SOURCE/` must be spelled out."""
        if not name or not self.field_pattern:
            return name == self.field_pattern
        pattern = self.field_pattern.removeprefix(prefix)
        return fnmatchcase(name, pattern.replace("[", "[[]").replace("?", "[?]"))

    def names_any(self, words: frozenset[str]) -> bool:
        """Whether one of these lowercase words is among the alarming states."""
        return any(str(one).lower() in words for one in self._states)

    def is_alarming(self, raw: Raw, number: float | None, *, is_raised: bool) -> bool | None:
        """Judge a value. Return None if it says nothing about the condition."""
        if self.state is not None:
            if _state_key(raw, number) in self._state_keys or (isinstance(raw, str) and raw in self._states):
                return True
            return None if is_placeholder(raw) else False
        # Rounding keeps 0.2 inside a limit of 0.3 with a hysteresis of 0.1.
        return None if number is None else round(self.excess(number) + (self.hysteresis if is_raised else 0), 12) > 0

    def excess(self, number: float) -> float:
        """How far a number is beyond the nearer limit. It is negative inside the limits."""
        return max(
            -inf if self.above is None else number - self.above, -inf if self.below is None else self.below - number
        )

    def describe(self, field: str) -> str:
        """Say what is wrong while the alarm is open."""
        if self.silent_for:
            return f"no {field or 'message'} for {self.silent_for}"
        if self.state is not None:
            conditions = [str(one).lower() if isinstance(one, bool) else str(one) for one in self._states]
        else:
            limits = (("above", self.above), ("below", self.below))
            conditions = [f"{side} {limit:.15g}" for side, limit in limits if limit is not None]
        return f"{field} is {' or '.join(conditions)}"

    @field_validator("name")
    @classmethod
    def _check_name(cls, name: str) -> str:
        if name == STATUS_RULE:
            raise ValueError(f"the gateway's own alarms are named {name!r}: choose another name")
        return name

    @field_validator("topic", "exclude")
    @classmethod
    def _check_filters(cls, given: str | tuple[str, ...]) -> object:
        for text in [given] if isinstance(given, str) else given:
            checked_topic_filter(text)
        return given

    @model_validator(mode="after")
    def _check_condition(self) -> Self:
        has_limit = self.above is not None or self.below is not None
        if [has_limit, self.state is not None, self.silent_for is not None].count(True) != 1:
            problem = "needs exactly one condition: a limit (above, below or both), state, or silent_for"
        elif self.state is not None and not (
            self._states and all(isinstance(s, str | int | float) for s in self._states)
        ):
            problem = 'needs a text, a number or a boolean as its state, or a list such as ["open", "jammed"]'
        elif self.silent_for and (self.lasts or self.clear_after or not self.silent_ms):
            problem = "needs a silent_for above 0, and then takes neither for nor clear_after"
        elif self.silent_for and self.field_required is not None:
            problem = "has field_required, which belongs to a limit or a state: silent_for always requires its field"
        elif self.hysteresis and not has_limit:
            problem = "has a hysteresis without above or below: for a state, use clear_after"
        elif self.above is not None and self.below is not None and self.above - self.below < 2 * self.hysteresis:
            problem = "could never clear: above is the upper limit, and must exceed below by twice the hysteresis"
        else:
            return self
        raise ValueError(f"the rule {self.name!r} {problem}")


def _state_key(raw: Raw, number: float | None) -> float | str:
    """`true`, `ON` and 1 are the same state."""
    return str(raw).strip().casefold() if number is None else number
