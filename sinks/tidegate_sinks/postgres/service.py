"""Runs the PostgreSQL sink."""

import asyncio
import time
from collections.abc import Mapping
from contextlib import AsyncExitStack, aclosing
from functools import partial
from typing import Final

from tidegate.errors import RefusedError
from tidegate.mapping_store import read_mappings
from tidegate_runtime.tasks import first_of
from tidegate_runtime.writes import Write, note_write
from tidegate_sinks.disk_watch import DiskWatch
from tidegate_sinks.postgres.database import Connection, transaction
from tidegate_sinks.postgres.default_streams import copies_all_streams
from tidegate_sinks.postgres.erasing.restoring import keep_exchanging, reconcile
from tidegate_sinks.postgres.lease import Lease
from tidegate_sinks.postgres.losses.completeness import CompleteTable
from tidegate_sinks.postgres.remapping.remap import Progress, RemapCounts, replace_values
from tidegate_sinks.postgres.remapping.remap_scans import Selection
from tidegate_sinks.postgres.repair import Offsets, accept_loss, read_offsets, rewind
from tidegate_sinks.postgres.settings import PostgresSettings
from tidegate_sinks.postgres.storage import PostgresStorage
from tidegate_sinks.postgres.upkeep import Upkeep
from tidegate_sinks.postgres.writing.target import PostgresTarget
from tidegate_sinks.runner import Runner
from tidegate_sinks.target import Counts, Source, Target

_PROGRESS_TIMEOUT_S: Final = 30.0


def make_target(settings: PostgresSettings) -> Target:
    """The sink's target, not connected yet."""
    return PostgresTarget(settings)


async def run(settings: PostgresSettings) -> None:
    """Copy events until cancelled. Raises what `Runner.run` raises."""
    await _copy(settings, PostgresTarget(settings, reconcile))


async def reload(settings: PostgresSettings, *, accepts_loss: bool) -> Counts:
    """Copy the streams from their start, or with `accepts_loss` from the stored offsets. Raises what `run` raises.

    Returns:
        What all sinks did meanwhile.
    """
    note_write(Write.NOT_REPEATED)
    target, lease = PostgresTarget(settings, reconcile), Lease(settings, "reload")

    async def read_counts(connection: Connection) -> Counts:
        async with transaction(connection):
            return await lease.check(connection)

    async with AsyncExitStack() as stack:
        stack.push_async_callback(target.close)
        await target.prepare()
        await stack.enter_async_context(lease.held())
        before = await target.repair(read_offsets)
        await target.repair(accept_loss if accepts_loss else rewind)
        await _replay(settings, target, before)
        return await target.repair(read_counts)


async def _replay(settings: PostgresSettings, target: PostgresTarget, before: Offsets) -> None:
    """Copy until all partitions are back at these offsets."""
    stuck_at = None
    while True:
        sources = await _copy(settings, target)
        theirs = {
            (source, partition): offset
            for (source, partition), offset in before.items()
            if offset and sources.get(source.stream) == source and (source.stream, partition) not in target.partitions
        }
        if not (left := await _wait_for(target, theirs)):
            return
        if left == stuck_at:
            raise RefusedError(
                f"the sink that is running has taken over part of the reload, and has stopped {left:,} offsets short",
                hint="run `tidegate status`; the sink finishes the reload as soon as it can write again",
            )
        stuck_at = left  # if the other sink has exited, the next round gets its partitions


async def _wait_for(target: PostgresTarget, offsets: Offsets) -> int:
    """Wait for as long as another sink makes progress towards the offsets. Return how many offsets it has left."""
    earlier, deadline_s = None, 0.0
    while True:
        stored = await target.repair(read_offsets)
        left = sum(max(offset - stored.get(key, 0), 0) for key, offset in offsets.items())
        if left != earlier:
            earlier, deadline_s = left, time.monotonic() + _PROGRESS_TIMEOUT_S
        if not left or time.monotonic() > deadline_s:
            return left
        await asyncio.sleep(0.5)


async def remap(settings: PostgresSettings, selection: Selection, *, is_dry_run: bool, show: Progress) -> RemapCounts:
    """Read the stored events again, with the gateway's mappings.

    Raises:
        TidegateError: the mappings can't be read, or the database fails.
    """
    mappings = await read_mappings(",".join(settings.core), settings.login())
    for problem in mappings.unknown.values():
        raise RefusedError("nothing was changed, because not all mappings can be read", hint=problem)
    if not is_dry_run:
        note_write(Write.NOT_REPEATED)
    return await replace_values(settings, mappings, selection, is_dry_run=is_dry_run, show=show)


async def retry(settings: PostgresSettings) -> Counts:
    """Store the events that were set aside, as far as the table accepts them now.

    Raises:
        TidegateError: the database or the core does not answer, or refuses the sink.
    """
    note_write(Write.NOT_REPEATED)
    target = PostgresTarget(settings, reconcile)
    try:
        await target.retry_rejected(await read_mappings(",".join(settings.core), settings.login()))
    finally:
        await target.close()
    return target.counts


async def _copy(settings: PostgresSettings, target: PostgresTarget) -> Mapping[str, Source]:
    defaults_to_all = partial(copies_all_streams, settings)
    storage = PostgresStorage(settings, target.retention.days, lambda: disk.read_events)
    disk: DiskWatch = DiskWatch(storage, settings.disk_free_bytes_min)
    runner = Runner(
        "postgres",
        settings,
        target,
        reads_values=True,
        reads_ahead=True,
        defaults_to_all=defaults_to_all,
        disk=disk,
        reloaded_offset=target.reloaded_offset,
    )
    complete_table = CompleteTable(settings, runner.selection, lambda: runner.sources)
    upkeep = Upkeep(settings, retention=target.retention, packing=target.packing, is_draining=runner.is_draining)
    async with aclosing(runner.selection), aclosing(complete_table), aclosing(upkeep), aclosing(storage):
        # The tracker has to see the streams' ends before a consumer that stops at them.
        copying = runner.run(before_reading=complete_table.update if settings.until_end else None)
        completing = complete_table.keep_updated(lambda: target.partitions)
        await first_of(copying, completing, upkeep.keep_running(), keep_exchanging(settings, target.identity))
        await upkeep.aclose()  # its last statement may have been cancelled
        await upkeep.run_once()
        await complete_table.update()
        await upkeep.run_once()  # the update has copied gaps, which end the time for which a value holds
        while settings.compact_history is not None and target.packing.is_unfinished:
            await upkeep.run_once()
    return runner.sources
