"""Implements `tidegate verify`, which compares the ledgers of simulated devices with the events in the core."""

from pathlib import Path
from typing import Annotated, Final

import typer

from tidegate_admin.trust.contexts.login import LoginOptions
from tidegate_cli.commands.durations import (
    duration_option,
)
from tidegate_cli.commands.failures import say
from tidegate_cli.commands.terminal import printable, progress_shown
from tidegate_cli.commands.tls_options import with_login
from tidegate_runtime.signals import run_until_stopped
from tidegate_wire.errors import ConfigError, IntegrityError
lazy from tidegate_devtools.verify import reading
lazy from tidegate_devtools.verify.verification import Verdict, Verification

HELP = """\b
Examples:
  # Needs the ledger of a run of `tidegate sim --ledger ledger.jsonl`:
  tidegate verify --ledger ledger.jsonl
  # Needs the ledgers of two runs of `tidegate sim --ledger`:
  tidegate verify --ledger north.jsonl --ledger south.jsonl --stream events --json

Compare the events that were acknowledged to simulated devices (recorded by `tidegate sim --ledger`) with the events in
the core. The command reads each partition from its beginning to its current end, and counts:

\b
lost          acknowledged to the device, and neither read nor filtered by its edge
duplicated    read more than once
out of order  read after a higher sequence of the same device, in the same partition

The exit code is 0 if all three counts are 0, and 5 otherwise.
Edges report filtered events and losses as counts, so use streams that only the ledgers' devices publish to. If a device
name occurs at several sites, give --edge for each --ledger.
"""

DEFAULT_STREAM: Final = "events"


@with_login
def verify(
    *,
    core: Annotated[str, typer.Option(help="Addresses of the core, HOST:PORT[,HOST:PORT...].", metavar="HOST:PORT")],
    ledger: Annotated[list[Path], typer.Option(help="A ledger file; may be repeated.", show_default=False)],
    stream: Annotated[
        list[str] | None,
        typer.Option(help=f"A stream to read; may be repeated.  [default: {DEFAULT_STREAM}]", show_default=False),
    ] = None,
    edge: Annotated[
        list[str] | None,
        typer.Option(help="The edge of each --ledger, in the same order, or one for all.", show_default=False),
    ] = None,
    allow_recorded_losses: Annotated[
        bool, typer.Option("--allow-recorded-losses", help="Accept lost events that loss records account for.")
    ] = False,
    as_json: Annotated[bool, typer.Option("--json", help="Print the result as one JSON object.")] = False,
    timeout: Annotated[float, duration_option("How long to try to reach the core.", s_min=1)] = 10.0,
    login: LoginOptions,
) -> None:
    """Compare what was acknowledged to devices with what the core has."""
    resolved = login.resolve()
    verification = Verification()
    with progress_shown("entries") as show:
        for path, its_edge in zip(ledger, _edge_of_each(ledger, edge or [""]), strict=True):
            reading.add_ledger(path, its_edge, verification, show)
    streams = tuple(dict.fromkeys(stream or [DEFAULT_STREAM]))
    with progress_shown("events") as show:
        finished = run_until_stopped(
            reading.add_streams(streams, core, timeout, verification, show, login=resolved, note=_note)
        )
    if not finished:
        raise KeyboardInterrupt
    verdict = verification.verdict()
    typer.echo(verdict.to_json() if as_json else _report(verdict))
    if verdict.filtered and verdict.lost > verdict.in_loss_records:
        say("note: an edge's count of filtered events can be an hour old; open `tidegate tui` to refresh it")
    if verdict.guessed_devices:
        say(f"note: the edge of {verdict.guessed_devices:,} devices is a guess, as sites share names; use --edge")
    if not (verdict.is_accounted_for if allow_recorded_losses else verdict.holds):
        raise IntegrityError(
            f"{verdict.lost} lost, {verdict.duplicated} duplicated, {verdict.out_of_order} out of order"
        )


def _note(text: str) -> None:
    say(f"note: {printable(text)}")


def _edge_of_each(ledgers: list[Path], edges: list[str]) -> list[str]:
    if len(edges) not in (1, len(ledgers)):
        raise ConfigError(
            f"--edge is given {len(edges)} times and --ledger {len(ledgers)} times",
            hint="give one --edge for each --ledger, or one for all",
        )
    return edges * (len(ledgers) // len(edges))


def _report(verdict: Verdict) -> str:
    rows = [
        ("published", verdict.published, "sent by the devices"),
        ("acknowledged", verdict.acknowledged, "answered with PUBACK or PUBREC"),
        ("read", verdict.read, "of those published, by a fresh consumer"),
        ("lost", verdict.lost, "acknowledged, and not read" + (" or filtered" if verdict.filtered else "")),
        ("duplicated", verdict.duplicated, "read more than once"),
        ("out of order", verdict.out_of_order, "read after a higher sequence of the same device"),
    ]
    if verdict.in_loss_records:
        rows.insert(4, ("recorded", verdict.in_loss_records, "of those lost, covered by loss records"))
    if verdict.filtered:
        rows.insert(3, ("filtered", verdict.filtered, "left out by report by exception, as counted by the edges"))
    if verdict.not_in_ledger:
        rows.append(("not in ledger", verdict.not_in_ledger, "read, but published by others"))
    lines = [f"{name:<13} {count:>12,}  {meaning}" for name, count, meaning in rows]
    lines += [f"lost: {printable(lost.device)} #{lost.sequence}" for lost in verdict.lost_examples]
    lines += [
        f"duplicated: {printable(event.device)} #{event.sequence} again at {event.stream}[{event.partition}] offset"
        f" {event.offset}"
        for event in verdict.duplicated_examples
    ]
    lines += [
        f"out of order: {printable(event.device)} #{event.sequence} at {event.stream}[{event.partition}] offset"
        f" {event.offset}, after #{event.after_sequence} at offset {event.after_offset}"
        for event in verdict.out_of_order_examples
    ]
    lines += [f"damage: {printable(str(damage))} (`tidegate manual operate/disk-damage`)" for damage in verdict.damage]
    if verdict.is_accounted_for:
        others = ", or was filtered" if verdict.filtered else ""
        if verdict.lost:
            others += ", or is in a loss record"
        lines.append(f"Every acknowledged event was read exactly once, in order{others}.")
    return "\n".join(lines)
