"""What a person sees of the demo: the way of the events as a picture, the counts in it, the proof as a table."""

from __future__ import annotations

import sys
from contextlib import AbstractContextManager
from typing import Final

from rich.box import ROUNDED
from rich.panel import Panel
from rich.table import Table
from rich.text import Text

from tidegate_cli.demo.counts import Counts, Proof
from tidegate_cli.local.narrator import TROUBLE, WATER, Narrator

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
