"""Runs the further bridges for as long as the first one runs, and takes removed ones off the list of bridges."""

import asyncio
import sys
from collections.abc import Awaitable, Callable, Collection
from contextlib import ExitStack
from pathlib import Path
from random import SystemRandom
from tempfile import TemporaryDirectory
from typing import Final

import structlog

from tidegate_admin.install.bridges.plan import FILE_PREFIX, further_bridges
from tidegate_bridge.kafka.client import KafkaClient
from tidegate_bridge.kafka.cluster_fence import cluster_file
from tidegate_bridge.kafka.internal_streams import CompactedWriter
from tidegate_bridge.settings import BridgeSettings
from tidegate_runtime.address import Address
from tidegate_runtime.backoff import Backoff
from tidegate_runtime.cluster_file import RememberedCluster
from tidegate_runtime.readiness import report_with_others
from tidegate_runtime.tasks import cancel_and_wait, spawn, spawn_awaited
from tidegate_wire.errors import ConfigError, TidegateError
from tidegate_wire.uplink.event import BRIDGES_STREAM
lazy from tidegate_admin.install.bridges.files import BridgeFiles, read_started, write_started
lazy from tidegate_admin.install.bridges.process import BridgeProcess

_RETRY_S: Final = Backoff(first=1.0, longest=30.0)

_log = structlog.get_logger()


def name_in_logs(settings: BridgeSettings, config: Path | None) -> None:
    """Put a further bridge's name into its log lines, because all bridges of a server write to one log."""
    if config is not None and config.name.startswith(FILE_PREFIX):
        structlog.contextvars.bind_contextvars(bridge_id=settings.name)


async def run_with_further_bridges(run: Callable[..., Awaitable[None]], first: BridgeSettings) -> None:
    """Call `run` for the first bridge. When that is cancelled or fails, all bridges stop together."""
    remembered = cluster_file(first)
    record = remembered and remembered.with_name(f"{remembered.stem}-further-bridges.json")
    if not (first.further_ports or (record and record.exists())):
        await run(first)
        return
    if sys.platform != "linux":
        raise ConfigError("further_ports works only on Linux", hint="start each bridge with settings of its own")

    # A single bridge starts without these modules.
    async def run_first() -> None:
        await run(first, warnings=lambda: tuple(f"its further bridge {one.obstacle}" for one in bridges if one.failure))

    with ExitStack() as stack:
        folder = record.parent.absolute() if record else Path(stack.enter_context(TemporaryDirectory()))
        bridges = [
            BridgeProcess(one, BridgeFiles(first, folder, one.listen.port)) for one in further_bridges(dict(first))
        ]
        before, now = read_started(record), {one.name: one.files.port for one in bridges}
        try:
            for port in before.values():
                BridgeFiles(first, folder, port).remove()
            if record and before != before | now:
                write_started(record, before | now)
        except OSError as error:
            hint = "after you lower the number of bridges, `tidegate status` may report the removed ones"
            _log.warning("further_bridges_not_recorded", file=str(record), reason=error.strerror, hint=hint)
        report_with_others(
            lambda: [one.obstacle for one in bridges if one.obstacle],
            ready_files=[file for one in bridges if (file := one.files.ready_file)],
        )
        tasks = [spawn(one.run()) for one in bridges]
        if removed := before.keys() - now.keys():
            tasks.append(spawn(_forget(first, removed)))
        tasks.append(serving := spawn_awaited(run_first()))
        try:
            await asyncio.shield(serving)
        finally:
            await cancel_and_wait(tasks)


async def _forget(first: BridgeSettings, names: Collection[str]) -> None:
    """Delete these bridges' reports. Each start does so again, because a restore may have brought them back."""
    chance, pause_s = SystemRandom().random, 0.0
    bootstrap = [Address.parse(one) for one in first.core]
    client = KafkaClient(bootstrap, request_timeout_ms=first.request_timeout_ms, chance=chance, login=first.login())
    try:
        while True:
            await asyncio.sleep(pause_s := _RETRY_S.after(pause_s))
            try:
                await client.refresh([BRIDGES_STREAM])
                known = RememberedCluster.read(cluster_file(first))
                if known and not known.refusal and client.partition_count(BRIDGES_STREAM):
                    await CompactedWriter(client, BRIDGES_STREAM, chance=chance).write(dict.fromkeys(names))
                    return
            except (TidegateError, OSError) as error:  # the first bridge already logs that the core is offline
                _log.debug("further_bridges_not_forgotten", reason=str(error))
    finally:
        await client.close()
