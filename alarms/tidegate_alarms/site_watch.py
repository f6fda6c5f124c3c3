"""Leads one site's values to their series, and its progress to their timers. It does no I/O."""

import heapq
from collections.abc import Collection, Iterator, Sequence
from dataclasses import dataclass, field
from math import inf
from operator import itemgetter
from typing import Any, Final

from tidegate import Event
from tidegate_alarms import never_sent
from tidegate_alarms.buffers import needs_progress, review
from tidegate_alarms.clocks import Arrival
from tidegate_alarms.deferred import Deferred
from tidegate_alarms.episodes import Change
from tidegate_alarms.gaps import SILENT_MS_MIN, has_only_changes
from tidegate_alarms.list_samples import UnreadLists
from tidegate_alarms.listed import Listed
from tidegate_alarms.memory import ROOM_MIN, RuleMemory
from tidegate_alarms.mixing import Mixing
from tidegate_alarms.mutes import Retirement
from tidegate_alarms.repeats import Dial
from tidegate_alarms.rule_set import RuleIndex, RuleSet
from tidegate_alarms.sensor_field import CLIENT_SEPARATOR
from tidegate_alarms.series import Series
from tidegate_alarms.site_series import SiteSeries, data_topic
from tidegate_alarms.uptime import Uptime
from tidegate_alarms.words_seen import WordsSeen
from tidegate_values.mapping_fields import ALWAYS_MS
from tidegate_values.mappings import TopicMappings
from tidegate_values.payloads import PayloadValues, Value
from tidegate_values.payloads.clocks import dial_ms
from tidegate_values.payloads.collector import new
from tidegate_values.payloads.meanings import loose_units_of
from tidegate_values.sensors import Sensor
from tidegate_values.sensors.advisor import Report
from tidegate_values.sensors.doubts import Turn
from tidegate_values.sensors.sender import Sender, path_of
from tidegate_values.sensors.tracker import Memory
from tidegate_values.units import is_unit

_NAMES_CHARS_MAX: Final = 2048
_SPARE_NAMES: Final = 256
"""A site's advisor remembers only a few more names than its series have, because random client ids have no end."""
_MISSED_FIELDS_MAX: Final = 64
"""A message that lacks more of its sensor's fields is from a device that sends them in turns."""
_LOGGER_FIELDS_MAX: Final = 512
"""Searching more series for each new field would take too long."""
_TIME: Final = itemgetter(2)
_EDITED: Final = "its rule or its site's labels have changed"
_MERGED: Final = "its sensor has turned out to be one that has its own alarm, or no rule"
_FORGOTTEN: Final = "its sensor has been silent for longer than forget_after"
_RETIRED: Final = "its sensor was retired"

_Key = tuple[object, str, str | None, int, str]
"""It has the name in the payload, so that the series meet a renamed sensor anew."""
_Message = tuple[Event, PayloadValues, str | None, int]
"""An event and its values, with the device and the period of names that a mapping gives some of them."""


@dataclass(slots=True)
class Shared:
    """What all sites have in common: the settings, and the results."""

    index: RuleIndex
    forget_ms: int
    series_max: int
    retirements: dict[str, list[Retirement]] = field(default_factory=dict)
    changes: list[Change] = field(default_factory=list)
    dropped: dict[str, str] = field(default_factory=dict)
    """By id: why a series may have lost an alarm without its end."""
    series_count: int = 0
    edited_ms: int = 0
    """When these rules took effect, by the service's clock."""
    full_sites: set[str] = field(default_factory=set)
    """These have sensors that are not watched, because of `series_max` or an absurdly long name."""
    with_episodes: dict[Series, None] = field(default_factory=dict)
    """The series that had an episode when their timer was last set."""
    rescheduled: set[str] = field(default_factory=set)
    """The sites whose first timer may have become earlier. The caller empties it."""
    words: WordsSeen | None = None
    """The caller may set it."""


@dataclass(slots=True)
class SiteState:
    """What is saved of a site."""

    uptime: Uptime
    clients: dict[str, dict[str, Any]]
    """Always empty. Version 0.6.0 discards a snapshot without this field."""
    series: list[Series]
    sensors: Memory = field(default_factory=Memory)


@dataclass(slots=True)
class SiteWatch:
    """One site's part of the engine."""

    _shared: Shared
    name: str
    rules: int
    """A bit for each rule that applies here."""
    uptime: Uptime = field(default_factory=Uptime)
    arrival: Arrival = field(default_factory=Arrival)
    series: SiteSeries = field(default_factory=SiteSeries)
    topics: dict[str, RuleSet] = field(default_factory=dict)
    """The topics that have series."""
    deferred: Deferred = field(default_factory=Deferred)
    timers: list[tuple[float, int, Series]] = field(default_factory=list)
    """A heap. A timer may be too early, and is then set again, so that most events need not touch it."""
    is_resent: bool = False
    """Whether the event at hand is a retained message that a bridged broker has sent again."""

    def rules_of(self, topic: str) -> RuleSet:
        """Return the rules for one of its topics."""
        return self.topics[topic] if topic in self.topics else self._shared.index.of_topic(self.rules, topic)

    def route(self, rules: RuleSet, message: _Message, origin: object, part: PayloadValues) -> None:
        """Give one device's values to their series, and tell its other series that they have got none."""
        held, arrival, (event, found, device, since_ms) = self.series, self.arrival, message
        key = origin, found.source_fields[0], device, since_ms, found.display_name
        known = held.sensors.cached(event, key)
        if (sensor := known or self._identify(rules, message, key, part.values)) is None:
            return
        reports = held.sensors.note(sensor, event, found, arrival.position)
        if not known:
            self._advise_predecessor(sensor, event)
        part = self._with_buffers(rules, message, sensor, part) if found.lists or found.withheld else part
        fields = held.by_sensor.get(sensor[1:3], {})
        watched, as_whole, may_repeat = part.without(rules.unwatched, fields), [], False
        if has_message := (rules.watches_messages or "" in fields) and not arrival.is_will:
            watched += (as_whole := [new(Value, ("", 0.0, arrival.position[0], "good", 0, None, None))])
            may_repeat = len({arrival.position[0], *map(_TIME, part.elements())}) > 1
        grouped: dict[Series, list[Value]] = {}
        for value in watched:
            series = fields.get(name := value[0])
            if series is None or series.sensor is not sensor:
                series = self._meet(event, found, sensor, name) if series or rules.may_watch(value) else None
                fields = held.by_sensor.get(sensor[1:3], {})
            if series is not None:
                grouped.setdefault(series, []).append(value)
        if found.has_loose_unit:
            _note_loose_unit(grouped, found)
        is_repeated = self.is_resent or (found.unused_times is not None and self._has_same_dial(message, part, grouped))
        if is_repeated or may_repeat:
            is_repeated = self._drop_repeated(grouped, fields.get(""), part.values + as_whole, is_sure=is_repeated)
        if len(grouped) < (count := len(fields)) or count < rules.series_min or rules.required:
            is_repeat = all(one.is_repeat(own, arrival) for one, own in grouped.items()) if grouped else is_repeated
            self._note_missing(rules, message, sensor, part.values + as_whole, is_repeat=is_repeat)
        elif not known:  # its series may be those of other rules
            self._note_never_sent(rules, message, sensor, part.values + as_whole)
        # A message that names no sensor, such as a hub's greeting, stands for the whole topic.
        if (
            has_message
            and sensor.parts[1]
            and not is_repeated
            and (whole := held.get((sensor.topic, sensor.parts[0], "")))
        ):
            grouped[whole] = as_whole
        self._hand_out(grouped, fields, reports)

    def _drop_repeated(
        self, grouped: dict[Series, list[Value]], whole: Series | None, values: Sequence[Value], *, is_sure: bool
    ) -> bool:
        """Return whether a whole message is a repeat, and remove the series that must not get it.

        A sure repeat counts only for a series that knows nothing better. Any other message has times of its own, and
        each field's series decides for itself.
        """
        if is_sure:
            for series in [one for one in grouped if one.arrived_ms or one.retired_ms]:
                del grouped[series]
            return True
        if whole and whole.note_contents(values, self.arrival):
            grouped.pop(whole, None)
            return True
        return False

    def _with_buffers(self, rules: RuleSet, message: _Message, sensor: Sensor, part: PayloadValues) -> PayloadValues:
        """Return a message's values with the samples of its buffers under the names of their live fields."""
        (event, found, device, _), arrived_ms = message, self.arrival.position[0]
        fields = self.series.by_sensor.get(sensor[1:3], {})
        listed = Listed(rules, sensor, fields, arrived_ms)
        values = listed.read(event, found, part.values, device)
        for name in listed.merged & fields.keys():
            self._drop(fields[name], _MERGED)
            self._forget(fields[name])
        for name in [*listed.awaited, *listed.unread]:
            if series := fields.get(name) or self._meet(event, found, sensor, name):
                series.live_names = listed.awaited.get(name, series.live_names)
                if name in listed.unread and self.arrival.after(series.position, series.arrived_ms) is not None:
                    series.unread = series.unread or UnreadLists()
                    series.unread.add(listed.unread[name], arrived_ms)
                    self._set_timer(series)
        return PayloadValues(values)

    def _continue_buffer(self, sensor: Sensor, name: str) -> None:
        """Give a new field the series of its buffer, if that has come first."""
        fields = self.series.by_sensor.get(sensor[1:3], {})
        others = fields.values() if len(fields) <= _LOGGER_FIELDS_MAX else ()
        if series := next((one for one in others if name in one.live_names), None):
            self._forget(series)
            series.name, series.live_names = name, ()
            self._resume(series, is_edit=False)

    def _has_same_dial(self, message: _Message, part: PayloadValues, grouped: Collection[Series]) -> bool:
        """Whether a time that can't date the values shows that their message is a repeat."""
        (event, found, *_), arrival = message, self.arrival
        if not (grouped and found.unused_times) or arrival.is_will or (time_ms := dial_ms(event, found)) is None:
            return False
        start, received_ms = found.unused_times[0], arrival.position[0]
        if start and any(one.name and not one.name.startswith(start) for one in grouped):
            return False
        if {*map(_TIME, part.elements())} != {received_ms}:  # some have times of their own
            return False
        keeper = max(grouped, key=lambda one: one.dial is not None)
        keeper.dial = keeper.dial or Dial(time_ms, received_ms)
        return keeper.dial.is_repeat(time_ms, part.raw_items(), arrival)

    def _hand_out(
        self, grouped: dict[Series, list[Value]], fields: dict[str, Series], reports: Sequence[Report] = ()
    ) -> None:
        arrival, is_crowded = self.arrival, False
        dead_ms = arrival.position[0] - SILENT_MS_MIN
        if self._shared.words is not None:
            self._shared.words.take(grouped)
        for series, own in grouped.items():
            if series.arrived_ms < dead_ms and series.arrived_ms:
                self._catch_up(series, arrival.position[0])
            if reports or series.mixing:
                self._note_mixes(series, reports)
            if series.holes and series.holes.upload and not needs_progress(series.plan):
                self._review(series, min(arrival.position[0], arrival.now_ms))
            if series.retired_ms and _is_dead_probe(series, fields.values()):
                self._shared.changes += series.miss(own, arrival)
            elif (changes := series.take(own, arrival)) is not None:
                self._shared.changes += changes
                if len(series.silences) > ROOM_MIN and series.silences[ROOM_MIN][2] < self._reported_ms(series):
                    self._catch_up(series, series.arrived_ms)
                self._set_timer(series)
                is_crowded = is_crowded or any(len(one.steps) > one.room for one in (series.memory or {}).values())
        if is_crowded:
            self._shared.changes += self.deferred.relieve(fields.values(), self.uptime)
            for series in fields.values():
                self._set_timer(series)

    def _reported_ms(self, series: Series) -> float:
        return self.uptime.known_ms(len(series.silences))

    def _catch_up(self, series: Series, heard_ms: int) -> None:
        """Judge a series' silences in a backlog. Its events are in order, so it has had all before this message."""
        self._shared.changes += series.advance(round(min(heard_ms - 1, self._reported_ms(series))), self.uptime)
        self._set_timer(series)

    def advance(self, complete_ms: int) -> None:
        """Take its progress."""
        self.arrival.complete_ms = complete_ms
        due: dict[Series, None] = {}
        for series in self._pop_timers(complete_ms):
            self._review(series, complete_ms)
            self._shared.changes += series.advance(complete_ms, self.uptime)
            if complete_ms < series.needed_ms + self._shared.forget_ms:
                self._set_timer(series)
            else:
                due[series] = None
        self.settle(complete_ms)
        if due:
            self._forget_unneeded(due, complete_ms)

    def settle(self, complete_ms: int) -> None:
        """Apply the deferred rules up to this time."""
        if self.deferred.series:
            self._shared.changes += self.deferred.settle(complete_ms, self.uptime)
            self._shared.with_episodes |= {one: None for one in self.deferred.series if one.episodes}

    def due_ms(self, time_ms: int) -> float:
        """Return the time of its first timer. A result after `time_ms` may be too early."""
        for series in self._pop_timers(time_ms):
            self._push_timer(series)
            if series.wake_ms <= time_ms:
                break
        return min(self.timers[0][0] if self.timers else inf, self.deferred.due_ms(time_ms, self.uptime))

    def use(self, mappings: TopicMappings | None) -> None:
        """Take the gateway's mappings."""
        self.series.sensors.use(mappings)
        self._follow(self.series.moved())
        for series in self.series:
            self._call(series)
            if series.mixing:
                self._note_mixes(series)

    def use_rules(self, rules: int) -> None:
        """Take the rules that its new labels give it."""
        self.rules, self.topics = rules, {}
        self.series.sensors.revise()
        self._follow(list(self.series), is_edit=True)

    def apply_retirements(self) -> None:
        """Call this when its retirements have changed."""
        for series in self.series:
            self._retire(series)

    def state(self) -> SiteState:
        """Return what `load` takes, and forget what no series needs."""
        series = list(self.series)
        topics = {one.topic for one in series}
        self.topics = {topic: rules for topic, rules in self.topics.items() if topic in topics}
        self.series.keep_topics(topics)
        return SiteState(self.uptime, {}, series, self.series.sensors.memory())

    def load(self, state: SiteState) -> None:
        """Add the series that are not here yet."""
        self.uptime = self.uptime if self.series else state.uptime
        oldest_first = sorted(state.series, key=lambda one: one.position)
        self.series.sensors.recall(state.sensors, [one.sender for one in oldest_first if one.sender])
        self._follow(self.series.moved())
        unclaimed, is_replay = set(self.series.unclaimed), bool(self.series)
        for series in state.series:
            is_forgotten = is_replay and series.needed_ms + self._shared.forget_ms < self.uptime.alive_ms
            self._drop(series, _FORGOTTEN if is_forgotten else _EDITED)
            if is_forgotten or not _fits(series, self.rules_of(series.topic)):
                continue
            if series.sender and series.topic in unclaimed and series.topic in self.series.unclaimed:
                self._follow(self.series.claim(series.sender))
            if known := self.series.get(self.series.key_of(series)):
                known.learn(series)
                never_sent.review(self.rules_of(known.topic), self.series.by_sensor[known.key[:2]])
                self._set_timer(known)
            else:
                self._resume(series, is_edit=True)

    def _review(self, series: Series, time_ms: int) -> None:
        """Judge a series' old samples if that is due. It and its guards must have had all events up to this time."""
        if series.holes and series.holes.upload and series.holes.upload.due_ms <= time_ms:
            self._shared.changes += review(series, self.deferred, self.uptime)
            self._set_timer(series)

    def _is_wanted(self, rules: RuleSet, event: Event, values: Sequence[Value]) -> bool:
        """Whether a message may concern a series. The senders of other messages get no advice."""
        is_watched = bool(rules.watches_messages or rules.required or event.topic in self.topics)
        is_watched |= bool(rules.expecting) and self._has_room(share=2)
        return (is_watched and not event.is_will) or any(map(rules.may_watch, values))

    def _has_room(self, share: int = 1) -> bool:
        """Sensors that lack the fields of their rules get only a share, so that they can't crowd out the others."""
        return share * max(self._shared.series_count, 2 * len(self.series)) < self._shared.series_max

    def _note_never_sent(self, rules: RuleSet, message: _Message, sensor: Sensor, values: Sequence[Value]) -> None:
        fields, time_ms = self.series.by_sensor.get(sensor[1:3], {}), self.arrival.position[0]
        if self.arrival.is_will or not (
            memory := never_sent.newly_lacking(rules, fields, sensor.sender.topic, values, time_ms)
        ):
            return
        if whole := fields.get(""):
            whole.memory = (whole.memory or {}) | memory
        elif self._has_room(share=2) and (whole := self._meet(message[0], message[1], sensor, "", memory)):
            self._hand_out({whole: [Value("", 0.0, time_ms, "good", 0)]}, {})

    def _forget_unneeded(self, due: Collection[Series], complete_ms: int) -> None:
        self.deferred.keep_guards(due)
        forgotten: dict[tuple[str, str], list[Series]] = {}
        for series in due:
            if complete_ms < series.needed_ms + self._shared.forget_ms:
                self._set_timer(series)
            else:
                forgotten.setdefault(series.key[:2], []).append(series)
        for own in forgotten.values():
            self._bid_farewell(own)
            for series in own:
                self._drop(series, _FORGOTTEN)
                self._forget(series)

    def _bid_farewell(self, own: Sequence[Series]) -> None:
        """Report a sensor whose series are being forgotten, unless the closing of one of its alarms does that."""
        watched = [one for one in own if _is_covered(one) and not (one.retired_ms or one.is_passing)]
        if watched and not any(episode.raised_ms for one in own for episode in one.all_episodes()):
            series = max(watched, key=lambda one: one.name)
            self._shared.changes += series.farewell(series.needed_ms + self._shared.forget_ms, _FORGOTTEN)

    def _note_missing(
        self, rules: RuleSet, message: _Message, sensor: Sensor, values: Sequence[Value], *, is_repeat: bool
    ) -> None:
        self._note_never_sent(rules, message, sensor, values)
        if is_repeat or (arrival := self.arrival).is_will or has_only_changes(sensor.sender.topic, values):
            return
        names = {value.name for value in values}
        for name in rules.required:
            if self.series.get((sensor.topic, sensor.label, name)) is None:
                self._meet(message[0], message[1], sensor, name)
        fields = self.series.by_sensor.get(sensor[1:3], {})
        for name, series in fields.items() if len(fields) <= len(names) + _MISSED_FIELDS_MAX else ():
            # A named sensor may have other fields on other topics.
            if name and name not in names and series.topic == sensor.sender.topic:
                self._shared.changes += (changes := list(series.miss(values, arrival)))
                if changes or (series.gap and series.gap.episode.due_ms):
                    self._set_timer(series)

    def _identify(self, rules: RuleSet, message: _Message, key: _Key, values: Sequence[Value]) -> Sensor | None:
        """Return the sensor of a sender that is not cached, unless its message concerns no series."""
        held, (event, found, device, since_ms) = self.series, message
        if not (self._is_wanted(rules, event, values) or found.lists or found.withheld):
            return None
        sender = Sender.of(event, found, device)
        if sender.topic not in self.topics:
            sender = sender._replace(topic=data_topic(sender.topic))
        if rules.per_client is not None and sender.is_own is None:
            sender = sender._replace(is_own=rules.per_client)
        elif rules.per_client:
            sender = sender._replace(device=sender.device + CLIENT_SEPARATOR + event.client_id)
        if sender.topic in held.unclaimed:
            self._follow(held.claim(sender))
        held.sensors.advisor.size_max = _SPARE_NAMES + 4 * len(held)
        return held.sensors.add(key, sender, since_ms)

    def _advise_predecessor(self, sensor: Sensor, event: Event) -> None:
        held = self.series
        if sensor.sender.under(event.mappings).is_own is None and (found := held.sensors.advisor.predecessor(sensor)):
            for series in held.by_sensor.get(found[0][1:3], {}).values():
                series.advice = series.position, found[1].detail

    def _note_mixes(self, series: Series, reports: Sequence[Report] | None = None) -> None:
        """Give a series its sensor's doubts. The `reports` are the advisor's on the message that it gets next."""
        mixes = self.series.sensors.mixes_of(series.sensor, series.name) if series.sensor else []
        turns = [
            one for one in reports or () if isinstance(one, Turn) and (series.name in one.fields or not series.name)
        ]
        if mixes or turns or (series.mixing and reports is None):
            series.mixing = series.mixing or Mixing()
            if reports is not None:
                series.mixing.take(turns, series.arrived_ms)
            series.mixing.use(mixes, series.episodes)
        else:
            series.mixing = None

    def _meet(
        self, event: Event, found: PayloadValues, sensor: Sensor, name: str, memory: dict[str, RuleMemory] | None = None
    ) -> Series | None:
        """Return the series for a value whose sender is new to it. With a `memory`, a new one needs no rule."""
        held, key, sender = self.series, (sensor.topic, sensor.label, name), sensor.sender
        series, rules = held.get(key), self.rules_of(sender.topic)
        if series is None and not (memory or rules.plan(name, sensor).is_used):
            return None
        if series is None:
            self._continue_buffer(sensor, name)
        mapping = event.mapping
        is_declared = mapping is not None and bool(mapping.source or mapping.device or mapping.guess is False)
        earlier = held.undeclared(event, sensor, name) if is_declared else []
        if series and series.topic != sender.topic and series not in earlier:  # a replacement has taken over the name
            earlier.append(series)
        if sensor.since_ms != ALWAYS_MS and not (unnamed := held.sensors.sensor_of(sender, ALWAYS_MS)).is_named:
            first = held.get((unnamed.topic, unnamed.label, name))  # a sensor keeps its alarms when it gets a name
            earlier += [first] if first and first is not series and first not in earlier else []
        for one in earlier:
            one.sender, one.since_ms = sender, sensor.since_ms
        self._follow(earlier)
        if held.get(key) is None:
            is_passing = (
                not (name or is_declared or sensor.is_named) and bool(sender.source_id) and held.has_neighbours(sender)
            )
            names = self.name, sender.topic, "", "", "", name
            self._add(Series(*names, sender, sensor.since_ms, is_passing=is_passing, memory=memory))
        if series := held.get(key):
            self._name(series, sensor)
            series.is_declared, series.doubt, self.topics[series.topic] = is_declared, found.doubt, rules
            for one in held.by_sensor[key[:2]].values() if found.display_name and not sensor.is_named else ():
                one.call(found.display_name, with_source=held.has_neighbours(sender))
        return series

    def _follow(self, moved: Sequence[Series], *, is_edit: bool = False) -> None:
        """Put series under their new keys. Where two turn out to be one, the newer goes on with the alarms of both."""
        for series in moved:
            self._drop(series, _EDITED if is_edit else _MERGED)
            self._forget(series)
        for one in moved:
            series = one
            if other := self.series.get(self.series.key_of(one)):
                self._drop(other, _MERGED)
                self._forget(other)
                older, series = sorted([one, other], key=lambda series: series.position)
                self._shared.changes += series.inherit(older)
            self._resume(series, is_edit=is_edit)

    def _resume(self, series: Series, *, is_edit: bool) -> None:
        if self._add(series, is_edit=is_edit):
            self._shared.changes += series.resume(self.uptime.alive_ms, self._shared.edited_ms)
            self._set_timer(series)

    def _add(self, series: Series, *, is_edit: bool = False) -> bool:
        sensor = series.sender and self.series.sensors.sensor_of(series.sender, series.since_ms)
        rules = self.rules_of(sensor.sender.topic if sensor else series.topic)
        if sensor:
            self._name(series, sensor)
        self._note_mixes(series)
        series.plan, series.wake_ms = rules.plan(series.name, sensor), inf
        is_kept = series.is_left_out or (is_edit and any(one.raised_ms for one in series.all_episodes()))
        series.is_left_out = is_kept and not series.plan.is_used
        if not (series.plan.is_used or series.is_left_out or (series.memory and rules.expecting and not series.name)):
            return False
        names = series.topic, sensor.sender.device if sensor else "", series.source, series.name
        if not self._has_room() or sum(map(len, names)) > _NAMES_CHARS_MAX:
            self._shared.full_sites.add(self.name)
            return False
        self.series.add(series)
        if sensor and len(others := self.series.other_clients(sensor)) == 1:  # its alarms must now name the first too
            for first in self.series.by_sensor.get((sensor.topic, path_of(*others, sensor.parts[1])), {}).values():
                self._name(first, first.sensor or sensor)
        self.topics[series.topic] = rules
        self._shared.series_count += 1
        self.deferred.add(series)
        never_sent.review(rules, self.series.by_sensor[series.key[:2]])
        self._retire(series)
        return True

    def _name(self, series: Series, sensor: Sensor) -> None:
        per_client = self.rules_of(sensor.sender.topic).per_client
        if series.sensor and series.sensor.is_named:  # the operator may have removed that name
            series.display_name = ""
        series.belong_to(sensor, per_client=per_client, has_other_clients=bool(self.series.other_clients(sensor)))
        self._call(series)

    def _call(self, series: Series) -> None:
        if series.sensor and (name := self.series.sensors.display_name_of(series.sensor)) is not None:
            series.call(name, with_source=True)

    def _retire(self, series: Series) -> None:
        if retirements := self._shared.retirements.get(self.name):
            subject = series.subject()
            if times_ms := [one.time_ms for one in retirements if one.covers(subject)]:
                self._drop(series, _RETIRED)
                series.retire(max(times_ms))
                self._note_guard(series)

    def _note_guard(self, series: Series) -> None:
        """Call this when a series leaves. If it was one of two guards, the other one now decides alarms."""
        if series.plan.guards:
            self.deferred.note_change()
            self._shared.rescheduled.add(self.name)

    def _drop(self, series: Series, reason: str) -> None:
        for episode in series.all_episodes():
            self._shared.dropped[episode.id] = reason

    def _forget(self, series: Series) -> None:
        self.series.remove(series)
        self.deferred.remove(series)
        self._note_guard(series)
        self._shared.with_episodes.pop(series, None)
        series.wake_ms = inf
        self._shared.series_count -= 1
        self._shared.full_sites.discard(self.name)

    def _set_timer(self, series: Series) -> None:
        first_ms = self.timers[0][0] if self.timers else inf
        self._push_timer(series)
        if series.wake_ms < first_ms or series.has_new_steps:
            series.has_new_steps = False
            self.deferred.note_change()
            self._shared.rescheduled.add(self.name)

    def _push_timer(self, series: Series) -> None:
        if series.episodes or series.gap:
            self._shared.with_episodes[series] = None
        else:
            self._shared.with_episodes.pop(series, None)
        wake_ms = min([series.needed_ms + self._shared.forget_ms, *series.due_times_ms(self.uptime)])
        if wake_ms < series.wake_ms:
            series.wake_ms = wake_ms
            heapq.heappush(self.timers, (wake_ms, id(series), series))
            if len(self.timers) > 4 * len(self.series):  # most have been replaced by earlier ones
                self.timers = sorted({timer for timer in self.timers if timer[0] == timer[2].wake_ms})

    def _pop_timers(self, time_ms: int) -> Iterator[Series]:
        while self.timers and self.timers[0][0] <= time_ms:
            wake_ms, _, series = heapq.heappop(self.timers)
            if wake_ms == series.wake_ms:
                series.wake_ms = inf
                yield series


def _fits(series: Series, rules: RuleSet) -> bool:
    """Give a saved series today's `per_client`, which may have changed. Return whether it can continue."""
    if series.sender is None:
        return rules.per_client in (None, bool(series.client))
    if rules.rules and not series.device:
        series.sender = series.sender._replace(is_own=rules.per_client)
    return True


def _note_loose_unit(watched: Collection[Series], found: PayloadValues) -> None:
    unit = next((unit for unit, _ in loose_units_of(found).values() if is_unit(unit)), "")
    for series in watched:
        series.loose_unit = unit


def _is_covered(series: Series) -> bool:
    """Whether a rule needs the series, or waits for a field of its sensor."""
    return series.plan.is_used or any(one.sent is not None for one in (series.memory or {}).values())


def _is_dead_probe(series: Series, fields: Collection[Series]) -> bool:
    """A message brings a retired sensor back only with a usable value, unless no rule is about its values."""
    return not series.name and (len(fields) > 1 or not series.plan.rules) and all(one.retired_ms for one in fields)
