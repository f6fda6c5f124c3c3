"""Implements `tidegate site doctor` and `tidegate site logs`, which ask an edge over its uplink."""

import json
from enum import StrEnum
from typing import Annotated, Final

import typer

from tidegate_admin.trust.contexts.login import LoginOptions
from tidegate_cli.commands.durations import (
    DAY_S,
    duration_option,
)
from tidegate_cli.commands.failures import say
from tidegate_cli.commands.rollouts import WAIT_HELP, Channel, cluster_of, finished
from tidegate_cli.commands.selection import AllSites, LabelsDir, SelectLabels, Sites, selection_of
from tidegate_cli.commands.terminal import printable
from tidegate_cli.commands.tls_options import Core, with_login
from tidegate_wire.errors import TidegateError
from tidegate_wire.uplink.diagnostics import (
    ANSWER_BYTES_MAX,
    DOCTOR_HANDLER,
    LINES,
    LINES_MAX,
    LOGS_HANDLER,
    Diagnostics,
    LogsRequest,
)
lazy from tidegate_admin.fleet.rollout.engine import Cluster
lazy from tidegate_admin.fleet.rollout.outcomes import SiteOutcome
lazy from tidegate_admin.fleet.sites.diagnostics import answer_in, ask_site, examine_sites, log_line
lazy from tidegate_admin.observe.doctor.findings import CheckResult, Finding, failed
lazy from tidegate_cli.commands.doctor import show_finding, sum_up

DOCTOR_HELP = """\b
Examples:
  tidegate site doctor --all
  # Needs the site plant-7:
  tidegate site doctor plant-7
  # Needs sites with the label region=north:
  tidegate site doctor --label region=north

Run the checks of `tidegate doctor` inside a site's edge, and print the findings. The request and the answer travel over
the uplink, so the site needs no open port. You need the right to configure the site. The exit code is 3 if the site is
offline, and otherwise that of the first check that failed.

For several sites, it prints only warnings and failures. The exit code is that of the first site that fails.
"""

LOGS_HELP = f"""\b
Examples:
  # Needs the site plant-7:
  tidegate site logs plant-7
  tidegate site logs plant-7 --level warning --lines 20

Print the latest log lines of a site's edge, without passwords and keys. The request and the answer travel over the
uplink, so the site needs no open port. You need the right to configure the site. An answer has at most
{ANSWER_BYTES_MAX // 1024} KiB.
"""

WAIT_S: Final = 120.0
"""Enough for the largest answer on the slowest link."""


class Level(StrEnum):
    """The choices of --level."""

    DEBUG = "debug"
    INFO = "info"
    WARNING = "warning"
    ERROR = "error"


Site = Annotated[str, typer.Argument(help="The site's name, which is its edge's id.", show_default=False)]
Wait = Annotated[float, duration_option(WAIT_HELP, s_min=1, s_max=DAY_S)]


@with_login
def doctor(
    sites: Sites = None,
    *,
    labels: SelectLabels = None,
    everyone: AllSites = False,
    directory: LabelsDir = None,
    as_json: Annotated[bool, typer.Option("--json", help="Print one JSON object per site.")] = False,
    wait: Wait = WAIT_S,
    channel: Channel = "",
    core: Core,
    login: LoginOptions,
) -> None:
    """Check sites from the gateway."""
    cluster, selection = cluster_of(core, login, channel), selection_of(sites, labels, directory, everyone=everyone)
    if labels or len(selection.names) != 1:
        exit_codes = [_show_site(one, as_json=as_json) for one in finished(examine_sites(cluster, selection, wait))]
        say(f"{exit_codes.count(0)} of {len(exit_codes)} sites passed their checks")
        raise typer.Exit(next(filter(None, exit_codes), 0))
    answer = _ask(cluster, selection.names[0], DOCTOR_HANDLER, b"", wait)
    findings = [Finding.from_dict(entry) for entry in answer.entries]
    for finding in findings:
        show_finding(finding, as_json=as_json)
    raise typer.Exit(sum_up(findings, as_json=as_json))


def _show_site(outcome: SiteOutcome, *, as_json: bool) -> int:
    """Print what needs attention at one of several sites, and return its exit code."""
    try:
        findings = [Finding.from_dict(entry) for entry in answer_in(outcome).entries]
    except TidegateError as error:
        findings = [failed("answer", str(error), error.hint or "", error.exit_code)]
    exit_code = next((one.exit_code for one in findings if one.verdict is CheckResult.FAILED), 0)
    if as_json:
        fields = {"site": outcome.site, "exit_code": exit_code, "findings": [one.as_dict() for one in findings]}
        typer.echo(json.dumps(fields, ensure_ascii=False))
        return exit_code
    problems = [one for one in findings if one.verdict in (CheckResult.WARNING, CheckResult.FAILED)]
    typer.echo(f"{outcome.site}: {'failed' if exit_code else 'passed with warnings' if problems else 'passed'}")
    for finding in problems:
        show_finding(finding, as_json=False)
    return exit_code


@with_login
def logs(
    site: Site,
    *,
    lines: Annotated[int, typer.Option("--lines", "-n", min=1, max=LINES_MAX, help="How many lines.")] = LINES,
    level: Annotated[Level, typer.Option(help="The lowest level to print.")] = Level.DEBUG,
    as_json: Annotated[bool, typer.Option("--json", help="Print one JSON object per line.")] = False,
    wait: Wait = WAIT_S,
    channel: Channel = "",
    core: Core,
    login: LoginOptions,
) -> None:
    """Print a site's latest log lines."""
    request = LogsRequest(lines=lines, level=level.value).encode()
    for entry in _ask(cluster_of(core, login, channel), site, LOGS_HANDLER, request, wait).entries:
        typer.echo(json.dumps(entry) if as_json else printable(log_line(entry)))


def _ask(cluster: Cluster, site: str, handler: str, payload: bytes, wait_s: float) -> Diagnostics:
    answer = finished(ask_site(cluster, site, handler, payload, wait_s))
    if answer.omitted:
        say(f"warning: the first {answer.omitted} entries are left out, because an answer is limited in size")
    return answer
