"""Finds out whether a change of the mappings reaches into the past, and how a date would avoid that. It does no I/O."""

from collections import Counter, defaultdict
from collections.abc import Iterator, Sequence
from contextlib import suppress
from dataclasses import dataclass, replace
from itertools import islice, product
from typing import Any, Final, NamedTuple

from tidegate_admin.mappings.entries import entries_of, settings_of
from tidegate_admin.mappings.name_check import count_devices
from tidegate_admin.mappings.plan import Change, Plan, applying_to
from tidegate_admin.mappings.preview import Recent
from tidegate_values.event import Event
from tidegate_values.mapping_fields import FieldMeaning, Meaning, Meanings, Place, start_ms
from tidegate_values.mappings import WHOLE_GATEWAY, NamedSensor, TopicMapping, TopicMappings, precedence
from tidegate_values.payloads import read_values
from tidegate_wire.mqtt.topics import filter_matches

_NEUTRAL: Final = {"scale": 1, "offset": 0, "kind": "measurement"}
"""What a later entry declares in order to end a setting. The other settings can't end."""
_UNDATABLE: Final = frozenset(TopicMapping.model_fields) - {"topic", "fields", "sensors"}
_COMPARED_PLACES_MAX: Final = 5_000

_Key = tuple[str, str | None, str | None]
"""The name, the site and the sensor of an entry."""


class Alternative(NamedTuple):
    """A mapping that has the entries from before a change, and the change as dated entries."""

    saved: TopicMapping | None
    """What the change has left under the same filter."""
    mapping: TopicMapping
    is_dated: bool
    """If not, nothing of the change can have a date, so the mapping only takes it back."""
    is_exact: bool
    """Whether its entries mean the same as the saved ones from the date on."""


class Regrouped(NamedTuple):
    """A topic whose client ids are joined or split, with its number of sensors in the recent events."""

    topic: str
    before: int
    after: int


@dataclass(frozen=True, slots=True, kw_only=True)
class Rewrite:
    """What a change without a date does to the past."""

    is_certain: bool
    evidence: str
    alternatives: list[Alternative]
    regrouped: list[Regrouped]
    """The topic with the most sensors comes first."""
    undatable: dict[str, object]
    """The changed settings that have no date, and so apply to the past anyway, with the new or dropped value."""


def rewrite_of(plan: Plan, recent: Recent | str, now: str) -> Rewrite | None:
    """Return how a plan changes the past, or None if it does not. `recent` is a text if the search has failed.

    A new or changed entry with a date changes the past on purpose, so it does not count.
    """
    before, after = TopicMappings(plan.saved), TopicMappings(plan.mappings.values())
    intended, alternatives, lost = [], [], False
    undatable: dict[str, object] = {}
    for change in (one for one in plan.changes() if one.before != one.after and not plan.is_absorbed(one)):
        old, new = (_in_force(change.topic, one, after) for one in (before, after))
        if change.after and (dated := _with_dated(old, new)) != old:
            intended.append(old := dated)
        changed = {name for name in _UNDATABLE if getattr(old, name) != getattr(new, name)}
        if change.after is None and change.before and changed:
            alternatives.append(Alternative(None, change.before, is_dated=False, is_exact=False))
        elif entries_of(old) != entries_of(new):
            alternatives.append(_alternative(change, old, new, now))
        for name in changed if change.after else ():
            undatable[name] = getattr(old if getattr(new, name) is None else new, name)
        lost |= any(one.since and start_ms(one.since) < start_ms(now) for one in entries_of(old) - entries_of(new))
    if not alternatives and not undatable:
        return None
    regrouped = [] if isinstance(recent, str) else _regrouped(recent.events, before, after)
    verdict = _verdict(recent, TopicMappings([*before, *intended]), after, has_lost_dates=lost)
    if regrouped and not (verdict and verdict[0]):
        verdict = True, "stored values now belong to other sensors"
    if verdict is None:
        return None
    return Rewrite(
        is_certain=verdict[0], evidence=verdict[1], alternatives=alternatives, regrouped=regrouped, undatable=undatable
    )


def _in_force(topic: str, mappings: TopicMappings, after: TopicMappings) -> TopicMapping:
    """Return what holds for a filter: with the inherited `per_client`, and the names in whichever mapping they are."""
    empty, levels = TopicMapping.parse({"topic": topic}), topic.split("/")
    own = applying_to(topic, list(mappings)) or empty

    def is_its(name_topic: str) -> bool:
        if not filter_matches(levels, name_topic.split("/")):
            return False
        return (owner := after.find(name_topic)) is None or precedence(owner) >= precedence(empty)

    names = [one for each in mappings for one in each.sensors if (is_its(one.topic) if one.topic else each is own)]
    default = next((one.per_client for one in mappings if one.topic == WHOLE_GATEWAY), None)
    per_client = default if own.per_client is None else own.per_client
    return own.with_settings(
        topic=topic, sensors=list({one.scope: one for one in names}.values()), per_client=per_client
    )


def _with_dated(old: TopicMapping, new: TopicMapping) -> TopicMapping:
    fields = {one.scope: one for one in (*old.fields, *(one for one in new.fields if one.since))}
    sensors = {one.scope: one for one in (*old.sensors, *(one for one in new.sensors if one.since))}
    return old.with_settings(fields=list(fields.values()), sensors=list(sensors.values()))


def _alternative(change: Change, old: TopicMapping, new: TopicMapping, now: str) -> Alternative:
    fields = {one.scope: one for one in (*old.fields, *_dated_fields(old.fields, new.fields, now))}
    was, wanted = _names_at(old.sensors, now), _names_at(new.sensors, now)
    renamed = [one.model_copy(update={"since": now}) for key, one in wanted.items() if _name(was.get(key)) != one.name]
    sensors = {one.scope: one for one in (*old.sensors, *renamed)}
    mapping = (change.after or change.before or old).with_settings(
        fields=list(fields.values()), sensors=list(sensors.values())
    )
    is_exact = was.keys() <= wanted.keys() and _mean_the_same(mapping, new, start_ms(now))
    return Alternative(change.after, mapping, entries_of(mapping) != entries_of(old), is_exact)


def _name(sensor: NamedSensor | None) -> str | None:
    return None if sensor is None else sensor.name


def _names_at(sensors: Sequence[NamedSensor], time: str) -> dict[object, NamedSensor]:
    started = (one for one in sensors if start_ms(one.since) <= start_ms(time))
    return {one.selector: one for one in sorted(started, key=lambda one: start_ms(one.since))}


def _dated_fields(old: Sequence[FieldMeaning], new: Sequence[FieldMeaning], now: str) -> Iterator[FieldMeaning]:
    """Yield the entries that turn what is in force under `old` into what is in force under `new`."""
    was, wanted = _settings_at(old, now), _settings_at(new, now)
    dated: dict[_Key, FieldMeaning] = {}
    for key in {**wanted, **was}:
        ended = {setting: _NEUTRAL[setting] for setting in was.get(key, {}) if setting in _NEUTRAL}
        settings = ended | wanted.get(key, {})
        if (
            was.get(key, {}).items() >= settings.items()
            and "from_unit" not in was.get(key, {}).keys() - settings.keys()
        ):
            continue
        with suppress(ValueError):  # the result is then not exact, which the caller finds out
            dated[key] = _entry(key, now, settings)
    # A later start counts more than a longer name. So an exception to a pattern must start again with that pattern.
    patterns = Meanings([one for one in dated.values() if "*" in one.name])
    for (name, site, sensor), settings in wanted.items():
        broader = patterns.find(name, Place((), site or "", sensor, start_ms(now)))
        if broader and any(settings_of(one).keys() & settings.keys() for one in broader.entries):
            with suppress(ValueError):
                dated.setdefault((name, site, sensor), _entry((name, site, sensor), now, settings))
    yield from dated.values()


def _entry(key: _Key, since: str, settings: dict[str, Any]) -> FieldMeaning:
    return FieldMeaning(name=key[0], site=key[1], sensor=key[2], since=since, **settings)


def _settings_at(fields: Sequence[FieldMeaning], time: str) -> dict[_Key, dict[str, Any]]:
    """Combine the entries that have started, and differ only in their start."""
    combined: dict[_Key, dict[str, Any]] = {}
    for one in sorted(fields, key=lambda one: start_ms(one.since)):
        if start_ms(one.since) <= start_ms(time):
            settings = combined.setdefault((one.name, one.site, one.sensor), {})
            if one.unit:
                settings.pop("from_unit", None)
            settings |= settings_of(one)
    return combined


def _mean_the_same(one: TopicMapping, other: TopicMapping, time_ms: int) -> bool:
    fields = (*one.fields, *other.fields)
    names, places = (
        {each.name for each in fields},
        {Place((), each.site or "", each.sensor, time_ms) for each in fields},
    )
    return all(
        _effect(one.meanings.find(name, place)) == _effect(other.meanings.find(name, place))
        for name, place in islice(product(sorted(names), places), _COMPARED_PLACES_MAX)
    )


def _effect(meaning: Meaning | None) -> tuple[object, ...]:
    one = meaning or Meaning([FieldMeaning(name="*", error_codes=(), scale=1)])
    limits = one.min, one.max, one.error_numbers, one.error_texts
    return one.converted(0), one.converted(1), one.unit, limits, _kind_of(one)


def _kind_of(meaning: Meaning | None) -> tuple[object, ...]:
    """Return what makes two kinds the same, however their rates are written. It is empty for a measurement."""
    if meaning is None or meaning.kind != "counter":
        return () if meaning is None or meaning.kind == "measurement" else (meaning.kind,)
    return meaning.kind, meaning.wraps_to, meaning.wraps_at, meaning.max_rate_per_s


def _as_kind(meaning: Meaning | None) -> str:
    if meaning is None or meaning.kind != "counter":
        return f"a {meaning.kind if meaning else 'measurement'}"
    wraps = "" if meaning.wraps_at is None else f", from {meaning.wraps_to} to {meaning.wraps_at}"
    rate = next((f", at most {one.max_rate}" for one in reversed(meaning.entries) if one.max_rate), "")
    return f"a counter{wraps}{rate}"


def _verdict(
    recent: Recent | str, before: TopicMappings, after: TopicMappings, *, has_lost_dates: bool
) -> tuple[bool, str] | None:
    """Return whether the past surely changes, and the evidence. Return None if it surely stays."""
    if isinstance(recent, str):
        return False, f"the stored events could not be checked ({recent})"
    if not recent.events:
        return None if recent.is_all else (False, f"only {recent.searched} were checked, and none is affected")
    total = len(recent.events)
    if changed := list(filter(None, (_difference(one, before, after) for one in recent.events))):
        return True, f"{len(changed):,} of {total:,} recent events now read differently, such as {changed[-1]}"
    if has_lost_dates:
        return False, "it drops an entry with a date, which may have applied to older events"
    return (
        None if recent.is_all else (False, f"the last {total:,} events read the same, but older ones were not checked")
    )


class _Reading(NamedTuple):
    field: str
    number: float | None
    unit: str | None
    quality: str
    time_ms: int
    sensor: str
    meaning: Meaning | None


def _readings(event: Event, mappings: TopicMappings) -> list[_Reading]:
    found, mapping, readings = read_values(replace(event, mappings=mappings)), mappings.find(event.topic), []
    for one in found.values:
        device, sources = one.device or event.device, found.source_fields.spellings
        name = mapping and mapping.sensor_name(event.edge, event.topic, device, sources, one.time_ms)
        sensor = name or "/".join(filter(None, (device, found.source)))
        readings.append(_Reading(one.name, one.number, one.unit, one.quality, one.time_ms, sensor, one.meaning))
    return readings


def _difference(event: Event, before: TopicMappings, after: TopicMappings) -> str:
    """Describe one value of an event that changes. A field's first kind only adds to what is stored."""
    old, new = _readings(event, before), _readings(event, after)
    old_fields, new_fields = {one.field for one in old}, {one.field for one in new}
    if gone := [one.field for one in old if one.field not in new_fields]:
        return f"{gone[0]}, which is no longer read"
    if added := [one.field for one in new if one.field not in old_fields]:
        return f"{added[0]}, which was not read"
    for one, other in sorted(zip(old, new, strict=False), key=lambda pair: pair[0].number is None):
        if one.sensor != other.sensor:
            return f"one from {one.sensor}, which now belongs to {other.sensor}"
        if one.time_ms != other.time_ms:
            return f"{one.field}, which has another time"
        if one[:4] != other[:4]:
            return f"{one.field} = {_shown(one)}, which becomes {_shown(other)}"
        if _kind_of(one.meaning) not in {(), _kind_of(other.meaning)}:
            return f"{one.field}, which was {_as_kind(one.meaning)} and is now {_as_kind(other.meaning)}"
    return "" if len(old) == len(new) else f"one with {len(old):,} values, which now has {len(new):,}"


def _shown(reading: _Reading) -> str:
    number = "no number" if reading.number is None else f"{reading.number:.15g}"
    return " ".join(filter(None, (number, reading.unit, "" if reading.quality == "good" else f"({reading.quality})")))


def _regrouped(events: Sequence[Event], before: TopicMappings, after: TopicMappings) -> list[Regrouped]:
    """Return the topics whose client ids are joined or split. A declared device ignores the client id."""
    ids: defaultdict[tuple[str, str, str | None, str | None], set[str]] = defaultdict(set)
    for event in events:
        if before.per_client(event.topic) != after.per_client(event.topic):
            found = read_values(replace(event, mappings=after))
            for device in {one.device for one in found.values}:
                ids[event.topic, event.edge, device, found.source].add(device or event.device)
    old, new = Counter[str](), Counter[str]()
    for (topic, *_), some in ids.items():
        old[topic] += count_devices(some, per_client=before.per_client(topic))
        new[topic] += count_devices(some, per_client=after.per_client(topic))
    changed = (Regrouped(topic, count, new[topic]) for topic, count in old.items() if count != new[topic])
    return sorted(changed, key=lambda one: (-max(one.before, one.after), one.topic))
