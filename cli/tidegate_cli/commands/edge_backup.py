"""Implements `tidegate edge backup` and `tidegate edge restore`."""

from pathlib import Path
from typing import Annotated, Final

import typer

from tidegate_cli.commands.failures import say
lazy from tidegate_admin.install.edge import data_dir_of
lazy from tidegate_edge.devices.broker_tables import held_events_in
lazy from tidegate_edge.event_log.recovery.backup import back_up
lazy from tidegate_edge.event_log.recovery.backup import restore as restore_log

BACKUP_HELP = """\b
Examples:
  # Needs an installed edge, and the folder /mnt/usb:
  {sudo}tidegate edge backup /mnt/usb/plant-7.db
  # Needs an edge with its data in ./edge:
  tidegate edge backup plant-7.db --data-dir ./edge

Copy the edge's event log into one file. The edge may be running or stopped.
"""

RESTORE_HELP = """\b
Examples:
  # Needs an installed edge that is stopped, and its backup:
  {sudo}tidegate edge restore /mnt/usb/plant-7.db

Restore the edge's event log from a backup. Stop the edge first.
"""

File = Annotated[Path, typer.Argument(help="The backup file.", show_default=False)]
DataDir = Annotated[
    Path | None,
    typer.Option(help="The edge's data directory; by default, the one in --config.", envvar="TIDEGATE_EDGE_DATA_DIR"),
]
Config = Annotated[Path, typer.Option(help="The edge's settings file.", envvar="TIDEGATE_EDGE_CONFIG")]
_CONFIG: Final = Path("/etc/tidegate/edge.toml")


def backup(file: File, *, data_dir: DataDir = None, config: Config = _CONFIG) -> None:
    """Back up the event log."""
    made = back_up(data_dir or data_dir_of(config), file)
    say(f"{file}: {made.events + held_events_in(file):,} events of {made.edge}, {made.size_bytes:,} bytes")


def restore(
    file: File,
    *,
    replace: Annotated[bool, typer.Option("--replace", help="Move an existing event log aside first.")] = False,
    resend: Annotated[
        bool, typer.Option("--resend", help="Send the backup's backlog even if it was already delivered.")
    ] = False,
    data_dir: DataDir = None,
    config: Config = _CONFIG,
) -> None:
    """Restore the event log from a backup."""
    directory = data_dir or data_dir_of(config)
    made = restore_log(file, directory, replace=replace, resend=resend)
    say(f"{directory}: {made.events + held_events_in(file):,} events of {made.edge} restored; start the edge")
