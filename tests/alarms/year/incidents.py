"""Judges the depot's alarms by the true incidents. It reads no payload, and compares no value with a limit.

It knows when something was really wrong, and when a device sent an honest report. What such a report says follows from
the truth. Of a rule, it knows only how long the condition must last.
"""

from bisect import bisect_left, bisect_right
from collections import Counter, defaultdict
from functools import cached_property
from itertools import groupby, pairwise
from math import inf
from typing import NamedTuple

from tests.alarms.year.depot import COMPLETIONS, LATENCY, RULES, Report
from tests.alarms.year.freezer_life import after_restarts, downtimes
from tests.alarms.year.world import HOUR, MINUTE, Period, during

PATIENCE = HOUR
"""How long the service may wait for the rest of a buffer, or for a failed probe to recover."""


class Sent(NamedTuple):
    """An alarm, with the times at which its raise and its clear were written."""

    began: int
    raised: int
    ended: int | None
    opened: int
    closed: float

    @property
    def until(self):
        return self.ended or self.closed


def wrong_incidents(world, records, notices):
    """Return the faults, and the counts of what was checked. `notices` has the open ones after each tick."""
    clears = {one.id: one for one in records if one.state == "cleared"}
    sent, faults, counts = defaultdict(list), [], Counter()
    for one in (one for one in records if one.state == "raised" and one.topic):
        ended, closed = (clear.ended_ms, clear.written_ms) if (clear := clears.get(one.id)) else (None, inf)
        sent[one.site, one.topic, one.rule].append(Sent(one.began_ms, one.raised_ms, ended, one.written_ms, closed))
    listed = _listed(notices)
    for device in world.devices:
        site, topic, rule = key = device.sensor.shop.name, device.model.topic, device.model.rule
        case = Case(world, device, sorted(sent.pop(key, []), key=lambda one: one.raised))
        named, reported = listed[key] | listed[site, "", rule], sent.pop((site, topic, "status"), [])
        found = [*case.wrong_alarms(), *case.missed(), *case.untold(named, reported)]
        found += case.wrong_reports(named, reported)
        faults += [(device.part, what, site, topic, rule, *details) for what, *details in found]
        counts += Counter({f"{device.part}: {what}": number for what, number in case.counts.items()})
    return faults + [("", "no such sensor or rule", *key) for key in sent if key[0] == site], counts


def _listed(notices):
    """Return the ticks at which a notice names a site's sensor for a rule. An incomplete rule's names only sites."""
    listed = defaultdict(set)
    for tick, own in enumerate(notices):
        for notice in own:
            for site in notice.sites if notice.field.endswith("is incomplete") else ():
                listed[site, "", *notice.unapplied_rules].add(tick)
            for text in notice.unwatched_sensors:
                sensor, _, site = text.partition(" at ")
                listed[site or notice.site, sensor, *notice.unapplied_rules].add(tick)
    return listed


class Case:
    """One device, the truth that it reports, and the alarms that were sent about it."""

    def __init__(self, world, device, alarms):
        self.world, self.device, self.alarms, self.counts = world, device, alarms, Counter()
        self.shop, self.rule, self.incidents = device.sensor.shop, RULES[device.model.rule], device.truth.incidents
        self.ticks, self.reports = [one.time for one in world.ticks], device.reports
        self.honest = [one for one in self.reports if one.is_honest]
        self.felt = list(self._felt())
        self.good = [one for one in self.honest if not during(self.felt, one.measured)]
        self.evidence = [one for one in self.good if self._is_declared(one)]
        """The reports that prove that all is well."""

    def _felt(self):
        """A burst counts as a rise until its last litres, which the next report has, are `within` ago."""
        if not (within := self.rule.get("within")):
            yield from self.incidents
            return
        start = None
        for incident, following in pairwise([*self.incidents, Period(inf, inf)]):
            start, end = start or incident.start, _first(self.honest, incident.end).measured + within
            if end < following.start:
                yield Period(start, end)
                start = None

    def _is_declared(self, report):
        """An incomplete rule does not know that "dry" and "STOP" are good. It does know that a pump delivers."""
        state = self.device.truth.at(report.measured)
        is_incomplete = self.device.model.rule in COMPLETIONS and report.received < self.world.completed
        return not (is_incomplete and state in ("dry", ("STOP", 0)))

    def _known(self, time):
        """Return the tick by which the service has all that the device has measured by this time."""
        report = self.reports[bisect_right(self.reports, (time, inf)) - 1]
        arrival = report.buffer.end + PATIENCE if report.buffer else report.received
        if (
            (following := _first(self.reports, time))
            and not following.buffer
            and report.received > report.measured + LATENCY
        ):
            arrival = max(arrival, following.received)  # only the next message of a buffer shows how long a value held
        return self.ticks[bisect_left(self.ticks, self.shop.forwarded(max(time + LATENCY, arrival)))]

    def wrong_alarms(self):
        """Yield each alarm without an incident, and each whose clear is early, late or missing."""
        for alarm, following in pairwise([*self.alarms, None]):
            self.counts["alarms"] += 1
            if not self._has_incident(alarm):
                yield "alarm without an incident", alarm
            if following and alarm.ended and following.raised < alarm.ended and self._are_one(alarm, following):
                yield "duplicate", alarm, following
            proof = _first(self.evidence, alarm.raised)
            if alarm.closed == inf:
                yield "no clear", alarm
            elif alarm.ended is None:
                yield from self._wrong_closure(alarm, following)
            elif self._is_early(alarm):
                yield "cleared early", alarm, during(self.incidents, alarm.ended)
            elif "within" not in self.rule and alarm.ended != _first(self.evidence, alarm.ended).measured:
                yield "cleared without evidence", alarm
            elif alarm.ended > self._latest_end(proof) or alarm.closed > max(alarm.opened, self._closed_by(alarm)):
                yield "cleared late", alarm, proof

    def _closed_by(self, alarm):
        """The manual lets the clear of the reading that overtakes a buffer wait 10 s for that buffer."""
        before = self.reports[bisect_left(self.reports, (alarm.ended,)) - 1]
        has_overtaken = before.buffer and before.received > alarm.ended
        return max(self._known(alarm.ended), self._known(alarm.ended + 10_000) if has_overtaken else 0)

    def _are_one(self, alarm, other):
        """Whether no report of a good state lies between the beginnings of two alarms."""
        return not _between(self.good, *sorted((alarm.began, other.began)))

    def _latest_end(self, proof):
        """The present reading may clear an alarm before a slow upload shows the true end.

        The manual also allows that after a fast upload under a guard. And an alarming present reading keeps it open.
        """
        if proof.buffer and (_is_trickled(proof) or "while" in self.rule or self._is_bad_after(proof)):
            live = (one for one in self.evidence if one.measured > proof.measured and not one.buffer)
            return next(live).measured
        return proof.measured

    def _is_bad_after(self, report):
        """Whether the present reading that has overtaken a report is alarming."""
        return report.buffer and during(self.incidents, report.buffer.start - LATENCY)

    def _has_incident(self, alarm):
        """A value holds until the next one. So a shorter incident may raise an alarm, if nobody has told of its end."""
        if "silent_for" in self.rule:
            incident = _first(self.incidents, alarm.raised, before=True)
            has_begun = incident and alarm.began < incident.end
        else:
            has_begun = during(self.felt, alarm.began)
        between = _between(self.good, alarm.began + 1, alarm.raised)
        was_live = _first(self.reports, alarm.began).received <= alarm.raised
        is_refuted = any(not was_live or one.received < alarm.raised for one in between)
        lasts = self.rule.get("for", self.rule.get("silent_for", 0))
        return has_begun and not is_refuted and alarm.raised >= alarm.began + lasts

    def _is_early(self, alarm):
        """The first litres of a further burst need not keep the alarm for an earlier one open."""
        incident = during(self.incidents, alarm.ended)
        return incident and ("within" not in self.rule or incident.start <= alarm.raised)

    def _wrong_closure(self, alarm, following):
        """Without an end, an alarm may only give way to the next one, or to the completion of its rule."""
        is_replaced = following and following.opened <= alarm.closed
        self.counts["alarms that the next one replaced"] += bool(is_replaced)
        if self.device.model.rule not in COMPLETIONS or not (is_replaced or alarm.closed >= self.world.completed):
            yield "closed without an end", alarm

    def _due(self, incident):
        """Return by when the device has told of an incident for long enough, or None if it never has."""
        if limit := self.rule.get("silent_for"):
            last = _first(self.reports, incident.start, before=True)
            due = after_restarts(last.measured, limit, self._downtimes)
            return due if due < incident.end else None
        lasts = HOUR if "within" in self.rule else self.rule.get("for", 0)  # an hour of any burst is too much
        own = _between(self.reports, *incident[:2])
        runs = [[one for one in own if one.is_honest]] if "within" in self.rule else _honest_runs(own)
        for run in filter(None, runs):
            if told := _first(run, run[0].measured + lasts):
                return told.measured if "within" in self.rule else run[0].measured + lasts
        return None

    @cached_property
    def _downtimes(self):
        return downtimes(self.shop, self.rule["silent_for"])[0]

    def missed(self):
        """Yield each incident that the device has told of, unless its own alarm is open in time and to its end."""
        for incident in self.incidents:
            self.counts["incidents"] += 1
            if (due := self._due(incident)) is None:
                continue
            self.counts["incidents that were told"] += 1
            last = _first(self.good, incident.start, before=True)
            since = 0 if self._is_bad_after(last) == incident else last.measured  # an open alarm may just go on
            own = [one for one in self.alarms if since <= one.began < incident.end and incident.start < one.until]
            latest = self._latest_raise(incident, due)
            if not own:
                yield "missed", incident, due
            elif own[0].raised > latest or own[0].opened > max(self._known(due), self._known(latest)):
                yield "raised late", incident, due, own[0]
            elif own[-1].until < incident.end:
                yield "open too briefly", incident, own[-1]

    def _latest_raise(self, incident, due):
        """An alarm for the present does not wait for a slow upload, which may show that the incident began earlier."""
        report = _first(self.reports, incident.start)
        if "for" in self.rule and _is_trickled(report) and report.buffer.start < incident.end:
            return max(due, report.buffer.start + self.rule["for"])
        return due

    @cached_property
    def _spells(self):
        """The periods in which one trouble hid the truth, each up to the next report."""
        runs = groupby(self.reports, lambda one: one.is_honest or during(self.device.troubles, one.measured))
        firsts = [*(next(run) for _, run in runs), Report(self.world.end, self.world.end, is_honest=True)]
        return [Period(one.measured, after.measured) for one, after in pairwise(firsts) if not one.is_honest]

    def untold(self, listed, reported):
        """Yield each incident that was hidden from a rule while nobody was told so.

        `listed` has the ticks at which a notice names the device, and `reported` the alarms of `status` about it.
        """
        for incident in (one for one in self.incidents if self._due(one) is None):
            spells = (one for one in self._spells if one.start < incident.end and incident.start < one.end)
            for tick in filter(None, (self._tick_of_notice(spell, incident) for spell in spells)):
                self.counts["incidents that were hidden"] += 1
                told = [one for one in reported if one.began < incident.end and incident.start < one.until]
                if "within" in self.rule:  # the total after the false zeros may raise the alarm itself
                    told += [one for one in self.alarms if incident.start < one.until]
                if tick not in listed and not any(one.opened <= self.ticks[tick] for one in told):
                    yield "hidden, and nobody was told", incident, self.ticks[tick]

    def wrong_reports(self, listed, reported):
        """Yield each report of an unjudged device that has no cause, or no clear."""
        causes = self._spells + [one for one in self.shop.outages if one.kind == "power cut"]
        for alarm in reported:
            if alarm.closed == inf:
                yield "no clear", alarm
            if not any(one.start <= alarm.raised and alarm.began < one.end for one in causes):
                yield "reported without a cause", alarm
        if self.device.model.rule == "cellar frost":  # one of its sensors sends °F to the end
            return
        if len(self.ticks) - 1 in listed:
            yield "no clear", self.world.end
        starts = (self.ticks[tick] for tick in sorted(listed) if tick - 1 not in listed)
        for time in () if self.device.model.rule in COMPLETIONS else starts:
            if not (spell := _first(self._spells, time, before=True)) or time > self._known(spell.end):
                yield "reported without a cause", time

    def _tick_of_notice(self, spell, incident):
        """Return the first tick after an incident's start by which the service has seen twice that it can't judge."""
        if "within" in self.rule:  # only a meter's return shows that its zeros were false
            is_hidden = spell.start <= incident.start <= incident.end - HOUR <= spell.end - HOUR
            return bisect_left(self.ticks, self._known(spell.end)) if is_hidden else None
        ticks = self.world.ticks
        first = max(bisect_left(self.ticks, spell.start + PATIENCE) + 1, bisect_left(self.ticks, incident.start))
        for number in range(first, bisect_left(self.ticks, spell.end)):
            if not any(one.restarts or during(self.shop.outages, one.time) for one in ticks[number - 1 : number + 1]):
                return number
        return None


def _first(items, time, *, before=False):
    """Return the first of the sorted reports or periods from a time on, or the last one before it. It may be None."""
    index = bisect_left(items, (time,)) - before
    return items[index] if 0 <= index < len(items) else None


def _is_trickled(report):
    return report.buffer and report.buffer.end - report.buffer.start >= MINUTE


def _between(reports, start, end):
    return reports[bisect_left(reports, (start,)) : bisect_left(reports, (end,))]


def _honest_runs(reports):
    return [list(run) for is_honest, run in groupby(reports, lambda one: one.is_honest) if is_honest]
