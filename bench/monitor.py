"""Measures how soon the monitor answers a key, and its CPU and memory, under three loads.

The loads are 5,000 events/s in Tail with 500 edges, 10,000 sensors, and 10,000 sites of which a fifth are offline.

The monitor runs in its own process on a pseudo-terminal. Each key is written to that terminal, and the time is taken
until the text that the key brings up is read from it. Events and status reports are made inside the monitor's process,
so the figures leave out the Kafka client. `python -m bench.monitor --load tail --seconds 600` runs one load for ten
minutes.
"""

import argparse
import asyncio
import fcntl
import os
import select
import struct
import subprocess
import sys
import termios
import time
from collections.abc import AsyncIterator, Iterator, Sequence
from contextlib import contextmanager
from dataclasses import dataclass, field, replace
from itertools import count, cycle
from pathlib import Path
from typing import NamedTuple

from tests.admin.observe.states import last_will, report, status_report
from tests.tui.pictures import CORE, edge, healthy_picture, hops, integrity, stream
from tests.tui.tail.scripted import STREAM, ScriptedFeed, event, readings

from bench.parts import cpu_seconds, resident_mib
from bench.report import Measurement, print_table
from tidegate_admin.observe.state.feed import TailFrom
from tidegate_admin.observe.state.integrity import AuditResult
from tidegate_admin.observe.state.kafka_feed import KafkaFeed
from tidegate_admin.observe.state.model import Snapshot
from tidegate_admin.observe.state.poller import wall_ms
from tidegate_admin.observe.state.readers import TAIL_LIMITS
from tidegate_tui.app import MonitorApp
from tidegate_tui.gc_schedule import SEARCH_MS_MAX
from tidegate_tui.symbols import UNICODE
from tidegate_values.event import Event

SECONDS = 30.0
WARM_UP_S = 10.0 + SEARCH_MS_MAX / 1_000
"""The warm-up lasts until the tail's buffers are full, all screens are loaded, and one full garbage collection has run.

Constant key presses delay that collection as long as possible. The garbage until then is not growth, because Python
reuses its memory.
"""
EDGES = 500
PARTITIONS = 200
RATE_HZ = 5_000
BATCH_S = 0.02
BATCH_EVENTS_MAX = TAIL_LIMITS.batch_events_max
PICTURE_S = 0.5
PICTURES = 8
"""The number of snapshots, which are built beforehand and shown in turn, so that only drawing is measured."""
COLUMNS, LINES = 120, 40
_Keys = tuple[tuple[str, bytes, bytes], ...]
KEYS: _Keys = (
    ("in Tail", b" ", b"FROZEN"),
    ("in Tail", b" ", b" live"),
    ("in Tail", b" ", b"FROZEN"),
    ("in Tail", b"\x1b[5~", UNICODE.pointer.encode()),
    ("in Tail", b" ", b" live"),
    ("to another screen", b"2", b"500 edges"),
    ("to another screen", b"5", b"Payload"),
)
"""Each key with the words that it brings up and that were not there before. A key without a kind is not timed."""
KEY_PAUSE_S = 0.2
"""The pause between two keys. It is that of a quick typist, and long enough for the last change to be drawn."""
ANSWER_S_MAX = 10.0
START_S_MAX = 60.0
SAMPLE_S = 1.0
SAMPLES_A_MINUTE = 60
SENSORS = 10_000
SITES = 10_000
LARGE_SECONDS = 15.0
LARGE_WARM_UP_S = 3.0
REPORTS_HZ = 50
"""Status reports a second: the edges on the screen, and news from the others."""
AUDIT_S = 2.0


class Load(NamedTuple):
    """Describes one load: its first screen, the text that shows it is ready, and the keys to press in turn."""

    screen: str
    ready: bytes
    keys: _Keys
    note: str
    warm_up_s: float = LARGE_WARM_UP_S
    seconds: float = LARGE_SECONDS


def _table_keys(rows: str, matches: bytes) -> _Keys:
    """Return keys that jump to both ends of a table, and search for the one site whose name has a z."""
    return (
        (f"scrolling {rows}", b"G", b"zone-99"),
        (f"scrolling {rows}", b"g", b"site-00"),
        ("", b"/", b"to search for"),
        (f"searching {rows}", b"z", matches),
        ("", b"\x1b", b"Freeze"),
        ("", b"g", b""),
    )


LOADS = {
    "tail": Load(
        "tail", b" live", KEYS, f"{EDGES} edges, {PARTITIONS} partitions, {RATE_HZ:,} events/s", WARM_UP_S, SECONDS
    ),
    "sensors": Load(
        "sensors", b"10,000 sensors", _table_keys("10,000 sensors", b"100 of 10,000"), f"{RATE_HZ:,} events/s"
    ),
    "sites": Load("edges", b"10,000 edges", _table_keys("10,000 sites", b"1 of 10,000"), "a fifth of them offline"),
}


def run(directory: Path) -> list[Measurement]:
    return [row for name, load in LOADS.items() for row in _measure(directory, name, load.seconds)]


def _measure(directory: Path, name: str, seconds: float) -> list[Measurement]:
    load = LOADS[name]
    monitor = "monitor" if name == "tail" else f"monitor with 10,000 {name}"
    answers_ms: dict[str, list[float]] = {kind: [] for kind, _, _ in load.keys}
    resident: list[float] = []
    with _monitor_on_a_terminal(directory, name) as terminal:
        terminal.wait_for(load.ready, START_S_MAX)
        begin_s = sampled_s = time.monotonic()
        begin_cpu_s = 0.0
        for kind, key, words in cycle(load.keys):
            answer_ms = terminal.press(key, words)
            now_s = time.monotonic()
            if now_s - begin_s < load.warm_up_s:
                begin_cpu_s, sampled_s = cpu_seconds(terminal.pid), now_s
                continue
            answers_ms[kind].append(answer_ms)
            if now_s - sampled_s >= SAMPLE_S:
                resident.append(resident_mib(terminal.pid))
                sampled_s += SAMPLE_S
            if now_s - begin_s >= load.warm_up_s + seconds:
                break
        cpu_share = (cpu_seconds(terminal.pid) - begin_cpu_s) / (now_s - begin_s - load.warm_up_s)
    tenth = max(1, len(resident) // 10)
    growth = sum(resident[-tenth:]) / tenth - sum(resident[:tenth]) / tenth
    minutes = ", ".join(f"{one:.1f}" for one in resident[::SAMPLES_A_MINUTE])
    return [
        *(row for kind, found in answers_ms.items() if kind for row in _answers(kind, sorted(found))),
        Measurement(subject=f"{monitor}, highest", value=max(resident), unit="MiB RSS"),
        Measurement(
            subject=f"{monitor}, growth",
            value=growth,
            unit="MiB RSS",
            note=f"over {seconds:.0f} s; each minute {minutes}",
        ),
        Measurement(subject=f"{monitor}, CPU", value=100 * cpu_share, unit="% of a core", note=load.note),
    ]


def _answers(kind: str, ordered: list[float]) -> list[Measurement]:
    subject = f"key press to redraw, {kind}"
    return [
        Measurement(subject=f"{subject}, p50", value=_percentile(ordered, 0.5), unit="ms"),
        Measurement(
            subject=f"{subject}, p99", value=_percentile(ordered, 0.99), unit="ms", note=f"{len(ordered)} keys"
        ),
    ]


def _percentile(ordered: list[float], fraction: float) -> float:
    return ordered[min(len(ordered) - 1, int(len(ordered) * fraction))]


@dataclass
class _Terminal:
    """The user's side of a pseudo-terminal."""

    descriptor: int
    pid: int
    unread: bytearray = field(default_factory=bytearray)

    def press(self, key: bytes, words: bytes) -> float:
        """Press a key, and return the ms until its expected text appears. Then pause, as a reader would."""
        self._read_for(KEY_PAUSE_S)
        self.unread.clear()
        pressed_s = time.monotonic()
        os.write(self.descriptor, key)
        self.wait_for(words)
        return (time.monotonic() - pressed_s) * 1_000

    def wait_for(self, words: bytes, timeout_s: float = ANSWER_S_MAX) -> None:
        deadline_s = time.monotonic() + timeout_s
        while words not in self.unread:
            if not self._read(deadline_s - time.monotonic()):
                last = bytes(self.unread[-200:])
                raise TimeoutError(f"{words!r} did not come within {timeout_s:.0f} s; the last was {last!r}")

    def _read_for(self, seconds: float) -> None:
        until_s = time.monotonic() + seconds
        while self._read(until_s - time.monotonic()):
            pass

    def _read(self, timeout_s: float) -> bool:
        ready, _, _ = select.select([self.descriptor], [], [], max(0.0, timeout_s))
        if ready:
            self.unread += os.read(self.descriptor, 1 << 16)
        return bool(ready)


@contextmanager
def _monitor_on_a_terminal(directory: Path, name: str) -> Iterator[_Terminal]:
    ours, theirs = os.openpty()
    fcntl.ioctl(theirs, termios.TIOCSWINSZ, struct.pack("HHHH", LINES, COLUMNS, 0, 0))
    environment = os.environ | {"TERM": "xterm-256color", "COLORTERM": "truecolor", "TEXTUAL_ANIMATIONS": "none"}
    process = subprocess.Popen(
        [sys.executable, "-m", "bench.monitor", "--child", "--load", name],
        stdin=theirs,
        stdout=theirs,
        stderr=theirs,
        cwd=Path(__file__).parent.parent,
        env=environment | {"HOME": str(directory)},
        process_group=0,
    )
    os.close(theirs)
    try:
        yield _Terminal(ours, process.pid)
    finally:
        process.kill()
        process.wait()
        os.close(ours)


class _BusyFeed(ScriptedFeed):
    """A cluster of 500 edges at work."""

    def __init__(self) -> None:
        self._pictures = [_picture(turn) for turn in range(PICTURES)]
        super().__init__(self._pictures[0])

    async def run(self) -> None:
        for picture in cycle(self._pictures):
            await asyncio.sleep(PICTURE_S)
            self.show(replace(picture, now_ms=time.time_ns() // 1_000_000))

    async def tail(self, stream: str, start: TailFrom) -> AsyncIterator[Sequence[Event]]:  # noqa: ARG002 # the seam's
        begin_s, number = time.monotonic(), 0
        while True:
            await asyncio.sleep(BATCH_S)
            due = int((time.monotonic() - begin_s) * RATE_HZ) - number
            yield readings(due, first=number)
            number += due

    async def history(self, stream: str, since_ms: int | None) -> AsyncIterator[Sequence[Event]]:  # noqa: ARG002
        begin_s, number = time.monotonic(), 0
        while stream == STREAM:
            await asyncio.sleep(BATCH_S)
            due = min(BATCH_EVENTS_MAX, int((time.monotonic() - begin_s) * RATE_HZ) - number)
            yield [_sensor_reading(one) for one in range(number, number + due)]
            number += due


def _sensor_reading(number: int) -> Event:
    """Return a reading of one of 100 devices at one of 100 sites."""
    site, device = divmod(number % SENSORS, 100)
    name = "zone-99" if site == 99 else f"site-{site:02}"
    payload = b'{"sequence":%d,"value":%d.5,"unit":"Cel"}' % (number, number % 97)
    return event(payload, edge=name, device=f"boiler-{device}", topic="temperature", time_ms=wall_ms())


class _FleetFeed(KafkaFeed):
    """Runs the real feed's trackers and pacing on status reports that are made here, in place of a cluster's."""

    async def run(self) -> None:
        self._state.connected("bench", (), wall_ms())
        names = [f"site-{number:04}" for number in range(SITES - 1)] + ["zone-9999"]
        for number, name in enumerate(names):
            self._report(name, 1_000)
            if number % 5 == 0:
                report(self._state, last_will(name), wall_ms())
        await asyncio.gather(self._publish(), self._news(names[1::5]), self._audit(names))

    def _report(self, name: str, stored: int) -> None:
        quiet = {"watched": False, "interval_ms": 6 * 3_600_000}
        status = status_report(
            name, time_ms=wall_ms(), stored=stored, freed=stored, devices=5, started_ms=None, **quiet
        )
        report(self._state, status, wall_ms())
        self._changed.set()

    async def _news(self, names: Sequence[str]) -> None:
        for turn, name in enumerate(cycle(names)):
            self._report(name, 1_000 + turn)
            await asyncio.sleep(1 / REPORTS_HZ)

    async def _audit(self, names: Sequence[str]) -> None:
        def findings(read: int) -> tuple[AuditResult, ...]:
            return tuple(AuditResult(edge=name, stream=STREAM, read=read, read_from=1, read_to=read) for name in names)

        for read in count(1_000):  # every edge has new events each time
            self._audited(await asyncio.to_thread(findings, read))
            await asyncio.sleep(AUDIT_S)


def _picture(turn: int) -> Snapshot:
    well = healthy_picture()
    edges = tuple(
        edge(f"edge-{number:03}", backlog=turn * number % 50, rate=10 + (turn + number) % 5) for number in range(EDGES)
    )
    return replace(
        well,
        hops=hops(edges, RATE_HZ + turn % 100, turn % 1_000),
        edges=edges,
        integrity=tuple(integrity(one) for one in edges),
        streams=(stream("events", PARTITIONS, rate=RATE_HZ, end=1_000_000 + turn * 2_500), *well.streams[2:]),
    )


def main() -> None:
    parser = argparse.ArgumentParser(prog="python -m bench.monitor", description="Measure the monitor under load.")
    parser.add_argument("--seconds", type=float, help="how long to measure each load, after the warm-up")
    parser.add_argument("--load", choices=LOADS, action="append", help="a load to measure; all by default")
    parser.add_argument("--child", action="store_true", help=argparse.SUPPRESS)
    arguments = parser.parse_args()
    if arguments.child:
        (name,) = arguments.load
        MonitorApp(_FleetFeed(CORE) if name == "sites" else _BusyFeed(), core=CORE, first=LOADS[name].screen).run()
        return
    started_s = time.monotonic()
    measurements = [
        row
        for name in arguments.load or LOADS
        for row in _measure(Path.cwd(), name, arguments.seconds or LOADS[name].seconds)
    ]
    print_table("monitor", measurements, time.monotonic() - started_s)


if __name__ == "__main__":
    main()
