"""Implements `install` and `uninstall` for each component, and `tidegate monitoring`."""

import os
import shlex
from collections.abc import Mapping, Sequence
from pathlib import Path
from typing import Annotated, Any, Final, cast

import typer

from tidegate_admin.components import COMPONENTS, ComponentName, component_named
from tidegate_admin.service_names import ServiceName
from tidegate_cli.commands.failures import USAGE_ERROR, say
from tidegate_cli.commands.kept_changes import Keeping
from tidegate_cli.commands.notices import show_notices
from tidegate_runtime.container_volume import volume
from tidegate_runtime.files import STDIN, read_text
from tidegate_runtime.hints import as_root, no_service_manager, service_started
from tidegate_wire.errors import ConfigError
lazy from tidegate_admin.install import alarms, forward_check, sink
lazy from tidegate_admin.install.container_edge.volume import ContainerEdge
lazy from tidegate_admin.install.edge import check_uplink
lazy from tidegate_admin.install.installation import Installation, copy_monitoring, is_mounted_system
lazy from tidegate_admin.install.server.context import provide_context
lazy from tidegate_admin.install.server.migration import migrate_gateway
lazy from tidegate_admin.install.sink_holds import release_uninstalled, releasing_replaced
lazy from tidegate_admin.notices import Notice
lazy from tidegate_admin.settings.component_call import ComponentCall
lazy from tidegate_admin.settings.models import settings_model
lazy from tidegate_alarms.rule_check import check_rules
lazy from tidegate_alarms.rules import Rule
lazy from tidegate_alarms.settings import AlarmSettings
lazy from tidegate_cli.commands.sink_retention import RetentionQuestion

_INSTALL_EXAMPLES = """\b
Examples:
  # Needs the settings file {etc}/{component}.toml:
  {sudo}tidegate {component} install
  {sudo}tidegate {component} install --set metrics_listen=0.0.0.0:9100
"""

_INSTALL = """
Install and start {a_service}, with the settings in {etc}/{component}.toml.
After you upgrade the package, run this command again to update the unit and restart the service. Data is not changed.
The command succeeds only once the service works. `--set NAME=` removes a setting.
"""

_INSTALL_SINK = f"""{_INSTALL}
A sink without a login reads from the current context's cluster, for which the command gives it a reader's login.
For a further sink of this kind, add --name NAME. It gets its own unit, settings file and login, which end in _NAME.
"""

INSTALL_HELP = _INSTALL_EXAMPLES + _INSTALL
INSTALL_SINK_HELP = _INSTALL_EXAMPLES + _INSTALL_SINK
INSTALL_EDGE_HELP = f"""{INSTALL_HELP}
Settings that stop forwarding a topic with readings are refused, unless the setting local names that topic.
"""

INSTALL_POSTGRES_HELP = f"""\b
Examples:
  # Needs an installed gateway, and PostgreSQL on this machine:
  {{sudo}}tidegate sink postgres install --create-database
  # Needs an installed PostgreSQL sink:
  {{sudo}}tidegate sink postgres install --set metrics_listen=0.0.0.0:9100
{_INSTALL_SINK}
--create-database creates the role tidegate and the database sensors (with --name, sensors_NAME), or those that the
setting dsn names. It saves a generated password in /etc/tidegate, and changes no role or database that you made.

If a retention is shorter than before, the command says how many rows it deletes, and asks. Without a terminal it saves
the setting, and the sink keeps the longer retention until you confirm the new one. --yes confirms it.
"""

INSTALL_ALARMS_HELP = """\b
Examples:
  # Needs an installed gateway, and a webhook at that address:
  {sudo}tidegate alarms install --notify https://ops.example/alarms
  # Needs an installed gateway, and rules in alarms.toml:
  {sudo}tidegate alarms install alarms.toml
  # Needs the installed alarm service:
  {sudo}tidegate alarms install --set metrics_listen=127.0.0.1:9107

Check the file, copy it to {etc}/alarms.toml, and start {a_service}. Run the
command again after you change the file. The installed settings for the cluster, the login, the metrics and the log
are then kept. Without a file, all installed settings and rules are kept. `--set NAME=` removes a setting.

A new or changed rule about words needs `normal`, and such a guard needs `off`. If one lacks it, the command prints the
words in the stored events, and installs nothing.

With only a destination, the service sends what `tidegate status` finds, such as an offline site. The destinations of
--notify are added to those of the file, and stay until you give other ones. `--notify=` removes them.

Unless the settings have a login, the service reads from the current context's cluster, and gets a login of its own.
"""

UNINSTALL_HELP = UNINSTALL_SINK_HELP = """\b
Examples:
  # Needs the installed service:
  {sudo}tidegate {component} uninstall

Stop the service and {uninstall_it}. Settings and data are kept.
"""

MONITORING_HELP = """\b
Examples:
  tidegate monitoring ./monitoring

Write the alert rules and a scrape configuration for Prometheus, and three dashboards for Grafana: tidegate.json shows
the servers and all sites, edges.json the edges that Prometheus scrapes, and readings.json the values and gaps in the
PostgreSQL sink's tables.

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


def install(context: typer.Context, *, values: Values = None, root: Root = SYSTEM) -> None:
    """Install a component as a service."""
    installation = installation_of(context, root)
    installation.install(installation.settings_with(parse_settings(values), {}))
    if installation.component in ("core", "bridge"):
        provide_context(installation)
    is_running = start_service(installation)
    if is_running and installation.component == "bridge":
        show_notices(migrate_gateway(installation.root))


def install_edge(
    context: typer.Context,
    *,
    values: Values = None,
    may_stop_readings: Annotated[
        bool, typer.Option("--may-stop-readings", help="Install the settings even if they stop forwarding readings.")
    ] = False,
    root: Root = SYSTEM,
) -> None:
    """Install the edge as a service."""
    installation = installation_of(context, root)
    text = installation.settings_with(parse_settings(values), {})
    forward_check.install_edge(installation, text, may_stop_readings=may_stop_readings)
    if start_service(installation):
        show_notices(check_uplink(installation))


def install_sink(context: typer.Context, *, name: SinkName = None, values: Values = None, root: Root = SYSTEM) -> None:
    """Install a sink as a service."""
    installation = installation_of(context, root, name)
    with releasing_replaced(installation) as warnings:
        show_notices(sink.install_sink(installation, parse_settings(values)))
        start_service(installation)
    show_notices(warnings)


def install_postgres(
    context: typer.Context,
    *,
    create_database: Annotated[
        bool, typer.Option("--create-database", help="Create the role and the database in the local PostgreSQL.")
    ] = False,
    name: SinkName = None,
    values: Values = None,
    yes: Annotated[bool, typer.Option("--yes", "-y", help="Confirm a shorter retention without a question.")] = False,
    root: Root = SYSTEM,
) -> None:
    """Install the PostgreSQL sink as a service."""
    installation = installation_of(context, root, name)
    question = RetentionQuestion(installation, given := parse_settings(values), yes=yes)
    with releasing_replaced(installation) as warnings:
        show_notices(sink.install_sink(installation, given, create_database=create_database, check=question.ask))
        question.pass_on()
        start_service(installation)
    show_notices(warnings)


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
    installation = installation_of(context, root)
    file, notify_file = (STDIN if one == Path("-") else one for one in (file, notify_file))
    if file == notify_file == STDIN:
        raise USAGE_ERROR("stdin can hold either the rules or the URLs; give the other in a file")
    urls = [*(notify or ()), *(_urls_in(notify_file) if notify_file else ())]
    show_notices(alarms.install(installation, file, parse_settings(values), notify=urls, check=_check_rules))
    start_service(installation)


def _check_rules(rules: Sequence[Rule], installed: object, source: Mapping[str, Any]) -> list[Notice]:
    call = ComponentCall(component=component_named(ComponentName.ALARMS), model=AlarmSettings, flags=source, file=None)
    return check_rules(rules, installed, lambda: cast("AlarmSettings", call.gather().valid()))


def _urls_in(file: Path) -> list[str]:
    lines = map(str.strip, read_text(file).splitlines())
    if not (urls := [line for line in lines if line and not line.startswith("#")]):
        raise ConfigError(f"--notify-file: {file} has no URL", hint="write one URL on each line")
    return urls


@Keeping(catches_up=True)  # the server may be moving to another machine
def uninstall(context: typer.Context, *, root: Root = SYSTEM) -> None:
    """Remove a component's service."""
    _uninstall(installation_of(context, root))


def uninstall_sink(context: typer.Context, *, name: SinkName = None, root: Root = SYSTEM) -> None:
    """Remove a sink's service."""
    _uninstall(installation := installation_of(context, root, name))
    show_notices(release_uninstalled(installation))


def _uninstall(installation: Installation) -> None:
    installation.uninstall()
    say(f"{installation.unit.stem} is removed; {installation.config} and {installation.state} are kept")


def monitoring(
    directory: Annotated[Path, typer.Argument(metavar="DIR", help="The directory to write to.", show_default=False)],
    *,
    force: Annotated[bool, typer.Option("--force", help="Overwrite existing files.")] = False,
) -> None:
    """Write alert rules and the dashboards."""
    typer.echo("\n".join(map(str, copy_monitoring(directory, force=force))))


def prepare_root(context: typer.Context, root: Path) -> Path:
    """Return the absolute root to install into. Raises `ConfigError` if it is the system's and the user is not root."""
    if root == SYSTEM and os.geteuid() != 0:
        raise ConfigError(
            "only root may change the services of this machine", hint=as_root(f"{context.command_path} ...")
        )
    os.umask(0o022)  # the services run as other users, who have to read the settings and certificates
    return root.absolute()


def installation_of(context: typer.Context, root: Path, name: str | None = None) -> Installation:
    """Return the service of the component whose subcommand was called."""
    assert context.parent is not None
    component = next(component for component in COMPONENTS if component.words[-1] == context.parent.info_name)
    root = prepare_root(context, root)
    if (root / "cmdline.txt").exists():
        raise ConfigError(
            f"{root} is a boot partition",
            hint=f"give the card's root partition, or just save the token as {root / 'tidegate-token'}",
        )
    if component.name == "edge" and root == volume():
        return ContainerEdge(component.name, settings_model(component), root)
    is_image = component.name == "edge" and is_mounted_system(root)
    instance = ServiceName.from_option(component.name, name).instance
    return Installation(component.name, settings_model(component), root, is_image, instance)


def start_service(installation: Installation) -> bool:
    """Start the service and return True, or say how it gets started."""
    if installation.component == "edge" and installation.root == volume():
        say("now start the edge's container with this volume, or restart it")
        return False
    if installation.is_managed:
        installation.start()
        show_notices(warnings := installation.confirm_work())
        if not warnings:
            say(service_started(installation.unit.stem))
    elif installation.is_image:
        say(f"{installation.unit.stem} starts when {installation.root} boots")
    else:
        say(f"{no_service_manager()}; start it with: {shlex.join(installation.command)}")
    return installation.is_managed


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
