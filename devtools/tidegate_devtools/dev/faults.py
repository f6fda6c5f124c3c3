"""Implements `tidegate dev kill-leader`, `kill-broker` and `cut-uplink`, which inject a failure and check it."""

import asyncio
import time
from collections.abc import AsyncIterator, Callable, Sequence
from contextlib import AbstractAsyncContextManager, asynccontextmanager, suppress
from pathlib import Path
from typing import Any, Final

from rich.box import ROUNDED
from rich.panel import Panel
from rich.text import Text

from tidegate.errors import UnknownStreamError
from tidegate.kafka_admin import PartitionInfo
from tidegate_devtools.dev import control, remote
from tidegate_devtools.dev.data_dir import DataDir
from tidegate_devtools.dev.errors import CommandRefusedError
from tidegate_devtools.dev.verifying_consumer import VerifyingConsumer, watching
from tidegate_devtools.local.amqtt_broker import BROKER
from tidegate_devtools.local.core_access import CoreAccess
from tidegate_devtools.local.core_view import PATIENT_TIMEOUT_S, CoreView, busiest_leader
from tidegate_devtools.local.narrator import TROUBLE, WATER, Narrator
from tidegate_wire.errors import ConfigError

EXIT_OK: Final = 0
EXIT_BROKEN: Final = 5

PICTURE_WIDTH: Final = 80
BAR_WIDTH: Final = 40

ARRIVAL_TIMEOUT_S: Final = 60.0
"""How long all acknowledged events may take to be read. Those still missing count as lost."""

_TICK_S: Final = 0.2
_POLL_S: Final = 0.02


def _core_of(status: dict[str, Any]) -> CoreAccess:
    return CoreAccess(status["kafka"], status.get("login", {}))


def _verifying(status: dict[str, Any]) -> AbstractAsyncContextManager[VerifyingConsumer]:
    return watching(_core_of(status), Path(status["edge_log"]), stream=status["stream"], edge=status["edge"])


async def _until_up(data_dir: Path, name: str) -> bool:
    """Wait until a killed process is running again. Return False after the timeout."""
    deadline_s = time.monotonic() + RETURN_TIMEOUT_S
    while time.monotonic() < deadline_s:
        if any(part["name"] == name and part["state"] == "up" for part in (await remote.status(data_dir))["parts"]):
            return True
        await asyncio.sleep(_TICK_S)
    return False


@asynccontextmanager
async def counting(verifier: VerifyingConsumer, narrator: Narrator) -> AsyncIterator[None]:
    """While the block runs, show the current counts in the picture, or in one line a second."""

    async def count() -> None:
        while True:
            await verifier.look()
            narrator.moved(counts_line(verifier))
            await asyncio.sleep(_TICK_S)

    task = asyncio.create_task(count(), name="counts")
    try:
        with narrator.running():
            yield
    finally:
        task.cancel()
        await asyncio.gather(task, return_exceptions=True)


async def until(condition: Callable[[], bool], timeout_s: float) -> float | None:
    """Wait for a condition. Return the monotonic time at which it held, or None after the timeout."""
    deadline_s = time.monotonic() + timeout_s
    while not condition():
        if time.monotonic() > deadline_s:
            return None
        await asyncio.sleep(_POLL_S)
    return time.monotonic()


async def until_all_is_read(verifier: VerifyingConsumer) -> int:
    """Wait until all events acknowledged so far are read, or until the timeout.

    Return the last sequence that can be judged.
    """
    await verifier.look()
    end = verifier.stored.last_sequence
    await until(lambda: verifier.check.through >= end, ARRIVAL_TIMEOUT_S)
    return max(end, verifier.check.through)


def counts_line(verifier: VerifyingConsumer) -> str:
    """The counts without a picture."""
    return (
        f"acknowledged {verifier.acknowledged:>7,}   on the edge's disk {verifier.stored.buffered:>6,}"
        f"   read {verifier.read_before_stored:>7,}"
    )


def panel(title: Text, verifier: VerifyingConsumer, narrator: Narrator, *, trouble: bool, full: float) -> Panel:
    """A title line, the counts, and a bar for what waits on the edge's disk; `full` events fill it."""
    waiting = verifier.stored.buffered
    filled = min(BAR_WIDTH, round(BAR_WIDTH * waiting / full)) if full >= BAR_WIDTH else 0
    rows: tuple[tuple[str, int, Text], ...] = (
        ("acknowledged", verifier.acknowledged, Text("stored on the edge's disk", "dim")),
        ("waiting", waiting, Text.assemble(("█" * filled, "yellow"), ("░" * (BAR_WIDTH - filled), "dim"))),
        ("read", verifier.read_before_stored, Text("by a consumer, from the core", "dim")),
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


def proof(verifier: VerifyingConsumer, end: int) -> tuple[bool, str]:
    """Return whether every event acknowledged up to `end` was read once and in order, and a sentence that says so."""
    count, edge = end - verifier.check.begin + 1, verifier.edge
    if not count:
        return True, "Nothing was published meanwhile, so there were no events to check."
    faults = verifier.check.faults(end)
    if faults:
        return False, f"Of {count:,} events that {edge} acknowledged meanwhile: {', '.join(faults)}."
    return True, f"All {count:,} events that {edge} acknowledged meanwhile were read once and in order: none lost."


DOWN_S: Final = 4.0
"""How long the killed node stays down. An election takes one or two seconds, and the rest leaves time to watch."""

ELECTION_TIMEOUT_S: Final = 20.0
RETURN_TIMEOUT_S: Final = 60.0
"""How long the node may take to restart, and then again to catch up."""

_METADATA_TIMEOUT_S: Final = 1.0
_LEADER_POLL_S: Final = 0.02
"""The interval between checks of the leaders, which is the precision of the election's measured time."""


async def kill_leader(data_dir: Path, stream: str) -> int:
    """Kill the leader, watch the failover, and report the result.

    Returns:
        0 if another node took over and nothing was lost, 5 if not.

    Raises:
        NotRunningError: no dev environment runs on this data.
        UnknownStreamError: there is no such stream.
        CommandRefusedError: another node is down already, or the core is external.
    """
    status = await remote.status(data_dir)
    if status.get("external_core"):
        raise CommandRefusedError(
            f"no leader is killed, because tidegate dev did not start the cluster at {status['kafka']}",
            hint="try `tidegate dev cut-uplink`, or start `tidegate dev` without --core to see a failover",
        )
    view = CoreView(_core_of(status))
    try:
        async with _verifying(status) as verifier:
            return await _KillLeader(data_dir, stream, view, verifier).run()
    finally:
        await view.aclose()


class _KillLeader:
    def __init__(self, data_dir: Path, stream: str, view: CoreView, verifier: VerifyingConsumer) -> None:
        self._data_dir = data_dir
        self._stream = stream
        self._view = view
        self._verifier = verifier
        self._narrator = Narrator(picture=self._picture)
        self._partitions: Sequence[PartitionInfo] = ()
        self._asked_s = 0.0
        """When the core was asked for `_partitions`."""
        self._dead: int | None = None

    async def run(self) -> int:
        narrator, verifier, stream = self._narrator, self._verifier, self._stream
        victim = await self._choose()
        name, led = f"core-{victim}", [part.partition for part in self._partitions if part.leader == victim]
        narrator.headline(f"kill -9 of the node that leads {stream}")
        async with counting(verifier, narrator), self._watching_leaders():
            narrator.say(f"{stream}: {self._leaders()}")
            verifier.start_clock()
            killed_s = await self._kill(name)
            self._dead = victim
            narrator.say(f"{name} is killed with kill -9; its partitions have no leader", trouble=True)
            elected_s = await until(lambda: self._led_without(victim, killed_s), ELECTION_TIMEOUT_S)
            if elected_s is not None:
                narrator.say(f"{elected_s - killed_s:.2f} s later {self._leaders()}")
            back_s = await self._until_back(name, victim)
            end = await until_all_is_read(verifier)
        holds, words = proof(verifier, end)
        if elected_s is None:
            words = f"No node took over {_partitions(led)} within {ELECTION_TIMEOUT_S:.0f} s. {words}"
        elif back_s is None:
            words = f"{name} is not back in sync after {RETURN_TIMEOUT_S:.0f} s. {words}"
        else:
            words = (
                f"{name} was killed. Other nodes led {_partitions(led)} after {elected_s - killed_s:.2f} s,"
                f" and a consumer waited {verifier.longest_pause_s:.2f} s at most. {words}"
            )
        good = holds and elected_s is not None and back_s is not None
        narrator.verdict(words, holds=good)
        return EXIT_OK if good else EXIT_BROKEN

    async def _choose(self) -> int:
        """Choose the node that leads most of the partitions with events. A few sites leave the others empty."""
        stream = self._stream
        self._partitions = await self._view.partitions(stream, timeout_s=PATIENT_TIMEOUT_S)
        counts = await self._view.committed_by_partition(stream)
        victim = busiest_leader([one for one in self._partitions if counts.get(one.partition)] or self._partitions)
        if victim is not None:
            return victim
        streams = sorted(await self._view.streams())
        if stream in streams:
            raise CommandRefusedError(f"{stream} has no leader at the moment", hint="see `tidegate dev status`")
        raise UnknownStreamError(f"the core has no stream {stream}", hint=f"it has: {', '.join(streams) or 'none yet'}")

    async def _kill(self, name: str) -> float:
        """Kill the node, and return the monotonic time of the kill."""
        answer = await remote.ask(DataDir(self._data_dir).socket, control.Kill(part=name, down_s=DOWN_S))
        return float(answer["at_s"])

    async def _until_back(self, name: str, victim: int) -> float | None:
        """Wait until the node is running and in sync. Return the time, or None after the timeout."""
        if not await _until_up(self._data_dir, name):
            return None
        up_s = time.monotonic()
        self._dead = None
        self._narrator.say(f"{name} was restarted with the same data, and is catching up")
        back_s = await until(lambda: self._is_in_sync(victim, up_s), RETURN_TIMEOUT_S)
        if back_s is not None:
            self._narrator.say(f"{name} is in sync again, {back_s - up_s:.1f} s after its restart")
            self._narrator.say(f"{self._stream}: {self._leaders()}")
        return back_s

    @asynccontextmanager
    async def _watching_leaders(self) -> AsyncIterator[None]:
        """While the block runs, keep `_partitions` up to date from the core."""

        async def watch() -> None:
            while True:
                asked_s = time.monotonic()
                found = await self._view.partitions(self._stream, timeout_s=_METADATA_TIMEOUT_S)
                if found:
                    self._partitions, self._asked_s = found, asked_s
                await asyncio.sleep(_LEADER_POLL_S)

        task = asyncio.create_task(watch(), name="leaders")
        try:
            yield
        finally:
            task.cancel()
            await asyncio.gather(task, return_exceptions=True)

    def _led_without(self, victim: int, since_s: float) -> bool:
        return self._asked_s > since_s and all(part.leader not in {None, victim} for part in self._partitions)

    def _is_in_sync(self, node: int, since_s: float) -> bool:
        return self._asked_s > since_s and all(
            node in part.in_sync for part in self._partitions if node in part.replicas
        )

    def _leaders(self) -> str:
        """Who leads what, in words."""
        leaders = sorted({part.leader for part in self._partitions if part.leader is not None})
        led = {node: [part.partition for part in self._partitions if part.leader == node] for node in leaders}
        return ", ".join(f"core-{node} leads {_partitions(indexes)}" for node, indexes in led.items()) or "no leader"

    def _picture(self) -> Panel:
        title = Text()
        for node in sorted({node for part in self._partitions for node in part.replicas}):
            numbers = [str(part.partition) for part in self._partitions if part.leader == node]
            if node == self._dead:
                title.append(f"✗ core-{node} dead", f"bold {TROUBLE}")
            else:
                title.append(f"● core-{node} ", f"bold {WATER}")
                title.append(f"leads {', '.join(numbers)}" if numbers else "follows")
            title.append("    ")
        return panel(
            title, self._verifier, self._narrator, trouble=self._dead is not None, full=self._verifier.most_buffered
        )


def _partitions(numbers: Sequence[int]) -> str:
    word = "partition" if len(numbers) == 1 else "partitions"
    return f"{word} {', '.join(map(str, numbers))}"


BROKER_DOWN_S: Final = 2.0


async def kill_broker(data_dir: Path) -> int:
    """Kill the broker between the edges and the bridge, watch the recovery, and report the result.

    Returns:
        0 if the broker came back and nothing was lost, 5 if not.

    Raises:
        NotRunningError: no dev environment runs on this data.
        CommandRefusedError: it has no broker, or the broker is down already.
    """
    status = await remote.status(data_dir)
    if all(part["name"] != BROKER for part in status["parts"]):
        raise CommandRefusedError(
            "there is no broker between the edges and the bridge", hint="start `tidegate dev` with --via-broker"
        )
    is_up = True

    def picture() -> Panel:
        title = Text("● broker", f"bold {WATER}") if is_up else Text("✗ broker dead", f"bold {TROUBLE}")
        return panel(title, verifier, narrator, trouble=not is_up, full=verifier.most_buffered)

    async with _verifying(status) as verifier:
        narrator = Narrator(picture=picture)
        narrator.headline("kill -9 of the broker between the edges and the bridge")
        async with counting(verifier, narrator):
            await remote.ask(DataDir(data_dir).socket, control.Kill(part=BROKER, down_s=BROKER_DOWN_S))
            is_up = False
            narrator.say("the broker is killed with kill -9, and loses every message that it holds", trouble=True)
            if is_up := await _until_up(data_dir, BROKER):
                narrator.say("the broker is back: the edge sends everything for which it has no end-to-end ack")
            end = await until_all_is_read(verifier)
    holds, words = proof(verifier, end)
    outcome = "was killed and restarted" if is_up else f"is not back after {RETURN_TIMEOUT_S:.0f} s"
    narrator.verdict(f"The broker {outcome}. {words}", holds=holds and is_up)
    return EXIT_OK if holds and is_up else EXIT_BROKEN


MEND_TIMEOUT_S: Final = 5.0
"""Extra time for the uplink to be restored after the outage, because another process has the timer."""

_MEND_POLL_S: Final = 0.05


async def cut_uplink(data_dir: Path, seconds: float, during: Sequence[str] = ()) -> int:
    """Interrupt the uplink, watch the recovery, and report the result.

    `during` is a program to run while the uplink is down. Its exit ends the outage, and `seconds` is its time limit.

    Returns:
        0 if nothing was lost, 5 if not.

    Raises:
        NotRunningError: no dev environment runs on this data, or it ended meanwhile.
        CommandRefusedError: the uplink is already down.
        ConfigError: the program can't be started, fails, or exceeds its time limit.
    """
    status = await remote.status(data_dir)
    async with _verifying(status) as verifier:
        return await _CutUplink(data_dir, seconds, during, verifier).run()


class _CutUplink:
    def __init__(self, data_dir: Path, seconds: float, during: Sequence[str], verifier: VerifyingConsumer) -> None:
        self._during = during
        self._data_dir = data_dir
        self._seconds = seconds
        self._verifier = verifier
        self._cut = False
        self._cut_s = 0.0
        self._narrator = Narrator(picture=None if during else self._picture)  # it would overwrite a program's output

    async def run(self) -> int:
        narrator, verifier = self._narrator, self._verifier
        narrator.headline(f"an outage of the uplink of {verifier.edge}")
        async with counting(verifier, narrator):
            socket = DataDir(self._data_dir).socket
            try:
                answer = await remote.ask(socket, control.CutUplink(seconds=self._seconds))
            except asyncio.CancelledError:  # the supervisor may have begun the outage already
                await remote.ask(socket, control.RestoreUplink())
                raise
            self._cut_s, self._cut = float(answer["at_s"]), True
            length = f"while {self._during[0]} runs" if self._during else f"for {self._seconds:g} s"
            narrator.say(f"the uplink is down {length}; the edge stores new events on its disk", trouble=True)
            try:
                await (self._run_program() if self._during else self._until_mended())
                await verifier.look()
                waiting = verifier.stored.buffered
            finally:
                await remote.ask(socket, control.RestoreUplink())
            self._cut = False
            mended_s = time.monotonic()
            narrator.say(f"the uplink is back: {waiting:,} events wait, and are forwarded oldest first")
            end = await until_all_is_read(verifier)
            drained_s = time.monotonic() - mended_s
            if verifier.check.through >= end:
                narrator.say(f"all of them are read, {drained_s:.1f} s after the uplink came back")
        holds, words = proof(verifier, end)
        cut = f"The uplink was down for {mended_s - self._cut_s:.1f} s"
        if waiting:
            cut += f"; {waiting:,} events waited on the edge's disk, and took {drained_s:.1f} s to be read"
        narrator.verdict(f"{cut}. {words}", holds=holds)
        return EXIT_OK if holds else EXIT_BROKEN

    async def _run_program(self) -> None:
        name, hint = self._during[0], "the uplink is restored; check the command after --during"
        try:
            program = await asyncio.create_subprocess_exec(*self._during)
        except OSError as error:
            raise ConfigError(f"can't run {name}: {error.strerror}", hint=hint) from error
        try:
            exit_code = await asyncio.wait_for(program.wait(), self._seconds)
        except TimeoutError:
            raise ConfigError(
                f"{name} was stopped after {self._seconds:g} s", hint="give cut-uplink more SECONDS"
            ) from None
        finally:
            with suppress(ProcessLookupError):
                program.kill()
            await program.wait()
        if exit_code:
            raise ConfigError(f"{name} failed with exit code {exit_code}", hint=hint)

    async def _until_mended(self) -> None:
        """Sleep through the outage, and then until the supervisor says that it is over."""
        await asyncio.sleep(max(0.0, self._cut_s + self._seconds - time.monotonic()))
        deadline_s = time.monotonic() + MEND_TIMEOUT_S
        while time.monotonic() < deadline_s:
            if not (await remote.status(self._data_dir))["uplink_cut"]:
                return
            await asyncio.sleep(_MEND_POLL_S)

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
        return panel(title, self._verifier, self._narrator, trouble=self._cut, full=self._full())

    def _full(self) -> float:
        """Estimate the backlog at the end of the outage from the events so far.

        After the outage, return the actual number.
        """
        most = self._verifier.most_buffered
        if not self._cut:
            return most
        return max(most, BAR_WIDTH) * self._seconds / min(self._seconds, max(1.0, time.monotonic() - self._cut_s))
