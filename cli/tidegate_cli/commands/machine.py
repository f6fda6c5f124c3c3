"""Implements the commands that are run on a component's own machine.

These are `install` and `uninstall`, the edge's `join`, `backup` and `restore`, and `monitoring`.
"""

# ruff: noqa: PLC0415 # `tidegate --help` loads this file, and must not load a component
from __future__ import annotations

import os
import shlex
from pathlib import Path
from typing import TYPE_CHECKING, Annotated, Final

import typer

from tidegate_cli.commands.components import COMPONENTS, ComponentName
from tidegate_cli.commands.failures import Debug, extra_required, failures_reported, say
from tidegate_runtime.address import Address, MqttUrl
from tidegate_wire.errors import ConfigError

if TYPE_CHECKING:
    from tidegate_cli.installation import Installation

INSTALL_HELP = """\b
Examples:
  sudo tidegate {component} install
  sudo tidegate {component} install --set metrics_listen=0.0.0.0:9100

Install and start a systemd service that runs at every boot, with the settings in /etc/tidegate/{component}.toml.
After you upgrade the package, run this command again to update the unit and restart the service. Data is not changed.
"""

UNINSTALL_HELP = """\b
Examples:
  sudo tidegate {component} uninstall

Stop the service and remove its systemd unit. Settings and data are kept.
"""

JOIN_HELP = """\b
Examples:
  sudo tidegate edge join TOKEN
  sudo tidegate edge join TOKEN --set listen=0.0.0.0:1883

Enrol this machine as the site that `tidegate site add` created the token for. The command generates a key, has a bridge
sign its certificate, writes the settings, runs `doctor`, installs and starts the service, and sends a first event. If
it fails, you can run it again with the same token.
"""

BACKUP_HELP = """\b
Examples:
  sudo tidegate edge backup /mnt/usb/plant-7.db
  tidegate edge backup plant-7.db --data-dir ./edge

Copy the edge's event log into one file. The edge may be running or stopped.
"""

RESTORE_HELP = """\b
Examples:
  sudo tidegate edge restore /mnt/usb/plant-7.db

Restore the edge's event log from a backup. Stop the edge first.
"""

MONITORING_HELP = """\b
Examples:
  tidegate monitoring ./monitoring

Write the alert rules and a scrape configuration for Prometheus, and the dashboard for Grafana.
"""

SYSTEM: Final = Path("/")
_METRICS_LISTEN: Final = "127.0.0.1:9466"
"""The default `metrics_listen` of an edge that joins. `doctor` reads the edge's status there."""

Root = Annotated[Path, typer.Option(help="The directory that contains etc/ and var/.", envvar="TIDEGATE_ROOT")]
Values = Annotated[list[str] | None, typer.Option("--set", metavar="NAME=VALUE", help="A setting; may be repeated.")]
File = Annotated[Path, typer.Argument(help="The backup file.", show_default=False)]
DataDir = Annotated[
    Path | None,
    typer.Option(help="The edge's data directory; by default, the one in --config.", envvar="TIDEGATE_EDGE_DATA_DIR"),
]
Config = Annotated[Path, typer.Option(help="The edge's settings file.", envvar="TIDEGATE_EDGE_CONFIG")]
_CONFIG: Final = Path("/etc/tidegate/edge.toml")


def install(context: typer.Context, *, values: Values = None, root: Root = SYSTEM, debug: Debug = False) -> None:
    """Install a component as a service."""
    with failures_reported(debug=debug):
        installation = _installation(context, root)
        installation.install(installation.settings_with(parse_settings(values), {}))
        _start(installation)


def uninstall(context: typer.Context, *, root: Root = SYSTEM, debug: Debug = False) -> None:
    """Remove a component's service."""
    with failures_reported(debug=debug):
        installation = _installation(context, root)
        installation.uninstall()
        say(f"{installation.unit.stem} is removed; {installation.config} and {installation.state} are kept")


def join(
    context: typer.Context,
    token: Annotated[str, typer.Argument(help="The token from `tidegate site add`.", show_default=False)],
    *,
    values: Values = None,
    root: Root = SYSTEM,
    debug: Debug = False,
) -> None:
    """Enrol this machine as a site."""
    with failures_reported(debug=debug), extra_required("edge join", "edge"):
        from tidegate_cli.commands.doctor import examine
        from tidegate_cli.doctor.running import send_first_event
        from tidegate_cli.preflight import check_ports, check_resolves
        from tidegate_cli.sites import enrol, site_settings

        installation = _installation(context, root)
        files = installation.state / "tls"
        own = site_settings(token, files)
        text = installation.settings_with(parse_settings(values) | own, {"metrics_listen": _METRICS_LISTEN})
        for address in (Address.parse(own["join"]), MqttUrl.parse(own["uplink"]).address):
            check_resolves(address.host)
        check_ports(installation, text)
        enrol(token, files)
        installation.install(text)
        say(f"{own['id']} has joined; its settings are in {installation.config}")
        if exit_code := examine(ComponentName.EDGE, installation.config, {}, asks_running=False):
            say("hint: fix what failed, then run the same command again")
            raise typer.Exit(exit_code)
        if _start(installation):
            say(send_first_event(dict(installation.settings())))


def backup(file: File, *, data_dir: DataDir = None, config: Config = _CONFIG, debug: Debug = False) -> None:
    """Back up the event log."""
    with failures_reported(debug=debug), extra_required("edge backup", "edge"):
        from tidegate_edge.event_log.backup import back_up

        made = back_up(data_dir or _data_dir(config), file)
        say(f"{file}: {made.events:,} events of {made.edge}, {made.size_bytes:,} bytes")


def restore(
    file: File,
    *,
    replace: Annotated[bool, typer.Option("--replace", help="Move an existing event log aside first.")] = False,
    resend: Annotated[
        bool, typer.Option("--resend", help="Send the backup's backlog even if it was already delivered.")
    ] = False,
    data_dir: DataDir = None,
    config: Config = _CONFIG,
    debug: Debug = False,
) -> None:
    """Restore the event log from a backup."""
    with failures_reported(debug=debug), extra_required("edge restore", "edge"):
        from tidegate_edge.event_log.backup import restore

        directory = data_dir or _data_dir(config)
        made = restore(file, directory, replace=replace, resend=resend)
        say(f"{directory}: {made.events:,} events of {made.edge} restored; start the edge")


def monitoring(
    directory: Annotated[Path, typer.Argument(metavar="DIR", help="The directory to write to.", show_default=False)],
    *,
    force: Annotated[bool, typer.Option("--force", help="Overwrite existing files.")] = False,
    debug: Debug = False,
) -> None:
    """Write alert rules and the dashboard."""
    with failures_reported(debug=debug, prints_data=True):
        from tidegate_cli.installation import copy_monitoring

        typer.echo("\n".join(map(str, copy_monitoring(directory, force=force))))


def prepare_root(context: typer.Context, root: Path) -> Path:
    """Return the absolute root to install into. Raises `ConfigError` if it is the system's and the user is not root."""
    if root == SYSTEM and os.geteuid() != 0:
        raise ConfigError("only root may change the services of this machine", hint=f"sudo {context.command_path} ...")
    os.umask(0o022)  # the services run as other users, who have to read the settings and certificates
    return root.absolute()


def _installation(context: typer.Context, root: Path) -> Installation:
    from tidegate_cli.commands.component_command import settings_model
    from tidegate_cli.installation import Installation

    assert context.parent is not None
    component = next(component for component in COMPONENTS if component.words[-1] == context.parent.info_name)
    return Installation(component.name, settings_model(component), prepare_root(context, root))


def _start(installation: Installation) -> bool:
    if installation.has_systemd:
        installation.start()
        say(f"{installation.unit.stem} is running, and starts at every boot")
    else:
        say(f"systemd is not running here; start it with: {shlex.join(installation.command)}")
    return installation.has_systemd


def parse_settings(values: list[str] | None) -> dict[str, str]:
    """Parse the values of --set. Raises `ConfigError` if one is not NAME=VALUE."""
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
        raise ConfigError(
            f"{config} does not exist, or does not set data_dir", hint="give the edge's --config or --data-dir"
        )
    return Path(named)
