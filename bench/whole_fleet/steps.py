"""The steps of one run: the start, the steady state, and the checks of the alarms and the tables."""

import math
import time
from collections.abc import Callable, Iterator, Sequence
from statistics import median
from typing import NamedTuple

from bench.fleet.gateway import FleetGateway
from bench.parts import cpu_seconds, resident_mib
from bench.report import Measurement
from bench.whole_fleet.readers import LIMIT_CELSIUS, Readers
from bench.whole_fleet.records import command_rows, online_sites
from bench.whole_fleet.sites import PROMPT_S, Sites

P99_MS_MAX = 250
SITE_KIB_MAX = 100
STATUS_S_MAX = 10
LAG_GROWTH_S_MAX = 1.0
"""The readers work in batches, so their lag varies by less than this when it does not grow."""
CAUGHT_UP_S = 2.0
WAIT_S_MAX = 90.0
SAMPLE_S = 2.0
PRINT_S = 30.0
_USUAL_CELSIUS = 20


class _Sample(NamedTuple):
    time_s: float
    acknowledged: int
    cpu_s: dict[str, float]
    lag_s: dict[str, float]
    """The events that wait for a reader, and those that wait at the sites, in seconds of the fleet's traffic."""

    def shares_since(self, earlier: _Sample) -> dict[str, float]:
        seconds = self.time_s - earlier.time_s
        return {name: (spent_s - earlier.cpu_s[name]) / seconds for name, spent_s in self.cpu_s.items()}


class Steps:
    """Each step yields its rows. A wrong result goes into `failures`, so that the later steps still run."""

    def __init__(self, gateway: FleetGateway, sites: Sites, readers: Readers, silent_s: int) -> None:
        self.failures: list[str] = []
        self._gateway, self._sites, self._readers, self._silent_s = gateway, sites, readers, silent_s
        self._size = len(sites.names)
        self._provoked = {"limit": sites.names[0], "silence": sites.names[1]}

    def start(self) -> Iterator[Measurement]:
        began_s = time.monotonic()
        self._sites.connect()
        yield _row("setup, connecting the sites", time.monotonic() - began_s, "s", self._sites.take_setbacks())
        began_s = time.monotonic()
        self._readers.start()
        self._readers.wait_ready()
        self._sites.start_sensors(_USUAL_CELSIUS)
        time.sleep(self._sites.interval_s + CAUGHT_UP_S)
        is_steady = self._wait(
            lambda: (
                max(map(self._sample().lag_s.__getitem__, ("sink", "alarms"))) < CAUGHT_UP_S
                and all(self._readers.written().values())
            )
        )
        is_steady &= self._wait(lambda: max(self._sites.waiting_s, default=0) < PROMPT_S)
        note = "" if is_steady else "NOT REACHED"
        yield _row("setup, until the readers have caught up", time.monotonic() - began_s, "s", note)

    def steady(self, seconds: float) -> Iterator[Measurement]:
        sites, readers = self._sites, self._readers
        sites.take_setbacks()
        provoke_s = time.monotonic() + seconds / 2 - self._silent_s
        written, wal_bytes = readers.written(), readers.wal_bytes()
        samples, printed = [first := self._sample()], 0
        while (left_s := first.time_s + seconds - time.monotonic()) > 0:
            if time.monotonic() >= provoke_s:
                provoke_s = math.inf
                sites.set_sensors(LIMIT_CELSIUS + 10, only=self._provoked["limit"])
                sites.set_sensors(None, only=self._provoked["silence"])
            time.sleep(min(SAMPLE_S, left_s))
            samples.append(self._sample())
            if samples[-1].time_s - samples[printed].time_s >= PRINT_S:
                self._print_progress(samples[printed:], first.time_s)
                printed = len(samples) - 1
        events = samples[-1].acknowledged - first.acknowledged
        yield _row(
            f"acknowledged for {seconds:.0f} s",
            events / (samples[-1].time_s - first.time_s),
            "events/s",
            sites.take_setbacks(),
        )
        for name, ms in _quantiles(sites.latencies_ms(first.acknowledged)).items():
            yield _row(f"batch to ack, {name}", ms, "ms", _verdict(ms, P99_MS_MAX) if name == "p99" else "")
        yield from _lag_rows(samples)
        written = {name: count - written[name] for name, count in readers.written().items()}
        yield from self._process_rows(samples[-1].shares_since(first), written)
        yield _row("PostgreSQL, write-ahead log", (readers.wal_bytes() - wal_bytes) / events, "B/event")

    def check_alarms(self) -> Iterator[Measurement]:
        readers, missing = self._readers, set(self._provoked.items())
        self._wait(lambda: missing <= {(alarm.rule, alarm.site) for alarm in readers.raised()})
        false = []
        for alarm in readers.raised():
            if (alarm.rule, alarm.site) in missing:
                missing.remove((alarm.rule, alarm.site))
                yield _row(f"{alarm.rule} alarm, from due to raised", (alarm.written_ms - alarm.raised_ms) / 1000, "s")
            elif alarm.site:
                false.append(f"the rule {alarm.rule} raised a false alarm at {alarm.site}: {alarm.text}")
            else:
                print(f"  The alarm service reports about the gateway: {alarm.text}", flush=True)
        self.failures += [*(f"the rule {rule} raised no alarm at {site}" for rule, site in missing), *false[:3]]
        yield _row("false alarms", len(false), "alarms", f"{readers.watched_series():,.0f} series watched")

    def check_status(self) -> Iterator[Measurement]:
        """The sites go on sending meanwhile."""
        run = self._gateway.run_command("status")
        if (online := online_sites(run)) != self._size:
            self.failures.append(f"`tidegate status` has only {online:,} sites online")
        yield from command_rows("tidegate status", run, _verdict(run.seconds, STATUS_S_MAX))

    def check_tables(self) -> Iterator[Measurement]:
        sites, readers = self._sites, self._readers
        sites.set_sensors(None)
        if not self._wait(lambda: not sites.waiting_s):
            self.failures.append("some batches were never acknowledged")
        self._wait(lambda: sum(readers.written().values()) >= sites.acknowledged)
        differences = readers.differences(sites.acknowledged_events())
        self.failures += differences
        note = "; ".join(differences) or "each is there once, with its values"
        yield _row("acknowledged and checked in PostgreSQL", sites.acknowledged, "events", note)

    def _process_rows(self, shares: dict[str, float], written: dict[str, float]) -> Iterator[Measurement]:
        """Yield the columns of the table in docs/reference/capacity.md."""
        bridges = self._gateway.empty_mib
        memory_mib = {name: resident_mib(pid) for name, pid in self._gateway.pids.items()}
        memory_mib["load"] = sum(map(resident_mib, self._sites.pids))
        memory_mib["PostgreSQL"] = self._readers.postgres_mib()
        own_sites = dict.fromkeys(bridges, self._size / len(bridges))
        own_sites |= {name: self._size * count / max(1, sum(written.values())) for name, count in written.items()}
        for name, share in shares.items():
            own = own_sites.get(name, self._size)
            yield _row(f"{name}, CPU", 100 * share, "% of a core", f"for {own:,.0f} sites")
            yield _row(f"{name}, memory", memory_mib[name], "MiB")
            if name in bridges:
                kib = 1024 * (memory_mib[name] - bridges[name]) / own
                yield _row(f"{name}, memory for each site", kib, "KiB", _verdict(kib, SITE_KIB_MAX))
            if name != "load":
                yield _row(f"{name}, sites that fill a core", round(own / share, -3), "sites", "extrapolated")

    def _print_progress(self, samples: Sequence[_Sample], began_s: float) -> None:
        first, last = samples[0], samples[-1]
        lags = ", ".join(f"{name} {median(one.lag_s[name] for one in samples):.1f}" for name in last.lag_s)
        quantiles = _quantiles(self._sites.latencies_ms(first.acknowledged))
        acks = ", ".join(f"{name} {ms:.0f}" for name, ms in quantiles.items())
        shares = ", ".join(f"{name} {100 * share:.0f}" for name, share in last.shares_since(first).items())
        print(f"{last.time_s - began_s:5.0f} s | lag, s: {lags} | ack, ms: {acks} | CPU, %: {shares}", flush=True)

    def _sample(self) -> _Sample:
        handled, sites = self._readers.handled(), self._sites
        sites.update()
        waiting = {name: max(0, sites.acknowledged - count) for name, count in handled.items()}
        waiting["sites"] = len(sites.waiting_s)
        lag_s = {name: events * sites.interval_s / self._size for name, events in waiting.items()}
        cpu_s = {"load": sum(map(cpu_seconds, sites.pids))}
        cpu_s |= {name: cpu_seconds(pid) for name, pid in self._gateway.pids.items()}
        cpu_s["PostgreSQL"] = self._readers.postgres_cpu_s()
        return _Sample(time.monotonic(), sites.acknowledged, cpu_s, lag_s)

    def _wait(self, condition: Callable[[], bool]) -> bool:
        deadline_s = time.monotonic() + WAIT_S_MAX
        while time.monotonic() < deadline_s:
            self._sites.update()
            if condition():
                return True
            time.sleep(1)
        return False


def _lag_rows(samples: Sequence[_Sample]) -> Iterator[Measurement]:
    for name in samples[0].lag_s:
        lags_s, third = [one.lag_s[name] for one in samples], max(1, len(samples) // 3)
        yield _row(f"{name}, median lag", median(lags_s), "s", f"at most {max(lags_s):.1f} s")
        growth_s = median(lags_s[-third:]) - median(lags_s[:third])
        note = f"from the first third to the last; {_verdict(growth_s, LAG_GROWTH_S_MAX)}"
        yield _row(f"{name}, growth of the lag", growth_s, "s", note)


def _quantiles(ordered: Sequence[float]) -> dict[str, float]:
    return {"p50": ordered[len(ordered) // 2], "p99": ordered[len(ordered) * 99 // 100], "max": ordered[-1]}


def _verdict(value: float, limit: float) -> str:
    return f"{'within' if value <= limit else 'ABOVE'} the target of {limit:g}"


def _row(subject: str, value: float, unit: str, note: str = "") -> Measurement:
    return Measurement(subject=subject, value=value, unit=unit, note=note)
