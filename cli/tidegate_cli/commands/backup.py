"""Implements `tidegate cluster backup` and `restore`, which are run on each node because they work on its files."""

from pathlib import Path
from typing import Annotated, Final

import typer

from tidegate_cli.commands.terminal import printable
lazy from tidegate_admin.recovery import node_backup as backup
lazy from tidegate_admin.settings.image_files import preferring_installed

BACKUP_HELP = """\b
Examples:
  # Needs an installed core node, and the folder /mnt/backup:
  {sudo}tidegate cluster backup /mnt/backup/monday
  # Needs a node with its data in ./core, and the folder /mnt/backup:
  tidegate cluster backup /mnt/backup/monday --data-dir ./core

Copy the data of this machine's core node into FOLDER/node-N. The node may be running or stopped. Run this on every
node; the copies need not be made at the same moment. This is for the built-in core only, not for Apache Kafka.
"""

RESTORE_HELP = """\b
Examples:
  # Needs a backup from `tidegate cluster backup`:
  {sudo}tidegate cluster restore /mnt/backup/monday --check
  # Needs that backup, and no data in ./core:
  tidegate cluster restore /mnt/backup/monday --node-id 1 --data-dir ./core

Restore this machine's core node, and report what a cluster restored from FOLDER would be missing. Stop the bridges and
all nodes first. With --check, the exit code is 5 if a copy is damaged or a partition is missing from every copy.
This is for the built-in core only, not for Apache Kafka.
"""

Folder = Annotated[Path, typer.Argument(help="The backup folder, which holds one copy per node.", show_default=False)]
DataDir = Annotated[
    Path | None,
    typer.Option(help="The node's data directory; by default, the one in --config.", envvar="TIDEGATE_CORE_DATA_DIR"),
]
Config = Annotated[Path, typer.Option(help="The node's settings file.", envvar="TIDEGATE_CORE_CONFIG")]
_CONFIG: Final = Path("/etc/tidegate/core.toml")


def back_up(folder: Folder, *, data_dir: DataDir = None, config: Config = _CONFIG) -> None:
    """Back up a node."""
    config = preferring_installed("core", config)
    copy = backup.back_up_node(folder, data_dir, config)
    records = sum(log.records for log in copy.logs.values())
    typer.echo(f"{folder / copy.name}: {len(copy.logs)} partitions, {records:,} records, {copy.size_bytes:,} bytes")


def restore(
    folder: Folder,
    *,
    check: Annotated[bool, typer.Option("--check", help="Check all copies and change nothing.")] = False,
    replace: Annotated[bool, typer.Option("--replace", help="Move existing data aside first.")] = False,
    node_id: Annotated[
        int | None,
        typer.Option(help="The node to restore; by default, the one in --config.", envvar="TIDEGATE_CORE_NODE_ID"),
    ] = None,
    data_dir: DataDir = None,
    config: Config = _CONFIG,
) -> None:
    """Restore a node."""
    config = preferring_installed("core", config)
    found = backup.Backup(folder)
    for line in found.description:
        typer.echo(printable(line))
    if check:
        found.check()
        typer.echo(f"{folder}: every file is intact")
    else:
        restored, directory = found.restore_node(node_id, data_dir, config, replace=replace)
        typer.echo(f"{directory}: node {restored} is restored; start all nodes, then the bridges")
        for line in found.outlook():
            typer.echo(line)
