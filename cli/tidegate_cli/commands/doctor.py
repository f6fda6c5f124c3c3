"""Implements `tidegate doctor`, which runs the checks and prints each finding with its remedy."""

import json
import sys
from collections import Counter
from collections.abc import Callable, Iterator, Sequence
from contextlib import contextmanager
from dataclasses import replace
from pathlib import Path
from typing import Annotated, Any, Final

import typer

from tidegate_admin.components import ComponentName, component_named
from tidegate_admin.trust.contexts.login import LoginOptions
from tidegate_cli.commands.failures import say
from tidegate_cli.commands.kept_changes import Keeping, probe_backups
from tidegate_cli.commands.notices import show_notices
from tidegate_cli.commands.terminal import is_live, printable, styled
from tidegate_cli.commands.tls_options import find_cluster, with_login
from tidegate_wire.errors import ConfigError, TidegateError
lazy from tidegate_admin.observe.doctor import examination
lazy from tidegate_admin.observe.doctor.findings import CheckResult, Finding

HELP = """\b
Examples:
  tidegate doctor
  tidegate doctor --json
  # Needs the file edge.toml:
  tidegate doctor edge --config edge.toml
  # Needs a bridge at 127.0.0.1:1884:
  tidegate doctor edge --id plant-7 --data-dir ./edge --uplink mqtt://127.0.0.1:1884
  # Needs PostgreSQL with the role tidegate and the database sensors:
  tidegate doctor sink-postgres --dsn postgresql://tidegate@127.0.0.1/sensors

Find problems before they cause an outage, and print how to fix each one. The checks cover versions, settings, the data
directory and whether its disk really syncs, the clock, ports and resource limits. They also send a real MQTT CONNECT
and real Kafka requests.

If you name a component, its settings determine what is checked. Otherwise the options and the current context do. A
component without any option means the one that is installed in {etc}.

\b
The exit code is that of the first check that failed:
  0  no check failed; there may be warnings
  2  a setting or a version is wrong
  3  a required service does not answer
  4  a service refused, or this machine has a problem (port in use, disk full)
"""

_COLORS: Final = {"ok": "green", "warning": "yellow", "failed": "red", "skipped": "blue"}


@Keeping(afterwards=False)
@with_login
def doctor(
    *,
    context: typer.Context,
    component: Annotated[
        ComponentName | None, typer.Argument(help="The component to check.", show_default=False)
    ] = None,
    config: Annotated[Path | None, typer.Option(help="The component's settings file.", show_default=False)] = None,
    core: Annotated[
        str | None,
        typer.Option(help="Addresses of the core, HOST:PORT[,...].", metavar="HOST:PORT", show_default=False),
    ] = None,
    uplink: Annotated[
        str | None,
        typer.Option(help="The bridge or broker to connect to.", metavar="mqtt://HOST:PORT", show_default=False),
    ] = None,
    listen: Annotated[
        str | None, typer.Option(help="The address to listen on.", metavar="HOST:PORT", show_default=False)
    ] = None,
    data_dir: Annotated[Path | None, typer.Option(help="The data directory.", show_default=False)] = None,
    edge_id: Annotated[str | None, typer.Option("--id", help="The edge's id.", show_default=False)] = None,
    node_id: Annotated[int | None, typer.Option(help="The core node's id.", show_default=False)] = None,
    dsn: Annotated[str | None, typer.Option(help="The PostgreSQL sink's database.", show_default=False)] = None,
    table: Annotated[str | None, typer.Option(help="The PostgreSQL sink's table.", show_default=False)] = None,
    to: Annotated[str | None, typer.Option(help="The Parquet sink's folder or URL.", show_default=False)] = None,
    broker: Annotated[str | None, typer.Option(help="The MQTT sink's broker.", show_default=False)] = None,
    sink_name: Annotated[str | None, typer.Option("--name", help="The name that a sink was installed with.")] = None,
    login: LoginOptions,
    as_json: Annotated[bool, typer.Option("--json", help="Print one JSON object.")] = False,
) -> None:
    """Check the machine, settings and connections, and print how to fix each problem."""
    show_notices(probe_backups(with_records=False))
    if sink_name is not None and (component is None or config is not None):
        raise ConfigError(
            "--name needs a kind of sink, and no --config", hint="tidegate doctor sink-postgres --name NAME"
        )
    if component is not None:  # TIDEGATE_TLS_* and the like identify the operator; components ignore them
        sources = {name: getattr(context.get_parameter_source(name), "name", "") for name in login.given}
        flags = {name: text for name, text in login.given.items() if sources[name] != "ENVIRONMENT"}
        login = replace(login, given=flags)
    is_about_this_machine = any(value is not None for value in (config, uplink, listen, data_dir, edge_id, node_id))
    if component is None and (core or login.context_name or not is_about_this_machine):
        core, login = _cluster(core, login)
    elif login.context_name and component is not None and component_named(component).is_reader:
        core, login = find_cluster(core, login)
    elif login.context_name:
        raise ConfigError("--context is for clusters, sinks and alarms, and this component has its own settings")
    given = {
        "id": edge_id,
        "node_id": None if node_id is None else str(node_id),
        "core": core,
        "uplink": uplink,
        "listen": listen,
        "data_dir": None if data_dir is None else str(data_dir),
        "dsn": dsn,
        "table": table,
        "to": to,
        "broker": broker,
        **login.settings,
    }
    options = {name: value for name, value in given.items() if value is not None}
    if config is None and component is not None:
        config = _settings_file(component, sink_name, options)
    raise typer.Exit(examine(component, config, options, as_json=as_json))


def _settings_file(component: ComponentName, sink_name: str | None, options: dict[str, str]) -> Path | None:
    if sink_name is not None:
        return examination.settings_file_of_sink(component, sink_name)
    for name in examination.named_sinks(component):
        say(f"note: to check the sink {name}, add --name {name}")
    return examination.settings_file_of(component, options)


def _cluster(core: str | None, login: LoginOptions) -> tuple[str | None, LoginOptions]:
    """Find the cluster to check. If the current context can't be used, the machine is still checked."""
    try:
        return find_cluster(core, login)
    except TidegateError as error:
        if core or login.context_name:
            raise
        say(f"warning: no cluster is checked, because {error}")
        if error.hint:
            say(f"hint: {error.hint}")
        return None, login


def examine(
    component: ComponentName | None,
    config: Path | None,
    options: dict[str, str],
    *,
    as_json: bool = False,
    asks_running: bool = True,
) -> int:
    """Run the checks, print what they find, and return the exit code.

    Raises:
        ConfigError: the options do not fit together.
    """
    planned = examination.examination(component, config, options, asks_running=asks_running)
    show_notices(planned.notices)
    findings = list(planned.about_settings)
    for finding in findings:
        show_finding(finding, as_json=as_json)
    for check in planned.checks:
        with _doing(check.doing):
            found = check.run()
        for finding in found:
            show_finding(finding, as_json=as_json)
        findings += found
    return sum_up(findings, as_json=as_json)


def sum_up(findings: Sequence[Finding], *, as_json: bool) -> int:
    """Print the totals, and with `as_json` all findings. Return the exit code."""
    counts = Counter(finding.verdict for finding in findings)
    exit_code = next((finding.exit_code for finding in findings if finding.verdict is CheckResult.FAILED), 0)
    if as_json:
        answer = {"exit_code": exit_code, "findings": [finding.as_dict() for finding in findings]}
        typer.echo(json.dumps(answer, ensure_ascii=False))
    say(f"{len(findings)} checks: " + ", ".join(f"{counts[kind]} {kind.value}" for kind in CheckResult if counts[kind]))
    return exit_code


def show_finding(finding: Finding, *, as_json: bool) -> None:
    """Print one finding, unless they are all printed as JSON at the end."""
    if as_json:
        return
    verdict = styled(f"{finding.verdict.value:<8}", sys.stdout, color=_COLORS[finding.verdict.value], bold=True)
    typer.echo(f"{verdict} {printable(finding.check)}: {printable(finding.found)}")
    if finding.remedy:
        typer.echo(f"         -> {printable(finding.remedy)}")


@contextmanager
def _doing(what: str) -> Iterator[None]:
    """On a terminal, show what is being checked, and erase the line afterwards."""
    if not is_live(sys.stderr):
        yield
        return
    width = len(what) + 4
    write: Callable[[str], Any] = sys.stderr.write
    write(f"{printable(what)} ...")
    sys.stderr.flush()
    try:
        yield
    finally:
        write("\r" + " " * width + "\r")
        sys.stderr.flush()
