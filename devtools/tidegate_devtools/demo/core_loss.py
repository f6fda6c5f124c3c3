"""Backs up and restores the demo's core with the operator's commands, and follows what the restored stream has."""

from collections.abc import Sequence
from pathlib import Path

from tidegate import Consumer
from tidegate_devtools.demo.counts import EventName
from tidegate_devtools.demo.nodes import Core
from tidegate_devtools.local.processes import READY_TIMEOUT_S, TIDEGATE, Process, Processes


class CoreBackup:
    """A backup of all nodes of a built-in core. Its methods raise ComponentFailedError if a command fails."""

    def __init__(self, core: Core, directory: Path, processes: Processes) -> None:
        self._core = core
        self._directory = directory
        self._processes = processes

    async def make(self) -> None:
        """Run `tidegate cluster backup` for each node, while the nodes run."""
        await self._run("backup", [["--data-dir", str(path)] for path in self._core.data_dirs])

    async def restore(self) -> None:
        """Run `tidegate cluster restore` for each node. The nodes must be down, and their data directories gone."""
        nodes = enumerate(self._core.data_dirs, start=1)
        await self._run("restore", [["--data-dir", str(path), "--node-id", str(number)] for number, path in nodes])

    async def _run(self, action: str, options_by_node: Sequence[Sequence[str]]) -> None:
        command = [*TIDEGATE, "cluster", action, str(self._directory / "backup")]
        runs = [
            Process([*command, *options], self._directory / f"{action}-{number}.log")
            for number, options in enumerate(options_by_node, start=1)
        ]
        for run in runs:
            self._processes.start(run)
        for run in runs:
            if await run.ended() != 0:
                raise run.failure("failed")


class RestoredStream:
    """Reads the restored stream from its beginning. A restore advances the offsets, so they no longer count events."""

    def __init__(self, core: str, stream: str) -> None:
        self.events: set[EventName] = set()
        self._core = core
        self._stream = stream

    async def read(self, *, until_end: bool) -> None:
        """Collect the events up to the stream's current end, or until cancelled."""
        consumer = Consumer(self._stream, core=self._core, until_end=until_end, timeout_s=READY_TIMEOUT_S)
        async with consumer:
            async for events in consumer.batches():
                payloads = (event.json() for event in events)
                self.events.update((payload["device"], payload["sequence"]) for payload in payloads)
