"""`tidegate dev kill-leader`: the node that leads most of a stream dies by kill -9; who takes over, and how soon."""

from __future__ import annotations

import asyncio
import time
from collections.abc import AsyncIterator, Sequence
from contextlib import asynccontextmanager
from pathlib import Path
from typing import Final

from rich.panel import Panel
from rich.text import Text

from tidegate.errors import UnknownStreamError
from tidegate_cli.dev import control, remote
from tidegate_cli.dev.control_socket import ask
from tidegate_cli.dev.data_dir import DataDir
from tidegate_cli.dev.errors import CommandRefusedError
from tidegate_cli.dev.scene import EXIT_BROKEN, EXIT_OK, counting, panel, proof, until, until_all_is_read
from tidegate_cli.dev.witness import Witness, watching
from tidegate_cli.local.core_view import PATIENT_TIMEOUT_S, CoreView, PartitionState, busiest_leader
from tidegate_cli.local.narrator import TROUBLE, WATER, Narrator

DOWN_S: Final = 4.0
"""For how long the node stays dead: an election takes one or two seconds, and then there is something to see."""

ELECTION_TIMEOUT_S: Final = 20.0
RETURN_TIMEOUT_S: Final = 60.0
"""For the node to be back, and then for it to have everything again."""

_METADATA_TIMEOUT_S: Final = 1.0
_POLL_S: Final = 0.02
"""Between two looks at who leads: so exact is the time of an election."""


async def run(data_dir: Path, stream: str) -> int:
    """Kill, watch, and say what happened.

    Returns:
        0 if another node took over and nothing was lost, 5 if not.

    Raises:
        NotRunningError: no dev environment runs on this data.
        UnknownStreamError: there is no such stream.
        CommandRefusedError: another node is down already.
    """
    status = await remote.status(data_dir)
    view = CoreView(status["kafka"])
    try:
        async with watching(status["kafka"], Path(status["edge_log"])) as witness:
            return await _Show(data_dir, stream, view, witness).run()
    finally:
        view.close()


class _Show:
    def __init__(self, data_dir: Path, stream: str, view: CoreView, witness: Witness) -> None:
        self._data_dir = data_dir
        self._stream = stream
        self._view = view
        self._witness = witness
        self._narrator = Narrator(picture=self._picture)
        self._partitions: Sequence[PartitionState] = ()
        self._asked_s = 0.0
        """When the core was asked for `_partitions`."""
        self._dead: int | None = None

    async def run(self) -> int:
        narrator, witness, stream = self._narrator, self._witness, self._stream
        victim = await self._choose()
        name, led = f"core-{victim}", [part.index for part in self._partitions if part.leader == victim]
        narrator.headline(f"kill -9 of the node that leads {stream}")
        async with counting(witness, narrator), self._watching_leaders():
            narrator.say(f"{stream}: {self._leaders()}")
            witness.start_clock()
            killed_s = await self._kill(name)
            self._dead = victim
            narrator.say(f"{name} is killed with kill -9; nobody leads what it led", trouble=True)
            elected_s = await until(lambda: self._led_without(victim, killed_s), ELECTION_TIMEOUT_S)
            if elected_s is not None:
                narrator.say(f"{elected_s - killed_s:.2f} s later {self._leaders()}")
            back_s = await self._until_back(name, victim)
            end = await until_all_is_read(witness)
        holds, words = proof(witness, end)
        if elected_s is None:
            words = f"Nobody took {_partitions(led)} over in {ELECTION_TIMEOUT_S:.0f} s. {words}"
        elif back_s is None:
            words = f"{name} is not back in step after {RETURN_TIMEOUT_S:.0f} s. {words}"
        else:
            words = (
                f"{name} died; others led {_partitions(led)} after {elected_s - killed_s:.2f} s, and a consumer waited"
                f" {witness.longest_pause_s:.2f} s at most. {words}"
            )
        good = holds and elected_s is not None and back_s is not None
        narrator.verdict(words, holds=good)
        return EXIT_OK if good else EXIT_BROKEN

    async def _choose(self) -> int:
        """The node that leads most of the stream."""
        stream = self._stream
        self._partitions = await asyncio.to_thread(self._view.partitions, stream, timeout_s=PATIENT_TIMEOUT_S)
        victim = busiest_leader(self._partitions)
        if victim is not None:
            return victim
        streams = await asyncio.to_thread(self._view.streams)
        if stream in streams:
            raise CommandRefusedError(f"nobody leads {stream} now", hint="see `tidegate dev status`")
        raise UnknownStreamError(f"the core has no stream {stream}", hint=f"it has: {', '.join(streams) or 'none yet'}")

    async def _kill(self, name: str) -> float:
        """When it was killed, by time.monotonic()."""
        answer = await ask(DataDir(self._data_dir).socket, control.Kill(part=name, down_s=DOWN_S))
        return float(answer["at_s"])

    async def _until_back(self, name: str, victim: int) -> float | None:
        """Wait until the node runs and is in step; returns when, None if it is not in time."""
        deadline_s = time.monotonic() + RETURN_TIMEOUT_S
        while not await self._is_up(name):
            if time.monotonic() > deadline_s:
                return None
            await asyncio.sleep(_POLL_S * 10)
        up_s = time.monotonic()
        self._dead = None
        self._narrator.say(f"{name} is started again on the same disk, and catches up")
        back_s = await until(lambda: self._in_step(victim, up_s), RETURN_TIMEOUT_S)
        if back_s is not None:
            self._narrator.say(f"{name} has everything again, {back_s - up_s:.1f} s after it was up")
            self._narrator.say(f"{self._stream}: {self._leaders()}")
        return back_s

    async def _is_up(self, name: str) -> bool:
        parts = (await remote.status(self._data_dir))["parts"]
        return any(part["name"] == name and part["state"] == "up" for part in parts)

    @asynccontextmanager
    async def _watching_leaders(self) -> AsyncIterator[None]:
        """Inside, `_partitions` is what the core said last."""

        async def watch() -> None:
            while True:
                asked_s = time.monotonic()
                found = await asyncio.to_thread(self._view.partitions, self._stream, timeout_s=_METADATA_TIMEOUT_S)
                if found:
                    self._partitions, self._asked_s = found, asked_s
                await asyncio.sleep(_POLL_S)

        task = asyncio.create_task(watch(), name="leaders")
        try:
            yield
        finally:
            task.cancel()
            await asyncio.gather(task, return_exceptions=True)

    def _led_without(self, victim: int, since_s: float) -> bool:
        return self._asked_s > since_s and all(part.leader not in {None, victim} for part in self._partitions)

    def _in_step(self, node: int, since_s: float) -> bool:
        return self._asked_s > since_s and all(
            node in part.in_step for part in self._partitions if node in part.replicas
        )

    def _leaders(self) -> str:
        """Who leads what, in words."""
        leaders = sorted({part.leader for part in self._partitions if part.leader is not None})
        led = {node: [part.index for part in self._partitions if part.leader == node] for node in leaders}
        return ", ".join(f"core-{node} leads {_partitions(indexes)}" for node, indexes in led.items()) or "nobody leads"

    def _picture(self) -> Panel:
        title = Text()
        for node in sorted({node for part in self._partitions for node in part.replicas}):
            numbers = [str(part.index) for part in self._partitions if part.leader == node]
            if node == self._dead:
                title.append(f"✗ core-{node} dead", f"bold {TROUBLE}")
            else:
                title.append(f"● core-{node} ", f"bold {WATER}")
                title.append(f"leads {', '.join(numbers)}" if numbers else "follows")
            title.append("    ")
        return panel(
            title, self._witness, self._narrator, trouble=self._dead is not None, full=self._witness.most_buffered
        )


def _partitions(numbers: Sequence[int]) -> str:
    word = "partition" if len(numbers) == 1 else "partitions"
    return f"{word} {', '.join(map(str, numbers))}"
