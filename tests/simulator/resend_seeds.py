"""Rolls a real core back under a real bridge and edge, also during a resend and together with a restored edge."""

import asyncio
import json
import time
from collections import Counter, defaultdict
from collections.abc import Callable
from itertools import count, pairwise
from random import Random
from typing import Final, NamedTuple
from unittest.mock import patch

import structlog

from tests.simulator.cluster import temporary_base
from tests.simulator.edge_site import Device, EdgeMachine, Weather
from tests.simulator.invariants import CONVERGES, NO_EXCEPTIONS, Violation
from tests.simulator.server import Server
from tests.simulator.trace import Trace
from tests.simulator.virtual_loop import current_life, virtual_time
from tidegate.watermarks.complete_times import CompleteTimes
from tidegate_edge.event_log.event import Event
from tidegate_edge.event_log.recovery import backup
from tidegate_edge.event_log.storage import runs
from tidegate_edge.event_log.transaction import Transaction
from tidegate_edge.settings import EdgeSettings
from tidegate_wire.records import read_records
from tidegate_wire.uplink.commands import Command
from tidegate_wire.uplink.event import EDGES_STREAM, HEADER_SEQUENCE, HEADER_TOPIC, LOSS_STREAM
from tidegate_wire.uplink.messages import Batch
from tidegate_wire.uplink.receipts import RESEND_HANDLER
from tidegate_wire.uplink.status_report import StatusReport
from tidegate_wire.uplink.topics import UplinkKind

ACCOUNTED: Final = "every acknowledged event is in the stream or in a loss record"
ONCE: Final = "an event is in the stream once, and has an id of its own"
IN_ORDER: Final = "each device's events are in order, unless an operator has released a resend"
TRUE_LOSS: Final = "a loss record counts only events that neither the core nor the site has"
COMPLETE: Final = "no status report proves a time before which an event is missing unreported"

EDGE: Final = "site"
STREAMS: Final = ("plain", "meters")
PHASES: Final = 6
SETTLE_S_MAX: Final = 600

STEADY: Final = Weather("steady", 200_000)
WEATHERS: Final = (
    STEADY,
    STEADY,
    Weather("slow", 2_000, delay_s=0.4),
    Weather("flapping", 20_000, 3),
    Weather("outage"),
)
FAULTS: Final = (
    *("rollback",) * 3,
    "rollback during the resend",
    "edge crash during the resend",
    "rollback with the edge",
    "edge restore",
    "edge crash",
    "edge restart",
    "bridge crash",
    "core crash",
    "disk",
)
_ROUTINE: Final = frozenset({"log_recovered", "logs_opened", "offsets_jumped", "topic_created", "core_connected"})


class _Rollback(NamedTuple):
    """A state to which the core can return."""

    kind: str
    made_s: float
    apply: Callable[[], None]


class _Stored(NamedTuple):
    stream: str
    received_ms: int


def _settings(chance, directory):
    keeps = chance.choice(({}, {}, {"keep_delivered_s": chance.choice((0, 10, 40))}))
    streams = [
        {"name": "plain", "priority": chance.choice((5, 7)), **keeps},
        {"name": "meters", "partition_by": "device", "backlog_bytes_max": chance.choice((None, 2**20)), **keeps},
    ]
    return EdgeSettings(
        id=EDGE,
        uplink="mqtt://bridge",
        data_dir=directory,
        streams=[{"topics": [f"{stream['name']}/#"], **stream} for stream in streams],
        uplink_bytes_per_s_max=chance.choice((None, None, 3_000)),
        uplink_linger_ms=chance.choice((0, 0, 2_000)),
        resend_bytes_max=chance.choice((None, None, None, 20_000)),
        reconnect_delay_s_max=2,
        disk_write_budget_gb_day=0,
        sys_interval_s=0,
    )


class Run:
    """One seed. An event is known by the number in its payload. `happened` counts log events and faults."""

    def __init__(self, loop, base, show, *, revisits):
        self._revisits = revisits
        """Whether a newer backup may follow an older one. Duplicates are then possible, but no unreported loss."""
        self.happened = Counter()
        self.trace = Trace(loop.time, show)
        self._chance = Random(loop.random.random())
        """Chooses the faults, so that a seed keeps them when the product's timing changes."""
        self.site = EdgeMachine(loop, _settings(self._chance, base / "edge"), None)
        self.server = Server(loop, base, self._sent)
        self.site.connect_bridge = self.server.accept
        self._loop, self._base = loop, base
        self._numbers = count(1)
        self._devices = {}
        self._stored: dict[int, _Stored] = {}
        self._sequences: dict[int, int] = {}
        """The sequence with which each event was last sent."""
        self._rollbacks, self._edge_backups = [], []
        self._returns: list[tuple[float, float]] = []
        """For each rollback, the time to which the core returned, and when."""
        self._forgotten: set[int] = set()
        """The events that a restored edge no longer knows of."""
        self._excused: set[int] = set()
        """Those of them that the core lacked, too, before the edge could learn of them from the bridge."""
        self._unaware: dict[str, int] = {}
        """The streams in which a restored edge has not caught up yet, each with the last event before the restore."""
        self._times, self._reports_read = {}, 0

    def __str__(self):
        return f"{len(self._stored)} events, {len(self._excused)} excused; {dict(sorted(self.happened.items()))}"

    def note(self, what, details=""):
        self.happened[what] += 1
        self.trace(f"{what} {details}")

    def note_append(self, events):
        for one in events:
            for event in [one] if isinstance(one, Event) else one.one_by_one():
                if event.stream == LOSS_STREAM:
                    self.trace(f"loss record {event.payload.decode()}")
                else:
                    self._stored[_number(event.payload)] = _Stored(event.stream, event.receive_time_ms)

    def _sent(self, kind, payload):
        if kind is UplinkKind.BATCH and (batch := Batch.decode(payload)).stream in STREAMS:
            sent = {_number(one.value): _sequence(one) for one in read_records(batch.record_batch)}
            self._sequences |= sent
            if max(sent) > self._unaware.get(batch.stream, runs.UNLIMITED):
                del self._unaware[batch.stream]

    async def play(self):
        chance, site, server = self._chance, self.site, self.server
        await server.start_core()
        await server.start_bridge()
        await site.start()
        self._devices = {name: Device(site, name) for name in ("hub", *(f"meter-{n}" for n in range(4)))}
        publishing = asyncio.create_task(self._publish(Random(chance.random())))
        for phase in range(PHASES):
            self._set_weather(chance.choice(WEATHERS) if phase else STEADY)
            await self._watch(chance.uniform(2, 10))
            self._back_up()
            await self._watch(chance.uniform(2, 15))
            await self._fault(chance.choice(FAULTS))
            await self._watch(chance.uniform(0, 8))
            if chance.random() < 0.2:
                await self._release()
        publishing.cancel()
        self._set_weather(STEADY)
        site.free_bytes = 2**40
        await self._drain()
        await self._release()
        await self._drain()
        await self._check_end()

    async def _publish(self, chance):
        while True:
            await asyncio.sleep(chance.expovariate(2))
            name = chance.choice(list(self._devices))
            for _ in range(chance.choice((1, 1, 1, 1, 3, 20))):
                payload = b"%d %s" % (next(self._numbers), chance.randbytes(chance.choice((4, 100))).hex().encode())
                self._devices[name].publish(f"{'plain' if name == 'hub' else 'meters'}/{name}", payload)

    # The faults

    def _set_weather(self, weather):
        self.note(f"link {weather.name}")
        self.site.set_weather(weather)

    def _back_up(self):
        kind, make = self._chance.choice((("a snapshot", self.server.snapshot), ("a backup", self.server.back_up)))
        self._rollbacks.append(_Rollback(kind, self._loop.time(), make()))
        if self._unaware:  # the manual allows duplicates from a backup of a restored edge that has not caught up
            return
        file = self._base / f"edge-backup-{len(self._edge_backups)}"
        backup.back_up(self.site.settings.data_dir, file)
        self._edge_backups.append((file, self._acknowledged() - self._forgotten))

    async def _fault(self, fault):
        chance, site, server = self._chance, self.site, self.server
        self.note(fault)
        if fault == "disk":
            site.free_bytes = 2**40 if site.free_bytes < 2**40 else chance.choice((0, 200 * 2**20))
        elif fault == "bridge crash":
            await server.kill_bridge()
            await server.start_bridge()
        elif fault == "core crash":
            await server.kill_core()
            await server.start_core()
        elif fault in ("edge crash", "edge restart"):
            self._note_resend("edge stops")
            await site.stop(is_crash=fault == "edge crash")
            await site.start()
        elif fault in ("edge restore", "rollback with the edge"):
            await self._restore_edge(with_core=fault != "edge restore")
        else:
            await self._roll_back()
            if fault != "rollback":
                await self._until_noticed()
                await (self._roll_back() if fault.startswith("rollback") else self._fault("edge crash"))

    def _note_resend(self, fault):
        """Note if a fault does interrupt a resend. In an outage, one that is planned to do so does not."""
        repairs = [stream.repair for stream in self.site.agent.running.log.stats.streams.values()]
        if any(repair.waiting or repair.has_steps for repair in repairs):
            self.note(f"{fault} while the edge resends")

    async def _until_noticed(self):
        noticed, end_s = self.happened["uplink.core_lost_events"], self._loop.time() + 20
        while self.happened["uplink.core_lost_events"] == noticed and self._loop.time() < end_s:  # noqa: ASYNC110
            await asyncio.sleep(0.005)
        await asyncio.sleep(self._chance.choice((0, 0.005, 0.3, 1)) * self._chance.random())

    async def _roll_back(self):
        chance, server = self._chance, self.server
        if chance.random() < 0.15:
            self._rollbacks = [_Rollback("an empty disk", self._loop.time(), server.wipe)]
        for _ in range(0 if self._revisits else min(chance.randrange(3), len(self._rollbacks) - 1)):
            self._rollbacks.pop()
        rollback = chance.choice(self._rollbacks[-3:]) if self._revisits else self._rollbacks[-1]
        with_bridge = rollback.kind == "an empty disk" or chance.random() < 0.5  # a bridge exits in another cluster
        self.note(f"core returns to {rollback.kind}", f"of {rollback.made_s:.0f} s")
        self.note("bridge restarts with the core" if with_bridge else "bridge outlives the core")
        if any(to_s < rollback.made_s < at_s for to_s, at_s in self._returns):
            self.note("core returns to a newer state after an older one")
        self._returns.append((rollback.made_s, self._loop.time()))
        self._note_resend("core returns")
        if with_bridge:
            await server.kill_bridge()
        await server.kill_core()
        rollback.apply()
        await asyncio.sleep(chance.uniform(0, 3))
        await server.start_core()
        self._times, self._reports_read = {}, 0
        if self._unaware:
            await self._excuse()
        if with_bridge:
            await server.start_bridge()

    async def _restore_edge(self, *, with_core):
        """The backup that is restored is the newest, and the log's backlog since then is lost with its disk."""
        file, known = self._edge_backups[-1]
        if any(stream.repair.withheld for stream in self.site.agent.running.log.stats.streams.values()):
            self.note("release", "because the edge's backup may have the withheld events in its backlog")
        self._note_resend("edge is restored")
        await self.site.stop(is_crash=True)
        await asyncio.sleep(3)
        self._forgotten |= self._stored.keys() - known
        self._unaware = dict.fromkeys(STREAMS, next(self._numbers))
        await (self._roll_back() if with_core else self._excuse())
        backup.restore(file, self.site.settings.data_dir, replace=True)
        await self.site.start()

    async def _excuse(self):
        await self.server.read(STREAMS)
        self._excused |= {one for one in self._forgotten - self._in_core() if self._stored[one].stream in self._unaware}

    async def _release(self):
        command = Command(edge=EDGE, device="", id="resend", topic=RESEND_HANDLER)
        if self.site.agent.running.log.out_of_space:
            return
        if events := json.loads(await self.site.run(self.site.agent.handlers[RESEND_HANDLER](command)))["events"]:
            self.note("release", events)
            self.note("operator releases withheld events")

    async def _drain(self):
        quiet_s, end_s = 0, self._loop.time() + SETTLE_S_MAX
        while quiet_s < 10:
            await self._watch(2)
            waiting = sum(len(one.unacknowledged) for one in self._devices.values())
            events = self.site.agent.running.log.stats.events
            quiet_s = 0 if waiting or events else quiet_s + 2
            if self._loop.time() > end_s:
                raise Violation(CONVERGES, f"{waiting} messages are not acknowledged, and {events} not delivered")

    # The checks

    async def _watch(self, seconds):
        end_s = self._loop.time() + seconds
        while self._loop.time() < end_s:
            await asyncio.sleep(2)
            await self.server.read([EDGES_STREAM])
            if len(self.server.records[EDGES_STREAM]) > self._reports_read:
                await self.server.read([*STREAMS, LOSS_STREAM])
                self._check_complete()

    def _acknowledged(self):
        return {_number(packet.payload) for device in self._devices.values() for packet in device.acknowledged}

    def _in_core(self):
        return {_number(record.value) for stream in STREAMS for record in self.server.records[stream]}

    def _losses(self, stream):
        losses = {record.value: json.loads(record.value) for record in self.server.records[LOSS_STREAM]}
        return [loss for loss in losses.values() if loss["stream"] == stream]

    def _unreported(self, stream, before_ms=runs.UNLIMITED):
        """The events that are neither in the core nor in the range of a loss record."""
        if self._losses(LOSS_STREAM):  # the core reports that it lacks loss records
            return []
        ranges = [(one["first_sequence"], one["last_sequence"]) for one in self._losses(stream)]
        return [
            f"{number} (sequence {self._sequences.get(number)})"
            for number in sorted(self._acknowledged() - self._in_core() - self._excused)
            if self._stored[number].stream == stream
            and self._stored[number].received_ms < before_ms
            and not any(first <= self._sequences.get(number, 0) <= last for first, last in ranges)
        ]

    def _check_complete(self):
        """Read the reports as a reader that has started after the last rollback."""
        records = self.server.records[EDGES_STREAM]
        for stream in STREAMS:
            times = self._times.setdefault(stream, CompleteTimes([stream]))
            for record in records[self._reports_read :]:
                times.note(StatusReport.decode(record.value), record.timestamp_ms)
            if missing := self._unreported(stream, complete_ms := times.in_core().get(EDGE) or 0):
                age_s = time.time() - complete_ms / 1000
                raise Violation(COMPLETE, f"{stream} is complete up to {age_s:.1f} s ago, but lacks {missing[:5]}")
        self._reports_read = len(records)

    async def _check_end(self):
        await self.server.read([*STREAMS, LOSS_STREAM])
        for stream in STREAMS:
            self._check_order(stream, [] if self._revisits else self.server.records[stream])
            if missing := self._unreported(stream):
                raise Violation(ACCOUNTED, f"{stream} lacks {len(missing)} events: {missing[:5]}")
            await self._check_losses(stream)

    def _check_order(self, stream, records):
        for name, what in (("event", lambda record: _number(record.value)), ("sequence", _sequence)):
            if twice := [one for one, times in Counter(map(what, records)).items() if times > 1]:
                raise Violation(ONCE, f"{stream} has {len(twice)} duplicates, such as {name} {twice[:5]}")
        by_topic = defaultdict(list)
        for record in () if self.happened["release"] else records:
            by_topic[_header(record, HEADER_TOPIC)].append(_number(record.value))
        for name, numbers in by_topic.items():
            for earlier, later in pairwise(numbers):
                if later < earlier:
                    raise Violation(IN_ORDER, f"event {later} came after {earlier} on {name}")

    async def _check_losses(self, stream):
        log, in_core, losses = self.site.agent.running.log, self._in_core(), self._losses(stream)
        limits = {"rows_max": runs.UNLIMITED, "bytes_max": runs.UNLIMITED}
        kept = await log.read_kept(stream, 0, runs.UNLIMITED, lambda rows: rows.payloads, **limits) or []
        if unsent := sorted(set(map(_number, kept)) - in_core):
            raise Violation(TRUE_LOSS, f"{stream} lacks {len(unsent)} events that the site has: {unsent[:5]}")
        missing = sum(one.stream == stream for number, one in self._stored.items() if number not in in_core)
        counted = sum(loss["count"] - loss.get("recovered", 0) for loss in losses)
        self.happened["events in loss records"] += counted
        if self._revisits or self._forgotten or self._losses(LOSS_STREAM):
            return
        is_counted = all(loss["count"] or "recovered" in loss for loss in losses)
        if counted > missing or (counted < missing and is_counted):
            invariant = TRUE_LOSS if counted > missing else ACCOUNTED
            raise Violation(invariant, f"{stream} lacks {missing} events, and its loss records count {counted}")


def _header(record, name):
    return dict(record.headers)[name.encode()].decode()


def _sequence(record):
    return int(_header(record, HEADER_SEQUENCE))


def _number(payload):
    return int(bytes(payload[:20]).split()[0])


def run_resend_seed(seed, show=None):
    """Run one seed.

    Raises:
        Violation: a check failed.
    """
    with temporary_base() as base, virtual_time(seed) as loop:
        run, append = Run(loop, base, show, revisits=seed % 5 == 4), Transaction.append

        def noting_append(transaction, events):
            run.note_append(events)
            append(transaction, events)

        def noting_log(_logger, level, event=None, **facts):
            if (life := current_life()) and life.is_dead:
                return
            if level != "debug" and event not in _ROUTINE:
                run.note(event, {name: value for name, value in facts.items() if name not in ("hint", "session")})
            if event.endswith("task_failed"):
                loop.fail(Violation(NO_EXCEPTIONS, str(facts)))

        with (
            patch.object(Transaction, "append", noting_append),
            patch.object(structlog.BoundLoggerBase, "_proxy_to_logger", noting_log),
            run.site.installed(),
            run.server.installed(),
        ):
            try:
                loop.run(run.play())
            except AssertionError as error:
                error.add_note("\n".join(run.trace.last_lines))
                raise
            finally:
                run.site.kill()
        return run
