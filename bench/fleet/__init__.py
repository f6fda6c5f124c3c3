"""Measures one bridge and one node with 1,000 and 10,000 edges, each of which sends a batch every 10 s.

Each run starts all edges within five seconds, measures a steady period, kills the bridge with SIGKILL, and measures
another period with a monitor open. After the kill, each edge's handshake carries a receipt, which the new bridge checks
in the core. With TLS, each edge also checks its certificate, and is served only when that check is done.
At the end, the run checks that every acknowledged event is in the stream once, in order.
`python -m bench.fleet --edges 1000 --on tls` runs one variant.
"""

import gc
import os
import random
import resource
import time
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack
from dataclasses import replace
from ipaddress import IPv4Address
from pathlib import Path

from bench.fleet.certificate_checks import CertificateChecks, Habits
from bench.fleet.edge import BATCH_EVENTS, FEATURES_OF_0_3_0, Edge
from bench.fleet.gateway import START_S_MAX, VARIANTS, FleetGateway
from bench.fleet.link import Route
from bench.fleet.loop import Loop
from bench.fleet.tally import Tally
from bench.parts import cpu_seconds, resident_mib
from bench.report import Measurement, Skipped
from tidegate_wire.uplink.messages import Feature

SIZES = (1_000, 10_000)
SECONDS = 20.0
"""The length of each measured period."""
START_SPREAD_S = 5.0
SETTLE_S = 6.0
"""The pause before a measured period. An edge sends its second status report five seconds after its start."""
SERVED_S_MAX = 180.0
FOLLOWED_S = 60.0
"""A consumer with `completeness=True` runs this long before it is measured, and as long again."""
FIRST_SOURCE = IPv4Address("127.1.0.1")
"""Each edge connects from its own loopback address."""
_SPARE_FILES = 200


def run(directory: Path) -> list[Measurement]:
    rows: list[Measurement] = []
    for variant in VARIANTS:
        try:
            for size in SIZES:
                rows += measure(directory / f"{variant}-{size}", variant, size)
        except Skipped as reason:
            print(f"fleet, {VARIANTS[variant]}  skipped: {reason}", flush=True)
    return rows


def measure(
    directory: Path,
    variant: str,
    size: int,
    seconds: float = SECONDS,
    *,
    with_monitor: bool = True,
    completeness: bool = False,
    older_edges: bool = False,
    device_certificates: bool = False,
) -> Iterator[Measurement]:
    """Run one variant, and yield each row as soon as it is known.

    `older_edges` behave like those of version 0.3.0. With `device_certificates`, the edges wait for revocations.
    """
    allow_sockets(2 * size if older_edges and device_certificates else size)
    directory.mkdir(parents=True)
    names = [f"site-{number:05}" for number in range(size)]
    with ExitStack() as stack:
        gateway = FleetGateway(variant, names, directory, stack)
        habits = None
        if gateway.anonymous is not None:
            habits = Habits(not older_edges, device_certificates, gateway.version, gateway.anonymous)
        features = FEATURES_OF_0_3_0 if older_edges else tuple(Feature)
        fleet = _Fleet(f"{size:,} edges, {VARIANTS[variant]}", gateway, names, habits, features)
        stack.callback(fleet.close)
        yield from fleet.cold_start()
        yield from fleet.steady(seconds)
        if completeness:
            yield from fleet.followed()
        yield from fleet.kill_bridge()
        if with_monitor:
            yield from fleet.monitored(seconds)
        yield fleet.verify()


def allow_sockets(sockets: int) -> None:
    count = sockets + _SPARE_FILES
    _, limit = resource.getrlimit(resource.RLIMIT_NOFILE)
    if limit < count:
        raise Skipped(f"the benchmark needs {count:,} open files, and `ulimit -Hn` allows {limit:,}")
    resource.setrlimit(resource.RLIMIT_NOFILE, (limit, limit))


class _Fleet:
    """The edges of one run, and the steps of that run."""

    def __init__(
        self, title: str, gateway: FleetGateway, names: list[str], habits: Habits | None, features: tuple[str, ...]
    ) -> None:
        self._title, self._gateway, self._has_tls = title, gateway, habits is not None
        self._loop, self._tally = Loop(), Tally()
        self._edges: list[Edge] = []
        for number, name in enumerate(names):
            route = Route(str(FIRST_SOURCE + number), gateway.port, gateway.contexts.get(name), self._tally.handshakes)
            join_port = replace(route, port=gateway.join_port)
            checks = None if habits is None else CertificateChecks(name, self._loop, self._tally, join_port, habits)
            self._edges.append(Edge(name, self._loop, self._tally, route, checks=checks, features=features))
        gc.disable()  # A full collection would stop all edges, and count as the gateway's latency.

    def close(self) -> None:
        for edge in self._edges:
            edge.close()
        self._loop.close()
        gc.enable()

    def cold_start(self) -> list[Measurement]:
        began_s, cpu_s = time.monotonic(), self._cpu_seconds()
        for edge in self._edges:
            self._loop.at(began_s + random.uniform(0, START_SPREAD_S), edge.start)
        return self._all_served("after a cold start", began_s, cpu_s, f"they start within {START_SPREAD_S:.0f} s")

    def kill_bridge(self) -> list[Measurement]:
        began_s, cpu_s = time.monotonic(), self._cpu_seconds() | {"bridge": 0.0}
        self._gateway.parts["bridge"].kill()
        self._tally.served.clear()
        self._tally.checked.clear()
        self._tally.handshakes.clear()
        with ThreadPoolExecutor(1) as pool:
            ready = pool.submit(self._gateway.start_bridge().wait_ready, START_S_MAX)
            self._loop.run_until(ready.done, START_S_MAX)
            ready.result()
        note = f"including {time.monotonic() - began_s:.1f} s until the bridge is ready"
        return self._all_served("after kill -9 of the bridge", began_s, cpu_s, note)

    def steady(self, seconds: float, condition: str = "") -> list[Measurement]:
        self._loop.run_for(SETTLE_S)
        self._tally.latencies_s.clear()
        self._tally.setbacks.clear()
        before_s = self._cpu_seconds()
        self._loop.run_for(seconds)
        after_s, now_s = self._cpu_seconds(), time.monotonic()
        # A batch that is still waiting counts with its age, so that a stalled gateway does not look fast.
        ordered = sorted([*self._tally.latencies_s, *(now_s - at_s for edge in self._edges for at_s in edge.due_s)])
        note = "; ".join([f"{len(ordered):,} batches", *self._setbacks()])
        rows = [
            self._row(f"batch to ack{condition}, p50", 1000 * ordered[len(ordered) // 2], "ms"),
            self._row(f"batch to ack{condition}, p99", 1000 * ordered[len(ordered) * 99 // 100], "ms", note),
        ]
        for name, pid in self._pids().items():
            share = (after_s[name] - before_s[name]) / seconds
            subject = name if name == "monitor" else name + condition
            rows.append(self._row(f"{subject}, CPU", 100 * share, "% of a core"))
            if name != "load":
                rows.append(self._row(f"{subject}, memory", resident_mib(pid), "MiB RSS"))
        grown_mib = resident_mib(self._gateway.pids["bridge"]) - self._gateway.empty_mib["bridge"]
        rows.append(self._row(f"bridge{condition}, memory for each edge", 1024 * grown_mib / len(self._edges), "KiB"))
        return rows

    def monitored(self, seconds: float) -> list[Measurement]:
        began_s, monitor = time.monotonic(), self._gateway.start_monitor()
        self._loop.run_until(lambda: bool(self._tally.watched) or not monitor.running(), START_S_MAX)
        assert self._tally.watched, f"the monitor has asked no edge for reports:\n{monitor.output()}"
        opened = self._row("monitor's start until an edge reports to it", time.monotonic() - began_s, "s")
        rows = self.steady(seconds, " with a monitor open")
        monitor.kill()
        return [opened, *rows, self._row("edges that report to the monitor", len(self._tally.watched), "edges")]

    def followed(self) -> list[Measurement]:
        consumer = self._gateway.start_consumer()
        self._loop.run_for(FOLLOWED_S)
        printed = len(consumer.output().splitlines())
        rows = self.steady(FOLLOWED_S, " with completeness")
        ages_s = [float(line[4:]) for line in consumer.output().splitlines()[printed:] if line.startswith("age ")]
        assert ages_s, consumer.output()
        consumer.kill()
        del self._gateway.pids["consumer"]
        return [*rows, self._row("greatest age of a site's complete time", max(ages_s), "s")]

    def verify(self) -> Measurement:
        for edge in self._edges:
            edge.close()
        stored = self._gateway.stored_events()
        lacking = [edge.name for edge in self._edges if stored.get(edge.name, 0) < edge.acknowledged_events]
        assert not lacking, f"the stream lacks acknowledged events of {len(lacking)} edges, such as {lacking[0]}"
        batches = sum(edge.acknowledged_events for edge in self._edges) // BATCH_EVENTS
        return self._row(
            "acknowledged and found in the stream", batches, "batches", "none lost, duplicated or reordered"
        )

    def _all_served(self, when: str, began_s: float, before_s: dict[str, float], note: str) -> list[Measurement]:
        tally, size = self._tally, len(self._edges)
        certified = tally.certified if self._has_tls else tally.served
        if not self._loop.run_until(lambda: len(tally.served) == len(certified) == size, SERVED_S_MAX):
            note = f"NOT REACHED: only {len(tally.served & certified):,} were served"
        taken = ", ".join(f"{name} {spent - before_s[name]:.1f} s" for name, spent in self._cpu_seconds().items())
        checked = f"{len(tally.checked):,} receipts confirmed"
        note = "; ".join([note, checked, f"CPU: {taken}", *self._setbacks()])
        rows = [self._row(f"all served {when}", time.monotonic() - began_s, "s", note)]
        if self._has_tls:
            note = f"{tally.handshakes[self._gateway.join_port]:,} of them at the join port"
            rows.append(self._row(f"TLS handshakes begun {when}", tally.handshakes.total(), "handshakes", note))
        return rows

    def _setbacks(self) -> list[str]:
        return [f"{times:,} x {what}" for what, times in self._tally.setbacks.most_common() if times]

    def _pids(self) -> dict[str, int]:
        return self._gateway.pids | {"load": os.getpid()}

    def _cpu_seconds(self) -> dict[str, float]:
        return {name: cpu_seconds(pid) for name, pid in self._pids().items()}

    def _row(self, subject: str, value: float, unit: str, note: str = "") -> Measurement:
        return Measurement(subject=f"{self._title}: {subject}", value=value, unit=unit, note=note)
