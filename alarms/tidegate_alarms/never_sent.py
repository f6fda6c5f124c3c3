"""Finds the rules whose field a sensor has never sent. It does no I/O.

Such a rule has no series. So the series of the sensor's whole messages, whose name is empty, has a memory for it.
"""

from collections.abc import Mapping, Sequence
from typing import Final

from tidegate_alarms.gaps import has_only_changes
from tidegate_alarms.memory import RuleMemory
from tidegate_alarms.plan import TEXT_CHARS_MAX
from tidegate_alarms.rule_set import RuleSet
from tidegate_alarms.rules import Rule
from tidegate_alarms.series import Series
from tidegate_values.payloads import Value

_NAMES_MAX: Final = 8


def newly_lacking(
    rules: RuleSet, fields: Mapping[str, Series], topic: str, values: Sequence[Value], time_ms: int
) -> dict[str, RuleMemory]:
    """Return a memory for each rule that has neither a series nor a memory among a sensor's, after this message."""
    known = (fields[""].memory if "" in fields else None) or {}
    found = {}
    for rule in _without_series(rules, fields):
        if rule.name not in known:
            own = [one for one in values if rule.has_field(one.name)]
            is_idle = (
                rule.state is not None
                and rule.normal is None
                and any(one.raw is None and one.quality == "good" for one in own)
            )
            sent = tuple(one.name[:TEXT_CHARS_MAX] for one in values[:_NAMES_MAX] if one.name and one not in own)
            is_exempt = is_idle or has_only_changes(topic, values)  # a button sends `"action": null` while it is idle
            found[rule.name] = RuleMemory(time_ms, sent=None if is_exempt else sent)
    return found


def review(rules: RuleSet, fields: Mapping[str, Series]) -> None:
    """Forget that a sensor has never sent a field, if it has done so now, or if its rule no longer asks for it."""
    if (whole := fields.get("")) and whole.memory:
        lacking = {rule.name for rule in _without_series(rules, fields)}
        whole.memory = {name: one for name, one in whole.memory.items() if name in lacking} or None


def _without_series(rules: RuleSet, fields: Mapping[str, Series]) -> list[Rule]:
    applied = {rule.name for one in fields.values() for rule in one.plan.rules}
    return [rule for rule in rules.expecting if rule.name not in applied]
