"""Implements `tidegate status`, which prints the state of the whole gateway on one screen."""

# ruff: noqa: PLC0415  # `tidegate --help` must not load a client
from __future__ import annotations

import json
from functools import partial
from typing import Annotated, Final

import typer

from tidegate_cli.commands.confirmation import cluster_name
from tidegate_cli.commands.failures import extra_required, failures_reported
from tidegate_cli.commands.tls_options import Core, Debug, LoginOptions, ask_core, with_login
from tidegate_wire.errors import UnreachableError

HELP = """\b
Examples:
  tidegate status
  tidegate status --all
  tidegate status --json | jq .attention

Print the state of the gateway on one screen: which sites are online, their backlogs, the lag of consumer groups, and
what needs attention. A site's figures are those of its last status report. The backlog of an offline site is an
estimate. `tidegate tui` shows the same live.

The exit code is 0 if the cluster answered. With --check, it is 3 if anything needs attention.
"""

_ANSWER_S: Final = 5.0
"""The timeout for each request, so that a hung node does not delay the report about it for long."""


@with_login
def status(
    *,
    core: Core,
    everything: Annotated[bool, typer.Option("--all", help="List every site, group and problem.")] = False,
    check: Annotated[bool, typer.Option("--check", help="Exit with code 3 if anything needs attention.")] = False,
    as_json: Annotated[bool, typer.Option("--json", help="Print one JSON object.")] = False,
    login: LoginOptions,
    debug: Debug = False,
) -> None:
    """Print the state of the gateway."""
    with failures_reported(debug=debug, prints_data=True), extra_required("status", "sdk"):
        from tidegate_cli import status_report
        from tidegate_tui.feed.once import take_snapshot

        snapshot = ask_core(core, login, partial(take_snapshot, core=core, login=login.resolve()), _ANSWER_S)
        if as_json:
            typer.echo(json.dumps(status_report.to_fields(snapshot)))
        else:
            typer.echo(status_report.to_text(snapshot, cluster_name(core, login), everything=everything))
    if check and status_report.attention(snapshot):
        raise typer.Exit(UnreachableError.exit_code)
