"""Gives an alarm the severity and the message of the rules that it is about. It does no I/O."""

from collections.abc import Mapping
from typing import Any, Final, get_args

from tidegate.alarms import Alarm, Severity
from tidegate_alarms.problems import NAMES_MAX
from tidegate_alarms.rules import Rule

LEVELS: Final[dict[Severity, int]] = {one: level for level, one in enumerate(get_args(Severity))}


def from_rules(alarm: Alarm, rules: Mapping[str, Rule]) -> dict[str, Any]:
    """Return the fields that today's rules, by name, give an alarm.

    An alarm that says that rules are not applied may hide any of their alarms, so it has their highest severity. If it
    can't list them all, it is critical. A bridge's outage stops the whole gateway, whatever the rules are.
    """
    if rule := rules.get(alarm.rule):
        return {"severity": rule.severity, "message": rule.message or ""}
    if len(alarm.unapplied_rules) == NAMES_MAX or (alarm.unapplied_rules and alarm.field.startswith("bridge:")):
        return {"severity": "critical"}
    hidden = [rules[name].severity for name in alarm.unapplied_rules if name in rules]
    return {"severity": max(hidden, key=LEVELS.__getitem__)} if hidden else {}


def rated(alarm: Alarm, rules: Mapping[str, Rule]) -> Alarm:
    """Return a record with the fields of `from_rules`."""
    return alarm.model_copy(update=from_rules(alarm, rules))
