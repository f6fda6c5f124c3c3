"""Judges the records by the world's truth and the manual's promises, with no code of the service.

For each sensor and rule, it works out the alarms that *must* be raised and those that *may* be. The two are the same,
to the millisecond, except where a comment here gives the reason.
"""

from bisect import bisect_left
from collections import Counter, defaultdict
from fnmatch import fnmatchcase
from itertools import groupby, pairwise
from math import inf
from typing import NamedTuple

from tests.alarms.year.conditions import EquipmentLife
from tests.alarms.year.equipment import RULES
from tests.alarms.year.freezer_life import Life, lives_of
from tests.alarms.year.world import DAY, during


class Settings(dict):
    """A version of an equipment rule, which can be a key."""

    def __hash__(self):
        return hash(repr(self))


class Span(NamedTuple):
    began: float
    raised: float
    ended: float
    ticks: range = range(0)
    """The ticks after which the alarm is open."""


def condition(name, sensor, tick):
    """Return the method of a life and the arguments that a rule means for a sensor, or None if it is not covered."""
    if sensor.kind == "equipment":
        return (EquipmentLife.failed,) if name == "status" else (EquipmentLife.judged, Settings(tick.rules[name]))
    if name == "status":
        return (Life.failed,) if condition("warm", sensor, tick) or condition("thawing", sensor, tick) else None
    rule = tick.rules.get(name)
    if not rule or sensor.topic in rule.get("exclude", ()):
        return None
    if not rule.get("labels", {}).items() <= tick.labels[sensor.shop.name].items():
        return None
    if "silent_for" in rule:
        return Life.silent, rule["silent_for"]
    return Life.too_warm, rule["above"], rule["for"], rule.get("hysteresis", 0)


def is_about_death(alarm, sensor):
    """An earlier alarm of the rule `status` is for a probe that had failed by its last message."""
    return alarm.raised_ms >= sensor.died + DAY


def rules_of(sensor):
    if sensor.kind != "equipment":
        return ["warm", "thawing", "silent"]
    return [name for name, rule in RULES.items() if fnmatchcase(sensor.topic, rule["topic"].replace("+", "*"))]


class Oracle:
    def __init__(self, world, records):
        self.world, self.counts, self.times = world, Counter(), [tick.time for tick in world.ticks]
        self.shops = {one.shop.name for one in world.sensors}
        """incidents.py judges the depot."""
        self.raises = [one for one in records if one.state == "raised"]
        self.clears = {one.id: one for one in records if one.state == "cleared"}
        self.lives = {
            one: [EquipmentLife(world, one)] if one.kind == "equipment" else list(lives_of(one))
            for one in world.sensors
        }
        self._edits = [0] + [
            number
            for number, (before, tick) in enumerate(pairwise(world.ticks), 1)
            if (before.rules, before.labels) != (tick.rules, tick.labels)
        ]

    def wrong_alarms(self):
        """Yield each alarm that is missed, false or a duplicate, or that is open or closed at the wrong time."""
        written = defaultdict(list)
        for one in (one for one in self.raises if one.topic and one.site in self.shops):
            written[one.site, one.sensor, one.rule].append(one)
            self.counts[f"alarms of {one.rule}"] += 1
        for sensor in self.world.sensors:
            lives = self.lives[sensor]
            for name in (*rules_of(sensor), "status"):
                key, expected = (sensor.shop.name, sensor.name, name), {None: ([], [])}
                raises, earlier = written.pop(key, []), []
                if name == "status":  # notices.py judges the report of a death
                    raises = [one for one in raises if not is_about_death(one, sensor)]
                actual = [self.span(one) for one in raises]
                for rule, term in self.terms(name, sensor):
                    if rule not in expected:
                        expected[rule] = self._expected(lives, *rule)
                    must, may = expected[rule]
                    if sensor.died + DAY < self.times[term.start]:  # an edited rule learns only from recent events
                        must = []
                    if rule and (name == "warm" or "for" in RULES.get(name, ())):
                        may = may + self._continued(lives, rule, term, earlier)
                    earlier = may
                    faults = [*self._compare(sensor, term, actual, must, may), *self._values(lives, rule, term, raises)]
                    yield from ((*key, term, *fault) for fault in faults)
        yield from ((*key, "no such sensor or rule") for key in written)

    def _values(self, lives, rule, term, raises):
        for one in raises if rule and rule[0] is EquipmentLife.judged else ():
            if self.known(lives[0].sensor, one.began_ms) > term.start and self.span(one).ticks.stop < term.stop:
                self.counts["alarms with checked values"] += 1
                yield from lives[0].wrong_values(rule[1], one, self.clears.get(one.id))

    def tick(self, time):
        return bisect_left(self.times, time)

    def known(self, sensor, time):
        """Return the first tick at which the service can know of a moment in a sensor's life."""
        buffer = during(sensor.buffers, time)
        return self.tick(sensor.shop.forwarded(buffer.end if buffer else time))

    def span(self, raised):
        clear = self.clears.get(raised.id)
        ticks = range(self.tick(raised.written_ms), self.tick(clear.written_ms if clear else inf))
        return Span(raised.began_ms, raised.raised_ms, (clear and clear.ended_ms) or inf, ticks)

    def terms(self, name, sensor):
        """Yield each version of a rule, with the ticks at which it applies."""
        versions = groupby(self._edits, lambda number: condition(name, sensor, self.world.ticks[number]))
        starts = [(rule, next(numbers)) for rule, numbers in versions]
        for (rule, start), (_, stop) in pairwise([*starts, (None, len(self.times))]):
            yield rule, range(start, stop)

    def _expected(self, lives, method, *arguments):
        must, may = [], []
        for life in lives:
            for spans, found in zip((must, may), method(life, *arguments), strict=True):
                for began, raised, end in found:
                    forgotten = life.forgotten.start if spans is must else life.forgotten.end
                    ended, closed = end or inf, min(self.tick(life.retired), self.known(life.sensor, forgotten))
                    first, last = self.known(life.sensor, raised), self.known(life.sensor, ended)
                    if spans is must and method is Life.too_warm and (doubt := during(life.doubts, raised)):
                        first = self.known(life.sensor, min(doubt.end, raised - doubt.error))
                    if spans is may and method is Life.too_warm and (doubt := during(life.doubts, ended)):
                        last = self.known(life.sensor, doubt.end)  # until then, it may be an old reading
                    # A tie may go either way. So may an alarm that becomes known after its sensor was retired.
                    if raised <= min(ended, life.retired) if spans is may else raised < ended and first < closed:
                        if last >= closed:
                            ended = inf if spans is may else raised
                        spans.append(Span(began, raised, ended, range(first, min(last, closed))))
        return must, may

    def _continued(self, lives, rule, term, earlier):
        """An edit does not interrupt an excursion that is not over by the new rule. `for` counts from its start."""
        sensor, saved = lives[0].sensor, self._last_save(term.start)
        if rule[0] is Life.too_warm:
            lasts, at_once = rule[2], (*rule[:2], 0, rule[3])
        else:
            lasts, at_once = rule[1]["for"], (EquipmentLife.undecided, rule[1])
        return [
            Span(old.began, due, new.ended, range(self.known(sensor, due), new.ticks.stop))
            for new in self._expected(lives, *at_once)[1]
            if new.ticks.start < term.start and saved < new.ticks.stop
            for old in earlier
            if old.began < new.ended and new.began < old.ended
            for due in [old.began + lasts]
        ]

    def _last_save(self, before):
        ticks = self.world.ticks
        return next((one for one in reversed(range(before)) if ticks[one].saves or ticks[one].restarts), 0)

    def _compare(self, sensor, term, actual, must, may):
        def is_inherited(span):
            """It began under other rules, so the manual promises that it is open, and not what its times are."""
            return self.known(sensor, span.began) < term.start

        for one in must:
            if one.ticks.start in term and not is_inherited(one):
                self.counts["alarms with checked times"] += 1
                self.counts["alarms with checked times, without tolerance"] += one in may
                present = (other for other in actual if other.ticks.start in term or term.start in other.ticks)
                if not any(_contains(other, one, term) for other in present):
                    yield "missed", one
            elif term.start in one.ticks:
                self.counts["alarms open after an edit"] += 1
        new = [one for one in actual if one.ticks.start in term]
        # After a crash, an alarm that was only permitted may be closed without an end.
        certain = {one[:2] for one in must}
        withdrawn = [one for one in new if one.ended == inf and one.ticks.stop < term.stop and one[:2] not in certain]
        for one in new:
            if not any(_contains(other, one._replace(ended=0) if one in withdrawn else one, term) for other in may):
                yield "false", one
        for one, following in pairwise(sorted((one for one in new if one not in withdrawn), key=lambda one: one.began)):
            if one.began == following.began or following.began < one.ended < inf:
                yield "duplicate", following
        yield from self._compare_open(sensor, term, actual, must, may)

    def _compare_open(self, sensor, term, actual, must, may):
        needed, found, allowed = _open_at(must, term), _open_at(actual, term), Counter(set(_open_at(may, term)))
        for one in actual:
            # If the snapshot lacks an alarm, only the site's progress shows that the new rules won't raise it again.
            if term.start in one.ticks and self._last_save(term.start) < one.ticks.start < term.start:
                allowed.update(range(term.start, self.known(sensor, self.times[one.ticks.start])))
        if needed - found:
            yield "not open", sorted(needed - found)
        if wrong := found - allowed:
            yield "wrongly open", sorted(wrong)


def _contains(outer, inner, term):
    """An end after the next edit is for the next version of the rule to judge."""
    ends_inside = inner.ended <= outer.ended or inner.ticks.stop >= term.stop
    return outer.began <= inner.began and outer.raised <= inner.raised <= outer.ended and ends_inside


def _open_at(spans, term):
    return Counter(
        tick for one in spans for tick in range(max(one.ticks.start, term.start), min(one.ticks.stop, term.stop))
    )
