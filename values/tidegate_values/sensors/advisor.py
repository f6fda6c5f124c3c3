"""Watches the events for sensors that look wrongly split or joined. It moves no value, so it may guess and forget.

Each name, such as a client id, has a span from its first event to its last. Two names *alternate* if their spans
overlap, and otherwise one *follows* the other. So neither a replay nor the order of partitions changes a report.
"""

import re
from collections.abc import Iterable, Iterator, Sequence
from dataclasses import dataclass, replace
from operator import itemgetter
from typing import Final

from tidegate_values.event import Event
from tidegate_values.mapping_paths import name_pattern
from tidegate_values.payloads.flat import FlatValues
from tidegate_values.payloads.keys import LAYOUTS
from tidegate_values.payloads.meanings import InvalidValue
from tidegate_values.payloads.model import NO_SOURCE, PayloadValues, Source
from tidegate_values.payloads.scalars import number_of
from tidegate_values.sensors import doubts
from tidegate_values.sensors.doubts import Doubt, Mix, Turn
from tidegate_values.sensors.joined import shortened
from tidegate_values.sensors.sender import Sender, Sensor, node_topic
from tidegate_values.sensors.turns import VALUES_MAX, Position, Turns, put

Report = Doubt | Mix | Turn

_NAMES_CHARS_MAX: Final = 2_048
_FIELDS_MAX: Final = 50
_EARLIER: Final = (-1, 0)
"""The position of whatever a reader has stored before it started."""
_DIGIT_OR_TAG: Final = re.compile("[0-9=]")
_NAME: Final = itemgetter(0)


@dataclass(slots=True)
class _Seen:
    """What is kept of one name."""

    sensor: Sensor
    first: Position
    last: Position
    fields: tuple[str, ...] = ()
    """The last of its fields with a number, if any are known."""
    source: Source = NO_SOURCE
    is_stored: bool = False
    """Whether the reader had it before it started, so that it follows nothing."""
    quiet: object = None
    """Of a topic's only sender: the last sensor, names and mappings in which there was nothing to watch."""


@dataclass(slots=True)
class _Names:
    """The client ids, the sources or the fields that may be one and the same."""

    current: _Seen
    previous: _Seen | None = None
    news: int = 1
    repeats: int = 0
    """How many events have had a new name, and how many a known one."""
    streak: int = 0
    """The events since a name began to follow another one, or the negative number of alternations in a row."""
    is_reported: bool = False
    """Whether each event may make or end a report."""

    def repeat(self, seen: _Seen, at: Position) -> bool:
        """Take the usual event, which only continues what is known. Return False if it may lead to a report."""
        previous = self.previous
        if self.is_reported or at < seen.last:
            return False
        if seen is not self.current:
            if self.streak >= 0:
                return False
            self.previous, self.current = self.current, seen
        elif previous and self.streak > 0 and (self.streak < 3 or seen.first < previous.last):
            return False
        seen.last, self.repeats = at, self.repeats + 1
        return True

    @property
    def are_ever_new(self) -> bool:
        return self.news > 2 * self.repeats + 2


class Advisor:
    """Gives one reader's advice, in bounded memory."""

    def __init__(self) -> None:
        self.size_max = 100_000
        """How many topics, and how many names, it remembers."""
        self._only: dict[tuple[str, str], _Seen | None] = {}
        """By edge and topic: its only sender, or None once it has had several. Most topics need no more than this."""
        self._groups: dict[tuple[str, ...], _Names] = {}
        self._seen: dict[tuple[tuple[str, ...], str], _Seen] = {}
        self._places: dict[Sender, tuple[object, list[tuple[_Names, _Seen]]]] = {}
        """For each sender on a shared topic: the mappings under which it was compared, and its place in each group."""
        self.turns = Turns(lambda: self.size_max)

    def knows(self, edge: str, topic: str) -> bool:
        """Whether it has had an event of this topic, or its stored sensors."""
        return (edge, topic) in self._only

    def recall(self, stored: Iterable[Sensor]) -> None:
        """Take the sensors that a reader already has, the newest last. They are no news."""
        for sensor in stored:
            key = sensor.sender[:2]
            if key not in self._only:
                put(self._only, key, _Seen(sensor, _EARLIER, _EARLIER, is_stored=True), self.size_max)
                continue
            self._share(key)
            for group, name in _groups_of(sensor):
                if (group, name) not in self._seen:
                    names = self._add(group, name, _Seen(sensor, _EARLIER, _EARLIER, is_stored=True))
                    names.news = names.streak = 0
                    names.previous = None

    def note(self, sensor: Sensor, event: Event, found: PayloadValues, at: Position) -> Sequence[Report]:
        """Take an event of a sensor, and return what there is to report."""
        sender = sensor.sender
        names = (found.names if isinstance(found, FlatValues) else tuple(map(_NAME, found.values)))[:VALUES_MAX]
        only, form = self._only.get(sender[:2]), (sensor, names, event.mappings, found.doubt, found.guessed_quality)
        if only is not None and only.quiet == form:
            only.last, only.quiet = at, form  # the same objects compare faster than equal ones
            return ()
        reports: Sequence[Report] = self.turns.note(sensor, event, found, names, at)
        is_checked = found.guessed_quality or "," in "".join(names)
        if only is not None and only.sensor.sender == sender:
            only.last, only.quiet = at, form if reports == () and not (is_checked or found.doubt) else None
            if only.first is _EARLIER:
                only.first = at
        elif not self._repeat(sensor, event, at):
            reports = *reports, *self._compare(sensor, event, found, names, at)
        if is_checked:
            return [*reports, *self._check_payload(sensor, event, found, at)]
        return reports

    def predecessor(self, sensor: Sensor) -> tuple[Sensor, Doubt] | None:
        """Return the sensor whose client id this one's has just followed, with the advice about them."""
        names = self._groups.get(_groups_of(sensor)[0][0])
        if not (names and names.previous and names.streak > 0 and names.current.sensor.sender == sensor.sender):
            return None
        earlier = names.previous.sensor
        return (
            None if earlier.key == sensor.key else (earlier, doubts.about_following_ids(earlier.sender, sensor.sender))
        )

    def _repeat(self, sensor: Sensor, event: Event, at: Position) -> bool:
        mappings, places = self._places.get(sensor.sender, (None, None))
        if places is None or mappings is not event.mappings:
            return False
        for names, seen in places:  # noqa: SIM110 # a generator takes twice as long
            if not names.repeat(seen, at):
                return False
        return True

    def _compare(
        self, sensor: Sensor, event: Event, found: PayloadValues, sent: tuple[str, ...], at: Position
    ) -> Iterator[Report]:
        key, fields = sensor.sender[:2], [value.name for value in found.values if value.number is not None]
        seen = _Seen(sensor, at, at, tuple(fields[-_FIELDS_MAX:]), found.source_fields)
        if not found.values or event.is_will or sum(map(len, (*sensor.sender[1:3], found.source))) > _NAMES_CHARS_MAX:
            return
        if key not in self._only:
            put(self._only, key, seen, self.size_max)
            return
        self._share(key)
        mapping = event.mapping
        clients, sources = _groups_of(sensor)
        places = []
        if sensor.sender.is_own is None:
            before = (names := self._groups.get(clients[0])) and names.current
            places.append((names := self._add(*clients, seen), names.current))
            names.is_reported = False
            if (previous := names.previous) and not (mapping and mapping.settles_clients):
                if previous.sensor.parts != sensor.parts and sensor.parts[0]:  # a mapping may have joined them since
                    yield from _about_clients(names, previous.sensor, sensor, at)
                elif not sensor.is_named:
                    yield from self._about_one_device(names, previous, found, sent, has_changed=previous is before)
        if fields and not (sensor.is_named or (mapping and mapping.source)):
            places.append((names := self._add(*sources, seen), names.current))
            if names.previous:
                yield from _about_sources(names, names.previous, fields, at)
        put(self._places, sensor.sender, (event.mappings, places), self.size_max)

    def _about_one_device(
        self, names: _Names, previous: _Seen, found: PayloadValues, sent: tuple[str, ...], *, has_changed: bool
    ) -> Iterator[Report]:
        """One message from another client is a test, and one return is the sensor after that test."""
        seen, earlier = names.current, previous.sensor.sender
        names.is_reported = names.streak < 0
        if has_changed:
            ids = shortened(seen.sensor.sender.device), shortened(earlier.device)
            yield Turn(sent, *ids, is_known=names.streak <= -2, is_likely=names.is_reported)
        if has_changed and seen.first == seen.last:
            yield from self.turns.note_connection(seen.sensor, found, sent)
        if names.streak <= -2:
            is_known = 0 < len(previous.fields) < _FIELDS_MAX
            if shared := tuple(one for one in sent if not is_known or one in previous.fields or one not in seen.fields):
                yield doubts.about_alternating_ids(earlier, seen.sensor.sender, found.source_fields, shared)

    def _share(self, key: tuple[str, str]) -> None:
        """Give a topic's only sender its place among the others."""
        if (only := self._only[key]) is not None:
            self._only[key] = None
            for group, name in _groups_of(only.sensor):
                self._add(group, name, only).repeats += only.first != only.last

    def _add(self, group: tuple[str, ...], name: str, new: _Seen) -> _Names:
        """Widen the span of a name, and count the event unless the span had it."""
        if (seen := self._seen.get((group, name))) is None:
            seen = replace(new)
            put(self._seen, (group, name), seen, self.size_max)
            is_new, is_counted = True, True
        else:
            is_new, is_counted = False, not seen.first <= new.last <= seen.last
            seen.first = new.first if seen.first is _EARLIER else min(seen.first, new.first)
            seen.sensor, seen.last = new.sensor, max(seen.last, new.last)
            seen.fields = tuple(dict.fromkeys(seen.fields + new.fields))[-_FIELDS_MAX:]
        if (names := self._groups.get(group)) is None:
            put(self._groups, group, names := _Names(seen), self.size_max)
            return names
        if has_changed := seen is not names.current:
            names.previous, names.current = names.current, seen
        names.news += is_new
        names.repeats += is_counted and not is_new
        if (previous := names.previous) and is_counted:
            if previous.first < seen.last and seen.first < previous.last:
                names.streak = min(names.streak, 0) - has_changed or -1
            else:
                names.streak = 0 if seen.is_stored else max(names.streak, 0) + 1
        return names

    def _check_payload(self, sensor: Sensor, event: Event, found: PayloadValues, at: Position) -> Iterator[Doubt]:
        sender, mapping = sensor.sender, event.mapping
        if found.guessed_quality and (name := _blanked_field(found)):
            yield doubts.about_quality(sender, found.guessed_quality, name)
        is_settled = name_pattern(mapping.not_source if mapping else ()).match
        # With a comma, several fields name a value's record.
        name = next((one.name for one in found.values if "," in one.name and not is_settled(one.name)), "")
        if name and not (sensor.is_named or (mapping and (mapping.name or mapping.guess is False))):
            names = self._add(("records", *sensor.key), name.rpartition("/")[0] or name, _Seen(sensor, at, at))
            if names.are_ever_new or names.is_reported:
                names.is_reported = names.are_ever_new
                yield doubts.about_new_records(sender, name) if names.is_reported else doubts.RECORDS_RETURN


def _groups_of(sensor: Sensor) -> tuple[tuple[tuple[str, ...], str], ...]:
    """Return the group of its client id and the group of its source, each with its name there."""
    edge, topic, device = sensor.sender[:3]
    source = sensor.sender.parts[1]
    return (("clients", edge, node_topic(topic), source), device), (("sources", edge, topic, sensor.parts[0]), source)


def _about_clients(names: _Names, earlier: Sensor, sensor: Sensor, at: Position) -> Iterator[Doubt]:
    if names.streak == 2 or (names.streak > 2 and names.current.first == at):
        if not (earlier.is_named and sensor.is_named):
            yield doubts.about_following_ids(earlier.sender, sensor.sender)
    elif names.streak == -1:
        yield doubts.SEVERAL_CLIENTS


def _about_sources(names: _Names, earlier: _Seen, fields: Sequence[str], at: Position) -> Iterator[Doubt]:
    seen = names.current
    if seen.first != at or seen.is_stored:
        if names.is_reported and not names.are_ever_new:
            names.is_reported = False
            yield doubts.SOURCES_RETURN
        return
    if earlier.sensor.is_named or (earlier.fields and earlier.fields[-1] not in fields):
        return
    senders = earlier.sensor.sender, seen.sensor.sender
    old, new = (set(one.source.split(",")) - {""} for one in senders)
    source = seen.source if len(new) >= len(old) else earlier.source
    texts = source.text.split(",")
    if len(texts) != len(source.paths):  # a part has a comma of its own, as tags have
        return
    kept = [path for (path, _), text in zip(source.paths, texts, strict=True) if text in old & new]
    changed = tuple(path[-1] for path, _ in source.paths if path not in kept)
    layout = LAYOUTS[changed]
    has_ids = layout.devices or any(key.lower().endswith("id") for key in changed)
    is_word = senders[0].source_id == senders[1].source_id or not (has_ids or _DIGIT_OR_TAG.search("".join(old ^ new)))
    is_optional = new < old or (old < new and bool(old or not earlier.is_stored))  # tables 2 stored no source
    if is_word or is_optional:
        yield doubts.about_word(*senders, source, kept)
    elif names.are_ever_new and layout.names == changed and not source.is_address and ("model",) not in kept:
        names.is_reported = True
        yield doubts.about_new_sources(senders[1], source, kept)


def _blanked_field(found: PayloadValues) -> str | None:
    blanked = (one for one in found.values if one.quality != "good" and not isinstance(one, InvalidValue))
    key = found.guessed_quality
    return next((one.name for one in blanked if number_of(one.raw) is not None and not one.name.endswith(key)), None)
