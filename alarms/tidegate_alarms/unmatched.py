"""Explains why a rule has nothing to judge. It does no I/O."""

from __future__ import annotations

import heapq
from collections import defaultdict
from collections.abc import Collection, Iterable
from functools import reduce
from operator import or_
from typing import Final

from tidegate_alarms.rule_set import RuleIndex
from tidegate_alarms.series import Series

_EXAMPLES_MAX: Final = 8


def unmatched_rules(index: RuleIndex, site_rules: Collection[int], series: Iterable[Series]) -> dict[str, str]:
    """Return the reasons by the rules' names. `site_rules` has the rules of each site."""
    plans = {(one.plan, one.number is not None) for one in series}
    named = {rule.name for plan, _ in plans for rule in plan.rules}
    numeric = {rule.name for plan, has_number in plans if has_number for rule in plan.rules}
    with_site = {rule.name for rule in index.chosen(reduce(or_, site_rules, 0))}
    fields: dict[str, set[str]] = defaultdict(set)
    for rule_set in index.sets.values():
        if lacking := [rule.name for rule in rule_set.rules if rule.name not in named]:
            examples = [repr(name[:60]) for name in heapq.nsmallest(_EXAMPLES_MAX, filter(None, rule_set))]
            for name in lacking:
                fields[name].update(examples)
    reasons = {}
    for rule in index.rules:
        if rule.name in named:
            if rule.name not in numeric and rule.state is None and not rule.silent_ms:
                reasons[rule.name] = f"its field {rule.field_pattern} holds no number"
        elif site_rules and rule.name not in with_site:
            reasons[rule.name] = "no site fits its sites and labels"
        elif rule.name in fields:
            names = ", ".join(sorted(fields[rule.name])[:_EXAMPLES_MAX])
            found = f"they have {names}" if names else "`tidegate mapping try` shows how they are read"
            reasons[rule.name] = f"no event on {rule.topic} has a good value named {rule.field_pattern}; {found}"
        else:
            hint = "; a topic filter's wildcards are + and #" if "*" in rule.topic else ""
            reasons[rule.name] = f"no event has had a topic that matches {rule.topic}{hint}"
    return reasons
