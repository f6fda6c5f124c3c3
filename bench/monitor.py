"""How soon the monitor answers a key, and whether its memory grows: 500 edges, 200 partitions, 5,000 events/s in Tail.

The monitor runs in a process of its own on a pseudo-terminal, as a person runs it; keys are written to that terminal,
and the time is taken until what the key brings up is read from it. Events are made in that process, which costs about
what decoding them costs. `python -m bench.monitor --seconds 600` runs it for ten minutes.
"""

from __future__ import annotations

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
from itertools import cycle
from pathlib import Path

from tests.tui.pictures import CORE, edge, healthy_picture, hops, integrity, stream
from tests.tui.tail.scripted import ScriptedFeed, readings

from bench.parts import cpu_seconds, resident_mib
from bench.report import Measurement, print_table
from tidegate.event import Event
from tidegate_tui.app import MonitorApp
from tidegate_tui.gc_schedule import SEARCH_MS_MAX
from tidegate_tui.model import Snapshot, TailFrom
from tidegate_tui.symbols import UNICODE

SECONDS = 30.0
WARM_UP_S = 10.0 + SEARCH_MS_MAX / 1_000
"""Until the tail's buffers are full, the screens that are walked through are loaded, and the whole heap was searched
for garbage once. Keys that never rest put that off as long as it may be; what gathers until then is no growth, for
Python keeps the room and uses it again."""
EDGES = 500
PARTITIONS = 200
RATE_HZ = 5_000
BATCH_S = 0.02
PICTURE_S = 0.5
PICTURES = 8
"""Made beforehand and shown in turn: making them is the feed's work, drawing them the screens'."""
COLUMNS, LINES = 120, 40
KEYS: tuple[tuple[str, bytes, bytes], ...] = (
    ("in Tail", b" ", b"FROZEN"),
    ("in Tail", b" ", b" live"),
    ("in Tail", b" ", b"FROZEN"),
    ("in Tail", b"\x1b[5~", UNICODE.pointer.encode()),
    ("in Tail", b" ", b" live"),
    ("to another screen", b"2", b"500 edges"),
    ("to another screen", b"5", b"Payload"),
)
"""Each key with the words that it brings up and that were not there before."""
KEY_PAUSE_S = 0.2
"""Between two keys: a quick person's, and long enough for what the last one changed to be drawn."""
ANSWER_S_MAX = 10.0
SAMPLE_S = 1.0
SAMPLES_A_MINUTE = 60


def run(directory: Path, seconds: float = SECONDS) -> list[Measurement]:
    answers_ms: dict[str, list[float]] = {kind: [] for kind, _, _ in KEYS}
    resident: list[float] = []
    with _monitor_on_a_terminal(directory) as terminal:
        terminal.wait_for(b" live")
        begin_s = sampled_s = time.monotonic()
        begin_cpu_s = 0.0
        for kind, key, words in cycle(KEYS):
            answer_ms = terminal.press(key, words)
            now_s = time.monotonic()
            if now_s - begin_s < WARM_UP_S:
                begin_cpu_s, sampled_s = cpu_seconds(terminal.pid), now_s
                continue
            answers_ms[kind].append(answer_ms)
            if now_s - sampled_s >= SAMPLE_S:
                resident.append(resident_mib(terminal.pid))
                sampled_s += SAMPLE_S
            if now_s - begin_s >= WARM_UP_S + seconds:
                break
        cpu_share = (cpu_seconds(terminal.pid) - begin_cpu_s) / (now_s - begin_s - WARM_UP_S)
    tenth = max(1, len(resident) // 10)
    growth = sum(resident[-tenth:]) / tenth - sum(resident[:tenth]) / tenth
    minutes = ", ".join(f"{one:.1f}" for one in resident[::SAMPLES_A_MINUTE])
    load = f"{EDGES} edges, {PARTITIONS} partitions, {RATE_HZ:,} events/s"
    return [
        *(row for kind, found in answers_ms.items() for row in _answers(kind, sorted(found))),
        Measurement(subject="monitor, highest", value=max(resident), unit="MiB RSS"),
        Measurement(
            subject="monitor, growth", value=growth, unit="MiB RSS", note=f"over {seconds:.0f} s; each minute {minutes}"
        ),
        Measurement(subject="monitor, CPU", value=100 * cpu_share, unit="% of a core", note=load),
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
    """The side of a pseudo-terminal where a person sits."""

    descriptor: int
    pid: int
    unread: bytearray = field(default_factory=bytearray)

    def press(self, key: bytes, words: bytes) -> float:
        """How long after a key its words came, in ms; then the person looks at them for a while."""
        self._read_for(KEY_PAUSE_S)
        self.unread.clear()
        pressed_s = time.monotonic()
        os.write(self.descriptor, key)
        self.wait_for(words)
        return (time.monotonic() - pressed_s) * 1_000

    def wait_for(self, words: bytes) -> None:
        deadline_s = time.monotonic() + ANSWER_S_MAX
        while words not in self.unread:
            if not self._read(deadline_s - time.monotonic()):
                last = bytes(self.unread[-200:])
                raise TimeoutError(f"{words!r} did not come within {ANSWER_S_MAX:.0f} s; the last was {last!r}")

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
def _monitor_on_a_terminal(directory: Path) -> Iterator[_Terminal]:
    ours, theirs = os.openpty()
    fcntl.ioctl(theirs, termios.TIOCSWINSZ, struct.pack("HHHH", LINES, COLUMNS, 0, 0))
    environment = os.environ | {"TERM": "xterm-256color", "COLORTERM": "truecolor", "TEXTUAL_ANIMATIONS": "none"}
    process = subprocess.Popen(
        [sys.executable, "-m", "bench.monitor", "--child"],
        stdin=theirs,
        stdout=theirs,
        stderr=theirs,
        cwd=Path(__file__).parent.parent,
        env=environment | {"HOME": str(directory)},
        start_new_session=True,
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
    parser.add_argument("--seconds", type=float, default=SECONDS, help="how long to measure, after the warm-up")
    parser.add_argument("--child", action="store_true", help=argparse.SUPPRESS)
    arguments = parser.parse_args()
    if arguments.child:
        MonitorApp(_BusyFeed(), core=CORE, first="tail").run()
        return
    started_s = time.monotonic()
    measurements = run(Path.cwd(), arguments.seconds)
    print_table("monitor", measurements, time.monotonic() - started_s)


if __name__ == "__main__":
    main()
