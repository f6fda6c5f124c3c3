"""Defines `tidegate dev` with its subcommands, and `tidegate demo`."""

import asyncio
import importlib
import json
import math
import os
import shlex
import sys
from functools import partial
from pathlib import Path
from typing import Annotated, Any

import typer

from tidegate_admin.trust.contexts.login import LoginOptions
from tidegate_admin.units import span
from tidegate_cli.commands.durations import (
    HOUR_S,
    YEAR_S,
    Duration,
    duration_option,
)
from tidegate_cli.commands.failures import EXIT_INTERRUPTED, say, stop_when_reader_leaves
from tidegate_cli.commands.framework import command_group
from tidegate_cli.commands.terminal import table
from tidegate_cli.commands.tls_options import find_cluster, with_login
from tidegate_runtime.signals import run_until_stopped, stop_deadline
from tidegate_wire.errors import ConfigError
lazy from tidegate_admin.trust.contexts.running_dev import default_data_dir, running_data_dir
lazy from tidegate_devtools import demo as demonstration
lazy from tidegate_devtools.dev import environment, faults, remote
lazy from tidegate_devtools.dev.options import DevOptions, RequestedPorts
lazy from tidegate_devtools.local.core_access import CoreAccess

HELP = """\b
Examples:
  tidegate dev
  tidegate dev --tui
  tidegate dev --devices 100 --rate 5 --data-dir ./data
  tidegate dev --postgres
  tidegate dev --postgres --edge edge.toml --mappings mappings.toml --alarms alarms.toml --data-dir ./mine
  tidegate dev --via-broker
  tidegate dev --core 127.0.0.1:9092 --data-dir ./data
  tidegate dev kill-leader
  tidegate dev cut-uplink 10
  tidegate dev status --json
  tidegate dev stop

Run a complete Tidegate on this machine: three core nodes, a bridge, two sites with an edge each, and simulated
devices. It prints the addresses and some commands to try. Ctrl+C stops it, and the next start continues with the same
data and ports. Run the subcommands from another terminal.

--postgres needs PostgreSQL's programs. The files of --edge, --mappings and --alarms are the same as on a real gateway:
see `tidegate manual start/your-own-data`.

With --core, --client-properties or --context, it starts no nodes, and writes to a new stream in that cluster.

\b
Default data directory: $XDG_STATE_HOME/tidegate/dev, usually ~/.local/state/tidegate/dev.
"""

KILL_LEADER_HELP = """\b
Examples:
  tidegate dev kill-leader
  tidegate dev kill-leader events

Kill (kill -9) the core node that leads most partitions of a stream, and show the failover and the node's recovery.
The exit code is 5 if no other node takes over, or if an event that dev-edge acknowledged is lost, duplicated or out of
order.
"""

KILL_BROKER_HELP = """\b
Examples:
  tidegate dev kill-broker

Kill (kill -9) the MQTT broker of `tidegate dev --via-broker`, restart it, and show the recovery. The exit code is 5 if
an event that dev-edge acknowledged is lost, duplicated or out of order.
"""

CUT_UPLINK_HELP = """\b
Examples:
  tidegate dev cut-uplink
  tidegate dev cut-uplink 30
  tidegate dev cut-uplink --during 'python publish.py'

Simulate an outage of dev-edge's uplink. The edge keeps acknowledging events and stores them on its disk. When the
uplink is restored, it forwards the backlog. The exit code is 5 if an acknowledged event is lost, duplicated or out of
order.
"""

STATUS_HELP = """\b
Examples:
  tidegate dev status
  tidegate dev status --json | jq -r .kafka

Show the addresses and the state of each process. The exit code is 3 if `tidegate dev` is not running.
"""

STOP_HELP = """\b
Examples:
  tidegate dev stop

Stop the running `tidegate dev` and keep its data. It is not an error if none is running.
"""

DataDirOption = Annotated[
    Path | None,
    typer.Option(
        "--data-dir",
        help="The directory for data and logs.",
        envvar="TIDEGATE_DEV_DATA_DIR",
        show_default=False,
        show_envvar=True,
    ),
]
CoreOption = Annotated[
    str | None,
    typer.Option(
        help="Use this running cluster, built-in or Kafka, and start no nodes.", metavar="HOST:PORT", show_default=False
    ),
]
ViaBrokerOption = Annotated[
    bool, typer.Option("--via-broker", help="Put an MQTT broker (amqtt) between the edges and the bridge.")
]
JsonOption = Annotated[bool, typer.Option("--json", help="Print one JSON object.")]


def make_app() -> typer.Typer:
    """Build the `tidegate dev` command group."""
    app = command_group()
    app.callback(invoke_without_command=True, help=HELP)(dev)
    app.command("kill-leader", help=KILL_LEADER_HELP, short_help="Kill the leading node and show the failover.")(
        kill_leader
    )
    app.command("kill-broker", help=KILL_BROKER_HELP, short_help="Kill the broker in between and show the recovery.")(
        kill_broker
    )
    app.command("cut-uplink", help=CUT_UPLINK_HELP, short_help="Simulate an uplink outage and show the recovery.")(
        cut_uplink
    )
    app.command("status", help=STATUS_HELP, short_help="Show the addresses and the state of each process.")(status)
    app.command("stop", help=STOP_HELP, short_help="Stop all processes and keep the data.")(stop)
    return app


@with_login
def dev(
    *,
    context: typer.Context,
    data_dir: DataDirOption = None,
    postgres: Annotated[
        bool, typer.Option("--postgres", help="Also run a PostgreSQL server in the data directory, and its sink.")
    ] = False,
    edge_files: Annotated[
        list[Path] | None,
        typer.Option(
            "--edge",
            metavar="FILE",
            help="Run the site that an edge's settings file describes, in place of the usual two. May be repeated.",
        ),
    ] = None,
    mappings_file: Annotated[
        Path | None,
        typer.Option("--mappings", metavar="FILE", help="Save these mappings before the first event is read."),
    ] = None,
    alarms_file: Annotated[
        Path | None,
        typer.Option("--alarms", metavar="FILE", help="Apply these alarm rules, in place of the usual one."),
    ] = None,
    devices: Annotated[
        int,
        typer.Option(
            min=1,
            max=20_000,
            help="How many devices to simulate. With --edge, the default is none.",
        ),
    ] = 20,
    rate: Annotated[float, typer.Option(min=0.01, max=1000, help="Events per second from each device.")] = 2.0,
    no_devices: Annotated[bool, typer.Option("--no-devices", help="Simulate no devices.")] = False,
    monitor: Annotated[bool, typer.Option("--tui", help="Open the monitor. Quitting it stops everything.")] = False,
    via_broker: ViaBrokerOption = False,
    core: CoreOption = None,
    kafka_ports: Annotated[
        str | None,
        typer.Option(
            help="Ports of the three core nodes.  [default: 19092,19093,19094]",
            metavar="PORT,PORT,PORT",
            envvar="TIDEGATE_DEV_KAFKA_PORTS",
            show_default=False,
            show_envvar=True,
        ),
    ] = None,
    mqtt_port: Annotated[
        int | None,
        typer.Option(
            min=1,
            max=65_535,
            help="The MQTT port of the first site's edge.  [default: 11883]",
            envvar="TIDEGATE_DEV_MQTT_PORT",
            show_default=False,
            show_envvar=True,
        ),
    ] = None,
    second_mqtt_port: Annotated[
        int | None,
        typer.Option(
            min=1,
            max=65_535,
            help="The MQTT port of the second site's edge.  [default: 11885]",
            envvar="TIDEGATE_DEV_SECOND_MQTT_PORT",
            show_default=False,
            show_envvar=True,
        ),
    ] = None,
    uplink_port: Annotated[
        int | None,
        typer.Option(
            min=1,
            max=65_535,
            help="The port on which the bridge accepts edges.  [default: 11884]",
            envvar="TIDEGATE_DEV_UPLINK_PORT",
            show_default=False,
            show_envvar=True,
        ),
    ] = None,
    reset: Annotated[
        bool, typer.Option("--reset", help="Delete the data before starting, after confirmation.")
    ] = False,
    yes: Annotated[bool, typer.Option("--yes", help="Don't ask for confirmation.")] = False,
    as_json: Annotated[bool, typer.Option("--json", help="Print the addresses as one JSON object.")] = False,
    login: LoginOptions,
) -> None:
    """Run a whole Tidegate on this machine."""
    if context.invoked_subcommand is not None:
        return
    # Imported here, because `tidegate --help` must load neither a Kafka client nor the terminal libraries.
    stop_when_reader_leaves()
    options = DevOptions(
        data_dir=_data_dir(context, data_dir),
        devices=0 if no_devices or (edge_files and not _is_typed(context, "devices")) else devices,
        rate_hz=rate,
        ports=RequestedPorts(
            kafka=_kafka_ports(kafka_ports), mqtt=mqtt_port, uplink=uplink_port, second_mqtt=second_mqtt_port
        ),
        reset=reset,
        json_output=as_json,
        monitor=monitor,
        via_broker=via_broker,
        postgres=postgres,
        edge_files=tuple(edge_files or ()),
        alarms_file=alarms_file,
        mappings_file=mappings_file,
    )
    if edge_files and (_is_typed(context, "mqtt_port") or _is_typed(context, "second_mqtt_port")):
        raise ConfigError("a site of --edge has its MQTT port in its file", hint="set `listen` there")
    external = _external_core(context, core, login, excludes="kafka_ports")
    own = {"--postgres": postgres, "--edge": edge_files, "--mappings": mappings_file, "--alarms": alarms_file}
    if external is not None and (given := [option for option, value in own.items() if value]):
        raise ConfigError(
            f"{given[0]} can't be used with a running cluster, whose own sites and services it could disturb",
            hint="leave out the cluster, so that tidegate dev starts nodes of its own",
        )
    _require_components(starts_core=external is None)
    if reset and not yes:
        _confirm_reset(options.data_dir)
    with stop_deadline():
        run_until_stopped(environment.run(options, external))


def kill_leader(
    *,
    context: typer.Context,
    stream: Annotated[str, typer.Argument(help="The stream whose leader is killed.")] = "events",
    data_dir: DataDirOption = None,
) -> None:
    """Kill the leading node and show the failover."""
    _end(run_until_stopped(faults.kill_leader(_data_dir(context, data_dir), stream)))


def kill_broker(*, context: typer.Context, data_dir: DataDirOption = None) -> None:
    """Kill the broker in between and show the recovery."""
    _end(run_until_stopped(faults.kill_broker(_data_dir(context, data_dir))))


def cut_uplink(
    *,
    context: typer.Context,
    seconds: Annotated[
        float | None,
        typer.Argument(
            parser=Duration(1, HOUR_S), metavar="[DURATION]", help="The outage lasts 10s, or up to 10m with --during."
        ),
    ] = None,
    during: Annotated[
        str | None,
        typer.Option(metavar="COMMAND", help="Run this program once the uplink is down. Its exit ends the outage."),
    ] = None,
    data_dir: DataDirOption = None,
) -> None:
    """Simulate an uplink outage and show the recovery."""
    try:
        program = shlex.split(during or "")
    except ValueError as error:
        raise ConfigError(f"--during is not a command: {error}", hint="check its quotes") from error
    seconds = seconds or (600.0 if program else 10.0)
    _end(run_until_stopped(faults.cut_uplink(_data_dir(context, data_dir), seconds, program)))


def status(*, context: typer.Context, data_dir: DataDirOption = None, as_json: JsonOption = False) -> None:
    """Show the addresses and the state of each process."""
    fields = asyncio.run(remote.status(_data_dir(context, data_dir)))
    typer.echo(json.dumps(fields) if as_json else _status_text(fields))


def _status_text(fields: dict[str, Any]) -> str:
    cut = "   (down now)" if fields["uplink_cut"] else ""
    lines = [
        f"running for {span(fields['running_s'])}, process {fields['pid']}",
        "",
        *(f"MQTT    {url}   {name}" for name, url in fields.get("sites", {fields["edge"]: fields["mqtt"]}).items()),
        f"uplink  {fields['uplink']}{cut}",
        f"Kafka   {fields['kafka']}   stream {fields['stream']}",
        *([f"SQL     {fields['psql']}"] if "psql" in fields else []),
        f"data    {fields['data_dir']}",
        "",
    ]
    header = ("process", "state", "for", "pid", "restarts")
    rows = [
        (one["name"], one["state"], span(one["for_s"]), one["pid"] or "-", one["restarts"]) for one in fields["parts"]
    ]
    return "\n".join([*lines, table(header, rows, right=header[2:])])


def stop(*, context: typer.Context, data_dir: DataDirOption = None) -> None:
    """Stop all processes and keep the data."""
    path = _data_dir(context, data_dir)
    stopped = asyncio.run(remote.stop(path))
    say(f"stopped; the data stays in {path}" if stopped else f"tidegate dev is not running on {path}")
    if not stopped and (other := running_data_dir()):
        say(f"hint: to stop the one that is running, add --data-dir {shlex.quote(str(other))}")


def _data_dir(context: typer.Context, given: Path | None) -> Path:
    """Return the data directory. `--data-dir` may come before or after the subcommand."""
    before: Any = None if context.parent is None else context.parent.params.get("data_dir")
    return (given or before or default_data_dir()).absolute()


def _is_typed(context: typer.Context, name: str) -> bool:
    source = context.get_parameter_source(name)
    return source is not None and source.name == "COMMANDLINE"


def _external_core(
    context: typer.Context, core: str | None, login: LoginOptions, *, excludes: str
) -> CoreAccess | None:
    """Return the cluster that the command line names, if any. The option `excludes` can't be combined with one.

    Neither the current context nor an environment variable chooses a cluster, so simulated events never reach one
    by accident.
    """
    is_typed = partial(_is_typed, context)
    if not any(map(is_typed, ("core", "context_name", *login.given))):
        for name in login.given:  # the child processes must not use that login for the new nodes
            os.environ.pop(f"TIDEGATE_{name.upper()}", None)
        return None
    if any(map(is_typed, ("core", "context_name", "client_properties"))):
        if is_typed(excludes):
            option = f"--{excludes.replace('_', '-')}"
            raise ConfigError(f"{option} is for new nodes, so it can't be used with a running cluster")
        if core is not None or login.context_name is not None:
            core, login = find_cluster(core, login)
        if core is not None:
            return CoreAccess.from_options(core, login.given)
    raise ConfigError(
        "a login is given, but no cluster", hint="add --core HOST:PORT, or --client-properties with bootstrap.servers"
    )


def _require_components(*, starts_core: bool) -> None:
    """Import a package of the edge's extra and one of the core's, so that a missing extra is reported at once."""
    importlib.import_module("aiosqlite")
    if starts_core:
        importlib.import_module("re2")


def _kafka_ports(text: str | None) -> tuple[int, ...]:
    if not text:
        return ()
    parts = text.split(",")
    if len(parts) != 3 or not all(part.strip().isdecimal() and 0 < int(part) <= 65_535 for part in parts):
        raise ConfigError(f"--kafka-ports: {text!r} is not three ports, as in 19092,19093,19094")
    return tuple(int(part) for part in parts)


def _confirm_reset(data_dir: Path) -> None:
    if not data_dir.exists():
        return
    if not sys.stdin.isatty():
        raise ConfigError(
            f"--reset deletes {data_dir}, which needs confirmation", hint="run it in a terminal, or add --yes"
        )
    if not typer.confirm(f"Delete all data in {data_dir}?", err=True):
        raise ConfigError("nothing was deleted, and nothing started")


def _end(exit_code: int | None) -> None:
    raise typer.Exit(EXIT_INTERRUPTED if exit_code is None else exit_code)


DEMO_HELP = """\b
Examples:
  tidegate demo
  tidegate demo --seconds 60 --devices 500 --outage 20s
  tidegate demo --json
  tidegate demo --via-broker
  tidegate demo --core 127.0.0.1:9092

Run devices, two edges, a bridge and a three-node core on this machine. Kill a leader and an edge, interrupt the
uplink, destroy the core and restore an old backup. Then verify that every acknowledged event is read exactly once and
in order. If not, the exit code is 5.

With --core, --client-properties or --context, the demo runs on that cluster and harms none of its nodes. It creates
streams and a group named tidegate-demo-*, and deletes them at the end.
"""


@with_login
def demo(
    *,
    context: typer.Context,
    seconds: Annotated[
        float | None,
        duration_option(
            "How long the devices publish.  [default: 20s; --via-broker adds 10s, --apache-kafka 20s]",
            s_min=1,
            s_max=YEAR_S,
        ),
    ] = None,
    devices: Annotated[int, typer.Option(min=1, help="How many devices publish.")] = 50,
    outage: Annotated[float, duration_option("The length of the uplink outage; 0 for none.", s_max=YEAR_S)] = 6,
    via_broker: ViaBrokerOption = False,
    apache_kafka: Annotated[
        Path | None,
        typer.Option(
            help="Start three Apache Kafka nodes from this folder of jars.", metavar="DIR", show_default=False
        ),
    ] = None,
    core: CoreOption = None,
    as_json: Annotated[bool, typer.Option("--json", help="Print the result as one JSON object.")] = False,
    login: LoginOptions,
) -> None:
    """Run the whole path with an outage, and prove it."""
    # Imported here, because `tidegate --help` must load neither the components nor a Kafka client.
    stop_when_reader_leaves()
    options = demonstration.DemoOptions(
        seconds=math.ceil(seconds or 20 + (10 if via_broker else 0) + (20 if apache_kafka else 0)),  # for restarts
        devices=devices,
        outage_s=math.ceil(outage),
        json_output=as_json,
        external_core=_external_core(context, core, login, excludes="apache_kafka"),
        kafka_jars=apache_kafka,
        via_broker=via_broker,
    )
    _require_components(starts_core=options.external_core is None and apache_kafka is None)
    exit_code = run_until_stopped(demonstration.run(options))
    raise typer.Exit(EXIT_INTERRUPTED if exit_code is None else exit_code)
