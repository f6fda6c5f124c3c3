"""Finds the rules of a field among those of its topic."""

from __future__ import annotations

from typing import Final

from tidegate.sensors import Sensor
from tidegate.sensors.sender import prefixes_in
from tidegate_alarms.rules import Rule
from tidegate_alarms.series import Plan

_CACHED_MAX: Final = 100_000


class RuleSet(dict[str, Plan]):
    """The rules of some topics, and the plan for each name that their payloads have had."""

    def __init__(self, rules: tuple[Rule, ...]) -> None:
        self.rules = rules
        self.per_client = max((rule.per_client for rule in rules if rule.per_client is not None), default=None)
        self.watches_messages = bool(self[""].rules)
        self.prefixes = prefixes_in(rule.field_pattern for rule in rules)

    def __missing__(self, name: str) -> Plan:
        if len(self) > _CACHED_MAX:
            self.clear()
        plan = self[name] = Plan.of(tuple(rule for rule in self.rules if rule.has_field(name)))
        return plan

    def plan(self, name: str, sensor: Sensor | None) -> Plan:
        """Return the plan of one sensor's field."""
        if not (self.prefixes and name and sensor):
            return self[name]
        first = sensor._replace(sender=sensor.sender._replace(device=sensor.device, source=sensor.source))
        if not (own := sensor.chosen_by(self.prefixes) | first.chosen_by(self.prefixes)):
            return self[name]
        return Plan.of(tuple(rule for rule in self.rules if any(rule.has_field(name, one) for one in ("", *own))))
