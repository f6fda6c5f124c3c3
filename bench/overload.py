"""Pauses the core under 10,000 TLS sites, and freezes a bridge that works at nine tenths of its capacity.

Each site sends a batch every 10 s. The core is stopped with SIGSTOP for 60 s. The bridge is first limited to the CPU
time that its sites need, divided by 0.9, and then stopped for 30 s, so that every site reconnects. At the end, each run
checks that every acknowledged event is in the stream once, in order.
`python -m bench.overload pause --sites 1000` runs one of the two.
"""

import argparse
import os
import signal
import tempfile
import time
from collections.abc import Iterator
from contextlib import ExitStack
from functools import partial
from pathlib import Path

from bench.fleet.loop import Loop
from bench.fleet.served import ServedFleet, precise_cpu_s
from bench.fleet.tally import Tally
from bench.parts import resident_mib
from bench.report import Measurement, Skipped, print_row

PAUSED_SITES, PAUSE_S = 10_000, 60.0
FROZEN_SITES, FREEZE_S = 1_000, 30.0
UTILISATION = 0.9
_LIMIT_TICK_S = 0.02
_LIMIT_PERIOD_S = 0.1
"""The bridge may save up its CPU time for this long, as under a container's limit."""


def run(directory: Path) -> list[Measurement]:
    return [*pause_core(directory / "pause", PAUSED_SITES), *freeze_bridge(directory / "freeze", FROZEN_SITES)]


def pause_core(
    directory: Path, size: int, *, older_edges: bool = False, variant: str = "tls", bridges: int = 1
) -> Iterator[Measurement]:
    """Stop the core, and measure what the sites do and how long their backlog takes."""
    with ExitStack() as stack:
        fleet = ServedFleet(
            f"{size:,} sites, core paused for {PAUSE_S:.0f} s",
            directory,
            size,
            stack,
            older_edges=older_edges,
            variant=variant,
            bridges=bridges,
        )
        yield fleet.row("first bridge's CPU before", 100 * fleet.steady_share(), "% of a core")
        core, tally = fleet.gateway.pids["core"], fleet.tally
        os.kill(core, signal.SIGSTOP)
        try:
            fleet.loop.run_for(PAUSE_S)
        finally:
            os.kill(core, signal.SIGCONT)
        resumed_s = time.monotonic()
        yield fleet.row("bridge's memory at its end", resident_mib(fleet.gateway.pids["bridge"]), "MiB RSS")
        yield fleet.time_until("backlog gone after", lambda: fleet.oldest_due_s() > resumed_s, resumed_s)
        yield fleet.time_until("no batch older than 2 s after", fleet.is_prompt, resumed_s)
        yield fleet.row("reconnections", tally.handshakes.total(), "handshakes", fleet.setbacks())
        yield fleet.row("batches sent again", tally.setbacks["batch repeated"], "batches")
        yield fleet.row("requests to wait, for each site", tally.notices / size, "messages")
        yield fleet.verify()


def freeze_bridge(directory: Path, size: int, *, older_edges: bool = False) -> Iterator[Measurement]:
    """Limit the bridge's CPU time, freeze it, and measure the reconnect storm."""
    with ExitStack() as stack:
        fleet = ServedFleet(
            f"{size:,} sites, bridge frozen for {FREEZE_S:.0f} s", directory, size, stack, older_edges=older_edges
        )
        limit = _CpuLimit(fleet.loop, fleet.gateway.pids["bridge"], fleet.steady_share() / UTILISATION)
        stack.callback(limit.end)
        note = f"the sites then need {fleet.steady_share() / limit.share:.2f} of it"
        yield fleet.row("bridge's CPU limit", 100 * limit.share, "% of a core", note)
        limit.is_frozen = True
        fleet.loop.run_for(FREEZE_S)
        limit.is_frozen = False
        thawed_s, tally = time.monotonic(), fleet.tally
        yield fleet.row("sites that have hung up", size - len(tally.served), "sites")
        flow = _Flow(tally, thawed_s)
        yield fleet.time_until("all served after", lambda: flow.look() and len(tally.served) == size, thawed_s)
        yield fleet.time_until("no batch older than 2 s after", lambda: flow.look() and fleet.is_prompt(), thawed_s)
        yield fleet.row("longest time without an acknowledgement", flow.gap_s, "s", "from the end of the freeze")
        yield fleet.row("sites that lost their place again", len(flow.dropped), "sites", fleet.setbacks())
        limit.end()
        yield fleet.verify()


class _CpuLimit:
    """Gives a process a share of one core, by stopping it whenever it has used that up."""

    def __init__(self, loop: Loop, pid: int, share: float) -> None:
        self.share, self.is_frozen = share, False
        self._loop, self._pid, self._has_ended = loop, pid, False
        self._credit_s, self._used_s, self._at_s = 0.0, precise_cpu_s(pid), time.monotonic()
        self._tick()

    def end(self) -> None:
        self._has_ended = True
        os.kill(self._pid, signal.SIGCONT)

    def _tick(self) -> None:
        if self._has_ended:
            return
        now_s, used_s = time.monotonic(), precise_cpu_s(self._pid)
        earned_s = self._credit_s + self.share * (now_s - self._at_s) - (used_s - self._used_s)
        self._credit_s, self._used_s, self._at_s = min(earned_s, self.share * _LIMIT_PERIOD_S), used_s, now_s
        os.kill(self._pid, signal.SIGSTOP if self.is_frozen or self._credit_s <= 0 else signal.SIGCONT)
        self._loop.at(now_s + _LIMIT_TICK_S, self._tick)


class _Flow:
    """Watches that acknowledgements keep coming, and that a site which is served again stays served."""

    def __init__(self, tally: Tally, since_s: float) -> None:
        self.gap_s = 0.0
        self.dropped: set[str] = set()
        self._tally, self._acknowledged, self._last_s = tally, len(tally.latencies_s), since_s
        self._served = set(tally.served)
        self._returned: set[str] = set()

    def look(self) -> bool:
        """Take note of the present state. It returns True, so that it fits into a condition."""
        now_s, tally = time.monotonic(), self._tally
        self.gap_s = max(self.gap_s, now_s - self._last_s)
        if len(tally.latencies_s) > self._acknowledged:
            self._acknowledged, self._last_s = len(tally.latencies_s), now_s
        self._returned |= tally.served - self._served
        self.dropped |= self._returned - tally.served
        self._served = set(tally.served)
        return True


def main() -> None:
    parser = argparse.ArgumentParser(prog="python -m bench.overload", description="Measure a gateway under overload.")
    parser.add_argument("fault", choices=("pause", "freeze"), help="pause the core, or freeze the bridge")
    parser.add_argument("--sites", type=int, help="the number of sites")
    parser.add_argument("--older-edges", action="store_true", help="the edges behave like those of version 0.5.0")
    parser.add_argument("--on", choices=("tls", "kafka-tls"), default="tls", help="for a pause: the kind of gateway")
    parser.add_argument("--bridges", type=int, default=1, help="for a pause: the bridges that the sites know")
    parser.add_argument("--keep", type=Path, metavar="DIR", help="a new folder in which logs and data are kept")
    arguments = parser.parse_args()
    pause = partial(pause_core, variant=arguments.on, bridges=arguments.bridges)
    measure, size = (pause, PAUSED_SITES) if arguments.fault == "pause" else (freeze_bridge, FROZEN_SITES)
    with tempfile.TemporaryDirectory(prefix="tidegate-bench-overload-") as temporary:
        directory = (arguments.keep or Path(temporary, "run")).absolute()
        try:
            for row in measure(directory, arguments.sites or size, older_edges=arguments.older_edges):
                print_row(row)
        except Skipped as reason:
            parser.exit(1, f"skipped: {reason}\n")


if __name__ == "__main__":
    main()
