"""Finds out whether a change of the mappings reaches into the past. It does no I/O."""

from collections.abc import Sequence
from typing import Final

from tidegate_admin.mappings.plan import Plan
from tidegate_admin.mappings.preview import sent_values
from tidegate_admin.mappings.search import Recent
from tidegate_admin.units import number_of
from tidegate_values.event import Event
from tidegate_values.mappings import TABLES, TopicMapping, TopicMappings
from tidegate_values.payloads import Value
from tidegate_values.sensors import Sensor
from tidegate_values.sensors.sender import path_of

_OF_COUNTER: Final = ("wraps_at", "wraps_to", "max_rate_per_s")

_Readings = list[tuple[Sensor, Value]]


def with_dated_entries(plan: Plan) -> TopicMappings:
    """Return the saved mappings with the plan's dated entries, which say on purpose what becomes of the past."""
    mappings = {one.topic: one for one in plan.before}
    for change in plan.changes():
        for table in TABLES:
            if dated := [one for one in getattr(change.after, table, ()) if one.since]:
                saved = mappings.get(change.topic) or TopicMapping.parse({"topic": change.topic})
                entries = {one.scope: one for one in (*getattr(saved, table), *dated)}
                mappings[change.topic] = saved.with_settings(**{table: list(entries.values())})
    return TopicMappings(mappings.values())


def change_of_past(recent: Recent, before: TopicMappings, after: TopicMappings) -> str | None:
    """Say how stored readings change, or return None if they surely don't."""
    if recent.failure:
        return f"This may change the past. The stored events could not be checked: {recent.failure}."
    old, new = ([_readings(event, one) for event in recent.events] for one in (before, after))
    if changed := list(filter(None, map(_difference, old, new, strict=True))):
        share = f"{len(changed):,} of {number_of(len(old), 'recent events')}"
        return f"This changes the past: {share} would read differently, such as {changed[-1]}."
    if (had := _count_sensors(old)) != (has := _count_sensors(new)):
        return f"This changes the past: the recent values of {number_of(had, 'sensors')} would belong to {has:,}."
    return (
        None if recent.is_all else "This may change the past. Recent events read the same; older ones were not checked."
    )


def _readings(event: Event, mappings: TopicMappings) -> _Readings:
    return [(Sensor.of(sender, mappings, value.time_ms), value) for sender, value in sent_values(event, mappings)]


def _count_sensors(readings: Sequence[_Readings]) -> int:
    return len({sensor.key for of_event in readings for sensor, _ in of_event})


def _difference(old: _Readings, new: _Readings) -> str:
    """Describe one value of an event that changes."""
    old_fields, new_fields = ({value.name for _, value in some} for some in (old, new))
    if gone := old_fields - new_fields:
        return f"{min(gone)}, which is no longer read"
    if added := new_fields - old_fields:
        return f"{min(added)}, which was not read"
    if len(old) != len(new):
        return f"one with {len(old):,} values, which then has {len(new):,}"
    for (sensor, one), (new_sensor, other) in zip(old, new, strict=True):
        if sensor.stated != new_sensor.stated:
            return f"one from {path_of(*sensor.stated)}, which then belongs to {path_of(*new_sensor.stated)}"
        if one.time_ms != other.time_ms:
            return f"{one.name}, which gets another time"
        if (one.name, _shown(one)) != (other.name, _shown(other)):
            return f"{one.name} = {_shown(one)}, which becomes {_shown(other)}"
        if _is_summarized_otherwise(one, other):
            return f"{one.name}, whose hourly figures change"
    return ""


def _shown(value: Value) -> str:
    number = "no number" if value.number is None else f"{value.number:.15g}"
    return " ".join(filter(None, (number, value.unit, "" if value.quality == "good" else f"({value.quality})")))


def _is_summarized_otherwise(old: Value, new: Value) -> bool:
    """A field's first kind, and a counter's first rate, only add to what is stored."""
    has_rate = old.meaning and old.meaning.max_rate_per_s
    settings = ("holds_for_ms", *(_OF_COUNTER if has_rate else ()))
    return old.kind not in ("measurement", new.kind) or any(
        getattr(old.meaning, one, None) != getattr(new.meaning, one, None) for one in settings
    )
