"""Counts the events while the demo runs, verifies them at its end, and displays both."""

import asyncio
import json
import os
import sys
from collections import deque
from collections.abc import Iterator, Sequence
from contextlib import AbstractContextManager
from dataclasses import asdict, dataclass
from pathlib import Path
from typing import Any, Final, NamedTuple

from rich.box import ROUNDED
from rich.panel import Panel
from rich.table import Table
from rich.text import Text

from tidegate_devtools.demo.lossy_broker import BrokerLoss
from tidegate_devtools.local.core_access import CoreAccess
from tidegate_devtools.local.narrator import TROUBLE, WATER, Narrator
from tidegate_devtools.local.processes import ComponentFailedError
from tidegate_sim.ledger import read_ledger

EventName = tuple[str, int]
"""Device and sequence."""


@dataclass(frozen=True, slots=True, kw_only=True)
class Counts:
    """Holds how many events have reached each stage, at one moment."""

    published: int = 0
    acknowledged: int = 0
    committed: int = 0
    consumed: int = 0

    @property
    def buffered(self) -> int:
        """The events that are acknowledged, and are only on an edge's disk."""
        return max(0, self.acknowledged - self.committed)


class FleetStatus(NamedTuple):
    """Holds the simulator's counts, and when it wrote them."""

    written_s: float = 0.0
    """When the counts were written (Unix time)."""
    published: int = 0
    acknowledged: int = 0
    done: bool = False


def read_fleet_status(path: Path) -> FleetStatus:
    """Read the status file of `tidegate sim`. Before the file exists, all counts are zero."""
    try:
        with path.open(encoding="utf-8") as file:
            status: dict[str, Any] = json.load(file)
            written_s = os.fstat(file.fileno()).st_mtime
    except FileNotFoundError:
        return FleetStatus()
    return FleetStatus(written_s, status["published"], status["acknowledged"], status["done"])


class CountAligner:
    """Pairs the simulator's counts with the downstream counts of the same moment.

    The simulator writes its counts twice a second, and the consumers' counts are live. Shown as they are read, more
    events would seem to be consumed than published.
    """

    def __init__(self) -> None:
        self._downstream: deque[tuple[float, int, int]] = deque([(0.0, 0, 0)])

    def align(self, now_s: float, fleet: FleetStatus, committed: int, consumed: int) -> Counts:
        """Record the downstream counts at `now_s`, and return all counts as of the simulator's last status."""
        samples = self._downstream
        samples.append((now_s, committed, consumed))
        while len(samples) > 1 and (fleet.done or samples[1][0] <= fleet.written_s):
            samples.popleft()
        _, committed, consumed = samples[0]
        # The core's answer can be older than the consumers' count, and it includes one record for each election.
        committed = min(max(committed, consumed), fleet.published)
        return Counts(
            published=fleet.published,
            acknowledged=max(fleet.acknowledged, committed),  # a PUBACK may still be on its way to the device
            committed=committed,
            consumed=min(consumed, committed),
        )


class GroupCounts:
    """Reads the files in which the members of the consumer group record their events."""

    def __init__(self, paths: Sequence[Path]) -> None:
        self.paths = tuple(paths)
        self.seen: set[EventName] = set()
        self._offsets = dict.fromkeys(paths, 0)

    def read(self) -> int:
        """How many different events the group saw."""
        for path, offset in self._offsets.items():
            if not path.exists():
                continue
            with path.open("rb") as lines:
                lines.seek(offset)
                data = lines.read()
            whole = data[: data.rfind(b"\n") + 1]
            for line in whole.decode().splitlines():
                device, sequence = line.split()
                self.seen.add((device, int(sequence)))
            self._offsets[path] = offset + len(whole)
        return len(self.seen)


def acknowledged_events(ledger: Path) -> set[EventName]:
    """The events that the ledger says were acknowledged."""
    return {(entry.device, entry.sequence) for entry in read_ledger(ledger) if entry.state == "acknowledged"}


VERIFY_TIMEOUT_S: Final = 60.0
INTEGRITY_EXIT_CODE: Final = 5


@dataclass(frozen=True, slots=True, kw_only=True)
class CoreLoss:
    """Holds what the loss of the whole core took, and what came back."""

    lost_events: int
    """The events that the consumer group had read before the loss, and that the restored stream lacked."""
    resent_events: int
    """How many of those the stream had again at the end."""


@dataclass(frozen=True, slots=True, kw_only=True)
class Proof:
    """Holds the counts of `tidegate verify`, and the events that the consumer group missed during the failures."""

    published: int
    acknowledged: int
    read: int
    lost: int
    duplicated: int
    out_of_order: int
    missed_by_group: int
    broker: BrokerLoss | None = None
    """What the broker in between lost, if there was one."""
    core: CoreLoss | None = None
    """What the core lost, if the demo destroyed it."""

    @property
    def holds(self) -> bool:
        """Whether everything acknowledged was read once and in order, and the group saw it too."""
        return not (self.lost or self.duplicated or self.out_of_order or self.missed_by_group) and self.read > 0

    def rows(self) -> Iterator[tuple[str, int, str, bool]]:
        """Return each row's name, count and meaning, and whether the count must be zero."""
        yield "published", self.published, "sent by the devices", False
        yield "acknowledged", self.acknowledged, "PUBACK: on an edge's disk", False
        if (broker := self.broker) is not None:
            meaning = f"batches ({broker.lost_events:,} events) that it had acknowledged"
            yield "broker lost", broker.lost_batches, meaning, False
            yield "sent again", broker.resent_batches, "of those batches, because no end-to-end ack came", False
        if (core := self.core) is not None:
            yield "core lost", core.lost_events, "events that it had stored after its backup", False
            yield "sent again", core.resent_events, "of those events, by the sites", False
        yield "read", self.read, "by a consumer that started afterwards", False
        yield "lost", self.lost, "acknowledged, and not read", True
        yield "duplicated", self.duplicated, "read more than once", True
        yield "out of order", self.out_of_order, "read after a later event of the same device", True
        if self.missed_by_group:
            yield "missed", self.missed_by_group, "acknowledged, and not seen by the consumer group", True

    def sentence(self) -> str:
        """Return the conclusion as one sentence."""
        if self.holds:
            return "Every acknowledged event was read exactly once, in order."
        return "The check failed. See the counts above."

    def to_json(self) -> str:
        """The six counts as one JSON object, with the fields `broker` and `core` if the demo made those fail."""
        fields = {name: value for name, value in asdict(self).items() if value is not None}
        del fields["missed_by_group"]
        return json.dumps(fields)


async def prove(core: CoreAccess, stream: str, ledger: Path, *, missed_by_group: int) -> Proof:
    """Run `tidegate verify` as a process of its own.

    Raises:
        ComponentFailedError: it did not answer.
    """
    arguments = ["-m", "tidegate", "verify", *core.words(), "--stream", stream, "--ledger", str(ledger), "--json"]
    process = await asyncio.create_subprocess_exec(
        sys.executable, *arguments, stdout=asyncio.subprocess.PIPE, stderr=asyncio.subprocess.PIPE
    )
    try:
        async with asyncio.timeout(VERIFY_TIMEOUT_S):
            stdout, stderr = await process.communicate()
    except BaseException as error:
        process.kill()
        await process.wait()
        if isinstance(error, TimeoutError):
            raise ComponentFailedError(f"tidegate verify is not done after {VERIFY_TIMEOUT_S:.0f} s") from error
        raise
    if process.returncode not in {0, INTEGRITY_EXIT_CODE}:
        raise ComponentFailedError(f"tidegate verify failed:\n{stderr.decode(errors='replace')[-2000:]}")
    counts = json.loads(stdout)
    return Proof(
        published=counts["published"],
        acknowledged=counts["acknowledged"],
        read=counts["read"],
        lost=counts["lost"],
        duplicated=counts["duplicated"],
        out_of_order=counts["out_of_order"],
        missed_by_group=missed_by_group,
    )


PICTURE_WIDTH: Final = 80
"""The widest picture, which fits a terminal of the default size."""


class Display:
    """Shows the demo's progress on stdout, or on stderr when stdout is used for JSON."""

    def __init__(self, *, to_stderr: bool) -> None:
        self._narrator = Narrator(to_stderr=to_stderr, picture=self._picture)
        self._counts = Counts()
        self._uplink_is_cut = False

    def running(self) -> AbstractContextManager[None]:
        """Show the animated picture while the block runs."""
        return self._narrator.running()

    def headline(self, text: str) -> None:
        """Print the title line."""
        self._narrator.headline(text)

    def phase(self, text: str, *, uplink_is_cut: bool = False) -> None:
        """Print what happens now. The line stays on the screen, with its time."""
        self._uplink_is_cut = uplink_is_cut
        self._narrator.say(text, trouble=uplink_is_cut)

    def counts(self, counts: Counts) -> None:
        """Show new counts."""
        self._counts = counts
        self._narrator.moved(
            f"published {counts.published:>7,}   buffered {counts.buffered:>7,}"
            f"   committed {counts.committed:>7,}   consumed {counts.consumed:>7,}"
        )

    def result(self, proof: Proof, seconds: float) -> None:
        """Print the table of counts, and the conclusion."""
        table = Table(box=None, show_header=False, padding=(0, 2, 0, 0))
        table.add_column(justify="left")
        table.add_column(justify="right")
        table.add_column(style="dim")
        for name, count, meaning, must_be_zero in proof.rows():
            style = ("bold red" if count else "bold green") if must_be_zero else "bold"
            table.add_row(name, Text(f"{count:,}", style), meaning)
        console = self._narrator.console
        console.print()
        console.print(table)
        console.print()
        self._narrator.verdict(proof.sentence(), holds=proof.holds, remark=f"{seconds:.0f} s in all.")

    def data(self, line: str) -> None:
        """Print a line of data on stdout."""
        sys.stdout.write(line + "\n")
        sys.stdout.flush()

    def _picture(self) -> Panel:
        counts, cut = self._counts, self._uplink_is_cut
        flow = Table.grid(expand=True)
        for column in range(7):
            flow.add_column(justify="center", ratio=1 if column % 2 == 0 else None)
        pipe, broken = Text("━━━━━▶", WATER), Text("━━✂━━▶", f"bold {TROUBLE}")
        names = [Text(name, f"bold {WATER}") for name in ("devices", "edges", "core", "consumers")]
        flow.add_row(names[0], pipe, names[1], broken if cut else pipe, names[2], pipe, names[3])
        numbers = [
            Text(f"{counts.published:,}", "bold"),
            Text(f"{counts.buffered:,}", "bold yellow" if counts.buffered else "bold"),
            Text(f"{counts.committed:,}", "bold"),
            Text(f"{counts.consumed:,}", "bold"),
        ]
        flow.add_row(numbers[0], "", numbers[1], "", numbers[2], "", numbers[3])
        labels = [Text(label, "dim") for label in ("published", "buffered", "committed", "consumed")]
        flow.add_row(labels[0], "", labels[1], "", labels[2], "", labels[3])
        return Panel(
            flow,
            box=ROUNDED,
            border_style=TROUBLE if cut else WATER,
            subtitle=f"{self._narrator.seconds:.0f} s",
            width=min(PICTURE_WIDTH, self._narrator.console.width),
            padding=(0, 1),
        )
