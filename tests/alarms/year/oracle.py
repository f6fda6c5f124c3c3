"""Judges the records and messages by the world's truth and the manual's promises, with no code of the service.

For each sensor and rule, it works out the alarms that *must* be raised and those that *may* be. The two are the same,
to the millisecond, except where a comment here gives the reason.
"""

from bisect import bisect_left
from collections import Counter, defaultdict
from itertools import groupby, pairwise
from math import inf
from typing import NamedTuple

from tests.alarms.oracle import excursions, silences
from tests.alarms.year.world import COLD, DAY, HOUR, MINUTE, RECIPIENTS, UNUSABLE, Period, during

STATUS_AFTER = 5 * MINUTE


class Span(NamedTuple):
    began: float
    raised: float
    ended: float
    ticks: range = range(0)
    """The ticks after which the alarm is open."""


class Life:
    """A sensor's messages, up to its retirement. Each method returns the alarms that must and that may be raised."""

    def __init__(self, freezer, messages, retired):
        self.freezer, self.messages, self.retired = freezer, messages, retired
        self.doubts = [
            Period(one.received, after.received, error=one.clock_error - before.clock_error)
            for before, one, after in zip(messages, messages[1:], messages[2:], strict=False)
            if one.clock_error < before.clock_error
        ]
        """A clock that was set back is told from a buffer by the second message. Until then, its time may count."""
        self._samples, last = [], None
        for before, one in pairwise([*messages[:1], *messages]):
            if is_usable(one) and one.reading != last:
                doubt = during(self.doubts, one.received)
                earliest = max(before.measured + 1, one.measured + doubt.error) if doubt else one.measured
                if not (one.reading in COLD and last in COLD):
                    self._samples.append((earliest, one.measured, one.reading))
                last = one.reading

    def too_warm(self, above, lasts, hysteresis):
        shortest = [(late if value > above else early, value) for early, late, value in self._samples]
        longest = [(early if value > above else late, value) for early, late, value in self._samples]
        return [excursions(one, above=above, lasts_ms=lasts, hysteresis=hysteresis) for one in (shortest, longest)]

    def silent(self, limit):
        must, may, heard = [], [], self.freezer.shop.heard
        cuts = [one for one in self.freezer.shop.outages if one.kind == "power cut"]
        # Nothing records when the power failed, so it may have been right after the shop's last message.
        possible = [one._replace(start=heard[bisect_left(heard, one.start) - 1]) for one in cuts]
        # An edge reports only its last start, so a long pause of the whole shop before that may hide another one.
        pauses = [Period(a, b) for a, b in pairwise(heard) if b - a > limit / 2]
        possible += [one for one in pauses if any(one.end < cut.end < one.end + DAY for cut in cuts)]
        for began, raised, ended in silences([one.received for one in self.messages], limit):
            for found, downtimes in ((must, sorted(possible)), (may, cuts)):
                due = raised
                for down in downtimes:
                    if began < down.end and down.start < due:
                        due = max(due, down.end + limit)
                found.append((began, due, ended))
        return must, may

    def failed(self):
        must, may = [], []
        runs = [
            list(run) for _, run in groupby((one for one in self.messages if one.reading != "unchanged"), is_usable)
        ]
        for run, after in pairwise([*runs, None]):
            if not is_usable(run[0]):
                began, ended = run[0].received, after and after[0].received
                third = run[2].received if len(run) > 2 else inf
                earliest = latest = third
                if run[0].reading in UNUSABLE:  # "A slow sensor gets up to an hour for three such messages in a row."
                    latest = min(third, began + HOUR)
                    earliest = min(latest, began + 2 * self.freezer.shop.interval)
                must.append((began, max(latest, began + STATUS_AFTER), ended))
                may.append((began, max(earliest, began + STATUS_AFTER), ended))
        return must, may


def is_usable(message):
    return not isinstance(message.reading, str)


def lives_of(freezer):
    messages = [one for one in freezer.messages if one.reading not in ("will", "deletion")]
    for retired in [*freezer.retirements, inf]:
        end = bisect_left(messages, (retired,))
        yield Life(freezer, messages[:end], retired)
        messages = messages[next((at for at in range(end, len(messages)) if is_usable(messages[at])), end) :]


def condition(name, freezer, tick):
    """Return the method of `Life` and the arguments that a rule means for a freezer, or None if it is not covered."""
    if name == "status":
        return (Life.failed,) if condition("warm", freezer, tick) or condition("thawing", freezer, tick) else None
    rule = tick.rules.get(name)
    if not rule or freezer.topic in rule.get("exclude", ()):
        return None
    if not rule.get("labels", {}).items() <= tick.labels[freezer.shop.name].items():
        return None
    if "silent_for" in rule:
        return Life.silent, rule["silent_for"]
    return Life.too_warm, rule["above"], rule["for"], rule.get("hysteresis", 0)


class Oracle:
    def __init__(self, world, records):
        self.world, self.counts, self._times = world, Counter(), [tick.time for tick in world.ticks]
        self._raises = [one for one in records if one.state == "raised"]
        self._clears = {one.id: one for one in records if one.state == "cleared"}
        self._edits = [0] + [
            number
            for number, (before, tick) in enumerate(pairwise(world.ticks), 1)
            if (before.rules, before.labels) != (tick.rules, tick.labels)
        ]

    def wrong_alarms(self):
        """Yield each alarm that is missed, false or a duplicate, or that is open or closed at the wrong time."""
        written = defaultdict(list)
        for one in self._raises:
            written[one.site, one.topic, one.rule].append(self._span(one))
            self.counts[f"alarms of {one.rule}"] += 1
        for freezer in self.world.freezers:
            lives = list(lives_of(freezer))
            for name in ("warm", "thawing", "silent", "status"):
                key, expected = (freezer.shop.name, freezer.topic, name), {None: ([], [])}
                actual, earlier = written.pop(key, []), []
                for rule, term in self._terms(name, freezer):
                    if rule not in expected:
                        expected[rule] = self._expected(lives, *rule)
                    must, may = expected[rule]
                    if name == "warm":
                        may = earlier = may + self._continued(lives, rule, term, earlier) if rule else []
                    for fault in self._compare(freezer, term, actual, must, may):
                        yield *key, term, *fault
        yield from ((*key, "no such sensor or rule") for key in written)

    def _tick(self, time):
        return bisect_left(self._times, time)

    def _known(self, freezer, time):
        """Return the first tick at which the service can know of a moment in a freezer's life."""
        buffer = during(freezer.buffers, time)
        return self._tick(freezer.shop.forwarded(buffer.end if buffer else time))

    def _span(self, raised):
        clear = self._clears.get(raised.id)
        ticks = range(self._tick(raised.written_ms), self._tick(clear.written_ms if clear else inf))
        return Span(raised.began_ms, raised.raised_ms, (clear and clear.ended_ms) or inf, ticks)

    def _terms(self, name, freezer):
        """Yield each version of a rule, with the ticks at which it applies."""
        versions = groupby(self._edits, lambda number: condition(name, freezer, self.world.ticks[number]))
        starts = [(rule, next(numbers)) for rule, numbers in versions]
        for (rule, start), (_, stop) in pairwise([*starts, (None, len(self._times))]):
            yield rule, range(start, stop)

    def _expected(self, lives, method, *arguments):
        must, may = [], []
        for life in lives:
            for spans, found in zip((must, may), method(life, *arguments), strict=True):
                for began, raised, end in found:
                    ended, closed = end or inf, self._tick(life.retired)
                    first, last = self._known(life.freezer, raised), self._known(life.freezer, ended)
                    if spans is must and method is Life.too_warm and (doubt := during(life.doubts, raised)):
                        first = self._known(life.freezer, min(doubt.end, raised - doubt.error))
                    # A tie may go either way. So may an alarm that becomes known after its sensor was retired.
                    if raised <= min(ended, life.retired) if spans is may else raised < ended and first < closed:
                        if last >= closed:
                            ended = inf if spans is may else raised
                        spans.append(Span(began, raised, ended, range(first, min(last, closed))))
        return must, may

    def _continued(self, lives, rule, term, earlier):
        """An edit does not interrupt an excursion that is not over by the new rule. `for` counts from its start."""
        (method, above, lasts, hysteresis), freezer, saved = rule, lives[0].freezer, self._last_save(term.start)
        return [
            Span(old.began, due, new.ended, range(self._known(freezer, due), new.ticks.stop))
            for new in self._expected(lives, method, above, 0, hysteresis)[1]
            if new.ticks.start < term.start and saved < new.ticks.stop
            for old in earlier
            if old.began < new.ended and new.began < old.ended
            for due in [old.began + lasts]
        ]

    def _last_save(self, before):
        ticks = self.world.ticks
        return next((one for one in reversed(range(before)) if ticks[one].saves or ticks[one].restarts), 0)

    def _compare(self, freezer, term, actual, must, may):
        def is_inherited(span):
            """It began under other rules, so the manual promises that it is open, and not what its times are."""
            return self._known(freezer, span.began) < term.start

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
        yield from self._compare_open(freezer, term, actual, must, may)

    def _compare_open(self, freezer, term, actual, must, may):
        needed, found, allowed = _open_at(must, term), _open_at(actual, term), Counter(set(_open_at(may, term)))
        for one in actual:
            # If the snapshot lacks an alarm, only the site's progress shows that the new rules won't raise it again.
            if term.start in one.ticks and self._last_save(term.start) < one.ticks.start < term.start:
                allowed.update(range(term.start, self._known(freezer, self._times[one.ticks.start])))
        if needed - found:
            yield "not open", sorted(needed - found)
        if wrong := found - allowed:
            yield "wrongly open", sorted(wrong)

    def wrong_messages(self, inboxes):
        """Yield each record that a recipient got too late, or should not have got. An inbox has the first arrivals."""
        for name, wishes in RECIPIENTS.items():
            for alarm in self._raises:
                arrivals = [inboxes[name].get((alarm.id, state)) for state in ("raised", "cleared")]
                found = [time and self._tick(time) for time in arrivals]
                due = self._due(name, alarm) if self._wants(wishes, alarm) else [None, None]
                if found != due:
                    yield name, alarm.id, self._span(alarm), "arrived at", found, "and was due at", due

    def _wants(self, wishes, alarm):
        rules = {alarm.rule, *alarm.unapplied_rules}
        return (
            alarm.site in wishes.get("sites", [alarm.site])
            and wishes.get("labels", {}).items() <= self.world.ticks[0].labels[alarm.site].items()
            and not rules.isdisjoint(wishes.get("rules", rules))
        )

    def _due(self, name, alarm):
        """Return the first ticks at which the raise and the clear can reach a recipient."""
        span, refusals = self._span(alarm), self.world.refusals.get(name, [])
        mutes = [one for one in self.world.mutes[alarm.site] if one.kind in ("", alarm.topic)]
        if mute := during(mutes, span.raised):
            self.counts["muted"] += 1
        for first in range(span.ticks.start, len(self._times)):
            time, is_over = self._times[first], first >= span.ticks.stop
            if is_over and mute and min(span.ended, self._times[span.ticks.stop]) < mute.end:
                break
            if not during(refusals, time) and (is_over or not during(mutes, time)):
                self.counts["sent after a mute"] += bool(mute)
                later = range(max(first, span.ticks.stop), len(self._times))
                return [first, next((one for one in later if not during(refusals, self._times[one])), None)]
        return [None, None]


def _contains(outer, inner, term):
    """An end after the next edit is for the next version of the rule to judge."""
    ends_inside = inner.ended <= outer.ended or inner.ticks.stop >= term.stop
    return outer.began <= inner.began and outer.raised <= inner.raised <= outer.ended and ends_inside


def _open_at(spans, term):
    return Counter(
        tick for one in spans for tick in range(max(one.ticks.start, term.start), min(one.ticks.stop, term.stop))
    )
