"""The commands of `tidegate sink postgres` that prepare and repair its tables."""

import asyncio
from collections.abc import Callable
from typing import Annotated, Any, Final

import typer

from tidegate_admin.components import Component
from tidegate_cli.commands.components import add_component_command
from tidegate_cli.commands.confirmation import Yes
from tidegate_cli.commands.failures import say
from tidegate_cli.commands.kept_changes import Keeping
from tidegate_cli.commands.notices import show_notices
from tidegate_cli.commands.terminal import printable, progress_shown
from tidegate_wire.errors import ConfigError, RefusedError
lazy from tidegate_admin.settings.component_call import ComponentCall
lazy from tidegate_cli.commands import component_command
lazy from tidegate_cli.commands.sink_erase import erase_readings, scope_of
lazy from tidegate_cli.commands.sink_retention import confirm_retention
lazy from tidegate_runtime.observability.logs import LogSettings, configure_logs
lazy from tidegate_sinks.postgres import service
lazy from tidegate_sinks.postgres.remapping.remap_scans import Selection
lazy from tidegate_sinks.postgres.settings import PostgresSettings, checked_table
lazy from tidegate_sinks.postgres.tables.schema import Schema

SCHEMA_HELP: Final = """\b
Examples:
  # Needs psql, the database sensors, and the roles tidegate and grafana:
  tidegate sink postgres schema --writer tidegate --reader grafana | psql -v ON_ERROR_STOP=1 sensors

Print the SQL that creates or upgrades the sink's tables, and grants the privileges. Use it when the sink's role may not
create tables. The SQL keeps existing rows, and may run more than once. This command connects to nothing.
"""

RELOAD_HELP: Final = """\b
Examples:
  # Needs an installed PostgreSQL sink:
  {sudo}tidegate sink postgres reload --config {etc}/sink-postgres.toml

Read the streams again from their start, add every event and value that the tables lack, and exit. No row is deleted,
and nothing is counted twice. Give it the sink's settings. A sink that is running takes over part of the work.
To replace values that were read by other rules or under another mapping, use `remap`.
"""

REMAP_HELP: Final = """\b
Examples:
  # Needs an installed PostgreSQL sink:
  {sudo}tidegate sink postgres remap --config {etc}/sink-postgres.toml --dry-run
  {sudo}tidegate sink postgres remap --config {etc}/sink-postgres.toml --topic 'kepware/#' --site plant-7

Read the stored events again with today's rules and mappings, and replace their values, hourly summaries and problems.
Use it after you change a mapping, and to repair what an earlier version misread. Give it the sink's settings. The sink
may keep running, and you may interrupt and repeat the command. Values whose raw events were deleted stay as they are.
"""

ERASE_HELP: Final = """\b
Examples:
  # Needs an installed PostgreSQL sink that has stored values of those sites:
  {sudo}tidegate sink postgres erase --config {etc}/sink-postgres.toml --site plant-7 --from 2h --to now
  {sudo}tidegate sink postgres erase --config {etc}/sink-postgres.toml --site lab --device probe --all-time

Delete the raw events and the values of a site or a device for a period, and correct the summaries. The command says
what it will delete, and asks. Each event and each value is selected by its own device and time. Give it the sink's
settings, except for --topic and --stream. The sink may keep running, and you may interrupt and repeat the command.
The stream keeps the events, but no resend, restore, `reload` or `remap` brings them back into the tables. Readings
that the site receives later are stored.
"""

RETENTION_HELP: Final = """\b
Examples:
  # Needs the sink's settings in sink-postgres.toml:
  tidegate sink postgres retention --config sink-postgres.toml

Confirm a shorter retention. Until then, the sink keeps applying the longer one. The command says how many rows the
shorter one deletes, and asks. Give it the sink's settings. It also finds a retention that a running sink has got from
elsewhere, such as from its environment.
"""

RETRY_HELP: Final = """\b
Examples:
  # Needs an installed PostgreSQL sink:
  {sudo}tidegate sink postgres retry --config {etc}/sink-postgres.toml

Try again to store the events that the sink has set aside. Give it the sink's settings. An event that is rejected again
stays set aside, with the new reason, and the exit code is then 4.
"""

_WHICH_SINK: Final = ("--config", "--context", "--core", "--stream", "--topic", "--table")
"""The options that identify a sink, and hold no password."""


def add_commands(group: typer.Typer, component: Component, *, at_once: bool) -> None:
    """Add the commands. With `at_once`, build the options that come from the sink's settings now."""
    group.command("schema", help=SCHEMA_HELP, short_help="Print the SQL for the tables and their grants.")(schema)
    for name, summary, make in (
        ("erase", "Delete a device's or a site's readings for a period.", _make_erase),
        ("reload", "Load the tables again from the streams.", _make_reload),
        ("remap", "Apply today's rules and mappings to the stored events.", _make_remap),
        ("retention", "Confirm a shorter retention.", _make_retention),
        ("retry", "Retry the events that were set aside.", _make_retry),
    ):
        prefix, completed = "tidegate sink postgres", [component.name] if at_once else []
        add_component_command(group, component, summary, make, prefix=prefix, completed=completed, name=name)


def schema(
    *,
    table: Annotated[str, typer.Option(help="TABLE or SCHEMA.TABLE, as the sink's setting.")] = "readings",
    writer: Annotated[
        str | None, typer.Option(metavar="ROLE", help="The sink's role, which gets the privileges it needs.")
    ] = None,
    readers: Annotated[
        list[str] | None, typer.Option("--reader", metavar="ROLE", help="A role that may query. Repeat it for more.")
    ] = None,
    events_retention: Annotated[
        bool, typer.Option("--events-retention", help="Let the writer delete raw events, for events_retention_days.")
    ] = False,
    compact_history: Annotated[
        bool, typer.Option("--compact-history", help="Give the tables the layout for the setting compact_history.")
    ] = False,
) -> None:
    """Print the SQL."""
    try:
        named = Schema(checked_table(table), is_packed=compact_history)
    except ValueError as error:
        raise ConfigError(f"--table: {error}") from error
    typer.echo(named.script(writer=writer, readers=readers or (), deletes_events=events_retention))


def _make_erase(component: Component) -> Callable[..., None]:
    time = "A time is ISO 8601, in UTC unless it has a zone; 2h means two hours ago."
    texts = {
        "--site": ("site", "ID", "The site whose readings are erased."),
        "--device": ("device", "NAME", "Only the readings of this device. Unset: all devices of the site."),
        "--from": ("start", "TIME", f"The start of the period. {time}"),
        "--to": ("end", "TIME|now", "The end of the period. Readings at this time stay."),
    }
    switches = {
        "--all-time": ("is_all_time", "Erase the whole history, in place of --from and --to."),
        "--dry-run": ("is_dry_run", "Count what would be deleted, and change nothing."),
    }
    own = {}
    for flag, (name, metavar, words) in texts.items():
        option = typer.Option(flag, metavar=metavar, help=words)
        own[flag] = component_command.keyword(name, Annotated[str | None, option], None)
    for flag, (name, words) in switches.items():
        own[flag] = component_command.keyword(name, Annotated[bool, typer.Option(flag, help=words)], False)
    keeping = Keeping(noted_options=(*_WHICH_SINK, *own))
    own["--yes"] = component_command.keyword("yes", Yes, False)
    return keeping(component_command.make_function(component, _erase, help_text=ERASE_HELP, own=own))


def _make_reload(component: Component) -> Callable[..., None]:
    words = "Load nothing again. Record the events that an emptied table has lost as a gap, and continue after them."
    option = Annotated[bool, typer.Option("--accept-loss", help=words)]
    own = {"--accept-loss": component_command.keyword("accepts_loss", option, False)}
    keeping = Keeping(noted_options=(*_WHICH_SINK, *own))
    return keeping(component_command.make_function(component, _reload, help_text=RELOAD_HELP, own=own))


def _make_remap(component: Component) -> Callable[..., None]:
    repeat = "Repeat it for more. Unset: all stored events."
    topic = typer.Option("--topic", metavar="FILTER", help=f"Only the events that match this topic filter. {repeat}")
    site = typer.Option("--site", metavar="ID", help=f"Only the events of this site. {repeat}")
    dry_run = typer.Option("--dry-run", help="Count what would change, and change nothing.")
    own = {
        "--topic": component_command.keyword("topics", Annotated[list[str] | None, topic], None),
        "--site": component_command.keyword("sites", Annotated[list[str] | None, site], None),
        "--dry-run": component_command.keyword("is_dry_run", Annotated[bool, dry_run], False),
    }
    keeping = Keeping(noted_options=(*_WHICH_SINK, *own))
    return keeping(component_command.make_function(component, _remap, help_text=REMAP_HELP, own=own))


def _make_retention(component: Component) -> Callable[..., None]:
    own = {"--yes": component_command.keyword("yes", Yes, False)}
    keeping = Keeping(noted_options=_WHICH_SINK)
    return keeping(component_command.make_function(component, _retention, help_text=RETENTION_HELP, own=own))


def _make_retry(component: Component) -> Callable[..., None]:
    keeping = Keeping(noted_options=_WHICH_SINK)
    return keeping(component_command.make_function(component, _retry, help_text=RETRY_HELP))


def _settings(call: ComponentCall) -> PostgresSettings:
    gathered = call.gather()
    show_notices(gathered.notices)
    # The service's file and port belong to the service, which may be running.
    settings = gathered.valid().model_copy(update={"until_end": True, "ready_file": None, "metrics_listen": None})
    assert isinstance(settings, LogSettings)
    configure_logs(settings)
    assert isinstance(settings, PostgresSettings)
    return settings


def _erase(call: ComponentCall, *, yes: bool, is_dry_run: bool, **selection: Any) -> None:
    if filters := [f"--{name}" for name in ("topic", "stream") if call.flags.get(name) is not None]:
        raise ConfigError(
            f"erase can't select by {' or '.join(filters)}, so nothing was changed",
            hint="omit the option to erase the readings of all topics and streams, or select them with --device",
        )
    scope = scope_of(**selection)
    erase_readings(_settings(call), scope, yes=yes, is_dry_run=is_dry_run)


def _reload(call: ComponentCall, *, accepts_loss: bool) -> None:
    counts = asyncio.run(service.reload(_settings(call), accepts_loss=accepts_loss))
    typer.echo(
        f"Events added: {counts.written:,}. Already stored: {counts.duplicates:,}. Set aside: {counts.rejected:,}."
    )


def _remap(call: ComponentCall, *, topics: list[str] | None, sites: list[str] | None, is_dry_run: bool) -> None:
    selection, settings = Selection(topics or (), sites or ()), _settings(call)
    with progress_shown("rows") as show:
        counts = asyncio.run(service.remap(settings, selection, is_dry_run=is_dry_run, show=show))
    unchanged = counts.values_unchanged
    lines = [
        f"Events read: {counts.events:,}.",
        f"Values added: {counts.values_added:,}. Removed: {counts.values_removed:,}. Unchanged: {unchanged:,}.",
        f"Series added: {counts.series_added:,}. Removed: {counts.series_removed:,}.",
    ]
    if counts.removed_fields:
        lines.append("The removed series include these fields:")
        lines += [printable(f"  {name} on {topic}") for name, topic in sorted(counts.removed_fields.items())]
        if counts.series_added:
            lines.append("A field whose unit or sensor has changed continues in one of the added series.")
    if counts.values_kept or counts.summaries_kept:
        lines.append(
            "Kept as they are, because their raw events no longer exist: "
            f"{counts.values_kept:,} values, and {counts.summaries_kept:,} hourly summaries of deleted values."
        )
    if is_dry_run:
        lines.append("This was a dry run, so nothing was changed.")
    typer.echo("\n".join(lines))
    if counts.is_limited and is_dry_run and counts.series_removed:
        say("note: a limit on series is reached, so a real run may add more values once it has removed those series")
    elif counts.is_limited:
        say(
            "warning: a limit on series keeps some values out. Raise device_series_max or edge_series_max, or let a "
            "mapping ignore fields, and run this command again."
        )
    if not counts.events and (topics or sites):
        say(f"warning: no event in {settings.table} matches; compare --topic and --site with {settings.table}_last")


def _retention(call: ComponentCall, *, yes: bool) -> None:
    confirm_retention(_settings(call), yes=yes)


def _retry(call: ComponentCall) -> None:
    settings = _settings(call)
    counts = asyncio.run(service.retry(settings))
    typer.echo(f"Events stored: {counts.written + counts.duplicates:,}. Still set aside: {counts.rejected:,}.")
    if counts.rejected:
        raise RefusedError(
            "the table still rejects some events", hint=f"the column reason of {settings.table}_rejected says why"
        )
