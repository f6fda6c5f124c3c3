"""Defines the table of outcomes, which has a row for each rule and sensor. It does no I/O.

The engine's series hold the facts, so the table is a view of them and takes no memory. Everything that says whether a
sensor is watched reads it: the notices, the list of open alarms, reminders, `tidegate status` and the commands.
"""

from collections import defaultdict
from collections.abc import Collection, Container, Iterator, Mapping, Sequence
from dataclasses import dataclass, field
from enum import Enum
from functools import cached_property
from math import inf
from typing import Any, Final, Literal, NamedTuple

from tidegate.alarms import Alarm, Severity
from tidegate_alarms.delivery.routing import Routing
from tidegate_alarms.engine import Engine
from tidegate_alarms.incomplete import incomplete_parts, missing_key
from tidegate_alarms.limit_units import are_mixed, conversion_to, unit_in_name
from tidegate_alarms.memory import key_of
from tidegate_alarms.mutes import Mute
from tidegate_alarms.plan import quoted
from tidegate_alarms.rules import Rule
from tidegate_alarms.series import Series
from tidegate_alarms.site_watch import SiteWatch
from tidegate_alarms.states import Raw
from tidegate_alarms.wording import distinct_names, listing, shortened
from tidegate_values.payloads import WHOLE_PAYLOAD
from tidegate_wire.mqtt.topics import filter_matches

State = Literal["normal", "pending", "alarm", "off", "not judged"]
_SENDERS_MAX: Final = 3


class Mismatch(Enum):
    """A way in which a sensor does not fit its rule. No other alarm reports it. The value says what to do."""

    FIELD = "correct field, or leave the topic out with exclude. If that is normal, set field_required = false."
    NUMBER = "leave the topic out with exclude, and give the sensor a rule with a state."
    WORD = "add the value to state or to normal unless it means a fault, or give the sensor a rule of its own."
    RATE = "the counter's steps are left out. If they are real, raise max_rate in its mapping."
    UNITS = 'give the unit of the limit, such as unit = "°C". Values are then converted to it.'
    UNIT = "correct unit, or declare the unit of the sensor's field in a mapping."
    GUARD = "check while."
    GUARDS = (
        "write the guard's field as SOURCE/FIELD to choose one sensor. "
        "If several clients set one guard, run `tidegate mapping set TOPIC --no-per-client` for its topic."
    )


class Row(NamedTuple):
    """One rule and one sensor's field."""

    rule: Rule
    series: Series
    why: str = ""
    """Why the rule does not judge it now."""
    mismatch: Mismatch | None = None
    is_off: bool = False
    """Whether the rule's guard is known not to hold."""

    @property
    def state(self) -> State:
        """An open alarm stays open while its sensor is not judged."""
        episode = self.series.episodes.get(self.rule.name)
        if episode and episode.raised_ms is not None:
            return "alarm"
        if self.why or self.is_off:
            return "not judged" if self.why else "off"
        return "pending" if episode and not self.rule.unchanged_for else "normal"

    @property
    def latest(self) -> tuple[Raw, int | None]:
        """The value that the rule sees, and its time. A rule about silence has only the time."""
        series = self.series
        if series.raw is None or (self.rule.field_patterns[0] and not series.name):
            return None, None
        return series.reading(self.rule), min(series.time_ms, series.heard_ms)


class Outcome(NamedTuple):
    """A row as `tidegate alarms sensors` prints it."""

    site: str
    sensor: str
    rule: str
    topic: str
    device: str
    field: str
    value: Raw
    unit: str
    time_ms: int | None
    state: State
    not_judged: str
    recipients: tuple[str, ...]
    is_fallback: bool
    """Whether no destination asks for these alarms."""
    sensor_name: str = ""
    severity: Severity = "critical"
    lacks: str = ""
    """The keys without which the rule is incomplete."""

    def subject(self, key: str) -> Alarm:
        """Return a record with this id that only names the sensor."""
        names: dict[str, Any] = {"site": self.site, "topic": self.topic, "device": self.device}
        names["sensor_name"] = self.sensor_name
        return Alarm(id=key, state="raised", rule=self.rule, text="", began_ms=0, raised_ms=0, **names)


@dataclass(frozen=True)
class Table:
    """The table at this moment."""

    engine: Engine
    routing: Routing
    unheard: Mapping[str, str] = field(default_factory=dict)
    """Why the events of some sites don't arrive."""
    mutes: Sequence[Mute] = ()
    """Those that have not ended."""

    @cached_property
    def _examples(self) -> Collection[Series]:
        """One series for each plan and each source of a unit. A fleet has few, so the rest need not be asked."""
        return {
            (one.plan, one.unit, one.loose_unit, one.name if one.name != WHOLE_PAYLOAD else one.quantity): one
            for one in self.engine.series()
            if one.number is not None and not one.retired_ms
        }.values()

    @cached_property
    def mixed(self) -> set[str]:
        """The keys of the rules and guards that lack a `unit`, and compare their limits with values in several."""
        fields: defaultdict[str, set[tuple[str | None, str]]] = defaultdict(set)
        for series in self._examples:
            for rule in series.plan.limits:
                if rule.unit is None:
                    fields[key_of(rule)].add((series.unit, _own_quantity(series)))
        return {key for key, own in fields.items() if are_mixed(own)}

    def is_muted(self, series: Series) -> bool:
        """Whether nothing may be sent about a sensor now."""
        return any(one.site == series.site and one.covers(series.subject()) for one in self.mutes)

    def rows(self, name: str) -> Iterator[Row]:
        """Yield the rows of a site."""
        if site := self.engine.sites().get(name):
            for series in site.series:
                yield from self._rows_of(site, series, self.mixed)

    def mismatches(self) -> Iterator[Row]:
        """Yield the rows that have or had a mismatch, without the cost of all others."""
        doubted = {one.plan for one in self._examples if self._has_unit_trouble(one)}
        for site in self.engine.sites().values():
            for series in site.series:
                plan = series.plan
                if series.memory or series.number is None or plan.states or series.first_unit or plan in doubted:
                    yield from self._rows_of(site, series, self.mixed)

    def rules_in_use(self) -> dict[str, set[str]]:
        """Return the sites at which each rule has rows, by the rule's name."""
        found: dict[str, set[str]] = {}
        for site in self.engine.sites().values():
            names = {rule.name for plan in {one.plan for one in site.series} for rule in plan.rules}
            for name in names.union(*(one.memory for one in site.series if one.memory and not one.name)):
                found.setdefault(name, set()).add(site.name)
        return found

    def unmatched_topics(self) -> dict[str, list[str]]:
        """Return the entries of the rules' lists of topics that no sensor has, by the rule's name."""
        left = {rule.name: list(rule.topics) for rule in self.engine.rules if rule.topics[1:]}
        for site in self.engine.sites().values():
            for topic, rules in site.topics.items() if left else ():
                for name in left.keys() & map(key_of, rules.rules):
                    levels = f"/{topic}".split("/")  # the slash lets a wildcard match `$SYS`
                    left[name] = [one for one in left[name] if not filter_matches(f"/{one}".split("/"), levels)]
            left = {name: own for name, own in left.items() if own}
        return left

    def watched(self, name: str) -> tuple[list[str], list[str]]:
        """Return the names of the sensors that a site's outage hides, and those of their rules."""
        rows = [row for row in self.rows(name) if row.series.plan.rules and not row.series.is_passing]
        sensors = {one.sensor: one for one in (row.series.subject() for row in rows)}
        return sorted(distinct_names([*sensors.values()])), sorted({row.rule.name for row in rows})

    def outcomes(self, name: str) -> Iterator[Outcome]:
        """Yield the rows of a site in full."""
        for row in self.rows(name):
            subject, audience = row.series.subject(), self.routing.of_rule(row.rule, name)
            (value, time_ms), unit = row.latest, row.series.unit_for(row.rule)
            yield Outcome(
                name,
                subject.sensor,
                row.rule.name,
                subject.topic,
                subject.device,
                subject.field or " or ".join(row.rule.field_patterns),
                value,
                unit,
                time_ms,
                row.state,
                row.why,
                audience.names,
                not audience.is_chosen,
                subject.sensor_name,
                row.rule.severity,
                lacks=" and ".join(map(missing_key, incomplete_parts(row.rule))),
            )

    def news(self, alarms: Collection[Alarm]) -> dict[str, dict[str, Any]]:
        """Return the fields that keep these open alarms current, by id."""
        found: dict[str, dict[str, Any]] = {one.id: {"recipients": self.routing.of_alarm(one).names} for one in alarms}
        for series in self.engine.troubled():
            if not (ids := [one.id for one in series.all_episodes() if one.id in found]):
                continue
            for key in ids:
                found[key]["sensor_name"] = series.sensor_name
            # The units of other sensors keep no alarm from clearing.
            for row in self._rows_of(self.engine.sites()[series.site], series, mixed=()):
                if (episode := series.episodes.get(row.rule.name)) and episode.id in found:
                    found[episode.id] |= dict(zip(("latest_value", "latest_ms"), row.latest, strict=True))
                    found[episode.id] |= {"peak": episode.peak, "not_judged": row.why}
            for alarm in series.raised() if series.advice else ():
                found.get(alarm.id, {}).update(text=alarm.text, hint=alarm.hint)
        return found

    def _has_unit_trouble(self, series: Series) -> bool:
        return any(_unit_trouble(rule, series, self.mixed) for rule in series.plan.limits)

    def _rows_of(self, site: SiteWatch, series: Series, mixed: Container[str]) -> Iterator[Row]:
        if series.retired_ms:
            return
        for rule in series.plan.rules:
            row = _row(site, rule, series, mixed)
            yield row if row.why or site.name not in self.unheard else row._replace(why=self.unheard[site.name])
        for rule in site.rules_of(series.topic).expecting if series.memory and not series.name else ():
            if memory := series.memory_of(rule):
                sent = listing([quoted(name) for name in memory.sent], 0) if memory.sent else ""
                why = (
                    f"it has never sent {f'a value for {" or ".join(rule.fields)}' if rule.fields else 'a bare value'}"
                )
                why += sent and f", but sends {sent}"
                yield Row(rule, series, why, None if memory.sent is None or series.is_passing else Mismatch.FIELD)


def _row(site: SiteWatch, rule: Rule, series: Series, mixed: Container[str]) -> Row:
    if rule.silent_ms:
        return Row(rule, series, "it has been heard only in passing" if series.is_passing else "")
    if series.gap and series.gap.has_failed:
        return Row(rule, series, f"it has no usable value: {series.gap.why}")
    fields = site.series.by_sensor[series.key[:2]]
    may_be_silent = (one for one in (series, fields.get("", series)) if one.plan.silent_ms < inf)
    if any(episode.is_silence for one in may_be_silent for episode in one.episodes.values()):
        return Row(rule, series, "it is silent")
    if series.raw is None:
        return Row(
            rule, series, "it has had no usable value yet", None if rule.field_required is False else Mismatch.FIELD
        )
    trouble = _unit_trouble(rule, series, mixed)
    if trouble or series.step(rule, 0).raises is None:
        # A wide rule such as `temp*` may also match a unit or a name.
        is_beside = (
            not trouble
            and any("*" in one for one in rule.field_patterns)
            and any(
                rule in one.plan.rules and one.raw is not None and one.step(rule, 0).raises is not None
                for one in fields.values()
            )
        )
        why, mismatch = trouble or _misfit(rule, series)
        return Row(rule, series, why, None if is_beside else mismatch)
    return _guarded(site, rule, series, mixed) if rule.guard_rule else Row(rule, series)


def _own_quantity(series: Series) -> str:
    """Without a rule's unit, nothing says what a field measures. A loose `F` is then not that of a humidity."""
    return series.name if series.loose_unit and "temp" not in series.name.lower() else series.quantity


def _unit_trouble(rule: Rule, series: Series, mixed: Container[str]) -> tuple[str, Mismatch] | None:
    """Say why the limits of a rule or a guard may not fit the unit of a series."""
    unit = series.unit or unit_in_name(series.quantity)
    if unit is None or series.number is None or not rule.has_limit:
        return None
    sent = f"its unit is {quoted(unit)}" if series.unit else f"its name or its payload suggests the unit {quoted(unit)}"
    if conversion_to(rule.unit, series.unit, series.quantity) is None:
        return f"{sent}, which {"can't be" if series.unit else 'is not'} converted to {rule.unit}", Mismatch.UNIT
    if rule.unit is None and series.has_switched_unit:
        return f"{sent} and was {quoted(series.first_unit)}, and the limit has no unit", Mismatch.UNITS
    return (
        (f"{sent}, which other sensors don't share, and the limit has no unit", Mismatch.UNITS)
        if key_of(rule) in mixed
        else None
    )


def _misfit(rule: Rule, series: Series) -> tuple[str, Mismatch | None]:
    sent = f"it sends {quoted(series.raw)}"
    if series.is_suspect:
        return f"{sent}, which is probably no measurement", None
    if series.is_held(rule):  # the doubt has a notice of its own
        return f"{sent}, which may come from another sensor, because its topic seems to mix several", None
    if rule.within_ms and series.number is not None:
        return "it rises faster than the max_rate of its mapping", Mismatch.RATE
    if rule.state is None:
        return f"{sent}, which is not a number", Mismatch.NUMBER
    # An incomplete rule has a notice of its own.
    return f"{sent}, which the rule does not list", None if rule.states.is_incomplete else Mismatch.WORD


def _guarded(site: SiteWatch, rule: Rule, series: Series, mixed: Container[str]) -> Row:
    assert rule.guard_rule is not None
    steps, guards = site.deferred.guard_steps(series, rule), site.deferred.guards_of(series, rule)
    name = f"its guard {shortened(rule.guard_name(series.topic))}"
    if len(guards) == 1 and (trouble := _unit_trouble(rule.guard_rule, guards[0], mixed)):
        return Row(rule, series, f"{name} is in doubt: {trouble[0]}", trouble[1])
    if steps and steps[-1].raises is not None:
        return Row(rule, series, is_off=not steps[-1].raises)
    if len(guards) > 1:
        senders = listing([quoted(one.key[1]) for one in guards[:_SENDERS_MAX]], len(guards))
        return Row(rule, series, f"{name} comes from several sensors: {senders}", Mismatch.GUARDS)
    if not guards:
        return Row(rule, series, f"{name} has never been sent, or was forgotten", Mismatch.GUARD)
    if (gap := guards[0].gap) and gap.has_failed:
        return Row(rule, series, f"{name} has no usable value: {gap.why}")
    why = f"{name} is unknown: {_misfit(rule.guard_rule, guards[0])[0]}"
    return Row(rule, series, why, None if rule.guard_rule.states.is_incomplete else Mismatch.GUARD)
