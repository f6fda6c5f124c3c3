"""Where the events are while the demo runs, the proof at its end, and how a person is shown both."""

from __future__ import annotations

import asyncio
import json
import sys
from collections.abc import Iterator, Sequence
from contextlib import AbstractContextManager
from dataclasses import asdict, dataclass
from pathlib import Path
from typing import Any, Final

from rich.box import ROUNDED
from rich.panel import Panel
from rich.table import Table
from rich.text import Text

from tidegate_cli.local.narrator import TROUBLE, WATER, Narrator
from tidegate_cli.local.processes import PartFailedError
from tidegate_wire.ledger import read_ledger

EventName = tuple[str, int]
"""Device and sequence."""


@dataclass(frozen=True, slots=True, kw_only=True)
class Counts:
    """How many events got how far."""

    published: int = 0
    acknowledged: int = 0
    committed: int = 0
    consumed: int = 0

    @property
    def buffered(self) -> int:
        """Acknowledged, and on nothing but an edge's disk."""
        return max(0, self.acknowledged - self.committed)


class FleetCounts:
    """Reads the status file of `tidegate sim`."""

    def __init__(self, path: Path) -> None:
        self.path = path

    def read(self) -> tuple[int, int]:
        """Published and acknowledged; zeros before the fleet wrote them."""
        try:
            status: dict[str, Any] = json.loads(self.path.read_text(encoding="utf-8"))
        except FileNotFoundError:
            return 0, 0
        return status["published"], status["acknowledged"]


class GroupCounts:
    """Reads what the members of the consumer group noted, line by line as it comes."""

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
class Proof:
    """The six counts of `tidegate verify`, and what the consumer group missed while everything broke around it."""

    published: int
    acknowledged: int
    read: int
    lost: int
    duplicated: int
    out_of_order: int
    missed_by_group: int

    @property
    def holds(self) -> bool:
        """Whether everything acknowledged was read once and in order, and the group saw it too."""
        return not (self.lost or self.duplicated or self.out_of_order or self.missed_by_group) and self.read > 0

    def rows(self) -> Iterator[tuple[str, int, str, bool]]:
        """Name, count, meaning, and whether it must be zero."""
        yield "published", self.published, "sent by the devices", False
        yield "acknowledged", self.acknowledged, "PUBACK: on an edge's disk", False
        yield "read", self.read, "by a consumer that started afterwards", False
        yield "lost", self.lost, "acknowledged, and not read", True
        yield "duplicated", self.duplicated, "read more than once", True
        yield "out of order", self.out_of_order, "read behind a later one of the same device", True
        if self.missed_by_group:
            yield "missed", self.missed_by_group, "acknowledged, and not seen by the consumer group", True

    def sentence(self) -> str:
        """What it means."""
        if self.holds:
            return "Every acknowledged event was read exactly once, in order."
        return "The promise does not hold: see above."

    def to_json(self) -> str:
        """The six counts as one JSON object."""
        fields = asdict(self)
        del fields["missed_by_group"]
        return json.dumps(fields)


async def prove(core: str, stream: str, ledger: Path, *, missed_by_group: int) -> Proof:
    """Run `tidegate verify` as a process of its own.

    Raises:
        PartFailedError: it did not answer.
    """
    arguments = ["-m", "tidegate", "verify", "--core", core, "--stream", stream, "--ledger", str(ledger), "--json"]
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
            raise PartFailedError(f"tidegate verify is not done after {VERIFY_TIMEOUT_S:.0f} s") from error
        raise
    if process.returncode not in {0, INTEGRITY_EXIT_CODE}:
        raise PartFailedError(f"tidegate verify failed:\n{stderr.decode(errors='replace')[-2000:]}")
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
"""At most; the width of a terminal that nobody made wider."""


class Display:
    """Tells the story on stdout, or (where stdout belongs to data) on stderr."""

    def __init__(self, *, to_stderr: bool) -> None:
        self._narrator = Narrator(to_stderr=to_stderr, picture=self._picture)
        self._counts = Counts()
        self._uplink_is_cut = False

    def running(self) -> AbstractContextManager[None]:
        """While the demo runs."""
        return self._narrator.running()

    def headline(self, text: str) -> None:
        """The first line."""
        self._narrator.headline(text)

    def phase(self, text: str, *, uplink_is_cut: bool = False) -> None:
        """Say what happens now; it stays on the screen with its time."""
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
        """The table of the proof, and one line that says what it means."""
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
        """A line of data, on stdout."""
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
