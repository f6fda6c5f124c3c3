"""Leads each event's values to their series, and each site's progress to its timers. It does no I/O."""

from __future__ import annotations

import heapq
import re
from collections.abc import Iterable, Iterator, Mapping, Sequence
from dataclasses import dataclass, field
from math import inf
from typing import Final

from tidegate import Event
from tidegate.values import Value, read_values
from tidegate_admin.sites.labels import Labels
from tidegate_alarms.rules import Rule
from tidegate_alarms.series import Change, Plan, Series
from tidegate_alarms.topic_index import TopicIndex
from tidegate_alarms.uptime import Uptime

_BIRTH: Final = re.compile(r"^(spBv1\.0/[^/]+/[ND])BIRTH/")
_CACHED_MAX: Final = 100_000
_NAMES_CHARS_MAX: Final = 2048
_CLIENTS_KEPT: Final = 8
_EXAMPLES_MAX: Final = 8


@dataclass(slots=True)
class Clients:
    """Tells a topic that several sensors share from one whose sensor has a new client id at each connection."""

    seen: list[str] = field(default_factory=list)
    """The first and the latest client ids."""
    returned: str | None = None
    take_turns: bool = False

    def note(self, client: str) -> None:
        """Take a client id other than the last. One that returns proves little: a technician may have sent a test."""
        if client in self.seen:
            self.take_turns = self.returned not in (None, client)
            self.returned = client
        self.seen = [*self.seen[:_CLIENTS_KEPT], *self.seen[_CLIENTS_KEPT:][-_CLIENTS_KEPT:], client]


class _RuleSet(dict[str, Plan]):
    """The rules of some topics, and the plan for each name that their payloads have had."""

    def __init__(self, rules: tuple[Rule, ...]) -> None:
        self.rules = rules
        self.per_client = max((rule.per_client for rule in rules if rule.per_client is not None), default=None)
        self.watches_messages = bool(self[""].rules)

    def __missing__(self, name: str) -> Plan:
        if len(self) > _CACHED_MAX:
            self.clear()
        plan = self[name] = Plan.of(tuple(rule for rule in self.rules if rule.has_field(name)))
        return plan


@dataclass(slots=True)
class _Topic:
    name: str
    rules: _RuleSet
    clients: Clients = field(default_factory=Clients)
    series: dict[tuple[str, str, str, str], Series] = field(default_factory=dict)
    """By client, device, source and name."""

    def is_per_client(self) -> bool:
        return self.clients.take_turns if self.rules.per_client is None else self.rules.per_client


@dataclass(slots=True)
class _Site:
    name: str
    rules: int
    """A bit for each rule that applies here."""
    uptime: Uptime = field(default_factory=Uptime)
    complete_ms: int = 0
    series_count: int = 0
    topics: dict[str, _Topic] = field(default_factory=dict)
    timers: list[tuple[int, int, Series]] = field(default_factory=list)
    """A heap. A timer may be too early, and is then set again, so that most events need not touch it."""


@dataclass(slots=True)
class SiteState:
    """What is saved of a site."""

    uptime: Uptime
    clients: dict[str, Clients]
    series: list[Series]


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
        self._rule_sets: dict[int, _RuleSet] = {}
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
            if topic := site.topics.get(event.topic) or self._topic(site, event.topic):
                position, is_will = (received_ms, event.sequence or 0), event.is_will
                for series, values in self._values_by_series(site, topic, event, is_will=is_will).items():
                    if (changes := series.take(values, position, heard_ms, is_will=is_will)) is not None:
                        self.changes += changes
                        self._set_timer(site, series)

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
            self.series_count -= site.series_count
            self.full_sites.discard(name)

    def state(self) -> dict[str, SiteState]:
        """Return what `load` takes. It is not a copy."""
        return {name: _state_of(site) for name, site in self._sites.items() if site.topics}

    def load(self, states: Mapping[str, SiteState]) -> None:
        """Add the series that are not here yet, and apply today's rules to their last values."""
        for name, state in states.items():
            site = self._site(name)
            site.uptime = site.uptime if site.topics else state.uptime
            for series in state.series:
                topic = self._topic(site, series.topic)
                if topic is not None and not topic.series:
                    topic.clients = state.clients[series.topic]
                if topic is None or topic.is_per_client() != bool(series.client):
                    continue
                if _key(series) not in topic.series and self._add(site, topic, series):
                    self.changes += series.resume()
                    self._set_timer(site, series)

    def series(self) -> Iterator[Series]:
        """All series."""
        return (one for site in self._sites.values() for topic in site.topics.values() for one in topic.series.values())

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
        return self._sites[name]

    def _topic(self, site: _Site, name: str) -> _Topic | None:
        """A topic is kept only once it has a series. A Sparkplug B birth has the same metrics as the data after it."""
        name = _BIRTH.sub(r"\1DATA/", name)
        if not (bits := self._included.find(name) & site.rules & ~self._excluded.find(name)):
            return None
        if bits not in self._rule_sets:
            self._rule_sets[bits] = _RuleSet(tuple(rule for index, rule in enumerate(self._rules) if bits >> index & 1))
        return site.topics.get(name) or _Topic(name, self._rule_sets[bits])

    def _values_by_series(
        self, site: _Site, topic: _Topic, event: Event, *, is_will: bool
    ) -> dict[Series, list[Value]]:
        found, rules, clients, client = read_values(event), topic.rules, topic.clients, event.client_id
        device = "" if client == event.device else event.device
        if rules.per_client is None and not (clients.take_turns or (clients.seen and clients.seen[-1] == client)):
            _note_client(topic, client)
        if not topic.is_per_client():
            client = ""
        if rules.watches_messages and not is_will:
            found.values.append(Value("", 0.0, event.receive_time_ms or 0, "good", 0))
        grouped: dict[Series, list[Value]] = {}
        for value in found.values:
            if rules[value.name].rules and value.quality == "good" and value.raw is not None:
                key = client, value.device or device, found.source if value.name else "", value.name
                series = topic.series.get(key) or self._add(site, topic, Series(site.name, topic.name, *key))
                if series is not None:
                    grouped.setdefault(series, []).append(value)
        return grouped

    def _add(self, site: _Site, topic: _Topic, series: Series) -> Series | None:
        series.plan, series.wake_ms = topic.rules[series.name], inf
        if not series.plan.rules:
            return None
        is_full = max(self.series_count, 2 * site.series_count) >= self._series_max
        if is_full or len("".join([topic.name, *_key(series)])) > _NAMES_CHARS_MAX:
            self.full_sites.add(site.name)
            return None
        site.topics[topic.name], topic.series[_key(series)] = topic, series
        site.series_count += 1
        self.series_count += 1
        return series

    def _forget(self, site: _Site, series: Series) -> None:
        del site.topics[series.topic].series[_key(series)]
        if not site.topics[series.topic].series:
            del site.topics[series.topic]
        site.series_count -= 1
        self.series_count -= 1
        self.full_sites.discard(site.name)

    def _set_timer(self, site: _Site, series: Series) -> None:
        wake_ms = min([series.heard_ms + self._forget_ms, *series.due_times_ms(site.uptime)])
        if wake_ms < series.wake_ms:
            series.wake_ms = wake_ms
            heapq.heappush(site.timers, (wake_ms, id(series), series))
            if len(site.timers) > 4 * site.series_count:  # most have been replaced by earlier ones
                site.timers = sorted({timer for timer in site.timers if timer[0] == timer[2].wake_ms})


def _pop_timers(site: _Site, time_ms: int) -> Iterator[Series]:
    while site.timers and site.timers[0][0] <= time_ms:
        wake_ms, _, series = heapq.heappop(site.timers)
        if wake_ms == series.wake_ms:
            series.wake_ms = inf
            yield series


def _key(series: Series) -> tuple[str, str, str, str]:
    return series.client, series.device, series.source, series.name


def _note_client(topic: _Topic, client: str) -> None:
    """Once clients take turns, the series so far belong to the one that has published last."""
    topic.clients.note(client)
    if topic.clients.take_turns:
        for series in topic.series.values():
            series.client = topic.clients.seen[-2]
        topic.series = {_key(series): series for series in topic.series.values()}


def _state_of(site: _Site) -> SiteState:
    clients = {name: topic.clients for name, topic in site.topics.items()}
    return SiteState(site.uptime, clients, [one for topic in site.topics.values() for one in topic.series.values()])
