"""Leads each event's values to their series, and each site's progress to its timers. It does no I/O."""

from __future__ import annotations

import heapq
from collections.abc import Iterable, Iterator, Mapping, Sequence
from dataclasses import dataclass, field
from math import inf
from typing import Any, Final

from tidegate import Event
from tidegate.mappings import TopicMappings
from tidegate.sensors import Doubt, Sensor
from tidegate.sensors.sender import Sender
from tidegate.sensors.tracker import Memory
from tidegate.values import PayloadValues, Value, read_values
from tidegate.values.collector import new
from tidegate_admin.sites.labels import Labels
from tidegate_alarms.rule_set import RuleSet
from tidegate_alarms.rules import Rule
from tidegate_alarms.series import CLIENT_SEPARATOR, Change, Series
from tidegate_alarms.site_series import SiteSeries, data_topic
from tidegate_alarms.topic_index import TopicIndex
from tidegate_alarms.uptime import Uptime

_NAMES_CHARS_MAX: Final = 2048
_EXAMPLES_MAX: Final = 8


@dataclass(slots=True)
class _Site:
    name: str
    rules: int
    """A bit for each rule that applies here."""
    uptime: Uptime = field(default_factory=Uptime)
    complete_ms: int = 0
    series: SiteSeries = field(default_factory=SiteSeries)
    topics: dict[str, RuleSet] = field(default_factory=dict)
    """A cache for the topics that have series."""
    timers: list[tuple[int, int, Series]] = field(default_factory=list)
    """A heap. A timer may be too early, and is then set again, so that most events need not touch it."""


@dataclass(slots=True)
class SiteState:
    """What is saved of a site."""

    uptime: Uptime
    clients: dict[str, dict[str, Any]]
    """Whether the clients of each topic take turns. It is only written, for a standby of version 0.4.0."""
    series: list[Series]
    sensors: Memory = field(default_factory=Memory)


class Engine:
    """All series. The caller takes the raises and clears from `changes`."""

    def __init__(self, rules: Sequence[Rule], *, forget_after_ms: int, series_max: int) -> None:
        self.changes: list[Change] = []
        self.series_count = 0
        self.full_sites: set[str] = set()
        """These have sensors that are not watched, because of `series_max` or an absurdly long name."""
        self._rules, self._series_max = rules, series_max
        self._forget_ms = forget_after_ms + max((max(one.silent_ms, one.lasts_ms) for one in rules), default=0)
        self._pause_ms_min = min((one.silent_ms / 4 for one in rules if one.silent_ms), default=inf)
        self._sites: dict[str, _Site] = {}
        self._labels: Mapping[str, Labels] = {}
        self._rule_sets: dict[int, RuleSet] = {}
        self._mappings: TopicMappings | None = None
        self._included, self._excluded = TopicIndex(), TopicIndex()
        for index, rule in enumerate(rules):
            self._included.add(rule.topic, index)
            for topic_filter in rule.exclude:
                self._excluded.add(topic_filter, index)

    def take(self, events: Iterable[Event], now_ms: int) -> None:
        """Apply events. Records that no edge has written have no site, and are left out."""
        for event in events:
            edge, received_ms = event.edge, event.receive_time_ms
            if received_ms is None or not edge:
                continue
            site = self._sites.get(edge) or self._site(edge)
            # A time before the site's progress is from a clock that was not set.
            heard_ms = received_ms if received_ms > site.complete_ms else site.complete_ms
            site.uptime.note_alive(heard_ms if heard_ms < now_ms else now_ms, self._pause_ms_min)
            if event.mappings is not self._mappings:
                self.use(event.mappings)
            if rules := site.topics.get(event.topic) or self._rules_of(site, data_topic(event.topic)):
                position, is_will = (received_ms, event.sequence or 0), event.is_will
                for series, values in self._values_by_series(site, rules, event, received_ms, is_will=is_will).items():
                    if (changes := series.take(values, position, heard_ms, is_will=is_will)) is not None:
                        self.changes += changes
                        self._set_timer(site, series)

    def use(self, mappings: TopicMappings | None) -> None:
        """Take the gateway's mappings. A sensor that has got a name keeps its alarms, also if it sends no more."""
        before, self._mappings = self._mappings, mappings
        for site in self._sites.values() if before != mappings else ():
            site.series.sensors.use(mappings)
            self._follow(site, site.series.moved())

    def advance(self, name: str, complete_ms: int) -> None:
        """Take a site's progress: `take` has had every event that the site received before this time."""
        site = self._site(name)
        site.complete_ms = complete_ms
        site.uptime.note_alive(complete_ms, self._pause_ms_min)
        for series in _pop_timers(site, complete_ms):
            self.changes += series.advance(complete_ms, site.uptime)
            if complete_ms < series.heard_ms + self._forget_ms:
                self._set_timer(site, series)
            else:
                self._forget(site, series)

    def awaits(self, name: str, time_ms: int) -> bool:
        """Whether the site's progress up to this time would raise or clear an alarm."""
        site = self._site(name)
        for series in _pop_timers(site, time_ms):
            self._set_timer(site, series)
            if series.wake_ms <= time_ms:
                return True
        return False

    def note_start(self, name: str, started_ms: int) -> None:
        """Take the time at which a site's edge has started."""
        self._site(name).uptime.note_start(started_ms)

    def relabel(self, labels: Mapping[str, Labels]) -> None:
        """Take the labels of all sites."""
        before, self._labels = self._labels, dict(labels)
        for name in [name for name in self._sites if before.get(name) != labels.get(name)]:
            state = _state_of(self._sites[name])
            self.remove(name)
            self.load({name: state})

    def remove(self, name: str) -> None:
        """Forget a site."""
        if site := self._sites.pop(name, None):
            self.series_count -= len(site.series.by_key)
            self.full_sites.discard(name)

    def state(self) -> dict[str, SiteState]:
        """Return what `load` takes. It is not a copy."""
        return {name: _state_of(site) for name, site in self._sites.items() if site.series.by_key}

    def load(self, states: Mapping[str, SiteState]) -> None:
        """Add the series that are not here yet, and apply today's rules to their last values."""
        for name, state in states.items():
            site = self._site(name)
            site.uptime = site.uptime if site.series.by_key else state.uptime
            site.series.sensors.recall(state.sensors)
            unclaimed = set(site.series.unclaimed)
            for series in state.series:
                rules = self._rules_of(site, series.topic)
                if rules is None or not _fits(series, rules):
                    continue
                if series.sender and series.topic in unclaimed and series.topic in site.series.unclaimed:
                    self._follow(site, site.series.claim(series.sender))
                if site.series.key_of(series) not in site.series.by_key and self._add(site, series):
                    self.changes += series.resume()
                    self._set_timer(site, series)

    def series(self) -> Iterator[Series]:
        """All series."""
        return (one for site in self._sites.values() for one in site.series.by_key.values())

    def watched(self, name: str) -> tuple[list[str], list[str]]:
        """Return the names of a site's sensors, and those of their rules."""
        series = self._sites[name].series.by_key.values() if name in self._sites else ()
        rules = {rule.name for one in series for rule in one.plan.rules}
        return sorted({one.subject().sensor for one in series}), sorted(rules)

    def doubts(self, *, recent_only: bool) -> Iterator[tuple[str, str, Doubt]]:
        """Yield the site and topic of each doubt about the sensors that the rules cover."""
        for site in self._sites.values():
            yield from site.series.sensors.doubts(site.complete_ms if recent_only else None)

    def unmatched(self) -> dict[str, str]:
        """Return why each rule that has nothing to judge has nothing, by the rule's name."""
        plans = {(id(one.plan), one.number is not None): one.plan for one in self.series()}
        named = {rule.name for plan in plans.values() for rule in plan.rules}
        numeric = {rule.name for (_, has_number), plan in plans.items() if has_number for rule in plan.rules}
        reasons = {}
        for index, rule in enumerate(self._rules):
            sets = [one for bits, one in self._rule_sets.items() if bits >> index & 1]
            if rule.name in named:
                if rule.name not in numeric and rule.state is None and not rule.silent_ms:
                    reasons[rule.name] = f"its field {rule.field_pattern} holds no number"
            elif sets:
                names = sorted({repr(name[:60]) for one in sets for name in one if name})[:_EXAMPLES_MAX]
                found = f"they have {', '.join(names)}" if names else "`tidegate mapping try` shows how they are read"
                reasons[rule.name] = f"no event on {rule.topic} has a good value named {rule.field_pattern}; {found}"
            elif self._sites and not any(site.rules >> index & 1 for site in self._sites.values()):
                reasons[rule.name] = "no site fits its sites and labels"
            else:
                hint = "; a topic filter's wildcards are + and #" if "*" in rule.topic else ""
                reasons[rule.name] = f"no event has had a topic that matches {rule.topic}{hint}"
        return reasons

    def _site(self, name: str) -> _Site:
        if name not in self._sites:
            labels = self._labels.get(name, {})
            rules = sum(1 << index for index, rule in enumerate(self._rules) if rule.has_site(name, labels))
            self._sites[name] = _Site(name, rules)
            self._sites[name].series.sensors.use(self._mappings)
        return self._sites[name]

    def _rules_of(self, site: _Site, topic: str) -> RuleSet | None:
        if not (bits := self._included.find(topic) & site.rules & ~self._excluded.find(topic)):
            return None
        if bits not in self._rule_sets:
            self._rule_sets[bits] = RuleSet(tuple(rule for index, rule in enumerate(self._rules) if bits >> index & 1))
        return self._rule_sets[bits]

    def _values_by_series(
        self, site: _Site, rules: RuleSet, event: Event, received_ms: int, *, is_will: bool
    ) -> dict[Series, list[Value]]:
        found, held = read_values(event), site.series
        grouped: dict[Series, list[Value]] = {}
        for device, values in _by_device(found) if found.is_mapped else ((None, found.values),):
            if has_message := rules.watches_messages and not is_will:
                values.append(new(Value, ("", 0.0, received_ms, "good", 0, None, None)))
            sensor = None
            for value in values:
                name, _, _, quality, raw, _, _ = value
                if (rules[name].rules or rules.prefixes) and quality == "good" and raw is not None:
                    sensor = (
                        sensor
                        or held.sensors.recognise(event, found, device)
                        or self._identify(site, rules, event, found, device)
                    )
                    series = held.by_key.get((sensor.topic, sensor.label, name))
                    if series is None or series.sensor is not sensor:
                        series = self._meet(site, event, found, sensor, name)
                    if series is not None:
                        grouped.setdefault(series, []).append(value)
            # A message that names no sensor, such as a hub's greeting, stands for the whole topic.
            if has_message and sensor and sensor.label and (whole := held.by_key.get((sensor.topic, "", ""))):
                grouped[whole] = values[-1:]
        return grouped

    def _identify(self, site: _Site, rules: RuleSet, event: Event, found: PayloadValues, device: str | None) -> Sensor:
        sender, held = Sender.of(event, found, device), site.series
        if sender.topic not in site.topics:
            sender = sender._replace(topic=data_topic(sender.topic))
        if rules.per_client is not None and sender.is_own is None:
            sender = sender._replace(is_own=rules.per_client)
        elif rules.per_client:
            sender = sender._replace(device=sender.device + CLIENT_SEPARATOR + event.client_id)
        claimed = held.claim(sender) if sender.topic in held.unclaimed else None
        sensor = held.sensors.note(sender, event, found, device)
        if held.revision != held.sensors.revision:
            self._follow(site, held.moved(sender.topic))
        elif claimed:
            self._follow(site, claimed)
        return sensor

    def _meet(self, site: _Site, event: Event, found: PayloadValues, sensor: Sensor, name: str) -> Series | None:
        """Return the series for a value whose sender is new to it."""
        held, key, sender = site.series, (sensor.topic, sensor.label, name), sensor.sender
        series, rules = held.by_key.get(key), site.topics.get(sender.topic) or self._rules_of(site, sender.topic)
        if rules is None or (series is None and not rules.plan(name, sensor).rules):
            return None
        if series and series.is_alarming and series.sender != sender and held.sensors.may_be_other_sensor(sender):
            return None  # if it is the same sensor, its next value clears the alarm
        mapping = event.mappings.find(event.topic) if event.mappings else None
        is_declared = mapping is not None and bool(mapping.source or mapping.device or not mapping.guess)
        earlier = held.undeclared(event, sensor, name) if is_declared else []
        if series and series.topic != sender.topic and series not in earlier:  # a replacement has taken over the name
            earlier.append(series)
        for one in earlier:
            one.sender = sender
        self._follow(site, earlier)
        if key not in held.by_key:
            is_passing = (
                not (name or is_declared or sensor.is_named)
                and bool(sender.source_id)
                and held.sensors.has_neighbours(sender)
            )
            self._add(site, Series(site.name, sender.topic, "", "", "", name, sender=sender, is_passing=is_passing))
        if series := held.by_key.get(key):
            series.belong_to(sensor, per_client=rules.per_client)
            series.is_declared, series.doubt, site.topics[series.topic] = is_declared, found.doubt, rules
        return series

    def _follow(self, site: _Site, moved: Sequence[Series]) -> None:
        """Put series under their new keys. Where two turn out to be one, the newer goes on with the alarms of both."""
        for series in moved:
            self._forget(site, series)
        for one in moved:
            series = one
            if other := site.series.by_key.get(site.series.key_of(one)):
                self._forget(site, other)
                older, series = sorted([one, other], key=lambda series: series.position)
                self.changes += series.inherit(older)
            if self._add(site, series):
                self.changes += series.resume()
                self._set_timer(site, series)

    def _add(self, site: _Site, series: Series) -> bool:
        sensor = series.sender and site.series.sensors.sensor_of(series.sender)
        if (rules := self._rules_of(site, sensor.sender.topic if sensor else series.topic)) is None:
            return False
        if sensor:
            series.belong_to(sensor, per_client=rules.per_client)
        series.plan, series.wake_ms = rules.plan(series.name, sensor), inf
        if not series.plan.rules:
            return False
        is_full = max(self.series_count, 2 * len(site.series.by_key)) >= self._series_max
        names = series.topic, sensor.sender.device if sensor else "", series.source, series.name
        if is_full or sum(map(len, names)) > _NAMES_CHARS_MAX:
            self.full_sites.add(site.name)
            return False
        site.series.add(series)
        site.topics[series.topic] = rules
        self.series_count += 1
        return True

    def _forget(self, site: _Site, series: Series) -> None:
        site.series.remove(series)
        site.topics.pop(series.topic, None)
        series.wake_ms = inf
        self.series_count -= 1
        self.full_sites.discard(site.name)

    def _set_timer(self, site: _Site, series: Series) -> None:
        wake_ms = min([series.heard_ms + self._forget_ms, *series.due_times_ms(site.uptime)])
        if wake_ms < series.wake_ms:
            series.wake_ms = wake_ms
            heapq.heappush(site.timers, (wake_ms, id(series), series))
            if len(site.timers) > 4 * len(site.series.by_key):  # most have been replaced by earlier ones
                site.timers = sorted({timer for timer in site.timers if timer[0] == timer[2].wake_ms})


def _pop_timers(site: _Site, time_ms: int) -> Iterator[Series]:
    while site.timers and site.timers[0][0] <= time_ms:
        wake_ms, _, series = heapq.heappop(site.timers)
        if wake_ms == series.wake_ms:
            series.wake_ms = inf
            yield series


def _by_device(found: PayloadValues) -> Iterable[tuple[str | None, list[Value]]]:
    by_device: dict[str | None, list[Value]] = {} if found.values else {None: []}
    for value in found.values:
        by_device.setdefault(value.device, []).append(value)
    return by_device.items()


def _fits(series: Series, rules: RuleSet) -> bool:
    """Give a saved series today's `per_client`, which may have changed. Return whether it can continue."""
    if series.sender is None:
        return rules.per_client in (None, bool(series.client))
    if not series.device:
        series.sender = series.sender._replace(is_own=rules.per_client)
    return True


def _state_of(site: _Site) -> SiteState:
    series = list(site.series.by_key.values())
    clients = {one.topic: {"take_turns": True} if one.client else {} for one in series}
    site.series.sensors.keep_only(one.sender for one in series)
    return SiteState(site.uptime, clients, series, site.series.sensors.memory())
