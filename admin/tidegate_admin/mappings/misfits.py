"""Finds the entries of a mapping that can never match, or match nothing that was seen. It does no I/O."""

import difflib
from collections import defaultdict
from collections.abc import Collection, Iterable, Iterator, Sequence
from functools import cached_property
from typing import Final, NamedTuple

from tidegate_admin.mappings.entries import label_of, settings_of
from tidegate_admin.mappings.plan import applying_to
from tidegate_admin.mappings.preview import sent_values
from tidegate_values.event import Event
from tidegate_values.mapping_fields import FieldMeaning, Meanings, Place, start_ms
from tidegate_values.mapping_paths import name_pattern
from tidegate_values.mappings import LATEST_MS, NamedSensor, TopicMapping, TopicMappings
from tidegate_values.payloads.model import Value
from tidegate_values.sensors.sender import Sender

_WARNINGS_MAX: Final = 10
_FAR_DAYS: Final = 31
_DAY_MS: Final = 86_400_000
_COMPARED_NAMES_MAX: Final = 200
_COMPARED_VALUES_MAX: Final = 50


class Evidence(NamedTuple):
    """What is known about the gateway."""

    events: Sequence[Event]
    sites: Collection[str] | None
    """The sites that have reported, or None if they are unknown."""
    saved: TopicMappings
    """The mappings before the command."""
    now_ms: int
    is_trial: bool = False
    """Whether the events are those that `mapping try` shows, so that each entry without an effect needs a reason."""


def misfits(mapping: TopicMapping, mappings: TopicMappings, evidence: Evidence) -> list[str]:
    """Return a warning for each entry of one of the mappings that misses its aim."""
    if mapping.is_shipped:  # its entries are for all models of a vendor
        return []
    check = _Check(mapping, mappings, evidence)
    return list(dict.fromkeys(filter(None, [*map(check.field, mapping.fields), *check.names()])))


def shortened(warnings: list[str]) -> list[str]:
    """Return the first warnings, and the number of the others."""
    more = len(warnings) - _WARNINGS_MAX
    return warnings[:_WARNINGS_MAX] + ([f"and {more:,} more entries that may not apply"] if more > 0 else [])


class _Check:
    def __init__(self, mapping: TopicMapping, mappings: TopicMappings, evidence: Evidence) -> None:
        self._mapping, self._mappings, self._evidence = mapping, mappings, evidence
        earlier = applying_to(mapping.topic, evidence.saved)
        self._earlier = set(earlier.fields if earlier else ())
        self._sites = evidence.sites and {*evidence.sites, *(one.edge for one in evidence.events)}
        self._seen: defaultdict[str, dict[Sender, int]] = defaultdict(dict)
        """By field: its sensors, each with the latest time."""
        self._beyond_wrap: dict[FieldMeaning, str] = {}
        for event in evidence.events if mapping.fields else ():
            if self._applies_to(event.topic):
                for seen, value in sent_values(event, mappings):
                    self._seen[value.name][seen] = max(value.time_ms, self._seen[value.name].get(seen, 0))
                    self._beyond_wrap.update(_beyond_wrap(value))

    @cached_property
    def _names(self) -> list[NamedSensor]:
        return [one for each in self._mappings for one in each.sensors if not one.topic or self._applies_to(one.topic)]

    def _applies_to(self, topic: str) -> bool:
        return (found := self._mappings.find(topic)) is not None and self._mapping in found.layers

    def field(self, entry: FieldMeaning) -> str:
        """Return the first thing that is wrong with a field's entry."""
        problem = (
            self._unknown_site(entry.site)
            or self._far(entry.since)
            or self._unknown_sensor(entry)
            or self._left_out(entry.name)
            or self._beyond_wrap.get(entry)
            or self._unseen(entry)
        )
        return problem and f"the declared field {label_of(entry)} {problem}"

    def names(self) -> Iterator[str]:
        """Yield what is wrong with the names of sensors."""
        by_site: defaultdict[str, list[NamedSensor]] = defaultdict(list)
        for one in self._mapping.sensors:
            by_site[one.site].append(one)
        for site, names in by_site.items():
            unknown = self._unknown_site(site)
            for one in names:
                if problem := unknown or self._far(one.since) or _hidden(one, names):
                    yield f"the name {one.name!r}{f' from {one.since}' if one.since else ''} {problem}"

    def _unknown_site(self, site: str | None) -> str:
        if site is None or not self._sites or site in self._sites:
            return ""
        return f"is for the site {site!r}, which has never reported to this gateway{_nearest(site, self._sites)}"

    def _far(self, since: str | None) -> str:
        days = (start_ms(since) - self._evidence.now_ms) // _DAY_MS
        return f"starts only in {days:,} days" if days > _FAR_DAYS else ""

    def _unknown_sensor(self, entry: FieldMeaning) -> str:
        if entry.sensor is None:
            return ""
        names = self._names
        named = [one for one in names if one.name == entry.sensor]
        if not named:
            for other in self._mappings:
                if any(one.name == entry.sensor for one in other.sensors):
                    return f"never applies, because that sensor is named in the mapping {other.topic}; declare it there"
            hint = _nearest(entry.sensor, {one.name for one in names}) or "; `tidegate mapping name` gives a name"
            return f"applies to nothing, because no sensor has the name {entry.sensor!r}{hint}"
        if not (here := [one for one in named if entry.site in (None, one.site)]):
            return f"applies to nothing, because that name is given at {named[0].site!r}, and not at {entry.site!r}"
        for one in here:
            rivals = (each for each in names if each.selector == one.selector)
            if not any(start_ms(one.since) < start_ms(each.since) <= start_ms(entry.since) for each in rivals):
                return ""
        return f"applies to nothing, because no sensor has the name {entry.sensor!r} any more at that time"

    def _left_out(self, name: str) -> str:
        """The settings `keep` and `ignore` see a field without its source."""
        keep, ignore = self._mapping.keep, self._mapping.ignore
        fields = [name, *(name[at + 1 :] for at, letter in enumerate(name) if letter == "/")]
        kept = [one for one in fields if not keep or "*" in one or name_pattern(keep).match(one)]
        if not kept:
            return "never applies, because --keep leaves that field out"
        is_ignored = all(name_pattern(ignore).match(one) for one in kept) or name_pattern(ignore).match(fields[-1])
        return "never applies, because --ignore leaves that field out" if is_ignored and not self._hits(name) else ""

    def _hits(self, name: str) -> list[tuple[str, Sender]]:
        """Return the fields that have this name, at any site and time."""
        pattern = Meanings([FieldMeaning(name=name, scale=1)])
        return [
            (field, one)
            for field, sensors in self._seen.items()
            if "/" in name or pattern.find(field, Place((), "", None, 0))
            for one in sensors
            if pattern.find(field, Place((one.source, one.source_id), "", None, 0))
        ]

    def _unseen(self, entry: FieldMeaning) -> str:
        evidence, hits = self._evidence, self._hits(entry.name)
        if not hits and (advice := self._not_a_source(entry.name)):
            return advice
        if evidence.is_trial and entry.site and evidence.events and not any(one.edge for one in evidence.events):
            return "applies only at its site; give the payload's site with --site"
        start = start_ms(entry.since)
        here = {one for sensors in self._seen.values() for one in sensors if self._is_for(entry, one)}
        if not here:
            return "is for none of these sensors" if evidence.is_trial and self._seen else ""
        if not (hits := [(field, one) for field, one in hits if one in here]):
            fields = [field for field, sensors in self._seen.items() if not here.isdisjoint(sensors)]
            what = "these values" if evidence.is_trial else "the recent values"
            return f"matches none of {what}{_nearest(entry.name, fields)}"
        if evidence.is_trial and all(self._seen[field][one] < start for field, one in hits):
            return "starts after these values, so it does not change them"
        return self._overridden(entry, hits[:_COMPARED_VALUES_MAX])

    def _is_for(self, entry: FieldMeaning, seen: Sender) -> bool:
        times_ms = (start_ms(entry.since), max(start_ms(entry.since), self._evidence.now_ms), LATEST_MS)
        names = (self._place(seen, time_ms).sensor for time_ms in times_ms)
        return entry.site in (None, seen.edge) and (entry.sensor is None or entry.sensor in names)

    def _place(self, seen: Sender, time_ms: int) -> Place:
        named = seen.under(self._mappings, time_ms)
        return Place((seen.source, seen.source_id), seen.edge, named.device if named.is_named else None, time_ms)

    def _not_a_source(self, name: str) -> str:
        """Alarm rules choose a sensor by `NAME/FIELD` or `DEVICE/FIELD`. A mapping takes only a source there."""
        prefix, _, field = name.rpartition("/")
        names = self._names
        if not prefix or any(one.source == prefix for one in names):
            return ""
        start = "never applies, because only a source can stand before the slash"
        if any(one.name == prefix for one in names):
            return f"{start}; write {f'{field} sensor={prefix}'!r}"
        devices = {one.device for one in names} | {one.device for sensors in self._seen.values() for one in sensors}
        if prefix in devices or prefix.partition("/")[0] in devices:
            return f"{start}; name the device with `tidegate mapping name`, and write {f'{field} sensor=NAME'!r}"
        return ""

    def _overridden(self, entry: FieldMeaning, hits: Sequence[tuple[str, Sender]]) -> str:
        """A later entry is meant to end an earlier one, so that counts only if the earlier one is the newcomer."""
        start = start_ms(entry.since)
        winners = [self._winner(entry, field, seen, start) for field, seen in hits]
        if winners[0] and all(winners):
            return f"has no effect on the recent fields, because {label_of(winners[0])} overrides it"
        if entry.since and (winner := next(filter(None, winners), None)) and not winner.since:
            return f"does not apply where {label_of(winner)} does, which is more specific"
        if entry not in self._earlier:
            winners = [self._winner(entry, field, seen, max(start, self._evidence.now_ms)) for field, seen in hits]
            if winners[0] and self._earlier.issuperset(winners):
                return f"has no effect on new values, because {label_of(winners[0])} overrides it"
        return ""

    def _winner(self, entry: FieldMeaning, field: str, seen: Sender, time_ms: int) -> FieldMeaning | None:
        """Return an entry that overrides this one, if nothing of this one is left. Error codes are always left."""
        meaning = self._mapping.meanings.find(field, self._place(seen, time_ms))
        if meaning is None or entry not in meaning.entries or entry.error_codes:
            return None
        own = settings_of(entry).keys()
        rivals = [one for one in meaning.entries[meaning.entries.index(entry) + 1 :] if settings_of(one).keys() & own]
        return rivals[-1] if own <= {key for one in rivals for key in settings_of(one)} else None


def _beyond_wrap(value: Value) -> Iterator[tuple[FieldMeaning, str]]:
    """Yield the entry whose range a counter's reading contradicts, with the problem."""
    meaning = value.meaning
    if meaning is None or meaning.kind != "counter" or meaning.wraps_at is None or value.number is None:
        return
    first, end = meaning.converted(meaning.wraps_to), meaning.converted(meaning.wraps_at)
    sign = 1 if first < end else -1
    if sign * value.number >= sign * end:
        setting, rule = f"wraps_at={meaning.wraps_at:.15g}", "the first number that the counter no longer reaches"
    elif sign * value.number < sign * first:
        setting, rule = f"wraps_to={meaning.wraps_to:.15g}", "the lowest number that the counter sends"
    else:
        return
    entry = next(one for one in reversed(meaning.entries) if one.wraps_at is not None)
    yield entry, f"has {setting}, but a device sent {value.raw}; give {rule}, before any scale"


def _hidden(dated: NamedSensor, names: Sequence[NamedSensor]) -> str:
    """The most specific name wins, whenever it has started."""
    for other in names if dated.since else ():
        is_older = start_ms(other.since) <= start_ms(dated.since)
        if is_older and _rank(other) > _rank(dated) and other.name != dated.name and _may_be_same(dated, other):
            pairs = zip(("topic", "device", "source"), other.selector[1:], strict=True)
            selector = " ".join(f"--{key} {text}" for key, text in pairs if text)
            has_moved = any(one.selector == other.selector and one.name == dated.name for one in names)
            if not has_moved:
                return f"does not replace the more specific name {other.name!r}; to rename that sensor, give {selector}"
    return ""


def _rank(name: NamedSensor) -> tuple[int, bool, bool]:
    return len(name.source or ""), bool(name.device), bool(name.topic)


def _may_be_same(broad: NamedSensor, narrow: NamedSensor) -> bool:
    """A source may be written with or without its words."""
    pairs = (broad.topic, narrow.topic), (broad.device, narrow.device)
    has_source = not broad.source or set(broad.source.split(",")) <= set((narrow.source or "").split(","))
    return has_source and all(None in pair or pair[0] == pair[1] for pair in pairs)


def _nearest(name: str, known: Iterable[str]) -> str:
    names = sorted(known)
    similar = [one for one in names if one.endswith(name) or one.lower() == name.lower()]
    similar = similar or difflib.get_close_matches(name, names[:_COMPARED_NAMES_MAX], 1)
    return f"; did you mean {similar[0]!r}?" if similar else ""
