"""Implements the commands that are run on a component's own machine.

These are `install` and `uninstall`, the edge's `join`, `backup` and `restore`, and `monitoring`.
"""

# ruff: noqa: PLC0415 # `tidegate --help` loads this file, and must not load a component
from __future__ import annotations

import os
import shlex
import sys
from dataclasses import replace
from pathlib import Path
from typing import TYPE_CHECKING, Annotated, Final

import typer

from tidegate_admin.components import COMPONENTS, ComponentName
from tidegate_admin.service_names import ServiceName
from tidegate_cli.commands.failures import USAGE_ERROR, say
from tidegate_cli.commands.notices import show_notices
from tidegate_runtime.address import AddressError
from tidegate_runtime.container_volume import volume
from tidegate_runtime.files import STDIN, decode_text, read_text
from tidegate_wire.errors import ConfigError

if TYPE_CHECKING:
    from tidegate_admin.machine.installation import Installation
    from tidegate_admin.notices import Notice

INSTALL_HELP = """\b
Examples:
  sudo tidegate {component} install
  sudo tidegate {component} install --set metrics_listen=0.0.0.0:9100

Install and start a systemd service that runs at every boot, with the settings in /etc/tidegate/{component}.toml.
After you upgrade the package, run this command again to update the unit and restart the service. Data is not changed.
The command succeeds only once the service works. `--set NAME=` removes a setting.
"""

INSTALL_SINK_HELP = f"""{INSTALL_HELP}
A sink without a login reads from the current context's cluster, for which the command gives it a reader's login.
For a further sink of this kind, add --name NAME. It gets its own unit, settings file and login, which end in _NAME.
"""

INSTALL_POSTGRES_HELP = f"""{INSTALL_SINK_HELP.replace(" install", " install --create-database", 1)}
--create-database creates the role tidegate and the database sensors (with --name, sensors_NAME), or those that the
setting dsn names. It saves a generated password in /etc/tidegate, and changes no role or database that you made.
"""

INSTALL_ALARMS_HELP = """\b
Examples:
  sudo tidegate alarms install --notify https://ops.example/alarms
  sudo tidegate alarms install alarms.toml
  sudo tidegate alarms install --set metrics_listen=127.0.0.1:9107

Check the file, copy it to /etc/tidegate/alarms.toml, and start a systemd service that runs at every boot. Run the
command again after you change the file. The installed settings for the cluster, the login, the metrics and the log
are then kept. Without a file, all installed settings and rules are kept. `--set NAME=` removes a setting.

With only a destination, the service sends what `tidegate status` finds, such as an offline site. The destinations of
--notify are added to those of the file, and stay until you give other ones. `--notify=` removes them.

Unless the settings have a login, the service reads from the current context's cluster, and gets a login of its own.
"""

UNINSTALL_HELP = UNINSTALL_SINK_HELP = """\b
Examples:
  sudo tidegate {component} uninstall

Stop the service and remove its systemd unit. Settings and data are kept.
"""

JOIN_HELP = """\b
Examples:
  sudo tidegate edge join TOKEN
  sudo tidegate edge join TOKEN --set listen=0.0.0.0:1883
  sudo tidegate edge join --token-file plant-1.token --proxy http://plant-1@proxy.example:3128
  sudo tidegate edge join --token-file tidegate-token --root /mnt/card

Enrol this machine as a site, with a token from `tidegate site add` or `tidegate site token`. The command generates a
key, has a bridge sign its certificate, writes the settings, runs `doctor`, installs and starts the service, and sends a
first event. If it fails, you can run it again with the same token.

With --root, prepare a mounted SD card or image instead. There, and in a chroot, a reusable token is only stored, and
each copy of the image joins at its first boot. A one-time token is used at once, so a copy needs a token of its own.

A container needs no such command: it joins at its first start with TIDEGATE_TOKEN (`tidegate manual sites/containers`).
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

Write the alert rules and a scrape configuration for Prometheus, and two dashboards for Grafana: tidegate.json shows
the metrics, and readings.json the values and gaps in the PostgreSQL sink's tables.

These are copies that you may edit. Prometheus and Grafana can also load the rules and dashboards that each upgrade
renews: they are in /usr/share/tidegate, or with pip in the environment's share/tidegate.
"""

SYSTEM: Final = Path("/")

Root = Annotated[Path, typer.Option(help="The directory that contains etc/ and var/.", envvar="TIDEGATE_ROOT")]
Values = Annotated[
    list[str] | None,
    typer.Option("--set", metavar="NAME=VALUE", help="A setting; may be repeated. Without a value, it is removed."),
]
SinkName = Annotated[str | None, typer.Option(help="The name of a further sink of this kind, such as archive.")]
TokenFile = Annotated[
    Path | None, typer.Option(metavar="FILE", help="Read the token from a file, where other users can't see it.")
]
File = Annotated[Path, typer.Argument(help="The backup file.", show_default=False)]
DataDir = Annotated[
    Path | None,
    typer.Option(help="The edge's data directory; by default, the one in --config.", envvar="TIDEGATE_EDGE_DATA_DIR"),
]
Config = Annotated[Path, typer.Option(help="The edge's settings file.", envvar="TIDEGATE_EDGE_CONFIG")]
_TOKEN_BYTES_MAX: Final = 64 * 1024
_CONFIG: Final = Path("/etc/tidegate/edge.toml")


def install(context: typer.Context, *, values: Values = None, root: Root = SYSTEM) -> None:
    """Install a component as a service."""
    installation = _installation(context, root)
    installation.install(installation.settings_with(parse_settings(values), {}))
    if installation.component in ("core", "bridge"):
        from tidegate_admin.machine.server.context import provide_context

        provide_context(installation)
    is_running = _start(installation)
    if is_running and installation.component == "bridge":
        from tidegate_admin.machine.server.migration import migrate_gateway

        show_notices(migrate_gateway(installation.root))
    if is_running and installation.component == "edge":
        from tidegate_admin.machine.edge import check_uplink

        show_notices(check_uplink(installation))


def install_sink(context: typer.Context, *, name: SinkName = None, values: Values = None, root: Root = SYSTEM) -> None:
    """Install a sink as a service."""
    installation = _installation(context, root, name)
    from tidegate_admin.machine import sink

    show_notices(sink.install_sink(installation, parse_settings(values)))
    _start(installation)


def install_postgres(
    context: typer.Context,
    *,
    create_database: Annotated[
        bool, typer.Option("--create-database", help="Create the role and the database in the local PostgreSQL.")
    ] = False,
    name: SinkName = None,
    values: Values = None,
    root: Root = SYSTEM,
) -> None:
    """Install the PostgreSQL sink as a service."""
    installation = _installation(context, root, name)
    from tidegate_admin.machine import sink

    show_notices(sink.install_sink(installation, parse_settings(values), create_database=create_database))
    _start(installation)


def install_alarms(
    context: typer.Context,
    file: Annotated[
        Path | None, typer.Argument(help="A TOML file with the rules, or - for stdin.", show_default=False)
    ] = None,
    *,
    notify: Annotated[
        list[str] | None,
        typer.Option(metavar="URL", help="A webhook, or an Apprise URL for mail or chat; may be repeated."),
    ] = None,
    notify_file: Annotated[
        Path | None,
        typer.Option(metavar="FILE", help="Read such URLs, one a line, where other users can't see them; - is stdin."),
    ] = None,
    values: Values = None,
    root: Root = SYSTEM,
) -> None:
    """Install the alarm service."""
    installation = _installation(context, root)
    from tidegate_admin.machine import alarms

    file, notify_file = (STDIN if one == Path("-") else one for one in (file, notify_file))
    if file == notify_file == STDIN:
        raise USAGE_ERROR("stdin can hold either the rules or the URLs; give the other in a file")
    urls = [*(notify or ()), *(_urls_in(notify_file) if notify_file else ())]
    show_notices(alarms.install(installation, file, parse_settings(values), notify=urls))
    _start(installation)


def _urls_in(file: Path) -> list[str]:
    lines = map(str.strip, read_text(file).splitlines())
    if not (urls := [line for line in lines if line and not line.startswith("#")]):
        raise ConfigError(f"--notify-file: {file} has no URL", hint="write one URL on each line")
    return urls


def uninstall(context: typer.Context, *, root: Root = SYSTEM) -> None:
    """Remove a component's service."""
    _uninstall(_installation(context, root))


def uninstall_sink(context: typer.Context, *, name: SinkName = None, root: Root = SYSTEM) -> None:
    """Remove a sink's service."""
    _uninstall(_installation(context, root, name))


def _uninstall(installation: Installation) -> None:
    installation.uninstall()
    say(f"{installation.unit.stem} is removed; {installation.config} and {installation.state} are kept")


def join(
    context: typer.Context,
    token: Annotated[str | None, typer.Argument(help="The token, or - for stdin.", show_default=False)] = None,
    *,
    token_file: TokenFile = None,
    proxy: Annotated[
        str | None,
        typer.Option(metavar="URL", help="An HTTP proxy, as http://[USER@]HOST:PORT. The password is asked for."),
    ] = None,
    proxy_file: Annotated[
        Path | None, typer.Option(metavar="FILE", help="A file with the proxy as http://USER:PASSWORD@HOST:PORT.")
    ] = None,
    values: Values = None,
    rename_from: Annotated[
        str | None, typer.Option(metavar="SITE", help="Send this site's backlog, and then take the token's name.")
    ] = None,
    first_boot: Annotated[
        bool,
        typer.Option(
            "--first-boot", help="Use the file tidegate-token in /boot/firmware, /boot or /etc/tidegate; keep trying."
        ),
    ] = False,
    root: Root = SYSTEM,
) -> None:
    """Enrol this machine as a site."""
    from tidegate_admin.machine.edge import join_site

    installation = _installation(context, root)
    if first_boot:
        if installation.root == volume():
            raise USAGE_ERROR("a container joins at its first start if you set TIDEGATE_TOKEN or TIDEGATE_TOKEN_FILE")
        if token or token_file or values or proxy or proxy_file or rename_from:
            raise USAGE_ERROR("--first-boot takes the token and the settings from the file tidegate-token")
        _join_at_boot(replace(installation, is_image=False))
        return
    token, given = _token_and_settings(token, token_file)
    given |= parse_settings(values) | _proxy_setting(proxy, proxy_file)
    if rename_from:
        from tidegate_admin.machine.renaming import rename_site
        from tidegate_runtime.observability.logs import LogSettings, configure_logs

        configure_logs(LogSettings(log_level="warning", log_format="console"))
        site = rename_site(installation, rename_from, token, given, _show)
    elif installation.root != volume() and not installation.has_systemd and _prepare_image(installation, token, given):
        return
    else:
        site = join_site(installation, token, given, notify=_show)
    say(f"{site} has joined; its settings are in {installation.config}")
    _start_site(installation, token)


def _start_site(installation: Installation, token: str) -> None:
    from tidegate_admin.machine.device_addresses import where_devices_connect
    from tidegate_admin.machine.doctor.running import send_first_event
    from tidegate_admin.machine.first_event import store_first_event
    from tidegate_cli.commands.doctor import examine

    if exit_code := examine(ComponentName.EDGE, installation.config, {}, asks_running=False):
        say("hint: fix what failed, then run the same command again")
        raise typer.Exit(exit_code)
    is_stored = installation.has_systemd and store_first_event(installation, token)
    is_running = _start(installation)
    say("\n".join(where_devices_connect(installation)))
    if is_running:
        say(send_first_event(dict(installation.settings()), is_stored=is_stored))


def _show(notice: Notice) -> None:
    show_notices([notice])


def _join_at_boot(installation: Installation) -> None:
    from tidegate_admin.machine.device_addresses import where_devices_connect
    from tidegate_admin.machine.first_boot import join_at_boot

    site = join_at_boot(installation, _show)
    say(f"{site} has joined; its settings are in {installation.config}" if site else "there is no token file")
    if site:
        say("\n".join(where_devices_connect(installation)))


def _prepare_image(installation: Installation, token: str, given: dict[str, str]) -> bool:
    """Prepare the disk of another machine. Return False if the root is only a prefix for this machine's files."""
    from tidegate_admin.machine.edge import join_site
    from tidegate_admin.machine.first_boot import is_reusable, prepare_image

    image = replace(installation, is_image=True)
    if is_reusable(token):
        say(f"each copy of this image joins at its first boot, with the token in {prepare_image(image, token, given)}")
        if image.root == SYSTEM:
            say("if this machine never runs systemd, join now with: tidegate edge join --first-boot")
    elif installation.is_image:
        say(f"{join_site(image, token, given, notify=_show)} has joined; its edge starts when {image.root} boots")
    else:
        return False
    if not image.from_here(image.program).exists():
        say(f"warning: {image.root} has no Tidegate yet; install the package tidegate-edge into it")
    return True


def backup(file: File, *, data_dir: DataDir = None, config: Config = _CONFIG) -> None:
    """Back up the event log."""
    from tidegate_admin.machine.edge import data_dir_of
    from tidegate_edge.devices.broker_tables import held_events_in
    from tidegate_edge.event_log.recovery.backup import back_up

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
    from tidegate_admin.machine.edge import data_dir_of
    from tidegate_edge.devices.broker_tables import held_events_in
    from tidegate_edge.event_log.recovery.backup import restore

    directory = data_dir or data_dir_of(config)
    made = restore(file, directory, replace=replace, resend=resend)
    say(f"{directory}: {made.events + held_events_in(file):,} events of {made.edge} restored; start the edge")


def monitoring(
    directory: Annotated[Path, typer.Argument(metavar="DIR", help="The directory to write to.", show_default=False)],
    *,
    force: Annotated[bool, typer.Option("--force", help="Overwrite existing files.")] = False,
) -> None:
    """Write alert rules and the dashboards."""
    from tidegate_admin.machine.installation import copy_monitoring

    typer.echo("\n".join(map(str, copy_monitoring(directory, force=force))))


def prepare_root(context: typer.Context, root: Path) -> Path:
    """Return the absolute root to install into. Raises `ConfigError` if it is the system's and the user is not root."""
    if root == SYSTEM and os.geteuid() != 0:
        raise ConfigError("only root may change the services of this machine", hint=f"sudo {context.command_path} ...")
    os.umask(0o022)  # the services run as other users, who have to read the settings and certificates
    return root.absolute()


def _installation(context: typer.Context, root: Path, name: str | None = None) -> Installation:
    from tidegate_admin.machine.installation import Installation, is_mounted_system
    from tidegate_admin.settings.models import settings_model

    assert context.parent is not None
    component = next(component for component in COMPONENTS if component.words[-1] == context.parent.info_name)
    root = prepare_root(context, root)
    if (root / "cmdline.txt").exists():
        raise ConfigError(
            f"{root} is a boot partition",
            hint=f"give the card's root partition, or just save the token as {root / 'tidegate-token'}",
        )
    if component.name == "edge" and root == volume():
        from tidegate_admin.machine.container_edge.volume import ContainerEdge

        return ContainerEdge(component.name, settings_model(component), root)
    is_image = component.name == "edge" and is_mounted_system(root)
    instance = ServiceName.from_option(component.name, name).instance
    return Installation(component.name, settings_model(component), root, is_image, instance)


def _start(installation: Installation) -> bool:
    if installation.component == "edge" and installation.root == volume():
        say("now start the edge's container with this volume, or restart it")
        return False
    if installation.is_managed:
        installation.start()
        show_notices(warnings := installation.confirm_work())
        if not warnings:
            say(f"{installation.unit.stem} is running, and starts at every boot")
    elif installation.is_image:
        say(f"{installation.unit.stem} starts when {installation.root} boots")
    else:
        say(f"systemd is not running here; start it with: {shlex.join(installation.command)}")
    return installation.is_managed


def read_token(argument: str | None, file: Path | None) -> str:
    """Return the token from the argument, a file or stdin. The last two may hold the whole command that was printed.

    Raises:
        ConfigError: there is not exactly one token.
    """
    text, source = _token_text(argument, file)
    if not source:
        return text
    lines = [words for line in text.splitlines() if (words := line.split())]
    if len(lines) != 1:
        raise ConfigError(f"{source} has {len(lines)} lines", hint="it needs one line, which ends with the token")
    return lines[0][-1]


def _token_and_settings(argument: str | None, file: Path | None) -> tuple[str, dict[str, str]]:
    """A site's token file is read as at the first boot, so it may have settings too."""
    from tidegate_admin.machine.token_file import parse_token_file

    text, source = _token_text(argument, file)
    return parse_token_file(text, source) if source else (text, {})


def _token_text(argument: str | None, file: Path | None) -> tuple[str, str]:
    """Return the text and the name of its source, which is empty for the argument."""
    if (argument is None) == (file is None):
        raise USAGE_ERROR("give either the token, or --token-file FILE")
    if argument not in (None, "-"):
        return str(argument), ""
    if file is None or str(file) == "-":
        return decode_text(sys.stdin.buffer.read(_TOKEN_BYTES_MAX), source="stdin"), "stdin"
    return read_text(file, bytes_max=_TOKEN_BYTES_MAX), str(file)


def _proxy_setting(url: str | None, file: Path | None) -> dict[str, str]:
    """Return the setting for --proxy or --proxy-file. Neither needs the password on the command line."""
    from tidegate_runtime.proxy import ProxyUrl

    if url is None and file is None:
        return {}
    if url is not None and file is not None:
        raise USAGE_ERROR("give either --proxy or --proxy-file")
    try:
        proxy = ProxyUrl.parse(str(url) if file is None else read_text(file, bytes_max=_TOKEN_BYTES_MAX))
    except AddressError as error:
        raise ConfigError(f"{file or '--proxy'}: {error}") from error
    if proxy.username is not None and proxy.password is None:
        if not sys.stdin.isatty():
            raise ConfigError("the proxy's password is missing", hint="put the whole URL into a file for --proxy-file")
        proxy = replace(proxy, password=typer.prompt(f"Password at {proxy}", hide_input=True, err=True))
    elif proxy.password and file is None:
        say("warning: other users can see a password on the command line; leave it out, or use --proxy-file")
    return {"proxy": proxy.secret_text}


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
