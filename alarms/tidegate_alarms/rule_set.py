"""Finds the rules of a site's topic, and among them those of a field. It does no I/O."""

from collections import defaultdict
from collections.abc import Iterator, Sequence
from functools import reduce
from operator import or_
from typing import Final

from tidegate_admin.fleet.sites.labels import Labels
from tidegate_alarms.plan import Plan
from tidegate_alarms.rules import GuardRule, Rule, is_like
from tidegate_values.payloads import Value
from tidegate_values.sensors import Sensor
from tidegate_values.sensors.sender import Prefixes
from tidegate_wire.mqtt.topics import TopicTree

_CACHED_MAX: Final = 100_000


class RuleSet(dict[str, Plan]):
    """The rules and guards of some topics, and the plan for each name that their payloads have had."""

    __slots__ = (
        *("_by_start", "_lengths", "_plans", "_status_after_ms", "expecting", "per_client", "prefixes", "required"),
        *("rules", "series_min", "unwatched", "watches_messages"),
    )

    def __init__(self, rules: tuple[Rule, ...], status_after_ms: int) -> None:
        self.rules, self._status_after_ms = rules, status_after_ms
        self.per_client = max((rule.per_client for rule in rules if rule.per_client is not None), default=None)
        self.watches_messages = any(rule.has_field("") for rule in rules)
        self.prefixes = Prefixes(pattern for rule in rules for pattern in rule.field_patterns)
        self._by_start: defaultdict[str, list[tuple[str, int]]] = defaultdict(list)
        """Each field's pattern with its rule's number, by what stands before its first `*`."""
        for number, rule in enumerate(rules):
            for pattern in rule.field_patterns:
                self._by_start[pattern.partition("*")[0]].append((pattern, number))
        self._lengths = set(map(len, self._by_start))
        self._plans: dict[tuple[str, frozenset[str]], Plan] = {}
        """Those of the sensors that some rules choose, by the field's name and the sensor's prefixes."""
        self.unwatched: set[str] = set()
        """The names so far that no rule applies to."""
        required = {rule.field_patterns for rule in rules if rule.field_required}
        required = {own for own in required if len(own) == 1 and "*" not in own[0] and "/" not in own[0]}
        self.required = sorted(name for (name,) in required)
        """The fields that a sensor must have from its first message on."""
        self.expecting = tuple(rule for rule in rules if _expects_field(rule) and rule.field_patterns not in required)
        """The rules for which a sensor that has never sent the field is not judged."""
        self.series_min = len({rule.field_patterns for rule in self.expecting}) + self.watches_messages
        """A sensor with fewer series lacks the field of one of them."""

    def __missing__(self, name: str) -> Plan:
        if len(self) > _CACHED_MAX:
            self.clear()
            self.unwatched.clear()
        plan = self[name] = self._plan_of(name, [""])
        if not (plan.is_used or self.prefixes):
            self.unwatched.add(name)
        return plan

    def may_watch(self, value: Value) -> bool:
        """Whether a value can begin a series. A null does so only for a rule that needs a number."""
        plan = self[value.name]
        return plan.needs_number or bool(
            (plan.is_used or self.prefixes) and value.quality == "good" and value.raw is not None
        )

    def plan(self, name: str, sensor: Sensor | None) -> Plan:
        """Return the plan of one sensor's field."""
        if not (self.prefixes and name and sensor):
            return self[name]
        if not (own := frozenset(sensor.chosen_by(self.prefixes))):
            return self[name]
        if (name, own) not in self._plans:
            self._plans = self._plans if len(self._plans) < _CACHED_MAX else {}
            self._plans[name, own] = self._plan_of(name, ["", *own])
        return self._plans[name, own]

    def _plan_of(self, name: str, prefixes: Sequence[str]) -> Plan:
        """A pattern must spell out a sensor's prefix, so no `*` stands for one."""
        paths = [(prefix + name, length) for prefix in prefixes for length in self._lengths if length >= len(prefix)]
        numbers = {
            number
            for path, length in paths
            for pattern, number in self._by_start.get(path[:length], ())
            if is_like(path, pattern)
        }
        rules = tuple(self.rules[number] for number in sorted(numbers))
        return Plan.of(rules, self._status_after_ms, watches_messages=self.watches_messages)


def _expects_field(rule: Rule) -> bool:
    """A field with a slash may be that of one source, and then the rule covers no other."""
    is_for_all = any(pattern and "/" not in pattern for pattern in rule.field_patterns)
    return is_for_all and rule.field_required is not False and not isinstance(rule, GuardRule)


class _Filters(TopicTree[int]):
    """The rules of each topic filter, as bits. The leading slash lets `#` also match a topic such as `$SYS/load`."""

    def add(self, topic_filter: str, number: int) -> None:
        self.set(f"/{topic_filter}", (self.get(f"/{topic_filter}") or 0) | 1 << number)

    def find(self, topic: str) -> int:
        return reduce(or_, self.matching(f"/{topic}"), 0)


class RuleIndex:
    """All rules, and after them their guards. A choice among them is an integer with a bit for each."""

    def __init__(self, rules: Sequence[Rule], status_after_ms: int) -> None:
        self.rules = rules = [*rules, *(rule.guard_rule for rule in rules if rule.guard_rule)]
        self._status_after_ms = status_after_ms
        self.sets: dict[int, RuleSet] = {}
        """Those that some topic has had."""
        self._included, self._excluded = _Filters(), _Filters()
        self._by_site: defaultdict[str, list[int]] = defaultdict(list)
        """The rules' numbers by the sites that they name. Those with a pattern are under `*`."""
        for index, rule in enumerate(rules):
            for site in rule.sites:
                self._by_site[site if set(site).isdisjoint("*?[") else "*"].append(index)
            for topic_filter in rule.topics:
                self._included.add(topic_filter, index)
            for topic_filter in rule.exclude:
                self._excluded.add(topic_filter, index)

    def of_site(self, name: str, labels: Labels) -> int:
        """Return the rules that apply at a site."""
        numbers = {*self._by_site.get(name, ()), *self._by_site.get("*", ())}
        return sum(1 << index for index in numbers if self.rules[index].has_site(name, labels))

    def of_topic(self, site_rules: int, topic: str) -> RuleSet:
        """Return those of a site's rules that apply to a topic, which may be none."""
        bits = self._included.find(topic) & site_rules
        bits = bits and bits & ~self._excluded.find(topic)
        if bits not in self.sets:
            self.sets[bits] = RuleSet(tuple(self.chosen(bits)), self._status_after_ms)
        return self.sets[bits]

    def chosen(self, bits: int) -> Iterator[Rule]:
        """Yield the rules of a choice, in their order."""
        while bits:
            yield self.rules[(lowest := bits & -bits).bit_length() - 1]
            bits ^= lowest
