"""Priorities, linger times and the rate cap: a window on a simulated link that carries one batch after the other."""

import heapq
import math
from collections import Counter
from dataclasses import replace
from itertools import count
from random import Random

import pytest

from tests.edge.window_script import Script, a_batch
from tidegate_edge.stream_policy import StreamPolicy
from tidegate_edge.uplink.drain import DrainEstimate
from tidegate_edge.uplink.outputs import BuildBatchSet, SendBatch, Settle
from tidegate_wire.uplink.messages import Ack

EVENT_BYTES = 100
PICTURE_BYTES = 90_000


class Link:
    def __init__(self, policies, bytes_per_s=5_000, round_trip_ms=100, window=32, **fields):
        script = Script(streams=tuple(policies), policies=policies, **fields)
        script.welcome(script.connect(), producer_id=10, window_batches_max=window)
        self.window, self.now_ms = script.window, script.now_ms
        self.window.producer_taken(self.now_ms)
        self.stored, self.unbatched = Counter(), Counter()
        self._bytes_per_s, self._round_trip_ms = bytes_per_s, round_trip_ms
        self._due, self._batches, self._numbers, self._free_at_ms = [], {}, count(1), 0
        for name in policies:
            self.add(name, 0)

    def add(self, stream, events):
        self.unbatched[stream] += events
        self.window.rows_available(self.now_ms, stream, self.unbatched[stream])

    def run(self, seconds, until=lambda: False):
        """Returns how many seconds passed."""
        start_ms, end_ms = self.now_ms, self.now_ms + 1000 * seconds
        while self.now_ms < end_ms and not until():
            for output in self.window.take_outputs():
                self._carry_out(output)
            next_ms = self._due[0][0] if self._due else end_ms
            self.now_ms = min(end_ms, next_ms, self.window.next_deadline_ms() or end_ms)
            while self._due and self._due[0][0] <= self.now_ms:
                _, _, action, argument = heapq.heappop(self._due)
                action(argument)
            self.window.tick(self.now_ms)
        return (self.now_ms - start_ms) / 1000

    def seconds_for_one(self, stream):
        """Until the core has one new event; the answer's way back does not count."""
        before = self.stored[stream]
        self.add(stream, 1)
        return self.run(1_000, lambda: self.stored[stream] > before) - self._round_trip_ms / 2000

    def _at(self, time_ms, action, argument):
        heapq.heappush(self._due, (time_ms, next(self._numbers), action, argument))

    def _carry_out(self, output):
        match output:
            case BuildBatchSet():
                self._at(self.now_ms + 5, self._cut, output)
            case SendBatch():
                batch = self._batches[output.number]
                self._free_at_ms = max(self._free_at_ms, self.now_ms) + 1000 * batch.size_bytes / self._bytes_per_s
                confirmed_ms = self._free_at_ms + self._round_trip_ms
                self._at(confirmed_ms, lambda number: self.window.confirmed(self.now_ms, number), batch.number)
                self._at(confirmed_ms + 20, self._ack, batch)
            case Settle():
                self._at(self.now_ms, lambda cut: self.window.settled(self.now_ms, cut), output.cut)

    def _cut(self, wanted):
        event_bytes = PICTURE_BYTES if wanted.stream == "pictures" else EVENT_BYTES
        records = min(self.unbatched[wanted.stream], max(1, wanted.target_bytes // event_bytes))
        base = wanted.base_sequences.get(0, 0)
        batch = a_batch(next(self._numbers), base=base, records=records, producer_id=10, stream=wanted.stream)
        self._batches[batch.number] = batch = replace(batch, size_bytes=records * event_bytes)
        self.add(wanted.stream, -records)
        self.window.batches_built(self.now_ms, wanted.stream, [batch], batch.size_bytes)

    def _ack(self, batch):
        self.stored[batch.stream] += batch.record_count
        same = {name: getattr(batch, name) for name in ("stream", "partition", "producer_id", "base_sequence")}
        self.window.ack(self.now_ms, Ack(**same, producer_epoch=0, records=batch.record_count))


def priorities(**given):
    return {name: StreamPolicy(priority=priority) for name, priority in given.items()}


@pytest.mark.parametrize(
    "link", [{}, {"round_trip_ms": 600}, {"window": 5}, {"bytes_per_s": 10**7, "bytes_per_s_max": 5_000}], ids=str
)
def test_an_alarm_passes_a_million_events_within_3_s_at_5_kb_a_second_and_the_link_stays_busy(link):
    link, chance = Link(priorities(alarms=9, events=5, more=5, bulk=1), **link), Random(1)
    for name in ("events", "more", "bulk"):
        link.add(name, 1_000_000)
    waits_s = []
    for _ in range(60):
        link.run(chance.uniform(0, 3))
        waits_s.append(link.seconds_for_one("alarms"))
    assert max(waits_s) < 3
    assert link.stored.total() * EVENT_BYTES > 0.8 * 5_000 * link.now_ms / 1000


@pytest.mark.slow
@pytest.mark.parametrize("bytes_per_s", [1_000, 5_000, 200_000])
def test_the_lower_priorities_share_a_tenth_of_the_link(bytes_per_s):
    link = Link(priorities(high=9, middle=5, low=0), bytes_per_s)
    for name in ("high", "middle", "low"):
        link.add(name, 10**8)
    link.run(1_000 if bytes_per_s < 10_000 else 200)
    shares = {name: events / link.stored.total() for name, events in link.stored.items()}
    assert shares == pytest.approx({"high": 0.9, "middle": 0.05, "low": 0.05}, abs=0.025)


def test_priorities_leave_a_fast_link_fast():
    stored = []
    for alarms in (5, 9):
        link = Link(priorities(alarms=alarms, events=5), bytes_per_s=10**7, round_trip_ms=20)
        link.add("events", 10**8)
        link.run(10)
        stored.append(link.stored["events"])
    assert stored[1] > 0.95 * stored[0]


@pytest.mark.parametrize("cap", [1_000, 50_000])
def test_the_rate_cap_holds_in_every_ten_seconds(cap):
    link = Link(priorities(events=5), bytes_per_s=10**7, bytes_per_s_max=cap)
    link.run(100)  # an idle time earns no burst
    link.add("events", 10**7)
    for _ in range(5):
        before = link.stored["events"]
        link.run(10)
        assert 0.65 * cap < (link.stored["events"] - before) * EVENT_BYTES / 10 <= cap


@pytest.mark.parametrize("events", [0, 10**7])
def test_an_alarm_does_not_wait_for_the_pause_after_a_picture_and_the_rate_cap_still_holds(events):
    link = Link(priorities(alarms=9, events=5, pictures=1), bytes_per_s=10**7, bytes_per_s_max=2_000)
    link.add("pictures", 1_000)
    link.add("events", events)
    for _ in range(100):
        link.run(30)
        assert link.seconds_for_one("alarms") < 3
    sent_bytes = (link.stored["pictures"] - 1) * PICTURE_BYTES + link.stored["events"] * EVENT_BYTES
    assert link.stored["pictures"] > 2
    assert 0.7 * 2_000 < sent_bytes / (link.now_ms / 1000) <= 2_000


def test_each_stream_lingers_for_its_own_time_and_not_until_its_events_expire():
    policies = {"alarms": StreamPolicy(uplink_linger_ms=0), "fresh": StreamPolicy(age_ms_max=60_000)}
    link = Link(policies | priorities(events=5), gather_ms=300_000)
    waits_s = [link.seconds_for_one(name) for name in ("alarms", "fresh", "events")]
    assert waits_s == pytest.approx([0, 30, 300], abs=0.5)


def test_the_drain_estimate_weighs_streams_by_their_bytes_and_skips_outages():
    drain, event_bytes = DrainEstimate(), {"events": 10, "pictures": 1_000}
    assert drain.seconds(1_000) is None
    for step in range(20):
        now_s, arrived = step + 3_600 * (step >= 10), 10**6 * (step >= 10)
        drain.sample(now_s, {"events": 10**6 + arrived - 100 * step, "pictures": 500 - step}, event_bytes, is_busy=True)
    assert drain.seconds(100_000) == pytest.approx(50)
    for step in range(20, 200):
        drain.sample(3_600 + step, {"events": 2 * 10**6 + 100 * step, "pictures": 481}, event_bytes, is_busy=True)
    assert drain.seconds(100_000) == math.inf
