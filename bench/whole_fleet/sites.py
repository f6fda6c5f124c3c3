"""Simulates TLS sites with one sensor each. Each bridge's sites have a process, because its open files are limited."""

import gc
import multiprocessing
import random
import time
from collections import Counter
from collections.abc import Callable, Sequence
from contextlib import ExitStack, suppress
from dataclasses import replace
from multiprocessing.connection import Connection
from pathlib import Path
from typing import Any, Concatenate, NamedTuple

from bench.fleet import FIRST_SOURCE, SERVED_S_MAX
from bench.fleet.certificate_checks import CertificateChecks, Habits
from bench.fleet.edge import Edge
from bench.fleet.gateway import FleetGateway, Joins
from bench.fleet.key_exchange import edge_context
from bench.fleet.link import Route
from bench.fleet.loop import CHECK_INTERVAL_S, Loop
from bench.fleet.tally import Tally
from tidegate_wire.uplink.bridge_list import ranked
from tidegate_wire.uplink.messages import Feature

VALUES_PER_EVENT = 3
PROMPT_S = 1.0
_ADDED_EVENTS_PER_S = 40
"""While the sensors start, the fleet's rate grows by this much each second."""
_CONNECTING_MAX = 300
"""With more sites connecting at once, handshakes would time out. The benchmark `fleet` measures that storm."""


class Site(Edge):
    """An edge whose sensor sends a reading at each interval."""

    batch_events = 1
    celsius: float | None = None
    """What the sensor measures. With None it is silent, while the edge stays connected."""

    def _batch_is_due(self, due_s: float) -> None:
        if self.celsius is not None:
            super()._batch_is_due(due_s)
        else:
            self._plan_batch(due_s + self.interval_s)

    def _reading(self, sequence: int) -> tuple[bytes, bytes]:
        values = (self.celsius or 0) + random.random(), 40 + sequence % 20, random.uniform(3.5, 3.7)
        return b"sensor-0", b'{"celsius":%.2f,"humidity":%d,"battery":%.2f}' % values


class _Plan(NamedTuple):
    """What one process simulates."""

    numbers: dict[str, int]
    """Each site's number in the fleet, by its name."""
    ports: Sequence[int]
    pki: Path
    directory: Path
    interval_s: float
    processes: int


class _News(NamedTuple):
    latencies_s: list[float]
    waiting_s: list[float]
    setbacks: Counter[str]


class _Share:
    """The sites of one process. They work only while `loop` runs."""

    def __init__(self, plan: _Plan) -> None:
        self.loop, self._tally, self._plan = Loop(), Tally(), plan
        self._sites: dict[str, Site] = {}
        gc.disable()  # A full collection would stop all sites, and count as the gateway's latency.

    def join(self) -> dict[str, str]:
        """Give each site a certificate, and return its record for the site list."""
        joins = Joins(self._plan.pki)
        joined = {name: joins.join(name) for name in self._plan.numbers}
        self._anonymous = edge_context()
        self._contexts = {name: context for name, (_, context) in joined.items()}
        return {name: record for name, (record, _) in joined.items()}

    def connect(self, version: str) -> None:
        """Return when all sites are served. Their sensors are still silent."""
        plan, tally, habits = self._plan, self._tally, Habits(True, False, version, self._anonymous)
        port, join_port = plan.ports
        for count, (name, number) in enumerate(plan.numbers.items()):
            route = Route(str(FIRST_SOURCE + number), port, self._contexts[name], tally.handshakes)
            checks = CertificateChecks(name, self.loop, tally, replace(route, port=join_port), habits)
            site = self._sites[name] = Site(name, self.loop, tally, route, checks=checks, features=tuple(Feature))
            site.interval_s = plan.interval_s
            self._until_served(count - _CONNECTING_MAX // plan.processes)
            site.start()
        self._until_served(len(self._sites))

    def _until_served(self, count: int) -> None:
        tally = self._tally
        is_served = self.loop.run_until(lambda: min(len(tally.served), len(tally.certified)) >= count, SERVED_S_MAX)
        assert is_served, f"only {len(tally.served):,} sites of a bridge are served: {tally.setbacks}"

    def start_sensors(self, celsius: float) -> None:
        """Raise the load in steps, and give the gateway a minute to keep up. A Kafka that has just started is slow."""
        deadline_s, sites = time.monotonic() + SERVED_S_MAX / 3, list(self._sites.values())
        step = round(_ADDED_EVENTS_PER_S * self._plan.interval_s / self._plan.processes)
        for first in range(0, len(sites), step):
            while max(self._waiting_s(), default=0) > PROMPT_S and time.monotonic() < deadline_s:
                self.loop.run_for(1)
            for site in sites[first : first + step]:
                site.celsius = celsius
            self.loop.run_for(1)

    def set_sensors(self, celsius: float | None, only: str | None) -> None:
        for name, site in self._sites.items():
            if only in (None, name):
                site.celsius = celsius

    def take_news(self) -> _News:
        news = _News(self._tally.latencies_s[:], self._waiting_s(), self._tally.setbacks.copy())
        self._tally.latencies_s.clear()
        self._tally.setbacks.clear()
        return news

    def acknowledged_events(self) -> dict[str, int]:
        return {name: site.acknowledged_events for name, site in self._sites.items()}

    def _waiting_s(self) -> list[float]:
        now_s = time.monotonic()
        return [now_s - due_s for site in self._sites.values() for due_s in site.due_s]


def _simulate(plan: _Plan, pipe: Connection) -> None:
    """Run the sites, and between their turns the calls that arrive, until the pipe is closed."""
    share = _Share(plan)
    with suppress(EOFError, KeyboardInterrupt):
        while True:
            while not pipe.poll():
                share.loop.run_for(CHECK_INTERVAL_S)
            method, arguments, options = pipe.recv()
            pipe.send(method(share, *arguments, **options))


class Sites:
    """All sites of a run. Their figures are those of the last call of `update`."""

    def __init__(self, gateway: FleetGateway, names: Sequence[str], interval_s: float, stack: ExitStack) -> None:
        """Start the processes, and let every site join. Each begins at its own bridge, as after a restart."""
        self.names, self.interval_s = names, interval_s
        self.pids: list[int] = []
        self.waiting_s: list[float] = []
        """The age of each batch that is not acknowledged."""
        self._gateway, self._latencies_s, self._setbacks = gateway, list[float](), Counter[str]()
        self._pipes: list[Connection] = []
        context, count = multiprocessing.get_context("spawn"), len(gateway.bridge_ports)
        uplinks = gateway.uplinks
        own = [ranked(name, uplinks.values())[0] for name in names]
        for bridge, ports in gateway.bridge_ports.items():
            (directory := gateway.pki.with_name(f"sites-of-{bridge}")).mkdir()
            numbers = {names[number]: number for number, uplink in enumerate(own) if uplink == uplinks[bridge]}
            ours, theirs = context.Pipe()
            plan = _Plan(numbers, ports, gateway.pki, directory, interval_s, count)
            process = context.Process(target=_simulate, args=(plan, theirs))
            process.start()
            theirs.close()
            stack.callback(process.join)
            stack.callback(process.kill)
            self._pipes.append(stack.enter_context(ours))
            self.pids.append(process.pid or 0)
        gateway.list_sites({name: record for share in self._call(_Share.join) for name, record in share.items()})

    def connect(self) -> None:
        self._call(_Share.connect, self._gateway.version)

    def start_sensors(self, celsius: float) -> None:
        self._call(_Share.start_sensors, celsius)

    def set_sensors(self, celsius: float | None, only: str | None = None) -> None:
        """Change what all sensors measure, or that of one site. With None, they fall silent."""
        self._call(_Share.set_sensors, celsius, only)

    def update(self) -> None:
        shares = self._call(_Share.take_news)
        self.waiting_s = [seconds for news in shares for seconds in news.waiting_s]
        for news in shares:
            self._latencies_s += news.latencies_s
            self._setbacks += news.setbacks

    def acknowledged_events(self) -> dict[str, int]:
        """Return each site's number of acknowledged events."""
        return {name: count for share in self._call(_Share.acknowledged_events) for name, count in share.items()}

    @property
    def acknowledged(self) -> int:
        """The number of events that the bridges have acknowledged."""
        return len(self._latencies_s)

    def take_setbacks(self) -> str:
        """Return the failed connections, retransmissions and errors since the last call, as a note for a row."""
        self.update()
        setbacks, self._setbacks = self._setbacks, Counter()
        return "; ".join(f"{times:,} x {what}" for what, times in setbacks.items())

    def latencies_ms(self, first: int) -> list[float]:
        """Return the latencies from that acknowledgement on, sorted. A batch that still waits counts with its age."""
        return sorted(1000 * seconds for seconds in self._latencies_s[first:] + self.waiting_s)

    def _call[**P, T](
        self, method: Callable[Concatenate[_Share, P], T], *arguments: P.args, **options: P.kwargs
    ) -> list[T]:
        for pipe in self._pipes:
            pipe.send((method, arguments, options))
        try:
            results: list[Any] = [pipe.recv() for pipe in self._pipes]
        except EOFError as error:
            raise AssertionError("a process of simulated sites has failed; its traceback is above") from error
        return results
