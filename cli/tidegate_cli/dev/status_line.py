"""The line below everything while `tidegate dev` runs on a terminal: what flows, what waits, what is down."""

from __future__ import annotations

from collections import deque
from collections.abc import Sequence
from typing import Final

from rich.text import Text

from tidegate_cli.dev.edge_log import Stored
from tidegate_cli.local.narrator import TROUBLE, WATER

RATE_WINDOW_S: Final = 5.0
"""Over which rates are taken."""


class StatusLine:
    """Takes counts with their times; says rates."""

    def __init__(self) -> None:
        self._samples: deque[tuple[float, Stored]] = deque()
        self._down: Sequence[str] = ()
        self._cut = False

    def take(self, stored: Stored, now_s: float, *, down: Sequence[str], cut: bool) -> None:
        """The counts at `now_s`; which parts are down; whether the uplink is cut."""
        self._samples.append((now_s, stored))
        while len(self._samples) > 2 and self._samples[1][0] <= now_s - RATE_WINDOW_S:
            self._samples.popleft()
        self._down, self._cut = down, cut

    def rates(self) -> tuple[float, float]:
        """Events a second that the edge stores, and that the core commits."""
        if len(self._samples) < 2:
            return 0.0, 0.0
        (first_s, first), (last_s, last) = self._samples[0], self._samples[-1]
        span_s = last_s - first_s
        return (
            (last.last_sequence - first.last_sequence) / span_s,
            (last.committed - first.committed) / span_s,
        )

    def text(self) -> Text:
        """The line."""
        if not self._samples:
            return Text()
        stored = self._samples[-1][1]
        into_edge, into_core = self.rates()
        pipe = ("  ━━✂━━▶  ", f"bold {TROUBLE}") if self._cut else ("  ━━━━━▶  ", WATER)
        line = Text.assemble(
            ("\ndevices ", "dim"),
            ("━━▶  ", WATER),
            (f"{into_edge:,.0f}/s", "bold"),
            (" edge", "dim"),
            (f"  {stored.buffered:,} waiting", "bold yellow" if self._cut else "dim"),
            pipe,
            (f"{into_core:,.0f}/s", "bold"),
            (" core", "dim"),
            (f"   {stored.last_sequence:,} events", "dim"),
        )
        if self._down:
            line.append(f"   down: {', '.join(self._down)}", f"bold {TROUBLE}")
        return line
