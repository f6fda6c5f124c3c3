"""Implements the two commands that a gateway's containers run: `tidegate service` and `tidegate server setup`."""

import os
from functools import partial
from pathlib import Path
from typing import Annotated, Any, Final

import typer

from tidegate_admin.components import COMPONENTS, Component
from tidegate_admin.service_names import ServiceName
from tidegate_cli.commands.failures import say
from tidegate_cli.commands.kept_changes import Keeping
from tidegate_cli.commands.machine import SYSTEM, Root, parse_settings, prepare_root
from tidegate_cli.commands.notices import show_notices
from tidegate_runtime.container import is_container
from tidegate_runtime.hints import as_root
from tidegate_wire.errors import ConfigError
lazy from tidegate_admin.install.bridges.plan import parse_ports
lazy from tidegate_admin.install.containers.failure import SetupFailure
lazy from tidegate_admin.install.containers.jobs import run_jobs
lazy from tidegate_admin.install.containers.service import enter, run_on_request
lazy from tidegate_admin.install.containers.setup import Declared, Setup
lazy from tidegate_admin.install.server.layout import ServerLayout
lazy from tidegate_admin.install.server.record import OuterPorts
lazy from tidegate_admin.settings.component_call import ComponentCall
lazy from tidegate_cli.commands.component_command import run_component
lazy from tidegate_cli.commands.server_backup import show_restored
lazy from tidegate_cli.commands.server_growth import show_progress
lazy from tidegate_runtime.signals import stop_deadline

SERVICE_HELP = """\b
Examples:
  # Needs a container of the gateway:
  tidegate service bridge
  tidegate service admin

Run one of a gateway's services as the command of its container. All containers share one volume. A service waits until
it is installed there, and starts anew when a command such as `pki rotate` or `alarms install` needs that.

The service admin runs `tidegate server setup` until that succeeds, and then makes the nightly backups.
See `tidegate manual install/containers`.
"""

SETUP_HELP = """\b
Examples:
  # Needs a container of the gateway:
  tidegate server setup --host gw.example.com --create-database --backups /backups

Bring a gateway in containers to the declared state, and check that its services work. The container admin runs this at
each start, with the options in its environment. You can repeat it at any time.

An empty volume gets the newest backup, or a new gateway if there is no backup. After a new image, the gateway is
migrated. An option is applied only when it has changed, so what you change with other commands stays.
"""

_SET_VARIABLE: Final = "TIDEGATE_SETUP_SET"
_READY_FILE: Final = Path("/dev/shm/ready.json")
_COMPONENTS: Final = {str(one.name): one for one in COMPONENTS if one.name not in ("edge", "sim")}


@Keeping(afterwards=False)
def service(
    name: Annotated[str, typer.Argument(help="admin, core, bridge, alarms, or a sink such as sink-postgres.")],
    *,
    ready_file: Annotated[Path, typer.Option(help="The file for the image's health check.")] = _READY_FILE,
    root: Root = SYSTEM,
) -> None:
    """Run a container's service."""
    with stop_deadline():
        _serve(name, ready_file, root)


def _serve(name: str, ready_file: Path, root: Path) -> None:
    _require_container()
    layout, component = ServerLayout(root.absolute()), None if name == "admin" else _component_of(name)
    enter(layout.root, ready_file)
    if component is None:
        raise typer.Exit(run_jobs(layout, ready_file))
    installed = layout.installation(name)
    flags = {"ready_file": str(ready_file)} | ({"service_name": installed.instance} if installed.instance else {})
    call = ComponentCall(component=component, model=installed.model, flags=flags, file=installed.config)
    run_on_request(installed, partial(run_component, call), partial(say, f"waiting until a command starts {name}"))


def _option(name: str, text: str, **further: Any) -> Any:
    return typer.Option(f"--{name}", help=text, envvar=f"TIDEGATE_SETUP_{name.upper().replace('-', '_')}", **further)


def _port(name: str) -> Any:
    return _option(f"{name}-port", f"The outer port at which {name}s connect.", min=1, max=65_535)


def setup(
    context: typer.Context,
    *,
    host: Annotated[str, _option("host", "The name or IP address at which sites connect. Commas separate several.")],
    site_port: Annotated[int, _port("site")] = 8883,
    reader_port: Annotated[int, _port("reader")] = 9097,
    operator_port: Annotated[int, _port("operator")] = 9092,
    bridge_ports: Annotated[
        str, _option("bridge-ports", "Run a further bridge at each of these ports, such as 8885-8887.")
    ] = "",
    client_properties: Annotated[Path | None, _option("client-properties", "Use this Kafka, and no core node.")] = None,
    create_database: Annotated[
        bool, _option("create-database", "Install the PostgreSQL sink, with a database in the container postgres.")
    ] = False,
    rules: Annotated[Path | None, _option("rules", "A file for `alarms install`.")] = None,
    notify: Annotated[str, _option("notify", "The URL that gets the alarms. Spaces separate several.")] = "",
    backups: Annotated[Path | None, _option("backups", "The folder for the nightly backups.")] = None,
    ca_volume: Annotated[Path | None, _option("ca-volume", "A folder for the CA that the services lack.")] = None,
    grafana_volume: Annotated[
        Path | None, _option("grafana-volume", "A folder that gets the configuration of Grafana and Prometheus.")
    ] = None,
    values: Annotated[
        list[str] | None,
        typer.Option(
            "--set",
            metavar="SERVICE.NAME=VALUE",
            help=f"A setting; may be repeated. So is each line of {_SET_VARIABLE}. A sink that has one is installed.",
        ),
    ] = None,
    root: Root = SYSTEM,
) -> None:
    """Set up, migrate or restore a gateway in containers."""
    _require_container()
    layout = ServerLayout(prepare_root(context, root))
    with SetupFailure(layout.root).recorded():
        if not (hosts := host.replace(",", " ").split()):
            raise ConfigError(
                "the host is empty", hint="give the DNS name or IP address at which sites reach this server"
            )
        lines = [*os.environ.get(_SET_VARIABLE, "").splitlines(), *(values or ())]
        if bridge_ports:
            lines.append(f"bridge.further_ports={','.join(map(str, parse_ports(bridge_ports)))}")
        declared = Declared(
            hosts=hosts,
            ports=OuterPorts(site_port, reader_port, operator_port),
            client_properties=client_properties,
            settings=_by_service(lines),
            creates_database=create_database,
            rules=rules,
            notify=notify.split(),
            backups=backups,
            ca_volume=ca_volume,
            grafana_volume=grafana_volume,
        )
        Setup(
            layout=layout,
            declared=declared,
            on_progress=show_progress,
            on_notices=show_notices,
            on_restored=partial(show_restored, layout, wait=0),
        ).run()
    say(f"the gateway at {hosts[0]} is ready; sites connect to port {site_port}, after `tidegate site add NAME`")
    if bridge_ports:
        say(f"open TCP {bridge_ports} for sites too, so that they spread over the bridges")


def _by_service(lines: list[str]) -> dict[str, dict[str, str]]:
    settings: dict[str, dict[str, str]] = {}
    for line in filter(None, map(str.strip, lines)):
        key, equals, value = line.partition("=")
        name, _, setting = key.partition(".")
        _component_of(name)
        settings.setdefault(name, {}).update(parse_settings([setting + equals + value]))
    return settings


def _component_of(name: str) -> Component:
    parsed = ServiceName.parse(name)
    if parsed.component not in _COMPONENTS:
        raise ConfigError(f"a gateway has no service {name!r}", hint=f"its services are {', '.join(_COMPONENTS)}")
    ServiceName.from_option(parsed.component, parsed.instance or None)
    return _COMPONENTS[parsed.component]


def _require_container() -> None:
    if not is_container():
        install = as_root("tidegate server install")
        hint = f"on this machine, run `{install}`, or see `tidegate manual install/containers`"
        raise ConfigError("this command is for the containers of a gateway", hint=hint)
