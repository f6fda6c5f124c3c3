"""What the shows of `tidegate dev` have in common: counts that move, waiting for everything to arrive, the verdict."""

from __future__ import annotations

import asyncio
import time
from collections.abc import AsyncIterator, Callable
from contextlib import asynccontextmanager
from typing import Final

from rich.box import ROUNDED
from rich.panel import Panel
from rich.text import Text

from tidegate_cli.dev.witness import Witness
from tidegate_cli.local.narrator import TROUBLE, WATER, Narrator

EXIT_OK: Final = 0
EXIT_BROKEN: Final = 5

PICTURE_WIDTH: Final = 80
BAR_WIDTH: Final = 40

ARRIVAL_TIMEOUT_S: Final = 60.0
"""For everything that was acknowledged to be read; what is missing then is counted as lost."""

_TICK_S: Final = 0.2
_POLL_S: Final = 0.02


@asynccontextmanager
async def counting(witness: Witness, narrator: Narrator) -> AsyncIterator[None]:
    """Inside, the picture (or a line a second) shows the counts as they are."""

    async def count() -> None:
        while True:
            await witness.look()
            narrator.moved(counts_line(witness))
            await asyncio.sleep(_TICK_S)

    task = asyncio.create_task(count(), name="counts")
    try:
        with narrator.running():
            yield
    finally:
        task.cancel()
        await asyncio.gather(task, return_exceptions=True)


async def until(condition: Callable[[], bool], timeout_s: float) -> float | None:
    """Wait for something; returns when it was seen to hold (time.monotonic()), None if it was not in time."""
    deadline_s = time.monotonic() + timeout_s
    while not condition():
        if time.monotonic() > deadline_s:
            return None
        await asyncio.sleep(_POLL_S)
    return time.monotonic()


async def until_all_is_read(witness: Witness) -> int:
    """Wait until everything acknowledged by now is read, or for as long as it may take; returns the last sequence
    for which that can be said.
    """
    await witness.look()
    end = witness.stored.last_sequence
    await until(lambda: witness.check.through >= end, ARRIVAL_TIMEOUT_S)
    return max(end, witness.check.through)


def counts_line(witness: Witness) -> str:
    """The counts without a picture."""
    return (
        f"acknowledged {witness.acknowledged:>7,}   on the edge's disk {witness.stored.buffered:>6,}"
        f"   read {witness.check.read:>7,}"
    )


def panel(title: Text, witness: Witness, narrator: Narrator, *, trouble: bool, full: float) -> Panel:
    """A title line, the counts, and a bar for what waits on the edge's disk; `full` events fill it."""
    waiting = witness.stored.buffered
    filled = min(BAR_WIDTH, round(BAR_WIDTH * waiting / full)) if full >= BAR_WIDTH else 0
    rows: tuple[tuple[str, int, Text], ...] = (
        ("acknowledged", witness.acknowledged, Text("by the edge: on its disk", "dim")),
        ("waiting", waiting, Text.assemble(("█" * filled, "yellow"), ("░" * (BAR_WIDTH - filled), "dim"))),
        ("read", witness.check.read, Text("by a consumer, from the core", "dim")),
    )
    body = Text.assemble(title, "\n")
    for what, count, remark in rows:
        body.append(f"\n{what:<13}", "dim").append(f"{count:>9,}", "bold").append("   ").append_text(remark)
    return Panel(
        body,
        box=ROUNDED,
        border_style=TROUBLE if trouble else WATER,
        subtitle=f"{narrator.seconds:.0f} s",
        width=min(PICTURE_WIDTH, narrator.console.width),
        padding=(0, 1),
    )


def proof(witness: Witness, end: int) -> tuple[bool, str]:
    """Whether every event acknowledged up to `end` was read once and in order, and that in words."""
    count = end - witness.check.begin + 1
    if not count:
        return True, "Nothing was published meanwhile, so it proves nothing about events."
    faults = witness.check.faults(end)
    if faults:
        return False, f"Of {count:,} events acknowledged meanwhile: {', '.join(faults)}."
    return True, f"All {count:,} events acknowledged meanwhile were read once and in order: none lost."
