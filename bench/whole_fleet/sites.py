"""Simulates TLS sites with one sensor each, which are divided among the gateway's bridges."""

from __future__ import annotations

import gc
import random
import time
from collections.abc import Sequence
from dataclasses import replace
from itertools import cycle

from bench.fleet import FIRST_SOURCE, SERVED_S_MAX
from bench.fleet.certificate_checks import CertificateChecks, Habits
from bench.fleet.edge import BATCH_INTERVAL_S, Edge
from bench.fleet.gateway import FleetGateway
from bench.fleet.link import Route
from bench.fleet.loop import Loop
from bench.fleet.tally import Tally
from tidegate_edge.uplink.settings import UplinkSettings
from tidegate_wire.uplink.messages import Feature

VALUES_PER_EVENT = 3
PROMPT_S = 1.0
_STARTED_PER_S = 400
_TURNS_PER_PING = UplinkSettings.model_fields["keepalive_s"].default // BATCH_INTERVAL_S
_CONNECTING_MAX = 300
"""With more sites connecting at once, handshakes would time out. The benchmark `fleet` measures that storm."""


class Site(Edge):
    """An edge whose sensor sends a reading every 10 s."""

    batch_events = 1
    _silent_turns = 0
    celsius: float | None = None
    """What the sensor measures. With None it is silent, while the edge stays connected."""

    def _batch_is_due(self, due_s: float) -> None:
        if self.celsius is not None:
            super()._batch_is_due(due_s)
            return
        self._plan_batch(due_s + BATCH_INTERVAL_S)
        self._silent_turns += 1
        if self._silent_turns % _TURNS_PER_PING == 0 and self._connection is not None and self._is_welcomed:
            self._connection.ping()

    def _reading(self, sequence: int) -> tuple[bytes, bytes]:
        values = (self.celsius or 0) + random.random(), 40 + sequence % 20, random.uniform(3.5, 3.7)
        return b"sensor-0", b'{"celsius":%.2f,"humidity":%d,"battery":%.2f}' % values


class Sites:
    """All sites of a run. They work only while `loop` runs."""

    def __init__(self, gateway: FleetGateway, names: Sequence[str]) -> None:
        assert gateway.anonymous is not None
        self.loop, self.tally = Loop(), Tally()
        self.all: list[Site] = []
        habits = Habits(True, False, gateway.version, gateway.anonymous)
        for number, (name, (port, join_port)) in enumerate(zip(names, cycle(gateway.bridge_ports.values()))):
            route = Route(str(FIRST_SOURCE + number), port, gateway.contexts[name], self.tally.handshakes)
            checks = CertificateChecks(name, self.loop, self.tally, replace(route, port=join_port), habits)
            self.all.append(Site(name, self.loop, self.tally, route, checks=checks, features=tuple(Feature)))
        gc.disable()  # A full collection would stop all sites, and count as the gateway's latency.

    def close(self) -> None:
        for site in self.all:
            site.close()
        self.loop.close()
        gc.enable()

    def connect(self) -> None:
        """Return when all sites are served. Their sensors are still silent."""
        for number, site in enumerate(self.all):
            self._until_served(number - _CONNECTING_MAX)
            site.start()
        self._until_served(len(self.all))

    def _until_served(self, count: int) -> None:
        tally = self.tally
        is_served = self.loop.run_until(lambda: min(len(tally.served), len(tally.certified)) >= count, SERVED_S_MAX)
        assert is_served, f"only {len(tally.served):,} sites are served: {tally.setbacks}"

    def start_sensors(self, celsius: float) -> None:
        """Raise the load in steps, and give the gateway a minute to keep up. A Kafka that has just started is slow."""
        deadline_s = time.monotonic() + SERVED_S_MAX / 3
        for first in range(0, len(self.all), _STARTED_PER_S):
            while self.longest_wait_s > PROMPT_S and time.monotonic() < deadline_s:
                self.loop.run_for(1)
            for site in self.all[first : first + _STARTED_PER_S]:
                site.celsius = celsius
            self.loop.run_for(1)

    def stop_sensors(self) -> None:
        for site in self.all:
            site.celsius = None

    @property
    def longest_wait_s(self) -> float:
        """The age of the oldest batch that is not acknowledged."""
        now_s = time.monotonic()
        return max((now_s - site.due_s[0] for site in self.all if site.due_s), default=0.0)

    @property
    def acknowledged(self) -> int:
        """The number of events that the bridges have acknowledged."""
        return len(self.tally.latencies_s)

    @property
    def setbacks(self) -> str:
        """The failed connections, retransmissions and errors, as a note for a row."""
        return "; ".join(f"{times:,} x {what}" for what, times in self.tally.setbacks.items() if times)

    def latencies_ms(self, first: int) -> list[float]:
        """Return the latencies from that acknowledgement on, sorted. A batch that still waits counts with its age."""
        now_s = time.monotonic()
        waiting_s = [now_s - due_s for site in self.all for due_s in site.due_s]
        return sorted(1000 * seconds for seconds in self.tally.latencies_s[first:] + waiting_s)
