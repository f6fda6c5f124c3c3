"""Implements `tidegate cluster backup` and `restore`, which are run on each node because they work on its files."""

# ruff: noqa: PLC0415  # `tidegate --help` must not load the core
from __future__ import annotations

import os
from collections.abc import Mapping
from pathlib import Path
from typing import Annotated, Final

import typer

from tidegate_cli.commands.failures import extra_required, failures_reported
from tidegate_cli.commands.terminal import printable
from tidegate_cli.commands.tls_options import Debug
from tidegate_wire.errors import ConfigError, IntegrityError

BACKUP_HELP = """\b
Examples:
  tidegate cluster backup /mnt/backup/monday
  tidegate cluster backup /mnt/backup/monday --data-dir ./core

Copy the data of this machine's core node into FOLDER/node-N. The node may be running or stopped. Run this on every
node; the copies need not be made at the same moment. This is for the built-in core only, not for Apache Kafka.
"""

RESTORE_HELP = """\b
Examples:
  tidegate cluster restore /mnt/backup/monday --check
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
_BUILT_IN_ONLY: Final = "backup and restore are for the built-in core only"


def back_up(folder: Folder, *, data_dir: DataDir = None, config: Config = _CONFIG, debug: Debug = False) -> None:
    """Back up a node."""
    with failures_reported(debug=debug, prints_data=True), extra_required("cluster backup", "core"):
        from tidegate_core.cluster import backup

        copy = backup.back_up(_not_kafkas(data_dir or Path(str(_settings(config)["data_dir"]))), folder)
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
    debug: Debug = False,
) -> None:
    """Restore a node."""
    with failures_reported(debug=debug, prints_data=True), extra_required("cluster restore", "core"):
        from tidegate_core.cluster import backup

        copies = backup.read_copies(folder)
        lines, is_complete = backup.describe(copies)
        for line in lines:
            typer.echo(printable(line))
        if check:
            for copy in copies:
                backup.check(folder, copy)
            if not is_complete:
                raise IntegrityError(
                    f"{folder} lacks whole partitions", hint="put the copies of all nodes into that folder"
                )
            typer.echo(f"{folder}: every file is intact")
            return
        settings = _settings(config) if data_dir is None else {}
        directory = _not_kafkas(data_dir or Path(str(settings["data_dir"])))
        told = (node_id, settings.get("node_id"), backup.node_of(directory))
        wanted = next((one for one in told if one is not None), None)
        fitting = [copy for copy in copies if wanted is None or str(wanted) == str(copy.node_id)]  # "1" is 1
        if len(fitting) != 1:
            what = "can't tell which node to restore:" if fitting else f"there is no copy of node {wanted}:"
            raise ConfigError(f"{what} {folder} has {', '.join(copy.name for copy in copies)}", hint="give --node-id")
        backup.restore(folder, fitting[0], directory, replace=replace)
        typer.echo(f"{directory}: node {fitting[0].node_id} is restored; start all nodes, then the bridges")


def _not_kafkas(data_dir: Path) -> Path:
    """Return `data_dir`, unless it is a log directory of Apache Kafka, which a restore would move aside."""
    if os.path.exists(data_dir / "meta.properties"):  # noqa: PTH110 # `Path.exists` raises if access is denied
        raise ConfigError(f"{data_dir} is a log directory of Apache Kafka", hint=_BUILT_IN_ONLY)
    return data_dir


def _settings(config: Path) -> Mapping[str, object]:
    from tidegate_cli.configuration.loading import read_toml

    values = read_toml(config).values if config.exists() else {}
    if not isinstance(values.get("data_dir"), str):
        raise ConfigError(
            f"{config} does not exist, or does not set data_dir",
            hint=f"give the core's --config or --data-dir; {_BUILT_IN_ONLY}",
        )
    return values
