"""Implements `tidegate command`, which sends commands to devices and edges and reports their outcomes."""

import asyncio
import json
import sys
from contextlib import suppress
from dataclasses import replace
from datetime import UTC, datetime
from typing import Annotated

import typer

from tidegate_admin.cluster import commands
from tidegate_admin.fleet.sites.selection import labels_of_sites, select_sites
from tidegate_admin.trust.contexts.login import LoginOptions
from tidegate_cli.commands.durations import (
    duration_option,
    lifetime_option,
)
from tidegate_cli.commands.failures import say
from tidegate_cli.commands.framework import command_group
from tidegate_cli.commands.selection import LabelsDir, SelectLabels
from tidegate_cli.commands.terminal import printable
from tidegate_cli.commands.tls_options import Core, with_login
from tidegate_runtime.signals import run_until_stopped
from tidegate_wire.errors import ConfigError, RefusedError, UnreachableError
from tidegate_wire.uplink.commands import ALL, EXPIRES_S, PAYLOAD_BYTES_MAX, Command, Outcome, Status, why_refused
lazy from tidegate.gateway import Gateway, Sent

HELP = """\b
Examples:
  tidegate command list --open
  # Needs the site plant-7, whose device valve-3 subscribes to its commands:
  tidegate command send plant-7 valve-3 '{"open": true}'
  # Needs a pending command to plant-7 that was sent with --id order-17:
  tidegate command cancel order-17

Send commands to devices and edges. A command stays queued until its device is connected. Its final outcome is
delivered, answered, expired or refused.
"""

SEND_HELP = """\b
Examples:
  tidegate command send '*' - hello --topic ping
  # Needs the site plant-7, whose device valve-3 subscribes to its commands:
  tidegate command send plant-7 valve-3 '{"open": true}'
  # Needs the sites plant-7 and plant-8:
  tidegate command send plant-7,plant-8 '*' reboot --once --wait 0
  # Needs the site plant-7, with a rule that allows the topic (see below):
  tidegate command send plant-7 '*' 21.5 --topic heating/setpoint --retain
  # Needs sites with the label region=north, each with the device valve-3:
  tidegate command send '*' valve-3 close --label region=north

Send a command and print its outcome. The exit code is 0 if it was delivered or answered, 3 if it is still pending, and
4 if it expired or was refused.

By default, a site refuses a command to a device on a --topic. The refusal prints the rule that allows it, which you add
to the edge's settings at that site. See `tidegate manual sites/commands#send-a-setpoint`.
"""

LIST_HELP = """\b
Examples:
  tidegate command list
  tidegate command list --edge plant-7 --json

Print the audit trail of commands. Each line has the time, id, sender, edge, device, payload and status.
"""

CANCEL_HELP = """\b
Examples:
  # Needs a pending command to plant-7 that was sent with --id order-17:
  tidegate command cancel order-17
  tidegate command cancel order-17 --edge plant-7

Cancel a command that has not been delivered yet. It then ends as refused. If its edge fetched it and is now offline,
the cancellation waits for that edge, which may deliver the command first. The exit code is 0 if the command was
cancelled, 3 if the cancellation is still pending, and 4 if it came too late.
"""

_SHOWN_BYTES = 60
_SHOWN_ANSWER_BYTES = 200
_LOOK_UP_AFTER_S = 1.0
"""A command that is fetched sooner has a known edge, and needs no status reports."""

Channel = Annotated[str, typer.Option(help="Use the stream tidegate.commands.NAME.", metavar="NAME")]
Json = Annotated[bool, typer.Option("--json", help="Print one JSON object per line.")]
Timeout = Annotated[float, duration_option("How long to try to reach the core.", s_min=1, s_max=300)]


def make_app() -> typer.Typer:
    """Build the `tidegate command` command group."""
    app = command_group(HELP)
    app.command("send", help=SEND_HELP, short_help="Send a command and wait for its outcome.")(send)
    app.command("list", help=LIST_HELP, short_help="List the commands that were sent, with outcomes.")(list_commands)
    app.command("cancel", help=CANCEL_HELP, short_help="Cancel a command that has not been delivered.")(cancel)
    return app


@with_login
def send(  # one parameter per option
    *,
    edges: Annotated[str, typer.Argument(help="Comma-separated edge ids; * for all.", show_default=False)],
    device: Annotated[str, typer.Argument(help="A client id; * for all; - for the edge itself.", show_default=False)],
    payload: Annotated[str, typer.Argument(help="The payload to deliver; - reads stdin.", show_default=False)],
    core: Core,
    labels: SelectLabels = None,
    directory: LabelsDir = None,
    expires_s: Annotated[float, lifetime_option("Do not deliver the command after this time.")] = EXPIRES_S,
    once: Annotated[
        bool, typer.Option("--once", help="Deliver at most once: never retry an uncertain delivery.")
    ] = False,
    answer: Annotated[
        bool, typer.Option("--answer", help="Wait for the device's answer, not just the delivery.")
    ] = False,
    topic: Annotated[str, typer.Option(help="Publish to this topic instead of the device's command topic.")] = "",
    retain: Annotated[
        bool, typer.Option("--retain", help="Retain it on --topic for devices that connect later; DEVICE is *.")
    ] = False,
    name: Annotated[
        str | None,
        typer.Option("--id", help="An idempotency key: sending the same id again does not repeat the command."),
    ] = None,
    wait: Annotated[float, duration_option("How long to wait for the outcome; 0 prints only the id.")] = 30.0,
    channel: Channel = "",
    as_json: Json = False,
    timeout: Timeout = 10.0,
    login: LoginOptions,
) -> None:
    """Send a command."""

    async def run(gateway: Gateway, names: list[str] | str, data: bytes) -> bool:
        async with gateway:
            to = names, None if device == "-" else device
            sent = await gateway.send(
                *to, data, expires_s=expires_s, once=once, answer=answer, topic=topic, retain=retain, id=name
            )
            if not wait:
                typer.echo(json.dumps({"id": sent.id, "edges": sent.edges}) if as_json else sent.id)
            warning = asyncio.create_task(_warn_of_unknown_edges(gateway, sent, after_s=min(wait, _LOOK_UP_AFTER_S)))
            try:
                if wait:
                    await _print_ends(gateway, sent, wait, as_json=as_json)
                    if failed := sum(not end.ok for end in sent.last.values()):
                        raise RefusedError(
                            f"command {sent.id} has expired or was refused at {failed} of {len(sent.edges)} edges",
                            hint=commands.how_to_allow(sent, channel=channel, device=to[1] or "", topic=topic),
                        )
            finally:
                if names == ALL or not commands.not_fetched(sent):
                    warning.cancel()
                await asyncio.wait([warning])
        return True

    if not device:
        raise ConfigError("DEVICE is empty", hint="give a client id, * for all, or - for the edge itself")
    data = payload.encode(errors="surrogateescape")
    if payload == "-" and len(data := sys.stdin.buffer.read(PAYLOAD_BYTES_MAX + 1)) > PAYLOAD_BYTES_MAX:
        raise ConfigError(f"PAYLOAD has more than {PAYLOAD_BYTES_MAX} bytes")
    names = edges.split(",") if "," in edges else edges
    if labels:
        selected = select_sites(labels_of_sites(directory, login), labels=labels)
        if not (names := [site for site in selected if edges == ALL or site in edges.split(",")]):
            raise ConfigError("none of EDGES has these labels", hint="give '*' for all sites that have them")
    if not run_until_stopped(run(_gateway(core, channel, timeout, login), names, data)):
        raise UnreachableError("interrupted; the command may have been sent", hint="see `tidegate command list`")


@with_login
def list_commands(
    *,
    core: Core,
    edge: Annotated[str | None, typer.Option(help="List only the commands to this edge.", show_default=False)] = None,
    only_open: Annotated[bool, typer.Option("--open", help="List only the commands that are still pending.")] = False,
    count: Annotated[int, typer.Option(min=1, help="Read only this many of the latest commands.")] = 100_000,
    channel: Channel = "",
    as_json: Json = False,
    timeout: Timeout = 10.0,
    login: LoginOptions,
) -> None:
    """Print the audit trail."""
    history = run_until_stopped(_gateway(core, channel, timeout, login).history(edge, count=count))
    for command, outcomes in history or ():
        own = [outcome for outcome in outcomes if outcome.device == command.device]
        if only_open and any(outcome.final for outcome in own):
            continue
        if as_json:
            typer.echo(json.dumps(command.to_fields() | {"outcomes": [one.to_fields() for one in outcomes]}))
        else:
            typer.echo(_line(command, own))


@with_login
def cancel(  # one parameter per option
    *,
    name: Annotated[str, typer.Argument(metavar="ID", help="The command's id.", show_default=False)],
    core: Core,
    edge: Annotated[
        list[str] | None, typer.Option(metavar="NAME", help="Cancel it only at this edge; may be repeated.")
    ] = None,
    wait: Annotated[float, duration_option("How long to wait for the result; 0 does not wait.")] = 30.0,
    channel: Channel = "",
    as_json: Json = False,
    timeout: Timeout = 10.0,
    login: LoginOptions,
) -> None:
    """Cancel a command."""

    async def run(gateway: Gateway) -> bool:
        async with gateway:
            sent = await gateway.cancel(name, edge or None)
            with suppress(TimeoutError):
                async for end in sent.outcomes(wait):
                    words = end.answer.decode(errors="replace") if end.ok else f"not cancelled: {why_refused(end)}"
                    typer.echo(json.dumps(end.to_fields()) if as_json else printable(f"{end.edge} {words}"))
        commands.check_cancelled(name, sent, has_waited=wait > 0)
        if not wait:
            say(f"the cancellation is queued as command {sent.id}")
        return True

    if not run_until_stopped(run(_gateway(core, channel, timeout, login))):
        raise UnreachableError("interrupted; the command may be cancelled", hint="see `tidegate command list`")


async def _warn_of_unknown_edges(gateway: Gateway, sent: Sent, *, after_s: float) -> None:
    """Warn of each edge that has never reported. The command stays queued, because its site may be about to join."""
    await asyncio.sleep(after_s)
    unknown = await commands.unknown_edges(gateway, sent)
    for edge, similar in list(unknown.items())[: commands.HINTS_MAX]:
        say(f"warning: no edge named {edge} has reported to this cluster{printable(similar)}")
    if len(unknown) > commands.HINTS_MAX:
        say(f"warning: the same is true of {len(unknown) - commands.HINTS_MAX} more edges")
    if unknown:
        edge_option = f" --edge {next(iter(unknown))}" if len(sent.edges) > 1 else ""
        say(
            f"hint: the command waits for such an edge; cancel it with `tidegate command cancel {sent.id}{edge_option}`"
        )


def _gateway(core: str, channel: str, timeout_s: float, login: LoginOptions) -> Gateway:
    return Gateway(core, channel=channel, timeout_s=timeout_s, login=login.resolve())


async def _print_ends(gateway: Gateway, sent: Sent, wait_s: float, *, as_json: bool) -> None:
    try:
        async for end in sent.outcomes(wait_s):
            whom = printable(f"{end.edge} {end.device or '-'}")
            typer.echo(json.dumps(end.to_fields()) if as_json else f"{whom} {_in_words(end)}")
    except TimeoutError as error:
        hint = "the command stays queued until it expires; follow it with `tidegate command list --open`"
        if any(one.status is Status.ACCEPTED and one.device for one in sent.last.values()):
            hint += ". DEVICE must be an MQTT client id: for a sensor behind a hub, give the hub's id and --topic"
        raise UnreachableError(f"{error}{await commands.why_not_fetched(gateway, sent)}", hint=hint) from error


def _line(command: Command, outcomes: list[Outcome]) -> str:
    try:
        time = f"{datetime.fromtimestamp(command.time_ms / 1000, UTC):%Y-%m-%dT%H:%M:%SZ}"
    except OverflowError, ValueError, OSError:
        time = str(command.time_ms)
    who = printable(f"{command.id} {command.sender or '-'} {command.edge} {command.device or '-'}")
    payload = printable(command.payload[:_SHOWN_BYTES])
    if len(command.payload) > _SHOWN_BYTES:
        payload += "..."
    latest = [outcome for outcome in outcomes if outcome.final] or outcomes
    if latest and len(answer := latest[-1].answer) > _SHOWN_ANSWER_BYTES:
        latest = [replace(latest[-1], answer=answer[:_SHOWN_ANSWER_BYTES] + b"...")]
    return f"{time} {who} {payload} {_in_words(latest[-1]) if latest else 'queued in the core'}"


def _in_words(outcome: Outcome) -> str:
    detail = printable(outcome.answer or outcome.reason)
    doubt = " (in doubt)" if outcome.in_doubt else ""
    return f"{outcome.status}{doubt}{detail and f': {detail}'}"
