"""Implements `tidegate group`, which shows the lag of consumer groups, resets their offsets, and deletes them."""

import dataclasses
import json
from datetime import UTC, datetime
from functools import partial
from typing import Annotated, Any

import typer

from tidegate_admin.cluster import stream_changes
from tidegate_admin.extras import extra_required
from tidegate_admin.trust.contexts.login import LoginOptions
from tidegate_admin.units import number_of
from tidegate_cli.commands.cluster import ANSWER_S
from tidegate_cli.commands.confirmation import Yes, cluster_name, confirm
from tidegate_cli.commands.failures import say
from tidegate_cli.commands.framework import command_group
from tidegate_cli.commands.kept_changes import Keeping
from tidegate_cli.commands.terminal import number, printable, table
from tidegate_cli.commands.tls_options import Core, ask_core, with_login
lazy from tidegate.kafka_admin import KafkaAdmin
lazy from tidegate.kafka_admin.groups import GroupReport, describe_all_groups, find_group
lazy from tidegate_admin.cluster import groups

HELP = """\b
Examples:
  tidegate group list
  # Needs the consumer group dashboards, with its consumers stopped:
  tidegate group describe dashboards
  tidegate group reset dashboards --to start

Manage consumer groups. A group's lag is the number of events that it has yet to read. These commands work on the
built-in core and on Apache Kafka.
"""

LIST_HELP = """\b
Examples:
  tidegate group list

List the consumer groups with their state, their number of members and their lag.
"""

DESCRIBE_HELP = """\b
Examples:
  # Needs the consumer group dashboards, with its consumers stopped:
  tidegate group describe dashboards

Show a group's members, and its committed offset and lag in each partition.
"""

RESET_HELP = """\b
Examples:
  tidegate group reset dashboards --stream events --to start
  # Needs the consumer group dashboards, with its consumers stopped:
  tidegate group reset dashboards --to start
  tidegate group reset dashboards --to 2026-05-01T06:00 --plan
  tidegate group reset dashboards --to 2h
  # Needs an event at the offset 4200 of that partition:
  tidegate group reset dashboards --stream events --partition 1 --to 4200

Choose where a group continues to read. Stop its consumers first. The command shows the change and asks before making
it. With --stream, the group need not exist yet.

\b
--to is one of:
  start, end         the oldest stored event, or the next new one
  4200               an offset: the next event to read
  2026-05-01T06:00   a time in ISO 8601, which is UTC if it names no zone
  2h, 30d            so long ago
"""

DELETE_HELP = """\b
Examples:
  # Needs the consumer group dashboards, with its consumers stopped:
  tidegate group delete dashboards

Delete groups with their committed offsets. Stop their consumers first. No event is deleted.
"""

Name = Annotated[str, typer.Argument(help="The group's name.", show_default=False)]
Json = Annotated[bool, typer.Option("--json", help="Print one JSON object.")]


def make_app() -> typer.Typer:
    """Build the `tidegate group` command group."""
    app = command_group(HELP)
    app.command("list", help=LIST_HELP, short_help="List the groups with their lag.")(_list)
    app.command("describe", help=DESCRIBE_HELP, short_help="Show a group's members and offsets.")(_describe)
    app.command("reset", help=RESET_HELP, short_help="Move a group to a time, an offset, the start or the end.")(_reset)
    app.command("delete", help=DELETE_HELP, short_help="Delete groups with their offsets.")(_delete)
    return app


@with_login
def _list(*, core: Core, as_json: Json = False, login: LoginOptions) -> None:
    found = ask_core(core, login, describe_all_groups, ANSWER_S)
    if as_json:
        typer.echo(json.dumps({"groups": [*map(_summary, found)]}))
    elif found:
        typer.echo(_table(found))
    else:
        say("there are no groups that you may see; a group is created when its first consumer starts")


@with_login
def _describe(name: Name, *, core: Core, as_json: Json = False, login: LoginOptions) -> None:
    groups.check_names(name)
    group = ask_core(core, login, partial(find_group, name=name), ANSWER_S)
    typer.echo(json.dumps(_details(group)) if as_json else _description(group))
    if expired := sum(one.expired for one in group.positions):
        say(f"warning: {number_of(expired, 'events')} expired before the group read them")


@Keeping(noted_options=("--to", "--stream", "--partition", "--core", "--context"))
@with_login
def _reset(
    name: Name,
    *,
    core: Core,
    to: Annotated[str, typer.Option(metavar="start|end|OFFSET|TIME", help="Where the group continues.")],
    streams: Annotated[
        list[str] | None,
        typer.Option("--stream", help="The stream; may be repeated. By default, all that the group has read."),
    ] = None,
    partitions: Annotated[
        list[int] | None, typer.Option("--partition", min=0, help="Only this partition; may be repeated.")
    ] = None,
    plan: Annotated[bool, typer.Option("--plan", "--dry-run", help="Show the change without making it.")] = False,
    yes: Yes = False,
    as_json: Json = False,
    login: LoginOptions,
) -> None:
    async def prepare(admin: KafkaAdmin) -> list[groups.Move]:
        group = await groups.find_resettable(admin, name, may_be_new=bool(streams), only_plan=plan)
        if not group.exists:
            say(f"note: the group {printable(name)} does not exist yet, so this creates it")
        chosen = await groups.partitions_of(admin, group, streams or (), partitions or ())
        return await groups.plan(admin, group, chosen, target, core=core, login=login.resolve())

    groups.check_names(name)
    for stream in streams or ():
        stream_changes.check_name(stream)
    target = groups.parse_target(to, datetime.now(UTC))
    with extra_required("group reset --to TIME", "sdk"):
        moves = ask_core(core, login, prepare)
    header = ("stream", "partition", "from", "to", "lag after")
    rows = [(*one[:2], _offset(one.old_offset), one.new_offset, number(one.lag)) for one in moves]
    if not as_json:
        typer.echo(table(header, rows, right=header[1:]))
    if groups.keeps_own_offsets(name):
        say("warning: this kind of sink keeps its offsets with its data, so a reset does not move it")
    if not plan:
        again, skipped = sum(one.read_again for one in moves), sum(one.skipped for one in moves)
        facts = [f"The group will read {number_of(again, 'events')} again, and skip {number(skipped)}."]
        confirm(facts, f"Reset group {name} on {cluster_name(core, login)}?", yes=yes)
        ask_core(core, login, partial(groups.reset, name=name, moves=moves))
    say("nothing was changed" if plan else f"group {printable(name)} is reset")
    if as_json:
        listed = [{key: getattr(one, key) for key in (*one._fields[:4], "lag")} for one in moves]
        typer.echo(json.dumps({"name": name, "changed": not plan, "partitions": listed}))


@Keeping(noted_options=("--core", "--context"))
@with_login
def _delete(
    names: Annotated[list[str], typer.Argument(metavar="NAME...", help="The groups' names.", show_default=False)],
    *,
    core: Core,
    yes: Yes = False,
    as_json: Json = False,
    login: LoginOptions,
) -> None:
    groups.check_names(*names)
    found = ask_core(core, login, partial(groups.find_deletable, names=names))
    facts = [ask_core(core, login, partial(groups.describe_deletion, group=one)) for one in found]
    confirm(facts, f"Delete {', '.join(one.name for one in found)} on {cluster_name(core, login)}?", yes=yes)
    for group in found:
        ask_core(core, login, partial(groups.delete, name=group.name))
        say(f"group {printable(group.name)} is deleted")
    if as_json:
        typer.echo(json.dumps({"deleted": [one.name for one in found]}))


def _summary(group: GroupReport) -> dict[str, Any]:
    return {
        "name": group.name,
        "state": group.state,
        "member_count": len(group.members),
        "lag": group.lag,
        "streams": group.streams,
    }


def _details(group: GroupReport) -> dict[str, Any]:
    return _summary(group) | {
        "coordinator": group.coordinator,
        "protocol": group.protocol,
        "members": [{"name": one.name, "client_id": one.client_id, "host": one.host} for one in group.members],
        "partitions": [
            dataclasses.asdict(one) | {"jumps": [jump._asdict() for jump in one.jumps], "lag": one.lag}
            for one in group.positions
        ],
    }


def _offset(offset: int | None) -> str:
    return "-" if offset is None else str(offset)


def _table(groups: list[GroupReport]) -> str:
    rows = [(one.name, one.state, len(one.members), number(one.lag), ", ".join(one.streams)) for one in groups]
    return table(("group", "state", "members", "lag", "streams"), rows, right={"members", "lag"})


def _description(group: GroupReport) -> str:
    parts = [_table([group])]
    if group.positions:
        header = ("stream", "partition", "committed", "end", "lag", "member")
        rows = [
            (
                *(one.stream, one.partition, _offset(one.committed_offset), _offset(one.end_offset)),
                *(number(one.lag), one.member or "-"),
            )
            for one in group.positions
        ]
        parts.append(table(header, rows, right=header[1:5]))
    if group.members:
        members = [(one.name, one.client_id, one.host, len(one.partitions)) for one in group.members]
        parts.append(f"group.protocol={group.protocol}")
        parts.append(table(("member", "client", "host", "partitions"), members, right={"partitions"}))
    return "\n\n".join(parts)
