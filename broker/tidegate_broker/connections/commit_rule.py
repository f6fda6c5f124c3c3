"""Decides when the next commit starts, from who is waiting for it. No I/O.

A commit costs nearly the same CPU time and disk wear whatever it holds. So it starts when the first waiting client
would fall behind (see `pace`), or when the pause after the last commit is over. Urgent messages shift the end of that
pause (see `urgency`).

On a slow disk, the clients of the last commit count as waiting if they are about to publish again. Otherwise busy
clients would form two groups, and each would wait for the other's sync as well as its own (ADR 0051).
"""

import math
from dataclasses import dataclass
from typing import Final, NamedTuple
from weakref import WeakValueDictionary

from tidegate_broker.connections.pace import Allowance, Pace
from tidegate_broker.connections.urgency import CommitCredit, Urgency

UNAWAITED_S: Final = 0.9
"""The longest that a message or a change waits for a commit if no client waits for it. A sync fits into the second."""

RETURN_SHARE: Final = 0.5
RETURN_S_MIN: Final = 0.001
RETURN_S_MAX: Final = 0.05
"""A commit waits this part of a commit's duration for busy clients to return, within these limits or not at all."""


class CommitTiming(NamedTuple):
    """The operator's limits for the rule. With the defaults, every message is committed at once."""

    interval_s: float = 0.0
    """Messages are collected at least this long, whoever waits."""
    patience_s_max: float = 0.0
    """A client that has time waits at most until this long after the last commit. With 0, nothing waits."""
    unawaited_s_max: float = math.inf
    """The same for messages that no client waits for (QoS 0), if it is less than `UNAWAITED_S`."""
    urgency: Urgency | None = None


class Pending(NamedTuple):
    """What the next commit would store."""

    has_messages: bool = False
    has_changes: bool = False
    """Whether the journal has changes of sessions or retained messages."""
    is_urgent: bool = False
    """Whether one of these changes has no time, such as the session of a client that waits for CONNACK."""


@dataclass(slots=True)
class _NextCommit:
    awaited_s: float = math.inf
    """When the first waiting client would fall behind."""
    are_changes_awaited: bool = False
    messages_since_s: float = math.inf
    changes_since_s: float = math.inf


class CommitRule:
    """The rule for one broker, which runs one commit at a time. Times are monotonic seconds."""

    def __init__(self, timing: CommitTiming) -> None:
        self.waiting: set[Pace] = set()
        """The clients that wait for the next commit."""
        self.credit = None if timing.urgency is None else CommitCredit(timing.urgency)
        """It must be told of new messages before `due_s`. None if no topic is urgent."""
        self._timing = timing
        self._unawaited_s = min(UNAWAITED_S, timing.unawaited_s_max) if timing.patience_s_max else 0.0
        self._allowances: WeakValueDictionary[str | None, Allowance] = WeakValueDictionary()
        """By IP address, and under None for the whole site."""
        self._storing: list[Pace] = []
        self._served: list[Pace] = []
        """The clients of the last commit that had any."""
        self._returning: set[Pace] = set()
        self._return_by_s = self._started_s = -math.inf
        self._took_s = 0.0
        self._next = _NextCommit()

    def pace(self, address: str, now_s: float) -> Pace:
        """Return the state for a new connection from this IP address."""
        machine, site = (self._allowances.setdefault(key, Allowance(now_s)) for key in (address, None))
        return Pace(machine, site, now_s)

    def client_waits(self, pace: Pace, now_s: float, *, for_changes: bool = False) -> None:
        """Note that a client's acknowledgement depends on the next commit's messages, or on its changes."""
        self._next.are_changes_awaited |= for_changes
        if pace in self.waiting:
            return
        self.waiting.add(pace)
        self._returning.discard(pace)
        patience_s = pace.begin_wait(now_s)
        if now_s < self._next.awaited_s:
            is_alone = self._served == [pace]  # nobody is likely to share the commit
            self._next.awaited_s = min(self._next.awaited_s, now_s if is_alone else now_s + patience_s)

    def hurry(self) -> None:
        """Note that more messages are held up until those that wait are stored."""
        self._next.awaited_s = -math.inf

    def due_s(self, now_s: float, pending: Pending, host_delay_s: float) -> float:
        """Return when the next commit should start. The host asks for `host_delay_s`, such as for a write budget."""
        usual_s = self._due_s(now_s, pending, host_delay_s, self._started_s)
        if self.credit is None or not pending.has_messages:
            return usual_s
        shift_s = self.credit.shift_s(now_s, self._started_s, usual_s)
        due_s = self._due_s(now_s, pending, host_delay_s, self._started_s + shift_s) if shift_s else usual_s
        self.credit.planned(now_s, usual_s, due_s)
        return due_s

    def _due_s(self, now_s: float, pending: Pending, host_delay_s: float, pause_from_s: float) -> float:
        timing, commit, due_s = self._timing, self._next, math.inf
        latest_s = min(commit.awaited_s, pause_from_s + (timing.patience_s_max if self.waiting else self._unawaited_s))
        if pending.has_messages:
            commit.messages_since_s = since_s = min(commit.messages_since_s, now_s)
            due_s = max(latest_s, since_s + max(timing.interval_s, host_delay_s))
        if pending.has_changes:
            commit.changes_since_s = since_s = min(commit.changes_since_s, now_s)
            wanted_s = latest_s if commit.are_changes_awaited else since_s + max(UNAWAITED_S, timing.interval_s)
            due_s = min(due_s, max(since_s if pending.is_urgent else wanted_s, since_s + host_delay_s))
        return max(due_s, self._return_by_s) if self._returning else due_s

    def started(self, now_s: float) -> None:
        """Note that a commit has taken what was pending."""
        if len(self.waiting) == 1:
            next(iter(self.waiting)).waited_alone(now_s)
        self._storing += self.waiting
        self.waiting.clear()
        if self.credit is not None:
            self.credit.started(now_s, self._started_s)
        self._started_s = now_s
        self._next = _NextCommit()

    def finished(self, now_s: float) -> None:
        """Note that no commit is running any more."""
        stored, self._storing = self._storing, []
        for pace in stored:
            pace.end_wait(now_s)
        self._served = stored or self._served
        took_s = now_s - self._started_s
        return_s = min(RETURN_SHARE * min(took_s, self._took_s), RETURN_S_MAX)  # one slow commit is no slow disk
        self._took_s, self._return_by_s = took_s, now_s + return_s
        self._returning = {pace for pace in stored if pace.idle_s < return_s} if return_s >= RETURN_S_MIN else set()
        self._returning -= self.waiting

    def client_left(self, pace: Pace) -> None:
        """Note that a connection has closed, so that no commit waits for its next message."""
        self._returning.discard(pace)
