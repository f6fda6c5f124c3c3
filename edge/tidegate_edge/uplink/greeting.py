"""Hello and welcome on one connection: when to ask, and which answer counts. No I/O."""

from __future__ import annotations

from typing import Final, NamedTuple

from tidegate_edge.uplink.outputs import Reconnect, SendHello
from tidegate_wire.uplink.messages import Welcome

HELLO_TIMEOUT_MS: Final = 2_000.0
HELLO_TRIES_MAX: Final = 5
"""Hellos without a welcome, each waited for twice as long, before another connection is tried."""


class PendingHello(NamedTuple):
    """A hello without a welcome."""

    session: str
    wants_producer_id: bool


class Greeting:
    """Made for each connection; `session` is its random word."""

    def __init__(self, session: str) -> None:
        self.welcome: Welcome | None = None
        self.pending: PendingHello | None = None
        self.deadline_ms: float | None = 0.0
        """When to say hello (again)."""
        self._session = session
        self._count = 0
        self._tries = 0

    def next_output(self, now_ms: float, *, wants_producer_id: bool) -> SendHello | Reconnect | None:
        """What to do now."""
        is_due = self.deadline_ms is not None and now_ms >= self.deadline_ms
        if not is_due and (self.pending is not None or not wants_producer_id):
            return None
        if self._tries >= HELLO_TRIES_MAX:
            return Reconnect(reason=f"no bridge answered {HELLO_TRIES_MAX} hellos")
        self.deadline_ms = now_ms + HELLO_TIMEOUT_MS * 2**self._tries
        self._count += 1
        self._tries += 1
        # A word for each hello: a late copy of an earlier welcome must not bring an earlier producer id back.
        self.pending = PendingHello(f"{self._session}-{self._count}", wants_producer_id)
        return SendHello(session=self.pending.session, wants_producer_id=wants_producer_id)

    def welcomed(self, welcome: Welcome) -> None:
        """The pending hello has its answer."""
        self.welcome = welcome
        self.pending = self.deadline_ms = None
        self._tries = 0

    def answered_in_vain(self, again_ms: float) -> None:
        """The answer is of no use, but a bridge is there."""
        self._tries = 0
        self.again_by(again_ms)

    def again_by(self, time_ms: float) -> None:
        """Say hello again, no later than that."""
        self.deadline_ms = time_ms if self.deadline_ms is None else min(self.deadline_ms, time_ms)
