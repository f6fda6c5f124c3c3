"""Works out the alarms of the equipment from its messages and the manual, with no code of the service.

At each moment, a rule has a set of verdicts: True for alarming, `BAND` within the hysteresis, False for normal or off,
and None for not judged. `BROKEN` is a value that is not alarming while its guard is unknown: it clears no alarm, but
the condition has not lasted. The set has several only where the manual leaves the case open.
"""

from bisect import bisect_right
from itertools import groupby, pairwise
from math import inf
from operator import itemgetter
from typing import NamedTuple

from tests.alarms.year.equipment import RULES
from tests.alarms.year.freezer_life import STATUS_AFTER, after_restarts, downtimes
from tests.alarms.year.world import DAY, HOUR, Period

BAND, BROKEN = "band", "broken"
SYNONYMS = {"true": True, "on": True, "false": False, "off": False}
LONGEST_RULE = 6 * HOUR
"""The service adds the longest time of any rule to `forget_after`, so that no alarm's time is cut short."""


class Moment(NamedTuple):
    time: int
    verdicts: set
    trouble: str = ""
    """"misfit" and "no field" need a notice, and "unusable" has its own alarm. Under "dead", a notice may be open."""
    value: object = None
    """The last usable one."""


def verdict_of(rule, value):
    def state(one):
        return SYNONYMS.get(str(one).lower(), str(one).lower())

    if "unchanged_for" in rule:
        return True
    if "state" not in rule:
        excess = rule["below"] - value if "below" in rule else value - rule.get("above", rule.get("rises_by"))
        return excess > 0 or (BAND if excess > -rule.get("hysteresis", 0) else False)
    if state(value) in map(state, rule["state"]):
        return True
    return False if state(value) in map(state, rule.get("normal", rule.get("off", [False]))) else None


def _under(applies, verdict):
    if applies is None:
        return BROKEN if verdict in (False, BAND) else None
    return verdict if applies else False


def _periods(samples):
    """Return the start and the end of each period in which samples of (time, flag) are true."""
    starts = [next(run) for _, run in groupby(samples, itemgetter(1))]
    return [(began, ended) for (began, flag), (ended, _) in pairwise([*starts, (None, False)]) if flag]


def rises(readings, within):
    """Replace each reading of a counter by its rise. What a return adds is spread over the time since the fall.

    After a fall, the last rise holds until the counter returns or counts on.
    """
    totals, last, falls, changes, rise, has_fallen = [], None, [], 0, 0, False
    for time, number in readings:
        if number is None:
            yield time, None
            continue
        increase = 0
        if last not in (None, number):
            changes, increase, has_fallen = changes + 1, max(0, number - last), number < last
            falls = [fall for fall in falls if changes - fall[0] <= 48]
            for index, (_, top, count, highest) in enumerate(falls):
                if number >= max(top, 2 * max(highest)):
                    increase, totals, falls = number - top, totals[:count], falls[:index]
                    break
                highest.append(number)
            if number < last:
                falls.append((changes, last, len(totals), [number]))
        totals.append((time, increase + (totals[-1][1] if totals else 0)))
        last, at = number, bisect_right(totals, (time - within, inf))
        start = totals[0][1]
        if at:
            (a, low), (b, high) = totals[at - 1 : at + 1]
            start = low + (high - low) * (time - within - a) / (b - a)
        rise = rise if has_fallen else round(totals[-1][1] - start, 6)
        yield time, rise


class EquipmentLife:
    """A sensor's messages. `judged` and `failed` return alarms as (began, raised, ended)."""

    doubts = ()

    def __init__(self, world, sensor):
        self.sensor, self._world, self.retired = sensor, world, min(sensor.retirements, default=inf)
        self.is_kept = sensor.topic.endswith("/motor")
        """A guard is not forgotten while the sensor that it guards sends."""
        forgotten = inf if self.is_kept else sensor.died + world.forget_after
        self.forgotten = Period(forgotten, forgotten + LONGEST_RULE)
        self._known = {}

    def moments(self, rule):
        """Return what a version of a rule makes of each message of the sensor or of its guard."""
        if rule not in self._known:
            self._known[rule] = list(self._guarded(rule) if "while" in rule else self._own(rule))
        return self._known[rule]

    def _own(self, rule):
        """Yield what a rule or a guard makes of this sensor's messages."""
        readings = [(one.received, one.reading.get(rule["field"], "absent")) for one in self.sensor.messages]
        last = Moment(0, {None})
        for time, value in rises(readings, rule["within"]) if "within" in rule else readings:
            if value is None:
                # A value holds until the next usable one, but a sensor that has failed is not judged. The manual does
                # not say which of the two applies under `while` and `unchanged_for`.
                doubt = {None} if rule.keys() & {"while", "unchanged_for"} else set()
                last = Moment(time, last.verdicts | doubt, "unusable", last.value)
            elif value == "absent":
                last = Moment(time, {None}, "no field")
            else:
                if "unchanged_for" in rule and value != last.value:
                    yield Moment(time, {False}, "", value)
                verdict = verdict_of(rule, value)
                last = Moment(time, {verdict}, "misfit" if verdict is None else "", value)
            yield last
        if self.sensor.died < inf:  # The value holds, but the sensor may be reported after a day, and is not judged.
            yield Moment(self.sensor.died + DAY, last.verdicts | {None}, "dead", last.value)

    def _guard(self, rule):
        guard, life = rule["while"], self
        if "topic" in guard:
            topic = guard["topic"].replace("+", self.sensor.topic.split("/")[1])
            (other,) = (one for one in self.sensor.shop.sensors if one.topic == topic)
            life = EquipmentLife(self._world, other)
        yield from (one._replace(verdicts={None}) if one.trouble == "unusable" else one for one in life._own(guard))

    def _guarded(self, rule):
        changes = [(one.time, False, one) for one in self._guard(rule)]
        changes += [(one.time, True, one) for one in self._own(rule)]
        own, guard = Moment(0, {None}, "unheard"), Moment(0, {None}, "misfit")
        for time, group in groupby(sorted(changes, key=itemgetter(0, 1)), itemgetter(0)):
            same = list(group)
            guard = next((one for _, is_own, one in same if not is_own), guard)
            mine = [one for _, is_own, one in same if is_own]
            own = mine[-1] if mine else own
            for one in mine or [own]:
                verdicts = {_under(applies, verdict) for verdict in one.verdicts for applies in guard.verdicts}
                yield Moment(time, verdicts, one.trouble or guard.trouble, one.value)

    def judged(self, rule):
        """Return the alarms that must and may be raised.

        The manual does not say whether `for` runs on while a rule does not judge. It may, or it may start again.
        """
        return [list(self._alarms(rule, is_sure=is_sure)) for is_sure in (True, False)]

    def _alarms(self, rule, *, is_sure):
        lasts, began, raised = rule.get("unchanged_for", rule.get("for", 0)), None, None
        down = downtimes(self.sensor.shop, lasts)[not is_sure] if "unchanged_for" in rule else ()
        # If a stuck value changes while its guard is unknown, the manual does not say when the alarm clears.
        ending = {False, BROKEN} if "unchanged_for" in rule else {False}
        for (time, verdicts, *_), (end, *_) in pairwise([*self.moments(rule), (inf,)]):
            if raised:
                if (ending & verdicts) if is_sure else (verdicts == {False}):
                    yield began, raised, time
                    began = raised = None
            elif verdicts == {True} if is_sure else True in verdicts:
                began = began or time
                if (due := max(time, after_restarts(began, lasts, down))) <= end:
                    raised = due
            elif is_sure or None not in verdicts:
                began = None
            elif began and "while" not in rule and began + lasts <= end:  # An unknown word may count as unusable.
                raised = began + lasts
        if raised:
            yield began, raised, None

    def undecided(self, rule):
        """Return the periods in which a rule would clear no alarm that an earlier version has raised."""
        periods = _periods((one.time, one.verdicts != {False}) for one in self.moments(rule))
        return [], [(began, began, ended) for began, ended in periods]

    def failed(self):
        """Return the alarms for unusable values that must and may be raised."""
        messages = self.sensor.messages
        spans = [
            span
            for name in messages[-1].reading
            for span in _periods((one.received, one.reading.get(name, "absent") is None) for one in messages)
        ]
        must, may = ([(began, began + wait, ended) for began, ended in spans] for wait in (HOUR, STATUS_AFTER))
        return must, may + list(self._hidden_rises())

    def _hidden_rises(self):
        """Yield the runs of false zeros in which a meter rose beyond its limit. They may be reported as not judged."""
        totals = [(one.received, one.reading.get("litres")) for one in self.sensor.messages]
        zeros = [time for time, total in totals if total == 0]
        for (began, before), (ended, after) in pairwise(one for one in totals if one[1]):
            if after - before > RULES["burst"]["rises_by"] and bisect_right(zeros, began) < bisect_right(zeros, ended):
                yield began, ended, ended

    def wrong_values(self, rule, raised, clear):
        """Yield what is wrong with "the last usable value" and "the one furthest beyond the limit" in the records."""
        moments = self.moments(rule)

        def between(start, end):
            first, last = (bisect_right(moments, time, key=itemgetter(0)) for time in (start, end))
            return moments[max(0, first - 1) : last]

        for record, time in ((raised, raised.raised_ms), (clear, clear and clear.ended_ms)):
            if time and record.value not in (values := [one.value for one in between(time - 1, time)]):
                yield "value", record.state, time, record.value, values
        if "below" in rule and clear and clear.ended_ms:
            own = between(raised.began_ms, clear.ended_ms - 1)
            sure, possible = [one.value for one in own if one.verdicts == {True}], [one.value for one in own]
            if not min(possible, default=inf) <= clear.peak <= min(sure, default=inf):
                yield "peak", clear.peak, possible
