"""Runs the Parquet sink."""

from tidegate_sinks.disk_watch import DiskWatch
from tidegate_sinks.parquet.settings import ParquetSettings
from tidegate_sinks.parquet.target import ParquetTarget
from tidegate_sinks.runner import Runner
from tidegate_sinks.target import Target


def make_target(settings: ParquetSettings) -> Target:
    """The sink's target, not connected yet."""
    return ParquetTarget(settings)


async def run(settings: ParquetSettings) -> None:
    """Copy events until cancelled. Raises what `Runner.run` raises."""
    target = ParquetTarget(settings)
    runner = Runner(
        "parquet",
        settings,
        target,
        reads_values=settings.values,
        waits_for_mappings=settings.values,
        defaults_to_all=target.copies_all_streams,
        disk=DiskWatch(target, settings.disk_free_bytes_min),
    )
    await runner.run()
