"""Implements `tidegate site doctor` and `tidegate site logs`, which ask an edge over its uplink."""

from __future__ import annotations

import json
from contextlib import suppress
from enum import StrEnum
from typing import TYPE_CHECKING, Annotated, Any, Final

import typer

from tidegate_cli.commands.failures import Debug, extra_required, failures_reported, run_until_stopped, say
from tidegate_cli.commands.terminal import printable
from tidegate_cli.commands.tls_options import Core, LoginOptions, with_login
from tidegate_cli.edge_requests import takes_no_commands, too_old, why_offline, why_refused
from tidegate_cli.inventory.labels import nearest
from tidegate_wire.errors import RefusedError, UnreachableError
from tidegate_wire.uplink.diagnostics import (
    ANSWER_BYTES_MAX,
    DOCTOR_HANDLER,
    LINES,
    LINES_MAX,
    LOGS_HANDLER,
    Diagnostics,
    LogsRequest,
)
from tidegate_wire.uplink.json_fields import UplinkMessageError

if TYPE_CHECKING:
    from tidegate import Gateway

DOCTOR_HELP = """\b
Examples:
  tidegate site doctor plant-7

Run the checks of `tidegate doctor` inside a site's edge, and print the findings. The request and the answer travel over
the uplink, so the site needs no open port. You need the right to configure the site. The exit code is 3 if the site is
offline, and otherwise that of the first check that failed.
"""

LOGS_HELP = f"""\b
Examples:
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
Wait = Annotated[float, typer.Option(min=1, max=86_400, help="Seconds to wait for the answer.")]
Channel = Annotated[str, typer.Option(help="The command channel on which the edge accepts settings.", metavar="NAME")]


@with_login
def doctor(
    site: Site,
    *,
    as_json: Annotated[bool, typer.Option("--json", help="Print one JSON object.")] = False,
    wait: Wait = WAIT_S,
    channel: Channel = "",
    core: Core,
    login: LoginOptions,
    debug: Debug = False,
) -> None:
    """Check a site from the gateway."""
    from tidegate_cli.commands.doctor import show_finding, sum_up  # noqa: PLC0415 # `site add` needs no checks
    from tidegate_cli.doctor.findings import Finding  # noqa: PLC0415 # as above

    with failures_reported(debug=debug, prints_data=True):
        answer = _ask(_gateway(core, channel, login), site, DOCTOR_HANDLER, b"", wait)
        findings = [Finding.from_dict(entry) for entry in answer.entries]
        for finding in findings:
            show_finding(finding, as_json=as_json)
        raise typer.Exit(sum_up(findings, as_json=as_json))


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
    debug: Debug = False,
) -> None:
    """Print a site's latest log lines."""
    with failures_reported(debug=debug, prints_data=True):
        request = LogsRequest(lines=lines, level=level.value).encode()
        for entry in _ask(_gateway(core, channel, login), site, LOGS_HANDLER, request, wait).entries:
            typer.echo(json.dumps(entry) if as_json else printable(_log_line(dict(entry))))


def _log_line(fields: dict[str, Any]) -> str:
    time, level, event = (fields.pop(name, "") for name in ("timestamp", "level", "event"))
    details = (f"{name}={json.dumps(value, ensure_ascii=False)}" for name, value in fields.items())
    return " ".join((f"{time} {level!s:<7} {event}", *details))


def _gateway(core: str, channel: str, login: LoginOptions) -> Gateway:
    with extra_required("site", "sdk"):
        from tidegate import Gateway  # noqa: PLC0415 # `tidegate --help` must not load a Kafka client
    return Gateway(core, channel=channel, login=login.resolve())


def _ask(gateway: Gateway, site: str, topic: str, payload: bytes, wait_s: float) -> Diagnostics:
    if (answer := run_until_stopped(_answer_of(gateway, site, topic, payload, wait_s))) is None:
        raise KeyboardInterrupt
    if answer.omitted:
        say(f"warning: the first {answer.omitted} entries are left out, because an answer is limited in size")
    return answer


async def _answer_of(gateway: Gateway, site: str, topic: str, payload: bytes, wait_s: float) -> Diagnostics:
    async with gateway:
        reports = await gateway.status_reports()
        if (report := reports.get(site)) is None:
            raise UnreachableError(
                f"no edge named {site} has reported to this cluster{nearest(site, reports)}",
                hint="`tidegate site list` shows the sites that were added",
            )
        at_site = "at the site, run `sudo tidegate doctor edge` and `journalctl -u tidegate-edge`"
        if not report.online:
            raise UnreachableError(f"{site} can't be asked: {why_offline(report)}", hint=at_site)
        if takes_no_commands(report):
            raise RefusedError(f"{site}: {too_old(report)}", hint=at_site)
        outcome = None
        sent = await gateway.send(site, None, payload, topic=topic, expires_s=wait_s)
        with suppress(TimeoutError):
            outcome = await anext(sent.outcomes(wait_s))
    if outcome is None or outcome.status == "expired":
        is_accepted = site in sent.last and sent.last[site].status == "accepted"
        cause = "it may be trying new settings" if is_accepted else "its link may have failed since its last report"
        raise UnreachableError(f"{site} has not answered within {wait_s:g} s; {cause}", hint="try a longer --wait")
    if not outcome.ok or not outcome.answer:
        raise RefusedError(f"{site}: {printable(why_refused(outcome, report))}", hint=at_site)
    try:
        return Diagnostics.decode(outcome.answer)
    except UplinkMessageError as error:
        raise RefusedError(f"the answer of {site} can't be read: {printable(str(error))}") from error
