"""Watches for overload, and asks the edges to wait while the bridge or the core can't keep up (ADR 0090)."""

import asyncio
import time
from collections import deque
from collections.abc import Callable, Hashable, Sequence
from typing import Final, NamedTuple

import structlog

from tidegate_bridge.settings import BridgeSettings
from tidegate_bridge.status.load import Load
from tidegate_bridge.uplink.batch_intake import BatchIntake
from tidegate_bridge.uplink.handshake import Handshakes
from tidegate_bridge.uplink.other_bridges import Comparison, Finding, ask_bridge
from tidegate_bridge.uplink.unanswered import LATE_S, Unanswered
from tidegate_runtime.causes import BRIDGE_LOAD_MAX
from tidegate_wire.uplink.bridge_report import INTERVAL_MS, BridgeLoad
from tidegate_wire.uplink.busy import CORE_SILENT, CORE_SLOW

TICK_S: Final = 0.25
ASK_S: Final = 0.3
"""The pause for each bridge that was asked, because a question costs a TLS handshake."""

_log = structlog.get_logger()


class Connections(NamedTuple):
    """The state of a bridge's listeners."""

    open: int = 0
    waiting: int = 0
    turned_away: int = 0


class _Stall:
    """Measures for how long the same request has been the oldest of those that wait for the core."""

    def __init__(self) -> None:
        self._oldest: Hashable | None = None
        self._since_s = 0.0

    def seconds(self, oldest: Hashable | None, now_s: float) -> float:
        if oldest is None or oldest != self._oldest:
            self._oldest, self._since_s = oldest, now_s
        return now_s - self._since_s


class Overload:
    """`other_bridges()` returns their uplink addresses, or None if those are not known."""

    def __init__(
        self,
        settings: BridgeSettings,
        unanswered: Unanswered,
        *,
        batches: BatchIntake,
        handshakes: Handshakes,
        has_unwritten_report: Callable[[], bool],
        other_bridges: Callable[[], Sequence[str] | None],
    ) -> None:
        self.connections: Callable[[], Connections] = Connections
        self._settings = settings
        self._unanswered = unanswered
        self._batches = batches
        self._handshakes = handshakes
        self._has_unwritten_report = has_unwritten_report
        self._other_bridges = other_bridges
        self._load = Load(time.monotonic(), time.thread_time())
        self._stalls = _Stall(), _Stall(), _Stall()
        self._stalled_s = self._report_stalled_s = 0.0
        self._comparison = Comparison()
        self._core_waits_s = deque([0.0], maxlen=round(INTERVAL_MS / 1000 / TICK_S))
        """The longest wait of a batch or a handshake, at each tick since the bridge's last report."""

    @property
    def waits_for_core(self) -> bool:
        """Whether a request to the core gets no answer."""
        return self._stalled_s >= LATE_S

    @property
    def troubles(self) -> tuple[tuple[str, str], ...]:
        """What this bridge tells other bridges about the core."""
        if self._report_stalled_s >= LATE_S:
            return CORE_SLOW, CORE_SILENT
        return (CORE_SLOW,) if self.waits_for_core else ()

    def load(self) -> BridgeLoad:
        """Return the facts that tell a busy bridge from a slow core."""
        now_s, connections = time.monotonic(), self.connections()
        return BridgeLoad(
            recent_percent=self._load.recent_percent,
            lasting_percent=self._load.lasting_percent,
            core_wait_ms=round(1000 * max(self._core_waits_s)),
            waiting_edges=self._unanswered.late_edges(now_s),
            waiting_connections=connections.waiting,
            connections=connections.open,
            connections_max=self._settings.connections_max if self._settings.listen else 0,
        )

    async def run(self) -> None:
        """Sample the load, and send the notices that are due, until cancelled."""
        while True:
            due_s = time.monotonic() + TICK_S
            await asyncio.sleep(TICK_S)
            now_s, did_wait = time.monotonic(), self.waits_for_core
            self._load.sample(now_s, time.thread_time(), due_s)
            batch_s = self._batches.oldest_in_flight_s
            oldest = batch_s, self._handshakes.oldest_in_progress, self._has_unwritten_report() or None
            stalls_s = [stall.seconds(one, now_s) for stall, one in zip(self._stalls, oldest, strict=True)]
            _, handshake_s, self._report_stalled_s = stalls_s
            self._stalled_s = max(stalls_s)
            self._core_waits_s.append(max(handshake_s, 0.0 if batch_s is None else now_s - batch_s))
            if not self.waits_for_core:
                self._comparison = Comparison()
            if self.waits_for_core != did_wait:
                _log.info("core_stalls" if self.waits_for_core else "core_answers", edges=self._unanswered.edges)
            # A bridge that is short of time is late in reading the core's answers, so it can't blame the core.
            is_core_slow = self.waits_for_core and self._load.recent_percent <= 100 * BRIDGE_LOAD_MAX
            self._batches.tell_edges(is_core_slow=is_core_slow, sends_away=self._comparison.sends_away)

    async def compare(self) -> None:
        """Ask the other bridges while edges wait here for the core, until cancelled."""
        while True:
            await asyncio.sleep(TICK_S)
            if not (self.waits_for_core and self._unanswered.edges):
                continue
            comparison, did_send_away, others = self._comparison, self._comparison.sends_away, self._other_bridges()
            identity, troubles = self._settings.tls_identity, self.troubles
            findings = await asyncio.gather(*(ask_bridge(one, identity, troubles) for one in others or ()))
            comparison.found([Finding.UNKNOWN] if others is None else findings, time.monotonic(), self._stalled_s)
            if comparison.sends_away and not did_send_away:
                found = {address: one.name.lower() for address, one in zip(others or (), findings, strict=True)}
                _log.warning("edges_sent_away", reason="the core does not answer this bridge", other_bridges=found)
            await asyncio.sleep(ASK_S * len(findings))
