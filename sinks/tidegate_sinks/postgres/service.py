"""Runs the PostgreSQL sink."""

from __future__ import annotations

from contextlib import aclosing
from functools import partial

from tidegate_runtime.tasks import first_of
from tidegate_sinks.postgres.completeness import CompleteTable
from tidegate_sinks.postgres.default_streams import copies_all_streams
from tidegate_sinks.postgres.repair import accept_loss, rewind
from tidegate_sinks.postgres.settings import PostgresSettings
from tidegate_sinks.postgres.target import PostgresTarget
from tidegate_sinks.postgres.upkeep import Upkeep
from tidegate_sinks.runner import Runner
from tidegate_sinks.target import Counts, Target


def make_target(settings: PostgresSettings) -> Target:
    """The sink's target, not connected yet."""
    return PostgresTarget(settings)


async def run(settings: PostgresSettings) -> None:
    """Copy events until cancelled. Raises what `Runner.run` raises."""
    await _copy(settings, make_target(settings))


async def reload(settings: PostgresSettings, *, accepts_loss: bool) -> Counts:
    """Copy the streams from their start, or with `accepts_loss` from the stored offsets. Raises what `run` raises."""
    target = PostgresTarget(settings)
    try:
        await target.repair(accept_loss if accepts_loss else rewind)
    finally:
        await target.close()
    await _copy(settings, target)
    return target.counts


async def retry(settings: PostgresSettings) -> Counts:
    """Store the events that were set aside, as far as the table accepts them now.

    Raises:
        TidegateError: the database does not answer, or refuses the sink.
    """
    target = PostgresTarget(settings)
    try:
        await target.retry_rejected()
    finally:
        await target.close()
    return target.counts


async def _copy(settings: PostgresSettings, target: Target) -> None:
    runner = Runner("postgres", settings, target, defaults_to_all=partial(copies_all_streams, settings))
    complete_table, upkeep = CompleteTable(settings, runner.selection, lambda: runner.sources), Upkeep(settings)
    async with aclosing(runner.selection), aclosing(complete_table), aclosing(upkeep):
        # The tracker has to see the streams' ends before a consumer that stops at them.
        copying = runner.run(before_reading=complete_table.update if settings.until_end else None)
        await first_of(copying, complete_table.keep_updated(), upkeep.keep_running())
        await upkeep.aclose()  # its last statement may have been cancelled
        await upkeep.run_once()
        await complete_table.update()
