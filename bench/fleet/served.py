"""Starts a gateway and its TLS sites, and returns when all are served. A benchmark then disturbs them."""

import gc
import time
from collections.abc import Callable, Sequence
from contextlib import ExitStack
from dataclasses import replace
from pathlib import Path

from bench.fleet import FIRST_SOURCE, allow_sockets
from bench.fleet.certificate_checks import CertificateChecks, Habits
from bench.fleet.edge import BATCH_INTERVAL_S, FEATURES_OF_0_5_0, Edge
from bench.fleet.gateway import FleetGateway
from bench.fleet.link import Route
from bench.fleet.loop import Loop
from bench.fleet.tally import Tally
from bench.report import Measurement
from tidegate_wire.uplink.messages import Feature

STEADY_S = 30.0
RECOVERY_S_MAX = 900.0
PROMPT_S = 2.0
"""A fleet has caught up when no batch has waited longer than this."""
_CONNECTING_MAX = 300


class ServedFleet:
    """A gateway with one node, and its sites, which all have the first bridge as their `uplink`."""

    def __init__(
        self,
        title: str,
        directory: Path,
        size: int,
        stack: ExitStack,
        *,
        variant: str = "tls",
        older_edges: bool = False,
        bridges: int = 1,
        bridge_options: Sequence[str] = (),
    ) -> None:
        allow_sockets(size)
        directory.mkdir(parents=True)
        names = [f"site-{number:05}" for number in range(size)]
        self._title = title + (", edges of 0.5.0" if older_edges else "")
        self.gateway = gateway = FleetGateway(variant, names, directory, stack, bridges, bridge_options=bridge_options)
        self.loop, self.tally = Loop(), Tally()
        assert gateway.anonymous is not None
        habits = Habits(True, False, gateway.version, gateway.anonymous)
        features = FEATURES_OF_0_5_0 if older_edges else tuple(Feature)
        self.edges: list[Edge] = []
        gc.disable()  # A full collection would stop all sites, and count as the gateway's latency.
        stack.callback(gc.enable)
        stack.callback(self.loop.close)
        stack.callback(self._close)
        for number, name in enumerate(names):
            route = Route(str(FIRST_SOURCE + number), gateway.port, gateway.contexts[name], self.tally.handshakes)
            checks = CertificateChecks(name, self.loop, self.tally, replace(route, port=gateway.join_port), habits)
            self.edges.append(Edge(name, self.loop, self.tally, route, checks=checks, features=features))
            self._wait_for(number - _CONNECTING_MAX)
            self.edges[-1].start()
        self._wait_for(size)
        self.loop.run_for(BATCH_INTERVAL_S)

    def steady_share(self) -> float:
        """Run undisturbed, and return the share of a core that the bridge has used. The counts begin again."""
        before_s = precise_cpu_s(self.gateway.pids["bridge"])
        self.loop.run_for(STEADY_S)
        self.tally.handshakes.clear()
        self.tally.setbacks.clear()
        self.tally.notices = 0
        return (precise_cpu_s(self.gateway.pids["bridge"]) - before_s) / STEADY_S

    def oldest_due_s(self) -> float:
        return min((edge.due_s[0] for edge in self.edges if edge.due_s), default=time.monotonic())

    def is_prompt(self) -> bool:
        return time.monotonic() - self.oldest_due_s() <= PROMPT_S

    def time_until(self, subject: str, condition: Callable[[], bool], since_s: float) -> Measurement:
        is_reached = self.loop.run_until(condition, since_s + RECOVERY_S_MAX - time.monotonic())
        note = "" if is_reached else f"NOT REACHED: {len(self.tally.served):,} sites are served"
        return self.row(subject, time.monotonic() - since_s, "s", note)

    def setbacks(self) -> str:
        return "; ".join(f"{times:,} x {what}" for what, times in self.tally.setbacks.most_common() if times)

    def verify(self) -> Measurement:
        self._close()
        stored = self.gateway.stored_events()
        lacking = [edge.name for edge in self.edges if stored.get(edge.name, 0) < edge.acknowledged_events]
        assert not lacking, f"the stream lacks acknowledged events of {len(lacking)} sites, such as {lacking[0]}"
        events = sum(edge.acknowledged_events for edge in self.edges)
        return self.row("acknowledged and found in the stream", events, "events", "none lost, duplicated or reordered")

    def row(self, subject: str, value: float, unit: str, note: str = "") -> Measurement:
        return Measurement(subject=f"{self._title}: {subject}", value=value, unit=unit, note=note)

    def _wait_for(self, count: int) -> None:
        is_served = self.loop.run_until(lambda: len(self.tally.served) >= count, RECOVERY_S_MAX)
        assert is_served, f"only {len(self.tally.served):,} sites are served: {self.setbacks()}"

    def _close(self) -> None:
        for edge in self.edges:
            edge.close()


def precise_cpu_s(pid: int) -> float:
    """Return a process's CPU time. `cpu_seconds` counts in steps of 10 ms, which is too coarse for a limit."""
    return sum(int(one.read_text().split()[0]) for one in Path(f"/proc/{pid}/task").glob("*/schedstat")) / 1e9
