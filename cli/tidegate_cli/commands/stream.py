"""Implements `tidegate stream`, which lists, describes, creates, changes, fixes, moves and deletes streams."""

import dataclasses
import json
from functools import partial
from typing import Annotated, Any

import typer

from tidegate_admin.cluster import stream_changes
from tidegate_admin.recovery.starting_offsets import describe_jumps
from tidegate_admin.trust.contexts.login import LoginOptions
from tidegate_admin.units import number_of, size
from tidegate_cli.commands import shared_cluster
from tidegate_cli.commands.cluster import ANSWER_S
from tidegate_cli.commands.confirmation import Yes, cluster_name, confirm
from tidegate_cli.commands.failures import say
from tidegate_cli.commands.framework import command_group
from tidegate_cli.commands.terminal import number, printable, table
from tidegate_cli.commands.tls_options import Core, ask_core, with_login
from tidegate_wire.errors import ConfigError, RefusedError
lazy from tidegate.kafka_admin import KafkaAdmin
lazy from tidegate.kafka_admin.streams import StreamReport, delete_stream
lazy from tidegate_admin.cluster import streams
lazy from tidegate_admin.cluster.stream_fix import FixReport, fix_streams
lazy from tidegate_admin.cluster.unread_events import describe_unread
lazy from tidegate_runtime.kafka_client.topic_settings import NO_TOPIC_IDS, TOPIC_IDS_REMEDY

HELP = """\b
Examples:
  tidegate stream list
  tidegate stream create ovens --partitions 8 --retention 30d
  tidegate stream alter events --retention 90d

Manage streams. A stream is a Kafka topic, and these commands work on the built-in core and on Apache Kafka.
"""

LIST_HELP = """\b
Examples:
  tidegate stream list
  tidegate stream list --all --json

List the streams with their number of events, size and retention. The size is that of one replica.
"""

DESCRIBE_HELP = """\b
Examples:
  tidegate stream describe events

Show a stream's partitions, the settings that differ from the cluster's defaults, and the lag of the groups that read
it. After a restore, it shows where readers of offset ranges continue. With --json, all settings are included.
"""

CREATE_HELP = """\b
Examples:
  tidegate stream create furnaces
  tidegate stream create kilns --partitions 8 --retention 30d --retention-size 10GiB

Create a stream. A bridge creates a missing stream by itself, so you need this only to choose its settings first.
"""

ALTER_HELP = """\b
Examples:
  tidegate stream alter events --retention 90d
  tidegate stream alter events --partitions 8
  tidegate stream alter events --set segment.ms=1h --unset retention.bytes

Change a stream's settings, or add partitions. The command asks first if the change may delete events or can't be
undone. Before it lowers a retention, it says how many unread events of each sink and group that deletes.
"""

FIX_HELP = """\b
Examples:
  tidegate stream fix --dry-run
  tidegate stream fix
  # Needs the stream furnaces:
  tidegate stream fix furnaces

Give streams on Apache Kafka the settings that Tidegate's promises need: retention that counts from arrival, three
replicas, and a disk sync before each acknowledgement. The command deletes no event, and is safe to repeat. It also
lists what it can't change, and how to do that.

It changes only Tidegate's internal streams, and the topics that the gateway has created or that you have adopted.
Streams of the built-in core need no change.
"""

MOVE_HELP = """\b
Examples:
  # Needs a core with the nodes 1, 2 and 3:
  tidegate stream move events 0=3,2,1 1=2,1,3
  # Needs a move that has not finished:
  tidegate stream move events --cancel

Move partitions to the nodes that you choose, and wait until they are there. The first node becomes the preferred
leader. If you interrupt the command, the moves continue.
"""

DELETE_HELP = """\b
Examples:
  # Needs the stream furnaces:
  tidegate stream delete furnaces
  # Needs the streams furnaces and kilns:
  tidegate stream delete furnaces kilns --yes

Delete streams with all their events, the copies of their latest values, and the offsets that groups have committed in
them. If a site still writes to a deleted stream, a bridge creates it again with the same partitions and settings. Sites
report the deleted events as lost, and resend them only at `tidegate site resend`.
"""

Name = Annotated[str, typer.Argument(help="The stream's name.", show_default=False)]
Json = Annotated[bool, typer.Option("--json", help="Print one JSON object.")]
Force = Annotated[bool, typer.Option("--force", help="Allow this for one of Tidegate's own streams.")]
Retention = Annotated[
    str | None, typer.Option(metavar="DURATION", help="How long events are kept, such as 12h, 30d or forever.")
]
RetentionSize = Annotated[
    str | None, typer.Option(metavar="SIZE", help="How much each partition keeps, such as 10GiB or unlimited.")
]
Settings = Annotated[
    list[str] | None, typer.Option("--set", metavar="NAME=VALUE", help="A Kafka topic setting; may be repeated.")
]


def make_app() -> typer.Typer:
    """Build the `tidegate stream` command group."""
    app = command_group(HELP)
    app.command("list", help=LIST_HELP, short_help="List the streams with their size and retention.")(_list)
    app.command("describe", help=DESCRIBE_HELP, short_help="Show a stream's partitions and settings.")(_describe)
    app.command("create", help=CREATE_HELP, short_help="Create a stream.")(_create)
    app.command("alter", help=ALTER_HELP, short_help="Change a stream's retention or partitions.")(_alter)
    app.command("fix", help=FIX_HELP, short_help="Make the settings of streams safe on Apache Kafka.")(_fix)
    app.command("move", help=MOVE_HELP, short_help="Move partitions to other nodes.")(_move)
    app.command("delete", help=DELETE_HELP, short_help="Delete streams with their events.")(_delete)
    for name, help_text, summary, command in (
        ("adopt", shared_cluster.ADOPT_HELP, "Make topics of your own Kafka the gateway's.", shared_cluster.adopt),
        ("disown", shared_cluster.DISOWN_HELP, "Give up topics of your own Kafka.", shared_cluster.disown),
        (
            "plan",
            shared_cluster.TOPICS_HELP,
            "Print the topics to create on your own Kafka.",
            shared_cluster.plan_topics,
        ),
    ):
        app.command(name, help=help_text, short_help=summary)(command)
    return app


def _check_names(*names: str) -> None:
    for name in names:
        stream_changes.check_name(name)


def _warn_of(differences: list[str]) -> None:
    for difference in differences:
        say(f"warning: {printable(difference)}")


@with_login
def _list(
    *,
    core: Core,
    everything: Annotated[bool, typer.Option("--all", help="Include Tidegate's own streams.")] = False,
    as_json: Json = False,
    login: LoginOptions,
) -> None:
    found = ask_core(core, login, partial(streams.list_streams, with_internal=everything), ANSWER_S)
    if as_json:
        typer.echo(json.dumps({"streams": [_summary(one) for one in found]}))
    elif found:
        typer.echo(_table(found))
    else:
        say("there are no streams that you may see; a stream is created with its first event")


@with_login
def _describe(name: Name, *, core: Core, as_json: Json = False, login: LoginOptions) -> None:
    async def read(admin: KafkaAdmin) -> tuple[StreamReport, dict[str, str], dict[str, int | None]]:
        report = await streams.with_all_jumps(admin, await streams.describe(admin, name))
        notes = await streams.read_settings_without_effect(admin, name)
        try:
            return report, notes, await streams.read_lags(admin, name)
        except RefusedError as error:
            say(f"warning: no groups are shown: {printable(str(error))}")
            return report, notes, {}

    _check_names(name)
    report, notes, lags = ask_core(core, login, read, ANSWER_S)
    if as_json:
        groups = [{"name": key, "lag": lags[key]} for key in lags]
        typer.echo(json.dumps(_details(report) | {"groups": groups, "settings_without_effect": sorted(notes)}))
        return
    parts = [_table([report]), _partition_table(report)]
    if own := [(key, setting.value) for key, setting in report.settings.items() if not setting.is_default]:
        rows = [(key, f"{value} ({notes[key]})" if key in notes else value) for key, value in own]
        parts.append(table(("setting", "value"), rows))
    if lags:
        parts.append(table(("group", "lag"), [(key, number(lag)) for key, lag in lags.items()], right={"lag"}))
    if lines := describe_jumps(report):
        parts.append("\n".join(lines))
    typer.echo("\n\n".join(parts))
    _warn(report)


@with_login
def _create(
    name: Name,
    *,
    core: Core,
    partitions: Annotated[
        int | None,
        typer.Option(min=1, max=100_000, help=f"The number of partitions.  [default: {stream_changes.PARTITIONS}]"),
    ] = None,
    replicas: Annotated[
        int | None, typer.Option(min=1, max=1_000, help="The number of replicas; by default, the cluster chooses.")
    ] = None,
    retention: Retention = None,
    retention_size: RetentionSize = None,
    assignments: Settings = None,
    if_not_exists: Annotated[bool, typer.Option("--if-not-exists", help="Leave an existing stream as it is.")] = False,
    as_json: Json = False,
    login: LoginOptions,
) -> None:
    async def create(admin: KafkaAdmin) -> StreamReport:
        differences = await streams.create(admin, name, partitions=partitions, replicas=replicas, settings=settings)
        if differences is not None:
            _warn_of(differences)
            say(f"stream {name} is created")
        elif if_not_exists:
            say(f"stream {name} already exists, and was not changed")
        else:
            raise RefusedError(f"stream {name} already exists", hint=f"change it with `tidegate stream alter {name}`")
        return await streams.describe(admin, name)

    _check_names(name)
    settings = stream_changes.settings_from(retention, retention_size, assignments or ())
    _show(ask_core(core, login, create), as_json=as_json)


@with_login
def _alter(
    name: Name,
    *,
    core: Core,
    partitions: Annotated[
        int | None, typer.Option(min=1, max=100_000, help="Raise the number of partitions to this.")
    ] = None,
    retention: Retention = None,
    retention_size: RetentionSize = None,
    assignments: Settings = None,
    unset: Annotated[
        list[str] | None, typer.Option(metavar="NAME", help="Restore a setting's default; may be repeated.")
    ] = None,
    yes: Yes = False,
    force: Force = False,
    as_json: Json = False,
    login: LoginOptions,
) -> None:
    async def alter(admin: KafkaAdmin) -> StreamReport:
        _warn_of(await alteration.apply(admin))
        return await streams.describe(admin, name)

    _check_names(name)
    changes = stream_changes.settings_from(retention, retention_size, assignments or (), unset or ())
    if not changes and partitions is None:
        raise ConfigError("nothing is to be changed", hint="give --retention, --partitions, --set or --unset")
    stream_changes.check_not_internal(name, force=force)
    alteration = ask_core(core, login, lambda admin: streams.plan_alteration(admin, name, partitions, changes))
    if alteration.risks:
        unread = partial(describe_unread, name=name, changes=changes, core=core, login=login.resolve())
        confirm(
            [*alteration.risks, *ask_core(core, login, unread)],
            f"Change stream {name} on {cluster_name(core, login)}?",
            yes=yes,
        )
    after = ask_core(core, login, alter)
    say(f"stream {name} is changed")
    _show(after, as_json=as_json)


@with_login
def _fix(
    names: Annotated[
        list[str] | None, typer.Argument(metavar="[NAME]...", help="The streams; by default, all of the gateway's.")
    ] = None,
    *,
    core: Core,
    dry_run: Annotated[bool, typer.Option("--dry-run", help="Show the changes without making them.")] = False,
    as_json: Json = False,
    login: LoginOptions,
) -> None:
    def progress(line: str) -> None:
        if line not in shown:
            shown.add(line)
            say(f"adding replicas: {line}")

    _check_names(*(names or ()))
    shown: set[str] = set()
    report = ask_core(
        core, login, partial(fix_streams, names=names or (), core=core, dry_run=dry_run, progress=progress)
    )
    if as_json:
        typer.echo(json.dumps((report or FixReport([], [], [])).to_fields() | {"dry_run": dry_run}))
    elif report is None:
        say("nothing was changed: streams of the built-in core always have safe settings")
    else:
        if report.changes:
            typer.echo(table(("stream", "setting", "new value"), map(dataclasses.astuple, report.changes)))
        done = f"{number_of(len(report.changes), 'settings')} {'to change' if dry_run else 'changed'}"
        say(f"{number_of(len(report.checked), 'streams')} checked, {done}")
        for one in report.left:
            where = f"{', '.join(one.streams)}: " if one.streams else ""
            say(printable(f"warning: not fixed: {where}{one.problem}"))
            say(printable(f"  remedy: {one.remedy}"))


@with_login
def _move(
    name: Name,
    moves: Annotated[
        list[str] | None, typer.Argument(metavar="[PARTITION=NODE,NODE...]...", help="Where each partition goes.")
    ] = None,
    *,
    core: Core,
    cancel: Annotated[bool, typer.Option("--cancel", help="Cancel the stream's unfinished moves.")] = False,
    yes: Yes = False,
    as_json: Json = False,
    login: LoginOptions,
) -> None:
    async def move(admin: KafkaAdmin) -> StreamReport:
        shown = ""
        async for line in streams.move(admin, name, targets):
            if line != shown:
                say(shown := line)
        return await streams.describe(admin, name)

    _check_names(name)
    if cancel == bool(moves):
        raise ConfigError("give either moves, such as 0=4,2,3, or --cancel")
    targets = dict(map(stream_changes.parse_move, moves or ()))
    if risks := ask_core(core, login, partial(streams.risks_of_move, name=name, targets=targets)):
        confirm(risks, f"Move partitions of {name} on {cluster_name(core, login)}?", yes=yes)
    after = ask_core(core, login, move)
    typer.echo(json.dumps(_details(after)) if as_json else _partition_table(after))


@with_login
def _delete(
    names: Annotated[list[str], typer.Argument(metavar="NAME...", help="The streams' names.", show_default=False)],
    *,
    core: Core,
    yes: Yes = False,
    force: Force = False,
    as_json: Json = False,
    login: LoginOptions,
) -> None:
    _check_names(*names)
    for name in names:
        stream_changes.check_not_internal(name, force=force)
    found = ask_core(core, login, partial(streams.plan_deletion, names=names))
    facts = ask_core(core, login, partial(streams.consequences_of_deletion, reports=found))
    confirm(facts, f"Delete {', '.join(one.name for one in found)} on {cluster_name(core, login)}?", yes=yes)
    for one in found:
        ask_core(core, login, partial(delete_stream, name=one.name))
        say(f"stream {one.name} is deleted")
    if as_json:
        typer.echo(json.dumps({"deleted": [one.name for one in found]}))


def _values(report: StreamReport) -> dict[str, str]:
    return {name: setting.value for name, setting in report.settings.items()}


def _summary(report: StreamReport) -> dict[str, Any]:
    values = _values(report)
    return {
        "name": report.name,
        "partition_count": len(report.partitions),
        "replicas": report.replicas,
        "events": report.events,
        "size_bytes": report.size_bytes,
        "retention_ms": stream_changes.integer(values.get(stream_changes.RETENTION_MS)),
        "waits_for_sinks": report.waits_for_sinks,
        "retention_bytes": stream_changes.integer(values.get(stream_changes.RETENTION_BYTES)),
        "cleanup_policy": values.get(stream_changes.CLEANUP_POLICY),
    }


def _details(report: StreamReport) -> dict[str, Any]:
    return _summary(report) | {
        "partitions": [
            dataclasses.asdict(one) | {"jumps": [jump._asdict() for jump in one.jumps]} for one in report.partitions
        ],
        "settings": _values(report),
        "problems": [{"setting": one.setting, "problem": one.text} for one in report.problems],
    }


def _show(report: StreamReport, *, as_json: bool) -> None:
    typer.echo(json.dumps(_details(report)) if as_json else _table([report]))
    _warn(report)


def _warn(report: StreamReport) -> None:
    for problem in report.problems:
        if problem == NO_TOPIC_IDS:
            say(f"warning: {problem.text}; {TOPIC_IDS_REMEDY}")
        elif problem.fix:
            say(printable(f"warning: {problem.text}; run `tidegate stream fix {report.name}`"))
        elif problem.setting == stream_changes.RETENTION_MS:
            say(printable(f"warning: {problem.text}; run `tidegate stream alter {report.name} --retention DURATION`"))


def _size(size_bytes: int | None) -> str:
    return "-" if size_bytes is None else size(size_bytes)


def _table(reports: list[StreamReport]) -> str:
    header = ("stream", "partitions", "replicas", "events", "size", "retention")
    rows = [
        (
            *(one.name, len(one.partitions), one.replicas, number(one.events)),
            *(
                _size(one.size_bytes),
                stream_changes.retention_text(_values(one)) + (", waits for sinks" if one.waits_for_sinks else ""),
            ),
        )
        for one in reports
    ]
    return table(header, rows, right=header[1:5])


def _partition_table(report: StreamReport) -> str:
    header = ("partition", "leader", "replicas", "in sync", "start", "end", "size")
    rows = [
        (
            *(one.partition, "none" if one.leader is None else one.leader),
            *(",".join(map(str, nodes)) for nodes in (one.replicas, one.in_sync)),
            *("-" if offset is None else offset for offset in (one.start_offset, one.end_offset)),
            _size(one.size_bytes),
        )
        for one in report.partitions
    ]
    return table(header, rows, right={*header[:2], *header[4:]})
