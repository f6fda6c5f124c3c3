"""Says what `tidegate sink postgres erase` deletes, asks the operator, and reports the result."""

import asyncio
from collections.abc import Iterator
from datetime import UTC, datetime

import typer

from tidegate.kafka_admin import KafkaAdmin
from tidegate_admin.trust.readers.exposure import SINK_LOGIN
from tidegate_admin.units import parse_time
from tidegate_cli.commands.confirmation import confirm
from tidegate_cli.commands.failures import say
from tidegate_cli.commands.terminal import printable, progress_shown
from tidegate_runtime.writes import Write, note_write
from tidegate_sinks.postgres.erasing.erase import erase, preview
from tidegate_sinks.postgres.erasing.restoring import copy_to_core
from tidegate_sinks.postgres.erasing.scope import Scope
from tidegate_sinks.postgres.erasing.survey import Survey
from tidegate_sinks.postgres.settings import PostgresSettings
from tidegate_sinks.postgres.writing.target import PostgresTarget
from tidegate_wire.errors import ConfigError, RefusedError, TidegateError, UnreachableError

_NAMED_DEVICES_MAX = 5


def scope_of(site: str | None, device: str | None, start: str | None, end: str | None, *, is_all_time: bool) -> Scope:
    """Check the command's options. Raises `ConfigError`."""
    if not site:
        raise ConfigError("--site is missing", hint="give the site whose readings are to be erased")
    if device == "":
        raise ConfigError("--device is empty", hint="give a device's name, or omit the option for the whole site")
    if is_all_time and start is None and end is None:
        return Scope(site, device)
    if is_all_time or start is None or end is None:
        raise ConfigError("the period is not clear", hint="give both --from and --to, or only --all-time")
    now = datetime.now(UTC).replace(microsecond=0)
    first, last = _time("--from", start, now), _time("--to", end, now)
    if first >= last:
        raise ConfigError(f"--from ({_shown(first)}) is not before --to ({_shown(last)})", hint="correct one of them")
    return Scope(site, device, first, last)


def erase_readings(settings: PostgresSettings, scope: Scope, *, yes: bool, is_dry_run: bool) -> None:
    """Erase the readings if the operator agrees. Raises `TidegateError`, also if the operator declines."""
    found = asyncio.run(preview(settings, scope))
    lines = _consequences(settings.table, scope, found)
    if found.is_empty or is_dry_run:
        ending = "There is nothing to erase." if found.is_empty else "This was a dry run, so nothing was changed."
        typer.echo("\n".join(map(printable, [*lines, ending])))
        if not is_dry_run:
            _copy_to_core(settings)
        return
    asyncio.run(_check_core(settings))
    confirm(lines, "Erase these readings?", yes=yes)
    try:
        with progress_shown("rows") as show:
            erased = asyncio.run(erase(settings, scope, found, show))
    except TidegateError, KeyboardInterrupt:
        note_write(Write.NOT_REPEATED)
        say("warning: some of the readings may be erased already. To erase the rest, run this command again.")
        raise
    typer.echo(
        f"Raw events erased: {erased.events:,}. Rejected events: {erased.rejected:,}. Values: {erased.values:,}."
    )
    _copy_to_core(settings)


async def _check_core(settings: PostgresSettings) -> None:
    try:
        async with KafkaAdmin(",".join(settings.core), login=settings.login()) as admin:
            await admin.describe_cluster()
    except UnreachableError as error:
        outcome = "nothing was erased, because without a record in the core a restore of the database would undo it"
        raise UnreachableError(error.problem, outcome=outcome, hint=error.hint) from error


def _copy_to_core(settings: PostgresSettings) -> None:
    """A dump from before the erase lacks the tables' own record, so the erase is not finished without this one.

    A customer may write nothing in the core, and has no operator's context. Its command has done all that it can.
    """
    try:
        asyncio.run(copy_to_core(settings, PostgresTarget(settings).identity))
    except TidegateError as error:
        note_write(Write.NOT_REPEATED)
        if isinstance(error, RefusedError) and not SINK_LOGIN.fullmatch(settings.login().name() or ""):
            say("warning: this login may not record the erase in the core. If you restore an older dump, erase again.")
            return
        kind = UnreachableError if isinstance(error, UnreachableError) else RefusedError
        raise kind(
            f"the erase is not finished, because it can't be recorded in the core: {error}",
            outcome="the readings are deleted, but a restore of the database would bring them back",
            hint="when the core answers, run this command again with an operator's context. To spare newer readings, "
            "select a period that has none",
        ) from error


def _time(option: str, text: str, now: datetime) -> datetime:
    if (time := now if text == "now" else parse_time(text, now)) is None:
        raise ConfigError(
            f"{option}: {text!r} is not a time", hint="give 2026-05-01T06:00, a duration such as 7d, or now"
        )
    return time


def _shown(time: datetime) -> str:
    return time.isoformat().replace("+00:00", "Z")


def _consequences(table: str, scope: Scope, found: Survey) -> Iterator[str]:
    devices = "all devices" if scope.device is None else f'the device "{scope.device}"'
    period = f"from {_shown(scope.start)} to before {_shown(scope.end)}" if scope.start and scope.end else "at any time"
    yield f'Selected in the tables of {table}: {devices} of the site "{scope.site}", on all topics, {period}.'
    if not found.is_empty:
        yield f"  Raw events to delete: {found.events:,}. Rejected events: {found.rejected:,}."
        yield f"  Values to delete: {found.values:,}. Series that become empty are deleted too."
        yield f"  Hourly summaries to delete: {found.summaries:,}. To compute again: {found.summaries_corrected:,}."
        yield f"  Last events to replace or delete: {found.last:,}. Problems to delete: {found.problems:,}."
    if found.has_site_name:
        yield "  The site's gaps and complete times are deleted too."
    if found.summaries_kept:
        yield (
            f"Hourly summaries that can't be corrected: {found.summaries_kept:,}. The period covers a part of their "
            "hour, and a retention has deleted their values. They stay as they are, with their states and counters. "
            "To delete them, widen the period to whole hours (UTC)."
        )
    if found.values_of_other_events:
        yield (
            f"Values to delete whose raw events are not selected: {found.values_of_other_events:,}. If those events "
            f"are in {table} under another device or time, they stay there."
        )
    if found.other_values:
        names = ", ".join(f'"{name}"' for name in found.other_devices[:_NAMED_DEVICES_MAX])
        names += " and others" if len(found.other_devices) > _NAMED_DEVICES_MAX else ""
        yield (
            f"Values that stay although their raw events are deleted: {found.other_values:,}. They have another device "
            f"or time in {table}_fields, where they belong to {names}."
        )
    if not found.is_empty:
        for name in found.cascades:
            yield f"A foreign key of your table {name} deletes or changes its rows that refer to deleted rows."
        yield "This can't be undone. The stream, Parquet files and backups keep their copies of the events."
