"""Applies the rules to the events and the progress of all sites. It does no I/O."""

from collections.abc import Iterable, Iterator, Mapping, Sequence
from itertools import chain
from math import inf

from tidegate import Event
from tidegate_admin.fleet.sites.labels import Labels
from tidegate_alarms.buffers import finish
from tidegate_alarms.clocks import by_bridge_clock
from tidegate_alarms.mutes import Retirement
from tidegate_alarms.rule_set import RuleIndex
from tidegate_alarms.rules import Rule
from tidegate_alarms.series import Series
from tidegate_alarms.site_series import data_topic
from tidegate_alarms.site_watch import Shared, SiteState, SiteWatch
from tidegate_values.event import has_optional_headers, origin_and_position
from tidegate_values.mapping_fields import ALWAYS_MS
from tidegate_values.mappings import TopicMappings
from tidegate_values.payloads import PayloadValues, Value, read_values
from tidegate_values.quality import with_doubts
from tidegate_values.sensors import Doubt
from tidegate_values.sensors.sender import runs_of


class Engine(Shared):
    """All series. The caller takes the raises and clears from `changes`."""

    def __init__(
        self, rules: Sequence[Rule], *, forget_after_ms: int, series_max: int, status_after_ms: int = 300_000
    ) -> None:
        longest_ms = max((max(one.silent_ms, one.lasts_ms, one.within_ms) for one in rules), default=0)
        super().__init__(RuleIndex(rules, status_after_ms), forget_after_ms + longest_ms, series_max)
        self.rules, self.by_name = rules, {rule.name: rule for rule in rules}
        self.needs_replay = False
        """Whether new labels have given a site rules that have not seen its earlier events."""
        quiet_ms = (one.lasts_ms if one.unchanged_for else one.silent_ms for one in rules)
        self._pause_ms_min = min((ms / 4 for ms in quiet_ms if ms), default=inf)
        self._sites: dict[str, SiteWatch] = {}
        self._labels: Mapping[str, Labels] = {}
        self._mappings: TopicMappings | None = None

    def take(self, events: Iterable[Event], now_ms: int) -> None:
        """Apply events. Records that no edge has written have no site, and are left out."""
        site, header = None, None
        for given in events:
            event, is_will, is_resent = given, False, False
            if has_optional_headers(event):
                if event.retained and not event.payload:
                    continue  # somebody has deleted a retained message
                event, is_will, is_resent = by_bridge_clock(event), event.is_will, event.is_resent
            origin, position = origin_and_position(event)
            if origin[0] != header:  # a batch has one site's events
                header, site = origin[0], self._site(event.edge) if event.edge else None
            if site is None or (position is None and event.receive_time_ms is None):
                continue
            arrival, uptime = site.arrival, site.uptime
            arrival.position = position = position or (event.receive_time_ms or 0, 0)
            arrival.is_will, arrival.now_ms, arrival.alive_ms = is_will, now_ms, uptime.alive_ms
            site.is_resent = is_resent
            if uptime.alive_ms < position[0] <= now_ms:
                uptime.note_alive(position[0], self._pause_ms_min)
            if event.mappings is not self._mappings:
                self.use(event.mappings)
            rules = site.topics.get(event.topic)
            if rules is None and not (rules := site.rules_of(data_topic(event.topic))).rules:
                continue
            found = read_values(event)
            whole = PayloadValues(with_doubts(found)) if found.problems else found
            if found.is_mapped:
                for (device, since_ms), own in _by_sensor(event, whole.values):
                    site.route(rules, (event, found, device, since_ms), origin, PayloadValues(own))
            else:
                site.route(rules, (event, found, None, ALWAYS_MS), origin, whole)

    def use(self, mappings: TopicMappings | None) -> None:
        """Take the gateway's mappings. A sensor that has got a name keeps its alarms, also if it sends no more."""
        before, self._mappings = self._mappings, mappings
        for site in self._sites.values() if before != mappings else ():
            site.use(mappings)

    def advance(self, name: str, complete_ms: int) -> None:
        """Take a site's progress: `take` has had every event that the site received before this time."""
        site = self._site(name)
        site.uptime.note_alive(complete_ms, self._pause_ms_min)
        site.advance(complete_ms)
        site.uptime.trim(complete_ms)

    def awaits(self, name: str, time_ms: int) -> bool:
        """Whether the site's progress up to this time would raise or clear an alarm."""
        return self.due_ms(name, time_ms) <= time_ms

    def due_ms(self, name: str, time_ms: int) -> float:
        """Return a time before which the site's progress decides nothing. It is after `time_ms` unless one is due."""
        return self._sites[name].due_ms(time_ms) if name in self._sites else inf

    def note_running(self, name: str, started_ms: int, until_ms: int) -> None:
        """Take a period through which a site's edge has run, whether or not it has sent anything."""
        self._site(name).uptime.note_running(started_ms, until_ms)

    def note_start(self, name: str, started_ms: int) -> None:
        """Take the time at which a site's edge has started."""
        self._site(name).uptime.note_start(started_ms)

    def relabel(self, labels: Mapping[str, Labels]) -> None:
        """Take the labels of all sites."""
        before, self._labels = self._labels, dict(labels)
        for name in [name for name in self._sites if before.get(name) != labels.get(name)]:
            site, rules = self._sites[name], self.index.of_site(name, labels.get(name, {}))
            if rules != site.rules:
                self.needs_replay |= bool(rules & ~site.rules)
                site.use_rules(rules)

    def choice_by_labels(self) -> list[tuple[str, list[str]]]:
        """Return the sites whose labels give them rules, with the names of those rules."""
        rules = [rule for rule in self.rules if rule.labels]
        chosen = ((name, [one.name for one in rules if one.has_site(name, own)]) for name, own in self._labels.items())
        return sorted(one for one in chosen if one[1])

    def retire(self, retirements: Iterable[Retirement]) -> None:
        """Take all retirements."""
        before, self.retirements = self.retirements, {}
        for one in retirements:
            self.retirements.setdefault(one.site, []).append(one)
        for name, own in self.retirements.items():
            if name in self._sites and own != before.get(name):
                self._sites[name].apply_retirements()

    def remove(self, name: str) -> None:
        """Forget a site."""
        if site := self._sites.pop(name, None):
            self.series_count -= len(site.series)
            self.full_sites.discard(name)
            for series in site.series:
                self.with_episodes.pop(series, None)

    def state(self) -> dict[str, SiteState]:
        """Return what `load` takes. It is not a copy."""
        return {name: site.state() for name, site in self._sites.items() if site.series}

    def load(self, states: Mapping[str, SiteState]) -> None:
        """Add the series of a snapshot or of a replay, and apply today's rules to their last values."""
        for name, state in states.items():
            self._site(name).load(state)

    def series(self) -> Iterator[Series]:
        """All series."""
        return chain.from_iterable(site.series for site in self._sites.values())

    def troubled(self) -> Iterator[Series]:
        """The series that have an episode."""
        return iter(self.with_episodes)

    def sites(self) -> Mapping[str, SiteWatch]:
        """Return the sites by name, for outcomes.py to read."""
        return self._sites

    def conclude(self) -> None:
        """End a replay whose alarms are not wanted: what is over must not be raised by the sites' next progress."""
        for site in self._sites.values():
            site.settle(site.uptime.alive_ms)
            for series in site.series:
                series.silences = ()

    def finish_uploads(self) -> None:
        """End a trial: judge the buffers whose further samples a running service would wait for."""
        for site in self._sites.values():
            for series in site.series:
                self.changes += finish(series, site.deferred, site.uptime, site.arrival.complete_ms)
            site.settle(site.arrival.complete_ms)

    def doubts(self, *, recent_only: bool) -> Iterator[tuple[str, str, Doubt]]:
        """Yield the site and topic of each doubt about the sensors that the rules cover."""
        for site in self._sites.values():
            found = site.series.sensors.doubts(site.uptime.alive_ms if recent_only else None)
            yield from (one for one in found if site.rules_of(one[1]).rules)

    def rules_at(self, name: str = "") -> tuple[str, ...]:
        """Return the names of a site's rules, or of all rules."""
        return _names(self.index.chosen(self._site(name).rules) if name else self.rules)

    def rules_of(self, name: str, topic: str) -> tuple[str, ...]:
        """Return the names of the rules for a site's topic."""
        return _names(self._site(name).rules_of(topic).rules)

    def _site(self, name: str) -> SiteWatch:
        if name not in self._sites:
            self._sites[name] = SiteWatch(self, name, self.index.of_site(name, self._labels.get(name, {})))
            self._sites[name].use(self._mappings)
        return self._sites[name]


def _names(rules: Iterable[Rule]) -> tuple[str, ...]:
    """A guard has the name of its rule."""
    return tuple(dict.fromkeys(rule.name for rule in rules))


def _by_sensor(event: Event, values: Sequence[Value]) -> Iterable[tuple[tuple[str | None, int], list[Value]]]:
    """A series takes an event only once, so it must get all of its values together."""
    by_sensor: dict[tuple[str | None, int], list[Value]] = {}
    for device, since_ms, run in runs_of(event, values):
        by_sensor.setdefault((device, since_ms), []).extend(run)
    return by_sensor.items()
