"""What is typed on a part's own machine: `install`, `uninstall`, an edge's `join`, `backup` and `restore`."""

# ruff: noqa: PLC0415 # `tidegate --help` loads this file, and must load no part
from __future__ import annotations

import os
import shlex
from pathlib import Path
from typing import TYPE_CHECKING, Annotated, Final

import typer

from tidegate_cli.commands.components import PARTS, PartName
from tidegate_cli.commands.failures import Debug, extra_required, failures_reported, say
from tidegate_wire.errors import ConfigError

if TYPE_CHECKING:
    from tidegate_cli.installation import Installation

INSTALL_HELP = """\b
Examples:
  sudo tidegate {part} install
  sudo tidegate {part} install --set metrics_listen=0.0.0.0:9100

Make it a service of systemd that starts at every boot, with the settings in /etc/tidegate/{part}.toml, and start it.
After an upgrade of the package, the same command brings the unit up to date and restarts it. Data stays as it is.
"""

UNINSTALL_HELP = """\b
Examples:
  sudo tidegate {part} uninstall

Stop the service and remove its unit. Settings and data stay.
"""

JOIN_HELP = """\b
Examples:
  sudo tidegate edge join TOKEN
  sudo tidegate edge join TOKEN --set listen=0.0.0.0:1883

Become the site that `tidegate site add` made the token for: make a key, have a bridge sign it, write the settings, run
`doctor`, install and start the service, and send a first event. After a failure the same line may be typed again.
"""

BACKUP_HELP = """\b
Examples:
  sudo tidegate edge backup /mnt/usb/plant-7.db
  tidegate edge backup plant-7.db --data-dir ./edge

Copy the event log into one file, while the edge runs or not.
"""

RESTORE_HELP = """\b
Examples:
  sudo tidegate edge restore /mnt/usb/plant-7.db

Make a backup the event log of an edge that is stopped.
"""

MONITORING_HELP = """\b
Examples:
  tidegate monitoring ./monitoring

Write the alert rules and a scrape configuration for Prometheus, and the dashboard for Grafana.
"""

_SYSTEM: Final = Path("/")
_METRICS_LISTEN: Final = "127.0.0.1:9466"
"""Of an edge that joins: there `doctor` asks it how it does."""

Root = Annotated[Path, typer.Option(help="Below which etc/ and var/ are.", envvar="TIDEGATE_ROOT")]
Values = Annotated[list[str] | None, typer.Option("--set", metavar="NAME=VALUE", help="A setting; may be repeated.")]
File = Annotated[Path, typer.Argument(help="The backup.", show_default=False)]
DataDir = Annotated[Path | None, typer.Option(help="The edge's; else from --config.", envvar="TIDEGATE_EDGE_DATA_DIR")]
Config = Annotated[Path, typer.Option(help="The edge's settings.", envvar="TIDEGATE_EDGE_CONFIG")]
_CONFIG: Final = Path("/etc/tidegate/edge.toml")


def install(context: typer.Context, *, values: Values = None, root: Root = _SYSTEM, debug: Debug = False) -> None:
    """Make a part a service."""
    with failures_reported(debug=debug):
        installation = _installation(context, root)
        installation.install(installation.settings_with(_parsed(values), {}))
        _start(installation)


def uninstall(context: typer.Context, *, root: Root = _SYSTEM, debug: Debug = False) -> None:
    """Remove a part's service."""
    with failures_reported(debug=debug):
        installation = _installation(context, root)
        installation.uninstall()
        say(f"{installation.unit.stem} is removed; {installation.config} and {installation.state} stay")


def join(
    context: typer.Context,
    token: Annotated[str, typer.Argument(help="Of `tidegate site add`.", show_default=False)],
    *,
    values: Values = None,
    root: Root = _SYSTEM,
    debug: Debug = False,
) -> None:
    """Become a site."""
    with failures_reported(debug=debug), extra_required("edge join", "edge"):
        from tidegate_cli.commands.doctor import examine
        from tidegate_cli.doctor.running import send_first_event
        from tidegate_cli.sites import enrol, site_settings

        installation = _installation(context, root)
        files = installation.state / "tls"
        own = site_settings(token, files)
        text = installation.settings_with(_parsed(values) | own, {"metrics_listen": _METRICS_LISTEN})
        enrol(token, files)
        installation.install(text)
        say(f"{own['id']} has joined; its settings are in {installation.config}")
        if exit_code := examine(PartName.EDGE, installation.config, {}, asks_running=False):
            say("hint: fix what failed, then run the same command again")
            raise typer.Exit(exit_code)
        if _start(installation):
            say(send_first_event(dict(installation.settings())))


def backup(file: File, *, data_dir: DataDir = None, config: Config = _CONFIG, debug: Debug = False) -> None:
    """Copy an event log."""
    with failures_reported(debug=debug), extra_required("edge backup", "edge"):
        from tidegate_edge.event_log.backup import back_up

        made = back_up(data_dir or _data_dir(config), file)
        say(f"{file}: {made.events:,} events of {made.edge}, {made.size_bytes:,} bytes")


def restore(
    file: File,
    *,
    replace: Annotated[bool, typer.Option("--replace", help="Move an event log that is there aside.")] = False,
    resend: Annotated[bool, typer.Option("--resend", help="Send its backlog even if it was delivered.")] = False,
    data_dir: DataDir = None,
    config: Config = _CONFIG,
    debug: Debug = False,
) -> None:
    """Put a backup back."""
    with failures_reported(debug=debug), extra_required("edge restore", "edge"):
        from tidegate_edge.event_log.backup import restore

        directory = data_dir or _data_dir(config)
        made = restore(file, directory, replace=replace, resend=resend)
        say(f"{directory}: {made.events:,} events of {made.edge} restored; start the edge")


def monitoring(
    directory: Annotated[Path, typer.Argument(metavar="DIR", help="Where to.", show_default=False)],
    *,
    force: Annotated[bool, typer.Option("--force", help="Overwrite files that are there.")] = False,
    debug: Debug = False,
) -> None:
    """Write alert rules and the dashboard."""
    with failures_reported(debug=debug, prints_data=True):
        from tidegate_cli.installation import copy_monitoring

        typer.echo("\n".join(map(str, copy_monitoring(directory, force=force))))


def _installation(context: typer.Context, root: Path) -> Installation:
    from tidegate_cli.commands.component_command import settings_model
    from tidegate_cli.installation import Installation

    if root == _SYSTEM and os.geteuid() != 0:
        raise ConfigError("only root may change the services of this machine", hint=f"sudo {context.command_path} ...")
    assert context.parent is not None
    part = next(part for part in PARTS if part.words[-1] == context.parent.info_name)
    return Installation(part.name, settings_model(part), root.absolute())


def _start(installation: Installation) -> bool:
    if installation.has_systemd:
        installation.start()
        say(f"{installation.unit.stem} runs, and starts at every boot")
    else:
        command = shlex.join(["tidegate", *installation.words, "--config", str(installation.config)])
        say(f"no systemd runs here; start it with: {command}")
    return installation.has_systemd


def _parsed(values: list[str] | None) -> dict[str, str]:
    parsed = {}
    for text in values or ():
        name, equals, value = text.partition("=")
        name = name.strip().replace("-", "_")
        if not equals or not name.isidentifier():
            raise ConfigError(f"--set: {text!r} is not NAME=VALUE")
        parsed[name] = value.strip()
    return parsed


def _data_dir(config: Path) -> Path:
    from tidegate_cli.configuration.loading import read_toml

    named = read_toml(config).values.get("data_dir") if config.exists() else None
    if not isinstance(named, str):
        raise ConfigError(f"{config} is not there, or names no data_dir", hint="give the edge's --config or --data-dir")
    return Path(named)
