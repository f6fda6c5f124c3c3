"""Runs the PostgreSQL sink."""

from __future__ import annotations

from contextlib import aclosing

from tidegate_runtime.tasks import first_of
from tidegate_sinks.postgres.completeness import CompleteTable
from tidegate_sinks.postgres.settings import PostgresSettings
from tidegate_sinks.postgres.target import PostgresTarget
from tidegate_sinks.runner import Runner
from tidegate_sinks.target import Target


def make_target(settings: PostgresSettings) -> Target:
    """The sink's target, not connected yet."""
    return PostgresTarget(settings)


async def run(settings: PostgresSettings) -> None:
    """Copy events until cancelled. Raises what `Runner.run` raises."""
    runner = Runner("postgres", settings, make_target(settings))
    async with aclosing(CompleteTable(settings, lambda: runner.sources)) as complete_table:
        if settings.until_end:  # the tracker has to see the streams' ends before the consumer does
            await complete_table.update()
        await first_of(runner.run(), complete_table.keep_updated())
        await complete_table.update()
