"""Runs programs against the commit rule and the write budget in virtual time, with an edge's settings.

A program is a generator. It yields a number to sleep for that many seconds, or a client to publish and wait for the
PUBACK. A client's name is also its topic and its stream. The disk is an SD card, unless the settings say otherwise.
"""

import heapq
import math
import random
from collections import Counter, defaultdict
from itertools import count

from tidegate_broker.connections.commit_rule import CommitRule, CommitTiming, Pending
from tidegate_edge.event_log.settings import LogSettings
from tidegate_edge.event_log.storage.wear import WearBudget
from tidegate_edge.stream_policy import StreamPolicy

COMMIT_BYTES = 7_000
MESSAGES = Pending(has_messages=True)


class VirtualSite:
    def __init__(self, sync_s=0.001, seed=1, raised=(), sd_card_bytes=32 * 10**9, **settings):
        settings = LogSettings(data_dir="unused", sd_card_bytes=sd_card_bytes, **settings)
        limits = settings.log_limits
        policy = settings.commit_policy(settings.disk())
        urgency = policy.urgency(dict.fromkeys(raised, StreamPolicy(priority=9)), str)
        times_ms = (settings.commit_interval_ms, policy.pause_ms, policy.qos0_pause_ms)
        self.rule = CommitRule(CommitTiming(*(one / 1000 for one in times_ms), urgency))
        self._raised, self._new_topics = raised, set()
        self.budget = WearBudget(
            0, bytes_per_day=limits.write_bytes_per_day, interval_ms_max=limits.commit_interval_ms_max
        )
        self.chance = random.Random(seed)
        self.now_s, self.sync_s = 0.0, sync_s
        self._timers, self._order = [], count()
        self._open, self._storing = [], None
        self._commit_s = math.inf
        """When the next commit starts, or the running one ends."""

    def connect(self, name, machine=None):
        return name, self.rule.pace(machine or f"machine-{next(self._order)}", self.now_s)

    def publish(self, client, qos=1, then=None):
        self._open.append((client[0], self.now_s, then))
        self._new_topics.add(client[0])
        if qos:
            self.rule.client_waits(client[1], self.now_s)
        if self._storing is None:
            self._plan()

    def start(self, *programs):
        for program in programs:
            self._resume(program)
        return self

    def run(self, seconds):
        """Count the commits, and by name the stored messages and their longest wait, for this period."""
        self.commits, self.stored, self.wait_s_max = 0, Counter(), Counter()
        self.raised_waits_s = defaultdict(list)
        end_s, timers = self.now_s + seconds, self._timers
        while self.now_s < end_s:
            if timers and timers[0][0] <= self._commit_s:
                self.now_s, _, program = heapq.heappop(timers)
                self._resume(program)
            elif self._storing is None:
                self.now_s, self._commit_s = self._commit_s, self._commit_s + self.sync_s
                self._storing, self._open = self._open, []
                self.rule.started(self.now_s)
            else:
                self._finish()
        return self

    def _finish(self):
        self.now_s, self._commit_s = self._commit_s, math.inf
        stored, self._storing = self._storing, None
        self.commits += 1
        self.rule.finished(self.now_s)
        self.budget.wrote(self.now_s, COMMIT_BYTES)
        for name, sent_s, program in stored:
            self.stored[name] += 1
            self.wait_s_max[name] = max(self.wait_s_max[name], self.now_s - sent_s)
            if name in self._raised:
                self.raised_waits_s[name].append(self.now_s - sent_s)
            if program:
                self._resume(program)
        if self._open:
            self._plan()

    def _plan(self):
        if self.rule.credit:
            self.rule.credit.arrived(self._new_topics, self.now_s)
            self._new_topics.clear()
        delay_s = self.budget.gather_s(self.now_s, is_awaited=bool(self.rule.waiting))
        self._commit_s = min(self._commit_s, max(self.now_s, self.rule.due_s(self.now_s, MESSAGES, delay_s)))

    def _resume(self, program):
        step = next(program)
        if isinstance(step, tuple):
            self.publish(step, then=program)
        else:
            heapq.heappush(self._timers, (self.now_s + max(0, step), next(self._order), program))

    # Programs

    def sensor(self, period_s, *, name="sensor", machine=None, qos=1, jitter_s=0.002, phase_s=None):
        """Publishes on a timer."""
        client = self.connect(name, machine)
        due_s = self.now_s + (self.chance.uniform(0, period_s) if phase_s is None else phase_s)
        while True:
            yield due_s + self.chance.uniform(0, jitter_s) - self.now_s
            self.publish(client, qos)
            due_s += period_s

    def at_random(self, per_s, *, name="hub", connections=1, machine=None, qos=1):
        """Publishes at random times without waiting, on each connection in turn."""
        clients = [self.connect(name, machine) for _ in range(connections)]
        for number in count():
            yield self.chance.expovariate(per_s)
            self.publish(clients[number % connections], qos)

    def bursts(self, pause_s, messages, step_s, *, name, qos):
        """Publishes some messages in quick succession after each pause, without waiting."""
        client = self.connect(name)
        while True:
            yield pause_s
            for _ in range(messages):
                self.publish(client, qos)
                yield step_s

    def loop(self, think_s, *, name="loop", connections=1, machine="gateway"):
        """Waits for each PUBACK, and then works on the next message, which goes to the next connection."""
        clients = [self.connect(name, machine) for _ in range(connections)]
        yield self.chance.uniform(0, 0.1)
        for number in count():
            yield clients[number % connections]
            yield think_s

    def cycle(self, period_s, step_s, *, connections, machine=None):
        """Polls its devices in turn once in each period, and waits for each PUBACK. It catches up when it is late."""
        clients = [self.connect("cycle", machine) for _ in range(connections)]
        for due_s in count(self.now_s + period_s, period_s):
            yield due_s - self.now_s
            for client in clients:
                yield step_s
                yield client
            self.wait_s_max["whole cycle"] = max(self.wait_s_max["whole cycle"], self.now_s - due_s)

    def visitor(self, pause_s, *, name, messages=1, machine=None):
        """Connects, publishes, and disconnects."""
        while True:
            yield pause_s * self.chance.uniform(0.5, 1.5)
            client = self.connect(name, machine)
            for _ in range(messages):
                yield 0.003
                yield client
            self.rule.client_left(client[1])
