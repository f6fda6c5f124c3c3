"""Runs the service's sans-IO classes in a world, wired as in `evaluation.py`. Lists stand for the streams."""

import json
from bisect import bisect_left
from collections import deque
from heapq import merge
from operator import itemgetter

from tests.alarms.year.recipient import TABLES
from tests.alarms.year.world import DAY, MINUTE, START, UNUSABLE, during
from tests.values.sensor_events import mappings_of
from tidegate import Event
from tidegate_alarms.delivery.routing import Routing
from tidegate_alarms.engine import Engine
from tidegate_alarms.episodes import Change
from tidegate_alarms.ledger import Ledger
from tidegate_alarms.mutes import Retirement
from tidegate_alarms.notices import about_destinations, about_rules
from tidegate_alarms.outcomes import Table
from tidegate_alarms.problems import Problems
from tidegate_alarms.reconciliation import closures, reopenings
from tidegate_alarms.rules import Rule
from tidegate_alarms.snapshot import SNAPSHOT_FORMAT, Snapshot

MAPPINGS = mappings_of(topic="freezers/0", fields=[{"name": "celsius", "min": -60, "max": 60}])
RECENT = 5 * DAY // 4
"""The events of this time stand for the last million, from which a new rule learns."""


def payload_of(sensor, message, number):
    own_id = {"sensor": sensor.device} if sensor.has_id else {}
    if sensor.kind == "equipment":
        return json.dumps(own_id | message.reading), dict(message.headers or {})
    if message.reading in ("will", "deletion"):
        return (b"offline", {"mqtt-will": "1"}) if message.reading == "will" else (b"", {"mqtt-retain": "1"})
    members = [f'"watts": {100 + number % 50}', *(f'"{key}": "{one}"' for key, one in own_id.items())]
    if message.reading not in ("no field", "unchanged"):
        members.append(UNUSABLE.get(message.reading) or f'"celsius": {message.reading}')
    if sensor.kind == "with a clock":
        members.append(f'"ts": {message.measured + message.clock_error}')
    return "{" + ", ".join(members) + "}", {}


def events_of(world):
    """Yield each event after the time at which it reaches the core."""

    def sent_by(sensor):
        for number, message in enumerate(sensor.messages):
            time = sensor.shop.forwarded(message.received)
            if sensor.is_late and time <= times[-1]:
                time = times[bisect_left(times, time)]
            yield time, message.received, sensor, message, number

    times = [tick.time for tick in world.ticks]
    merged = merge(*(sent_by(one) for shop in world.shops for one in shop.sensors), key=itemgetter(0, 1))
    for sequence, (forwarded, received, sensor, message, number) in enumerate(merged, 1):
        payload, headers = payload_of(sensor, message, number)
        if wrong := during(sensor.shop.wrong_clocks, received):
            headers["edge-clock"] = str(wrong.error)
        event = Event.of(
            payload,
            topic=sensor.topic,
            edge=sensor.shop.name,
            device="hub" if sensor.has_id else sensor.device or sensor.topic.replace("s/", "-"),
            received=received + (wrong.error if wrong else 0),
            sequence=sequence,
            headers=headers,
            mappings=MAPPINGS,
        )
        yield forwarded, event


def rule_of(name, keys):
    times = {key: f"{keys[key] // MINUTE}m" for key in ("for", "silent_for", "unchanged_for", "within") if key in keys}
    return Rule.model_validate({"name": name, "topic": "freezers/+"} | keys | times)


class Service:
    def __init__(self, world):
        self.records, self._world, self.ledger, self._tick = [], world, Ledger(), world.ticks[0]
        self._events, self._stream = events_of(world), deque()
        self._next = next(self._events)
        self._engine, self._complete, self._saved = self._new_engine(), {}, None
        self.notices, self._problems, self._found = [], Problems(5 * MINUTE), set()
        """The open notices after each tick."""
        self._routing = Routing(list(TABLES.values()), self._tick.labels)  # no edit changes a region
        self._retirements = [
            Retirement(site=one.shop.name, sensor=one.name, time_ms=time)
            for one in world.sensors
            for time in one.retirements
        ]

    def run(self, tick):
        before, self._tick = self._tick, tick
        if tick.restarts:
            self._problems = Problems(5 * MINUTE)
            self._resume()
        elif tick.labels is not before.labels:
            self._engine.relabel(tick.labels)
        if replays := self._engine.needs_replay:
            self._replay(before.time)
        for shop in self._world.shops:
            self._report_start(self._engine, shop, before.time)
        while self._next and self._next[0] <= tick.time:
            forwarded, event = self._next
            self._engine.take([event], tick.time if tick.restarts else forwarded)
            self._stream.append(self._next)
            self._next = next(self._events, None)
        for shop in self._world.shops:
            outage = during(shop.outages, tick.time)
            self._complete[shop.name] = outage.start if outage else tick.time
            self._engine.advance(shop.name, self._complete[shop.name])
        self._retire(self._engine)
        self._publish_changes()
        # The service reconciles every five seconds, so a second round after a restart still belongs to this tick.
        reopened = [self._reconcile() for _ in range(1 + tick.restarts)]
        # A notice waits for five minutes, and the service saves its table every ten seconds.
        if self._report_problems() or tick.saves or tick.restarts or replays or any(reopened):
            self._saved = tick.time, Snapshot(1, self._digest(), [], self._engine.state()).to_json()
            while self._stream and self._stream[0][0] < tick.time - RECENT:
                self._stream.popleft()

    def _report_problems(self):
        """Do what `findings.py` does with the table of outcomes, and return whether the problems have changed."""
        tick, open_alarms = self._tick, self.ledger.open
        offline = {name: "its site is offline" for name, time in self._complete.items() if time < tick.time}
        table = Table(self._engine, self._routing, offline)
        notices = {one.field: one for one in open_alarms.values() if one.rule == "status" and not one.topic}
        found = [*about_rules(table, notices, notices.values()), *about_destinations(table, tick.labels)]
        self._publish(self._problems.update(found, open_alarms.values(), tick.time, lambda one: one.site in offline))
        summaries = {one.key: one.details() for one in found if one.sites}
        for key, one in open_alarms.items():
            if one.field in summaries and one.sites:
                open_alarms[key] = one.model_copy(update=summaries[one.field])
        self.notices.append([one for one in open_alarms.values() if not one.topic])
        before, self._found = self._found, {(one.key, one.sensors) for one in found}
        return before != self._found

    def _reconcile(self):
        self._engine.changes += (reopened := list(reopenings(self._engine, self.ledger, self._tick.labels)))
        self._publish_changes()
        self._publish(closures(self._engine, self.ledger, self._tick.labels, self._complete))
        return reopened

    def _new_engine(self):
        rules = [rule_of(*one) for one in self._tick.rules.items()]
        engine = Engine(rules, forget_after_ms=self._world.forget_after, series_max=1_000_000)
        engine.relabel(self._tick.labels)
        engine.use(MAPPINGS)
        return engine

    def _report_start(self, engine, shop, since=0):
        """A status report has only the edge's last start."""
        starts = [one.end for one in shop.outages if since < one.end <= self._tick.time and one.kind == "power cut"]
        if starts or not since:
            engine.note_start(shop.name, max(starts, default=START))

    def _retire(self, engine):
        engine.retire(one for one in self._retirements if one.time_ms <= self._tick.time)

    def _digest(self):
        return repr((self._tick.rules, self._engine.choice_by_labels()))

    def _resume(self):
        position, text = self._saved
        saved, self._engine = SNAPSHOT_FORMAT.validate_json(text), self._new_engine()
        self._retire(self._engine)
        self._engine.load(saved.sites)
        if saved.rules != self._digest():
            self._replay(position)
        else:
            self._raise_all()
        for shop in self._world.shops:
            self._report_start(self._engine, shop)
        again = [event for time, event in self._stream if time > position]
        self._engine.take(again, self._tick.time)
        self._world.counts["events read again"] += len(again)

    def _replay(self, position):
        self._engine.needs_replay, recent = False, self._new_engine()
        self._retire(recent)
        for shop in self._world.shops:
            self._report_start(recent, shop)
        recent.take((event for time, event in self._stream if time <= position), self._tick.time)
        recent.conclude()
        self._engine.load(recent.state())
        self._raise_all()

    def _raise_all(self):
        self._engine.changes += [Change(one, one.raised_ms) for own in self._engine.series() for one in own.raised()]

    def _publish_changes(self):
        changes, self._engine.changes = self._engine.changes, []
        self._publish(one.alarm for one in changes)

    def _publish(self, alarms):
        stamped = [one.model_copy(update={"written_ms": self._tick.time}) for one in alarms]
        self.records += [one for one in stamped if self.ledger.apply(one)]
