"""`tidegate dev cut-uplink`: the cable between edge and bridge is cut; the edge's disk fills, and drains afterwards."""

from __future__ import annotations

import asyncio
import time
from pathlib import Path
from typing import Final

from rich.panel import Panel
from rich.text import Text

from tidegate_cli.dev import control, remote
from tidegate_cli.dev.control_socket import ask
from tidegate_cli.dev.data_dir import DataDir
from tidegate_cli.dev.scene import BAR_WIDTH, EXIT_BROKEN, EXIT_OK, counting, panel, proof, until_all_is_read
from tidegate_cli.dev.witness import Witness, watching
from tidegate_cli.local.narrator import TROUBLE, WATER, Narrator

MEND_TIMEOUT_S: Final = 5.0
"""After its time, for the cable to be mended; it is a timer in another process."""

_POLL_S: Final = 0.05


async def run(data_dir: Path, seconds: float) -> int:
    """Cut, watch, and say what happened.

    Returns:
        0 if nothing was lost, 5 if not.

    Raises:
        NotRunningError: no dev environment runs on this data, or it ended meanwhile.
        CommandRefusedError: the uplink is cut already.
    """
    status = await remote.status(data_dir)
    async with watching(status["kafka"], Path(status["edge_log"])) as witness:
        return await _Show(data_dir, seconds, witness).run()


class _Show:
    def __init__(self, data_dir: Path, seconds: float, witness: Witness) -> None:
        self._data_dir = data_dir
        self._seconds = seconds
        self._witness = witness
        self._cut = False
        self._cut_s = 0.0
        self._narrator = Narrator(picture=self._picture)

    async def run(self) -> int:
        narrator, witness = self._narrator, self._witness
        narrator.headline("the uplink is cut: what happens to events that nobody can take?")
        async with counting(witness, narrator):
            answer = await ask(DataDir(self._data_dir).socket, control.CutUplink(seconds=self._seconds))
            self._cut_s, self._cut = float(answer["at_s"]), True
            narrator.say(
                f"the uplink is cut for {self._seconds:g} s; the edge goes on, onto its own disk", trouble=True
            )
            try:
                await self._until_mended()
            except asyncio.CancelledError:  # nobody watches any more
                await ask(DataDir(self._data_dir).socket, control.MendUplink())
                raise
            self._cut = False
            mended_s = time.monotonic()
            await witness.look()
            waiting = witness.stored.buffered
            narrator.say(f"the uplink is back: {waiting:,} events wait, and run out, oldest first")
            end = await until_all_is_read(witness)
            drained_s = time.monotonic() - mended_s
            if witness.check.through >= end:
                narrator.say(f"all of them are read, {drained_s:.1f} s after the uplink came back")
        holds, words = proof(witness, end)
        cut = f"The uplink was cut for {mended_s - self._cut_s:.1f} s"
        if waiting:
            cut += f"; {waiting:,} events waited on the edge's disk, and took {drained_s:.1f} s to be read"
        narrator.verdict(f"{cut}. {words}", holds=holds)
        return EXIT_OK if holds else EXIT_BROKEN

    async def _until_mended(self) -> None:
        """Sleep through the outage, and then until the supervisor says that it is over."""
        await asyncio.sleep(max(0.0, self._cut_s + self._seconds - time.monotonic()))
        deadline_s = time.monotonic() + MEND_TIMEOUT_S
        while time.monotonic() < deadline_s:
            if not (await remote.status(self._data_dir))["uplink_cut"]:
                return
            await asyncio.sleep(_POLL_S)

    def _picture(self) -> Panel:
        pipe = ("━━━━ ✂ ━━━━▶", f"bold {TROUBLE}") if self._cut else ("━━━━━━━━━━━▶", WATER)
        title = Text.assemble(
            ("devices", f"bold {WATER}"),
            ("  ━━━━▶  ", WATER),
            ("edge", f"bold {WATER}"),
            "  ",
            pipe,
            "  ",
            ("bridge", f"bold {WATER}"),
            ("  ━━━━▶  ", WATER),
            ("core", f"bold {WATER}"),
        )
        return panel(title, self._witness, self._narrator, trouble=self._cut, full=self._full())

    def _full(self) -> float:
        """How many events will wait at the end of the outage, by how many came so far; later, how many did."""
        most = self._witness.most_buffered
        if not self._cut:
            return most
        return max(most, BAR_WIDTH) * self._seconds / min(self._seconds, max(1.0, time.monotonic() - self._cut_s))
