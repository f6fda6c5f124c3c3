"""Lists the destinations, and judges what they got by the manual's promises, with no code of the service."""

import re
from fnmatch import fnmatchcase

from tests.alarms.year import depot
from tests.alarms.year.world import during

FREEZERS = ["warm", "thawing", "silent"]
RECIPIENTS = {
    "office": {"rules": [*FREEZERS, "leak", "burst"]},
    "often down": {"rules": [*FREEZERS, "overflow"]},
    "small messages": {"rules": FREEZERS},
    "full mailbox": {"rules": FREEZERS},
    "north": {"labels": {"region": "north"}, "rules": [*FREEZERS, "status"]},
    "manager": {"sites": ["shop-1"]},
    "technician": {"rules": ["warm"]},
    "plumber": {"sites": ["shop-2", "shop-3"], "rules": ["overflow", "dry*"]},
    "depot": {"labels": {"region": "west"}, "rules": [*depot.RULES]},
}
"""Nobody asks for most of the equipment's alarms, and only the north and one shop have a destination for `status`."""
OTHER_SETTINGS = (
    {"operators": {"rules": ["status"]}, "shop-2": {"sites": ["shop-2"]}, "technician": {"rules": ["warm", "leak"]}},
    {"shop-0": {"sites": ["shop-0"], "rules": ["leak"]}, "south": {"labels": {"region": "south"}, "rules": ["status"]}},
)
"""The same alarms are routed under these too, and are not sent."""
ROUTES = ("sent as asked", "sent to the rules' destinations", "fallback to status", "fallback to all", "sent to nobody")


def has_site(wishes, site, labels):
    return site in wishes.get("sites", [site]) and wishes.get("labels", {}).items() <= labels[site].items()


def asks_for(wishes, *rules):
    return any(fnmatchcase(rule, pattern) for rule in rules for pattern in wishes.get("rules", ["*"]))


def audience(destinations, alarm, labels):
    """Return one of `ROUTES`, and the names of those whom "Who gets an alarm" names."""
    unlimited = {name for name, one in destinations.items() if not one.keys() & {"sites", "labels"}}
    allowed = {name for name, one in destinations.items() if not alarm.site or has_site(one, alarm.site, labels)}
    if alarm.sites and not alarm.site:  # The manual says so for a summary of several sites, and not for one of one.
        allowed = unlimited

    def asking(*rules):
        names = {name for name in allowed if asks_for(destinations[name], *rules)}
        return names if alarm.site else names & unlimited or names

    of_rules = asking(*alarm.unapplied_rules)
    choices = asking(alarm.rule) | (of_rules if alarm.topic else set()), of_rules, asking("status"), unlimited
    return next(((route, names) for route, names in zip(ROUTES, choices, strict=False) if names), (ROUTES[-1], set()))


def wrong_routes(oracle, destinations, found):
    """Yield each alarm whose destinations are wrong. `found` has their names by the alarm's id."""
    for alarm in oracle.raises:
        route, names = audience(destinations, alarm, oracle.world.ticks[0].labels)
        oracle.counts[route] += 1
        if found[alarm.id] != names:
            yield alarm.site, alarm.rule, alarm.field, "goes to", found[alarm.id], "and not to", names


def wrong_messages(oracle, inboxes):
    """Yield each record that a recipient got too late, or should not have got. An inbox has the first arrivals."""
    labels = oracle.world.ticks[0].labels
    for alarm in oracle.raises:
        route, names = audience(RECIPIENTS, alarm, labels)
        span, mutes = oracle.span(alarm), oracle.world.mutes.get(alarm.site, [])
        mutes = [one for one in mutes if one.kind in ("", alarm.topic)]
        oracle.counts[route] += 1
        for name, inbox in inboxes.items():
            arrivals = [inbox.get((alarm.id, state)) for state in ("raised", "cleared")]
            found = [one and oracle.tick(one[0]) for one in arrivals]
            if found not in (due := list(_due(oracle, name, span, mutes)) if name in names else [[None, None]]):
                yield name, alarm.site, alarm.rule, alarm.field, span, "arrived at", found, "and was due at", due
        if not any((alarm.id, "raised") in inbox for inbox in inboxes.values()):
            mute = during(mutes, span.raised)
            if not (mute and _end_of(oracle, span) < mute.end):
                yield alarm.site, alarm.rule, span, "reached nobody"
    for name, inbox in inboxes.items():
        for _, record in inbox.values():
            named = set(re.findall(r"shop-\d+", record.model_dump_json()))
            if others := {site for site in named if not has_site(RECIPIENTS[name], site, labels)}:
                yield name, record.field, "names other sites", others


def _end_of(oracle, span):
    return min([span.ended, *oracle.times[span.ticks.stop : span.ticks.stop + 1]])


def _due(oracle, name, span, mutes):
    """Yield the first ticks at which the raise and the clear can reach a recipient.

    An alarm that turns out to have ended within its mute is dropped, unless a failed attempt may have delivered it.
    """
    refusals, times, may_be_tried = oracle.world.refusals.get(name, []), oracle.times, False
    if mute := during(mutes, span.raised):
        oracle.counts["muted"] += 1
    for first in range(span.ticks.start, len(times)):
        time, is_over = times[first], first >= span.ticks.stop
        if is_over and mute and _end_of(oracle, span) < mute.end:
            yield [None, None]
            if not may_be_tried:
                return
        is_due = is_over or not during(mutes, time)
        may_be_tried |= is_due
        if is_due and not during(refusals, time):
            oracle.counts["sent after a mute"] += bool(mute)
            later = range(max(first, span.ticks.stop), len(times))
            yield [first, next((one for one in later if not during(refusals, times[one])), None)]
            return
    yield [None, None]
