"""Combines an edge's stream policies with flapping links, a full log, a full disk, clock steps and restarts."""

import asyncio
import json
import tempfile
from collections import Counter, defaultdict
from itertools import count, pairwise
from pathlib import Path
from typing import Final
from unittest.mock import patch

import structlog

from tests.simulator.edge_site import Device, EdgeMachine, Weather
from tests.simulator.invariants import CONVERGES, NO_EXCEPTIONS, Violation
from tests.simulator.trace import Trace
from tests.simulator.virtual_loop import current_life, virtual_time
from tidegate_edge.event_log.event import Event
from tidegate_edge.event_log.transaction import Transaction
from tidegate_edge.settings import EdgeSettings
from tidegate_wire.uplink.event import HEADER_SEQUENCE, HEADER_TOPIC, LOSS_STREAM

ALARMS_PASS: Final = "a higher priority arrives within a bound whenever the link can carry it"
LAST_VALUE: Final = "the core ends with each device's last value, unless that is in a loss record"
ACCOUNTED: Final = "every acknowledged message is delivered, filtered or in a loss record"
ONCE_IN_ORDER: Final = "every event arrives once, and in order"

ALARM_S_MAX: Final = 20.0
"""Enough for a picture that is already being sent (8 s), a connection that ends (5 s), and a new handshake."""
SETTLE_S_MAX: Final = 3_600
DEADBAND: Final = 1.0
PHASES: Final = 7

STEADY: Final = Weather("steady", 200_000)
USABLE: Final = (STEADY, Weather("slow", 20_000, delay_s=0.3), Weather("too short for a picture", 20_000, 5))
UNUSABLE: Final = (Weather("outage"), Weather("too short for a batch", 5_000, 1))


def _settings(chance, directory):
    def when_full():
        return chance.choice(("refuse", "drop_oldest"))

    events_max = chance.choice((None, None, 200))
    streams = [
        # Without a limit in events, all alarms of a run fit into their share, so none may be dropped.
        {"name": "alarms", "priority": 9, "uplink_linger_ms": 0, "when_full": "refuse" if events_max else when_full()},
        {
            "name": "climate",
            "priority": chance.choice((3, 5, 7)),
            "device_topic": "climate/{device}",
            "deadband": {"value": DEADBAND},
            "interval_s_min": chance.choice((None, 10)),
            "latest": chance.random() < 0.5,
            "backlog_bytes_max": chance.choice((None, 4_000)),
            "age_s_max": chance.choice((None, None, 30)),
            "when_full": when_full(),
        },
        {"name": "meters", "partition_by": "device", "device_events_per_s_max": chance.choice((None, 0.5))},
        {
            "name": "pictures",
            "priority": chance.choice((1, 1, 5)),
            "age_s_max": chance.choice((None, 60)),
            "when_full": when_full(),
        },
    ]
    return EdgeSettings(
        id="site",
        uplink="mqtt://bridge",
        data_dir=directory,
        streams=[{"topics": [f"{stream['name']}/#"], **stream} for stream in streams],
        when_full=when_full(),
        backlog_bytes_max=1024 * 1024,
        backlog_events_max=events_max,
        uplink_bytes_per_s_max=chance.choice((None, None, 5_000)),
        uplink_linger_ms=chance.choice((0, 0, 3_000)),
        reconnect_delay_s_max=2,
        disk_write_budget_gb_day=0,
        sys_interval_s=0,
    )


class Run:
    """One seed. `happened` counts the edge's log events and the faults."""

    def __init__(self, loop, directory, show):
        self.happened = Counter()
        self.trace = Trace(loop.time, show)
        self.site = EdgeMachine(loop, _settings(loop.random, directory), self._arrived)
        self._loop, self._chance = loop, loop.random
        self._numbers = count(1)
        self._devices = {}
        self._usable_since_s = None
        self._alarms = {}
        """When each alarm that has not arrived was published."""
        self._last_values = {}
        self._stored = {}
        """The climate events that got a sequence, each with the number of restarts by then."""
        self._slowest_alarm_s = 0.0

    def __str__(self):
        return f"the slowest alarm took {self._slowest_alarm_s:.1f} s; {dict(sorted(self.happened.items()))}"

    def note(self, what, details=""):
        self.happened[what] += 1
        self.trace(f"{what} {details}")

    def note_append(self, transaction, events):
        own = (one for one in events if one.stream == "climate")
        singly = (event for one in own for event in ([one] if isinstance(one, Event) else one.one_by_one()))
        for sequence, event in enumerate(singly, transaction.state.streams["climate"].next_sequence):
            self._stored[sequence] = (event.topic, event.payload, self.happened["restart"])

    async def play(self):
        chance, site = self._chance, self.site
        await site.start()
        self._devices = {name: Device(site, name) for name in ("hub", "camera", "meter-1", "meter-2")}
        sources = ((self._alarm, 4), (self._climate, 1), (self._meter, 1.5), (self._picture, chance.choice((6, 30))))
        publishing = [asyncio.create_task(self._repeat(*source)) for source in sources]
        for _ in range(PHASES):
            weather = chance.choice((*USABLE, USABLE[-1], *UNUSABLE))
            self._set_weather(weather)
            await self._watch(chance.uniform(5, 20))
            await self._fault()
            await self._watch(chance.uniform(5, 30))
        for task in publishing:
            task.cancel()
        self._check(await self._settle())

    def _set_weather(self, weather):
        self.note(f"link {weather.name}")
        self.site.set_weather(weather)
        self._usable_since_s = self._loop.time() if weather in USABLE else None

    async def _fault(self):
        chance, site = self._chance, self.site
        fault = chance.choice(("crash", "crash", "power cut", "clean stop", "clock step", "disk", "hub reconnects"))
        self.note(fault)
        if fault == "clock step":
            site.clock_ahead_s = chance.choice((0, -(10**8), -3_600, 3_600))
        elif fault == "disk":
            site.free_bytes = 2**40 - site.free_bytes
        elif fault == "hub reconnects":
            if (pipe := self._devices["hub"].pipe) is not None:
                pipe.abort()
        else:
            self.note("restart")
            await site.stop(is_crash=fault != "clean stop")
            await asyncio.sleep(chance.uniform(0, 3))
            if fault == "power cut":
                site.clock_ahead_s = chance.choice((0, -86_400))
            await site.start(is_reboot=fault == "power cut")
            self._usable_since_s = self._usable_since_s and self._loop.time()

    async def _watch(self, seconds):
        for _ in range(int(seconds)):
            await asyncio.sleep(1)
            if self._alarms and self._usable_since_s is not None:
                payload, published_s = next(iter(self._alarms.items()))
                waited_s = self._loop.time() - max(published_s, self._usable_since_s)
                self._slowest_alarm_s = max(self._slowest_alarm_s, waited_s)
                if waited_s > ALARM_S_MAX:
                    raise Violation(ALARMS_PASS, f"{payload} has waited for {waited_s:.0f} s")

    async def _settle(self):
        """End the faults, and return the climate records that the core has once everything is delivered."""
        self._set_weather(STEADY)
        self.site.free_bytes = 2**40
        await self._drain()
        climate = list(self.site.cloud.records["climate"])
        await self.site.stop(is_crash=False)  # this writes the loss records that are not due yet
        await self.site.start()
        await self._drain()
        return climate

    async def _drain(self):
        quiet_s, end_s = 0, self._loop.time() + SETTLE_S_MAX
        while quiet_s < 15:
            await self._watch(1)
            waiting = sum(len(one.unacknowledged) for one in self._devices.values())
            events = self.site.agent.running.log.stats.events
            quiet_s = 0 if waiting or events else quiet_s + 1
            if self._loop.time() > end_s:
                raise Violation(CONVERGES, f"{waiting} messages are not acknowledged, and {events} not delivered")

    # What the devices publish

    async def _repeat(self, publish, every_s):
        while True:
            await asyncio.sleep(self._chance.expovariate(1 / every_s))
            publish()

    def _payload(self, **fields):
        return json.dumps({"number": next(self._numbers), **fields}).encode()

    def _alarm(self):
        payload = self._payload()
        self._alarms[payload] = self._loop.time()
        self._devices["hub"].publish("alarms/smoke", payload)

    def _climate(self):
        name = f"climate/room-{self._chance.randrange(6)}"
        payload = self._payload(value=self._chance.choice((20, 20, 20.4, 20.8, 21.5, 25, float("nan"))))
        self._last_values[name] = payload
        self._devices["hub"].publish(name, payload)

    def _meter(self):
        name = self._chance.choice(("meter-1", "meter-2"))
        for _ in range(self._chance.choice((1, 1, 1, 12))):
            self._devices[name].publish(f"meters/{name}", self._payload(spectrum=self._chance.randbytes(300).hex()))

    def _picture(self):
        self._devices["camera"].publish("pictures/gate", self._payload() + self._chance.randbytes(150_000))

    # The checks

    def _arrived(self, stream, record):
        if stream == "alarms":
            self._alarms.pop(record.value, None)

    def _check(self, settled_climate):
        records, losses = self.site.cloud.records, defaultdict(list)
        for record in records[LOSS_STREAM]:
            loss = json.loads(record.value)
            losses[loss["stream"]].append(loss)
            self.happened[f"loss {loss['reason'].partition(':')[0]}"] += 1
        for stream in ("alarms", "climate", "meters", "pictures"):
            self._check_order(stream, records[stream])
            self._check_account(stream, records[stream], losses[stream])
        self._check_last_values(settled_climate, losses["climate"])

    def _check_order(self, stream, records):
        by_topic = defaultdict(list)
        for record in records:
            by_topic[_header(record, HEADER_TOPIC)].append(record)
        for name, own in by_topic.items():
            for what in (_sequence, lambda record: _number(record.value)):
                for earlier, later in pairwise(map(what, own)):
                    if later <= earlier:
                        raise Violation(ONCE_IN_ORDER, f"{stream}: {later} came after {earlier} on {name}")

    def _check_account(self, stream, records, losses):
        running = self.site.agent.running
        sequences = sorted([*map(_sequence, records), *_lost_sequences(losses)])
        if sequences != list(range(1, running.log.stats.streams[stream].next_sequence)):
            raise Violation(ACCOUNTED, f"{stream}: not every sequence is in either the core or one loss record")
        packets = (packet for device in self._devices.values() for packet in device.acknowledged)
        acknowledged = {_number(packet.payload) for packet in packets if packet.topic.startswith(stream)}
        missing = len(acknowledged - {_number(record.value) for record in records})
        filtered, lost = running.store.screening.withheld.filtered(stream), sum(loss["count"] for loss in losses)
        if missing != filtered + lost:
            raise Violation(ACCOUNTED, f"{stream}: {missing} are missing, {filtered} were filtered, and {lost} lost")

    def _check_last_values(self, records, losses):
        in_core = {_header(record, HEADER_TOPIC): record.value for record in records}
        lost = [self._stored[sequence] for sequence in _lost_sequences(losses)]
        for name, last in self._last_values.items():
            if name in in_core and _is_close(in_core[name], last):
                continue
            _, stored, restarts = newest = max(
                (one for one in self._stored.values() if one[0] == name), key=lambda one: _number(one[1])
            )
            # After a restart, the edge no longer knows which events it had filtered because of the lost one.
            stands_for_last = stored == last or (restarts < self.happened["restart"] and _is_close(stored, last))
            is_recorded = any(name == f"climate/{loss.get('device')}" for loss in losses)
            if not (is_recorded or (stands_for_last and newest in lost)):
                raise Violation(LAST_VALUE, f"{name} published {last}, but the core has {in_core.get(name)}")


def _header(record, name):
    return dict(record.headers)[name.encode()].decode()


def _sequence(record):
    return int(_header(record, HEADER_SEQUENCE))


def _number(payload):
    return int(payload[:30].partition(b"}")[0].partition(b",")[0].split()[1])


def _lost_sequences(losses):
    ranges = ((loss["first_sequence"], loss["last_sequence"]) for loss in losses)
    return [sequence for first, last in ranges if first for sequence in range(first, last + 1)]


def _is_close(one, other):
    return one == other or abs(json.loads(one)["value"] - json.loads(other)["value"]) < DEADBAND


def run_edge_seed(seed, show=None):
    """Run one seed.

    Raises:
        Violation: a check failed.
    """
    with tempfile.TemporaryDirectory() as directory, virtual_time(seed) as loop:
        run, append = Run(loop, Path(directory), show), Transaction.append

        def noting_append(transaction, events):
            run.note_append(transaction, events)
            append(transaction, events)

        def noting_log(_logger, _level, event=None, **facts):
            run.note(event, {name: value for name, value in facts.items() if name not in ("hint", "session")})
            if event.endswith("task_failed") and not ((life := current_life()) and life.is_dead):
                loop.fail(Violation(NO_EXCEPTIONS, str(facts)))

        with (
            run.site.installed(),
            patch.object(Transaction, "append", noting_append),
            patch.object(structlog.BoundLoggerBase, "_proxy_to_logger", noting_log),
        ):
            try:
                loop.run(run.play())
            except AssertionError as error:
                error.add_note("\n".join(run.trace.last_lines))
                raise
        return run
