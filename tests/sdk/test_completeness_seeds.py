"""A member's complete times in seeded histories, the scan of unread batches, and the requests for reports. No I/O."""

import random
from collections import Counter
from dataclasses import dataclass, field, replace

import pytest

from tidegate import StreamPartition
from tidegate.reading.next_offsets import NextOffsets
from tidegate.watermarks.complete_times import CompleteTimes
from tidegate.watermarks.report_requests import FreshRequests, PeriodRequests
from tidegate.watermarks.unread_times import UnreadTimes
from tidegate_bridge.status.brief_requests import BriefRequests
from tidegate_bridge.status.report_pacing import Report, ReportPacing
from tidegate_wire.records import RecordBatchBuilder, stamp
from tidegate_wire.uplink.status_report import StatusReport, StreamStatus

START_MS = 1_700_000_000_000
STREAMS = ("a", "b")
A = StreamPartition("a", 0)


def batch_of(offset, events, payload=b"1"):
    builder = RecordBatchBuilder()
    for edge, time_ms in events:
        builder.append(0, b"pump", payload, [(b"edge", edge.encode()), (b"received", b"%d" % time_ms)])
    stamp(batch := bytearray(builder.build()), offset, 0)
    return bytes(batch)


@dataclass
class ReportingEdgeModel:
    name: str
    by_device: bool
    ahead_ms: int = 0
    is_online: bool = True
    held: dict = field(default_factory=lambda: {stream: [] for stream in STREAMS})
    backlog: dict = field(default_factory=lambda: {stream: [] for stream in STREAMS})

    def report(self, now_ms):
        """Events keep their true time, as they do once a fast clock is repaired. The report has the clock's."""
        oldest = {stream: min([now_ms, *self.held[stream], *self.backlog[stream]]) for stream in STREAMS}
        return StatusReport(
            edge=self.name,
            online=True,
            time_ms=now_ms + self.ahead_ms,
            complete_ms=now_ms + self.ahead_ms,
            clock_offset_ms=self.ahead_ms,
            streams=tuple(
                StreamStatus(name=stream, stored=0, freed=0, complete_ms=ms + self.ahead_ms)
                for stream, ms in oldest.items()
            ),
        )


class World:
    """Three sites, the core, and one member of a group. `read` has the whole group's offsets."""

    def __init__(self, seed):
        self.chance, self.now_ms = random.Random(seed), START_MS
        self.sites = [
            ReportingEdgeModel("oslo", False),
            ReportingEdgeModel("lima", True),
            ReportingEdgeModel("fast", True, 3_600_000),
        ]
        self.logs = {StreamPartition(stream, number): [] for stream in STREAMS for number in range(2)}
        self.read = dict.fromkeys(self.logs, 0)
        self.lost = {}
        """The events that a restore has removed before anyone read them, and that their sites will resend."""
        self.times, self.unread = CompleteTimes(STREAMS), UnreadTimes(self.chance.choice([8, 1000]))
        self.rebalance()

    def receive(self):
        site, stream = self.chance.choice(self.sites), self.chance.choice(STREAMS)
        (site.held if self.chance.random() < 0.1 else site.backlog)[stream].append(self.now_ms)

    def deliver(self):
        site, stream = self.chance.choice(self.sites), self.chance.choice(STREAMS)
        site.is_online ^= self.chance.random() < (0.03 if site.is_online else 0.2)
        if site.held[stream] and self.chance.random() < 0.5:
            site.backlog[stream].append(site.held[stream].pop())
        partitions = [one for one in self.logs if one.stream == stream]
        while site.is_online and site.backlog[stream] and self.chance.random() < 0.8:
            partition = self.chance.choice(partitions) if site.by_device else partitions[-1]
            self.logs[partition].append((site.name, site.backlog[stream].pop(0)))

    def report(self):
        for site in self.sites:
            if site.is_online and not self.lost:
                self.times.note(site.report(self.now_ms), self.now_ms)
        self.times.checkpoint({partition: len(log) for partition, log in self.logs.items()})

    def consume(self):
        partition = self.chance.choice(list(self.shared_out))
        self.read[partition] = min(len(self.logs[partition]), self.read[partition] + self.chance.randrange(4))

    def scan(self):
        for partition in self.own:
            at = self.unread.resume_at(partition, self.read[partition])
            while events := self.logs[partition][at : at + self.chance.randrange(5)]:
                self.unread.add(partition, batch_of(at, events))
                at += len(events)

    def rebalance(self):
        self.shared_out = list(self.logs)
        self.own = self.chance.sample(self.shared_out, self.chance.randint(1, len(self.logs)))
        uncommitted = self.chance.choice(self.own)
        self.read[uncommitted] = max(0, self.read[uncommitted] - self.chance.randrange(3))

    def add_partition(self):
        partition = StreamPartition("a", len(self.logs) - 2)
        self.logs[partition], self.read[partition] = [], 0

    def restore(self):
        """The offsets jump over what is lost, so the group is past every earlier end."""
        for partition, log in self.logs.items():
            self.lost.setdefault(partition, []).extend(log[self.read[partition] :])
            log[self.read[partition] :] = [("nobody", START_MS)] * (len(log) - self.read[partition])
            self.read[partition] = len(log)
        self.times.forget_reports()
        self.unread.clear()
        for site in self.sites:
            self.times.note(StatusReport(edge=site.name, online=False), self.now_ms)

    def resend(self):
        while self.lost:
            partition, events = self.lost.popitem()
            self.logs[partition] += events

    def claims(self):
        offsets = NextOffsets({partition: self.read[partition] for partition in self.own})
        offsets.group, offsets.streams, offsets.assigned = "g", STREAMS, frozenset(self.own)
        return self.times.at(offsets.without_others(self.shared_out), unread=self.unread)

    def truth_ms(self, site):
        """The earliest event that this member may still get."""
        mine = [one for one in self.logs if one in self.own or one not in self.shared_out]
        events = [event for one in mine for event in (*self.logs[one][self.read[one] :], *self.lost.get(one, ()))]
        at_site = [ms for stream in STREAMS for ms in (*site.held[stream], *site.backlog[stream])]
        return min([self.now_ms, *at_site, *(ms for edge, ms in events if edge == site.name)])


@pytest.mark.parametrize("seed", range(30))
def test_a_member_never_claims_too_early_and_claims_all_that_it_can_know(seed):
    world = World(seed)
    weights = {world.receive: 60, world.deliver: 60, world.consume: 40, world.report: 20, world.scan: 30}
    weights |= {world.rebalance: 5, world.add_partition: 0.5, world.resend: 8}
    weights |= {world.restore: 2 * (seed % 2)}
    for step in world.chance.choices(list(weights), list(weights.values()), k=1000):
        world.now_ms += world.chance.randrange(2000)
        step()
        claims = world.claims()
        assert all((claims.get(site.name) or 0) <= world.truth_ms(site) for site in world.sites), step

    for site in world.sites:
        site.is_online = True
    world.unread, world.now_ms = UnreadTimes(), world.now_ms + 1
    for step in (world.resend, world.rebalance, world.report):
        step()
    for partition in world.own:
        for at in range(world.unread.resume_at(partition, world.read[partition]), len(world.logs[partition])):
            world.unread.add(partition, batch_of(at, [world.logs[partition][at]]))
    assert world.claims() == {site.name: world.truth_ms(site) for site in world.sites}


@pytest.mark.parametrize("payload", [b"", b"\x08edge\x08lima", b"\x10received\x1a9999999999999", b"\x08edge"])
@pytest.mark.parametrize("earliest_ms", [5, START_MS])
@pytest.mark.parametrize("other", ["oslo", "oslo-2", "x" * 100])
def test_the_scan_is_exact_for_odd_payloads_names_and_clocks(payload, earliest_ms, other):
    unread = UnreadTimes()
    unread.resume_at(A, 0)
    unread.add(A, batch_of(0, [(other, START_MS + 1), ("oslo", earliest_ms)], payload))
    assert unread.earliest({A: 0}, {A: 2}) == {other: START_MS + 1, "oslo": earliest_ms}


def test_nothing_is_known_before_a_damaged_batch_or_beyond_a_torn_one():
    unread, batches = UnreadTimes(), [batch_of(at, [("oslo", START_MS + at)]) for at in range(3)]
    unread.resume_at(A, 0)
    unread.add(A, batches[0][:-1] + b"?")
    unread.add(A, batches[1] + batches[2][:-1])
    found = [unread.earliest({A: offset}, {A: end}) for offset, end in ((0, 2), (1, 2), (1, 3))]
    assert found == [None, {"oslo": START_MS + 1}, None]


IDLE = StatusReport(edge="", online=True, watched=False, brief=True)


@pytest.mark.parametrize(("sites", "instances"), [(3, 1), (3, 5), pytest.param(10_000, 2, marks=pytest.mark.slow)])
def test_idle_sites_stay_within_a_minute_and_further_instances_cost_nothing(sites, instances):
    readers, bridge, calls, payload = (
        [FreshRequests() for _ in range(instances)],
        BriefRequests(),
        Counter(),
        IDLE.encode(),
    )
    reported_s, answers = {f"site-{number}": -9999 for number in range(sites)}, []
    pacing = ReportPacing(answers.append)
    for reader in readers:
        reader.note("metered", replace(IDLE, metered=True), 0)
        reader.note("offline", replace(IDLE, online=False), 0)
        for edge, at_s in reported_s.items():
            reader.note(edge, IDLE, at_s)
    for now_s in range(1, 161):
        asked = [edge for reader in readers for watch in reader.due({}, now_s) for edge in watch.edges]
        while answers:
            reported_s[edge := answers.pop().edge] = now_s - 1
            for reader in readers:
                reader.note(edge, IDLE, now_s)
        pacing.passed(1)
        for edge in bridge.due(asked, now_s):
            calls[edge] += 1
            pacing.put(Report(edge, payload, is_retained=False))
        assert now_s < 50 or now_s - min(reported_s.values()) < 50
    assert (len(calls), max(calls.values())) == (sites, 4)


@pytest.mark.parametrize(("age_ms", "is_brief", "interval_s"), [(0, True, 10), (60_000, True, 5), (60_000, False, 40)])
def test_a_site_that_delivers_events_is_asked_sooner_unless_it_answers_with_full_reports(age_ms, is_brief, interval_s):
    requests, asked_s = FreshRequests(), []
    report = replace(IDLE, brief=is_brief, time_ms=START_MS, oldest_event_time_ms=START_MS - age_ms)
    for now_s in range(200):
        if requests.due({}, now_s) or not now_s:
            asked_s.append(now_s)
            requests.note("oslo", replace(report, streams=(StreamStatus(name="a", stored=999, freed=now_s),)), now_s)
    assert asked_s[-1] - asked_s[-2] == interval_s


def test_the_sink_asks_once_an_hour_for_one_report_that_keeps_the_devices():
    requests, times, written = PeriodRequests(3600), {"oslo": None}, []
    requests.note("oslo", IDLE, 0)
    for now_s in range(36_020, 36_020 + 3 * 3590, 2):
        for watch in requests.due(times, now_s):
            written.append(watch.encode())
            times["oslo"] = 1000 * now_s
    assert written == [b'{"edges":["oslo"],"for_ms":3000,"once":true}'] * 3
