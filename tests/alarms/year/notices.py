"""Judges by the manual whether each sensor that no rule judges was reported, with no code of the service.

Ticks are at least `status_after` apart, so a problem has lasted when two ticks in a row have seen it.
"""

from collections import defaultdict
from itertools import groupby, pairwise
from math import inf

from tests.alarms.year.destinations import RECIPIENTS, asks_for, has_site
from tests.alarms.year.freezer_life import is_usable
from tests.alarms.year.oracle import is_about_death, rules_of
from tests.alarms.year.world import DAY, START, during


def wrong_notices(oracle, open_notices):
    """Yield each notice that is missing, false or a duplicate, or that stays open. `open_notices` is by tick."""
    listed, reported = defaultdict(set), defaultdict(list)
    for tick, notices in enumerate(open_notices):
        for key in (key for one in notices for key in _named_in(one)):
            listed[key].add(tick)
    for one in (one for one in oracle.raises if not one.topic and one.unwatched_count):
        oracle.counts["notices for one site" if one.site else "notices for all sites"] += 1
        for key in _named_in(one):
            reported[key].append(oracle.tick(one.written_ms))
    for sensor in oracle.world.sensors:
        for name in rules_of(sensor):
            key = sensor.shop.name, sensor.name, name
            compare = _compare if sensor.kind == "equipment" else _compare_freezer
            faults = compare(oracle, sensor, name, listed.pop(key, set()), reported.pop(key, []))
            yield from ((*key, *fault) for fault in faults)
        if sensor.died < inf:
            yield from ((sensor.shop.name, sensor.name, fault) for fault in _wrong_death(oracle, sensor))
    yield from ((*key, "is in a notice, but fits") for key in (*listed, *reported) if key[0] in oracle.shops)
    yield from _wrong_gaps_in_routing(oracle, open_notices[oracle.tick(START + DAY)])


def _named_in(notice):
    for text in notice.unwatched_sensors:
        sensor, _, site = text.partition(" at ")
        yield site or notice.site, sensor, *notice.unapplied_rules


def _troubles(oracle, sensor, name):
    """Yield each trouble of `Moment`, with the ticks at which the service knows of it."""
    (life,), changes = oracle.lives[sensor], {}
    for (_, rule), term in oracle.terms(name, sensor):
        for trouble, run in groupby(life.moments(rule), lambda one: one.trouble):
            if (tick := oracle.known(sensor, next(run).time)) < term.stop:
                changes[max(tick, term.start)] = trouble
    gone = min(oracle.tick(life.retired), oracle.known(sensor, life.forgotten.end))
    changes = [*(one for one in sorted(changes.items()) if one[0] < gone), (gone, "")]
    starts = [next(run) for _, run in groupby(changes, lambda one: one[1])]
    for (start, trouble), (stop, _) in pairwise([*starts, (len(oracle.times), "")]):
        yield trouble, range(start, stop)


def _lasted(oracle, start, outages=()):
    """Return when the service has seen something twice. It can't see that an offline site's problem is gone."""
    ticks = oracle.world.ticks
    for number in range(start + 1, len(ticks)):
        if not (ticks[number].restarts or any(during(outages, one.time) for one in ticks[number - 1 : number + 1])):
            return number
    return len(ticks)


def _compare_freezer(oracle, sensor, _, listed, reported):
    """A freezer fits. But a rule that is put back can't judge it if no recent event has its temperature."""
    usable = [one.received for one in sensor.messages if is_usable(one)] if listed else []
    for last, following in pairwise(usable):
        if following - last > DAY:
            end = _lasted(oracle, oracle.known(sensor, following), sensor.shop.outages)
            listed -= set(range(oracle.tick(last + DAY), end))
    if listed:
        yield "fits, but is in a notice at", reported, sorted(listed)[:5]


def _compare(oracle, sensor, name, listed, reported):
    allowed = set()
    # The manual does not say whether a sensor is reported again if one trouble follows another without a pause.
    for _, group in groupby(_troubles(oracle, sensor, name), lambda one: bool(one[0])):
        runs = [(trouble, run) for trouble, run in group if trouble in ("misfit", "no field", "dead")]
        reports = [tick for tick in reported if any(tick in run for _, run in runs)]
        reported, is_due = [tick for tick in reported if tick not in reports], False
        for trouble, run in runs:
            allowed.update(range(run.start, _lasted(oracle, run.stop, sensor.shop.outages)))
            if trouble != "dead" and (needed := range(_lasted(oracle, run.start), run.stop)):
                is_due |= run.start - 1 not in listed  # its last notice may not have cleared yet
                if missing := set(needed) - listed:
                    yield "is in no notice at", sorted(missing)[:5], run
        oracle.counts["misfits that need a notice"] += is_due
        if not is_due <= len(reports) <= len(runs):
            yield "is reported at", reports, runs
    if reported or listed - allowed:
        yield "fits, but is in a notice at", reported, sorted(listed - allowed)[:5]


def _wrong_death(oracle, sensor):
    """A dead sensor is reported at the latest when it is forgotten, which closes one of its alarms with a reason."""
    (life,) = oracle.lives[sensor]
    first, last = (oracle.known(sensor, time) for time in life.forgotten[:2])
    own = [one for one in oracle.raises if (one.site, one.sensor) == (sensor.shop.name, sensor.name)]
    reports = [one for one in own if one.rule == "status" and is_about_death(one, sensor)]
    if life.is_kept:  # it has repeated its states, so its silence is reported, unless its failure already was
        oracle.counts["deaths of a guard"] += 1
        if sum(one.id not in oracle.clears for one in own) != 1:
            yield "is a dead guard without one open alarm"
        return
    closed = [one for one in own if first <= oracle.span(one).ticks.stop <= last and oracle.clears[one.id].reason]
    is_early = any(one.raised_ms < life.forgotten.start for one in closed)
    oracle.counts[f"deaths reported {'before' if is_early else 'at'} forgetting"] += 1
    if not closed:
        yield "was forgotten without a report"
    # Each of its fields may have an alarm.
    if len(reports) > len(sensor.messages[-1].reading):
        yield "was reported twice"
    if any(oracle.span(one).ticks.stop > last for one in own):
        yield "has an alarm after it was forgotten"


def _wrong_gaps_in_routing(oracle, notices):
    """After the first day, a notice names each rule and site for which no destination asks."""
    labels = oracle.world.ticks[0].labels
    expected = {
        (rule, sensor.shop.name)
        for sensor in oracle.world.sensors
        for rule in rules_of(sensor)
        if not any(asks_for(one, rule) and has_site(one, sensor.shop.name, labels) for one in RECIPIENTS.values())
    }
    oracle.counts["rules without a destination"] += len(expected)
    found = {(*one.unapplied_rules, site) for one in notices if "has no destination" in one.field for site in one.sites}
    if found != expected:
        yield "rules without a destination", found ^ expected
