"""Prints timestamped progress: with an animated picture on a terminal, and as plain lines elsewhere."""

import time
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from pathlib import Path
from typing import Final

from rich.console import Console, RenderableType
from rich.live import Live
from rich.text import Text

PLAIN_INTERVAL_S: Final = 1.0
"""Without a terminal, a line of counts at most this often."""

WATER: Final = "cyan"
TROUBLE: Final = "red"


class Narrator:
    """Writes progress to stdout, or to stderr if stdout is used for data. rich handles colours and NO_COLOR.

    Args:
        to_stderr: Write to stderr instead of stdout.
        picture: Draws the animation. On a terminal, it is called several times a second during `running`.
    """

    def __init__(
        self,
        *,
        to_stderr: bool = False,
        picture: Callable[[], RenderableType] | None = None,
    ) -> None:
        self.console = Console(stderr=to_stderr, highlight=False)
        self._picture = picture
        self._start_s = time.monotonic()
        self._plain_at_s = 0.0
        self._live: Live | None = None

    @property
    def seconds(self) -> float:
        """The time since the narrator was created."""
        return time.monotonic() - self._start_s

    @property
    def draws(self) -> bool:
        """Whether there is a picture, and a terminal for it."""
        return self._picture is not None and self.console.is_terminal

    @contextmanager
    def elsewhere(self, path: Path) -> Iterator[None]:
        """Append all output to a file while another program uses the terminal."""
        usual = self.console
        with path.open("a", encoding="utf-8") as lines:
            self.console = Console(file=lines, highlight=False)
            try:
                yield
            finally:
                self.console = usual

    @contextmanager
    def running(self) -> Iterator[None]:
        """Animate the picture for the duration of the block, if the output is a terminal."""
        if self._picture is None or not self.draws:
            yield
            return
        with Live(self._picture(), console=self.console, refresh_per_second=8, transient=True) as live:
            self._live = live
            try:
                yield
            finally:
                self._live = None

    def headline(self, text: str) -> None:
        """Print the title line."""
        self.show(Text.assemble(("Tidegate", f"bold {WATER}"), "  ", text), f"Tidegate  {text}")

    def say(self, text: str, *, trouble: bool = False) -> None:
        """Print a timestamped line that stays on the screen."""
        stamp = f"{self.seconds:5.1f} s"
        mark = TROUBLE if trouble else WATER
        self.show(Text.assemble((stamp, "dim"), ("  ● ", mark), text), f"{stamp}  {text}")

    def moved(self, plain: str) -> None:
        """Redraw the picture. Without a terminal, print `plain` instead, at a limited rate."""
        if self._live is not None and self._picture is not None:
            self._live.update(self._picture())
            return
        now_s = time.monotonic()
        if not self.console.is_terminal and now_s >= self._plain_at_s + PLAIN_INTERVAL_S:
            self._plain_at_s = now_s
            self._write(f"{self.seconds:5.1f} s    {plain}")

    def verdict(self, text: str, *, holds: bool, remark: str = "") -> None:
        """Print the final result."""
        mark, style = ("✓", "bold green") if holds else ("✗", "bold red")
        said = Text.assemble((f"{mark} {text}", style), (remark and f"  {remark}", "dim"))
        self.show(said, said.plain)

    def show(self, rich_text: RenderableType, plain: str, *, unbroken: bool = False) -> None:
        """Print `rich_text` on a terminal, and `plain` elsewhere.

        `unbroken` leaves line wrapping to the terminal, so that the text can be copied in one piece.
        """
        if self.console.is_terminal:
            self.console.print(rich_text, soft_wrap=unbroken)
        else:
            self._write(plain)

    def _write(self, line: str) -> None:
        self.console.file.write(line + "\n")
        self.console.file.flush()
