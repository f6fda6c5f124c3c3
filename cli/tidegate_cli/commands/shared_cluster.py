"""Implements the commands for a Kafka that others use too: `stream adopt`, `disown` and `plan`, and `acl plan`."""

from functools import partial
from typing import Annotated

import typer

from tidegate_admin.cluster import stream_changes
from tidegate_admin.trust.contexts.login import LoginOptions
from tidegate_cli.commands.failures import say
from tidegate_cli.commands.terminal import printable
from tidegate_cli.commands.tls_options import Core, ask_core, find_cluster, with_login
from tidegate_wire.errors import ConfigError, RefusedError
lazy from tidegate.kafka_admin.stream_safety import gateway_streams
lazy from tidegate.kafka_admin.streams import StreamReport
lazy from tidegate.kafka_admin.user_streams import DEFAULT_STREAM
lazy from tidegate_admin.cluster import least_rights, topic_plan
lazy from tidegate_admin.cluster.stream_adoption import decide
lazy from tidegate_wire.kafka.stream_owners import Ownership

ADOPT_HELP = """\b
Examples:
  # Needs your own Kafka, with that topic:
  tidegate stream adopt events

Make existing topics of your own Kafka the gateway's. Sites can then write to them, commands can change them, and the
bridges enforce a retention that was set with Tidegate. The command itself changes no topic. A topic that the gateway
has created needs no adoption, and neither does any stream of the built-in core.
"""

DISOWN_HELP = """\b
Examples:
  # Needs your own Kafka, with that topic:
  tidegate stream disown orders

Give up topics of your own Kafka. Within a minute, the bridges stop writing to them and deleting from them, and sites
keep their events for them. The command changes no topic. `tidegate stream adopt` undoes it.
"""

TOPICS_HELP = """\b
Examples:
  tidegate stream plan
  tidegate stream plan --stream events --stream furnaces --command-config admin.properties > topics.sh

Print a kafka-topics line for each topic that the gateway needs and the cluster lacks, for a cluster on which only an
administrator may create topics. If your login may create them, the lines leave out what the cluster refuses.
The command creates nothing.
"""

ACLS_HELP = """\b
Examples:
  tidegate acl plan --stream events --stream 'plant-*' > acls.sh
  tidegate acl plan bridge=gateway operator=gateway --stream events

Print the least rights that the gateway needs on your own Kafka, as kafka-acls lines for the cluster's administrator.
The components are bridge, sink, alarms, monitor, operator and demo. One user can be named for several of them.
The command changes nothing, and needs no cluster if you name the streams.
"""

Names = Annotated[list[str], typer.Argument(metavar="NAME...", help="The topics' names.", show_default=False)]
CommandConfig = Annotated[
    str | None, typer.Option(metavar="FILE", help="The administrator's properties file, to name in each line.")
]


def _cluster_options(core: str | None, command_config: str | None) -> list[str]:
    return [
        "--bootstrap-server",
        core or "HOST:PORT",
        *(["--command-config", command_config] if command_config else []),
    ]


def _decide(names: list[str], core: str, login: LoginOptions, *, adopts: bool) -> list[StreamReport] | None:
    for name in names:
        stream_changes.check_name(name)
    decision = Ownership.ADOPTED if adopts else Ownership.DISOWNED
    return ask_core(core, login, partial(decide, names=names, decision=decision))


@with_login
def adopt(names: Names, *, core: Core, login: LoginOptions) -> None:
    """Adopt topics."""
    if (reports := _decide(names, core, login, adopts=True)) is None:
        say("nothing was changed: every stream of the built-in core is the gateway's")
    for report in reports or ():
        retention = stream_changes.retention_text({name: one.value for name, one in report.settings.items()})
        say(f"stream {report.name} is adopted, with retention {retention}; sites can write to it within a minute")
        if any(problem.fix for problem in report.problems):
            say(f"warning: its settings weaken a promise; `tidegate stream fix {report.name} --dry-run` shows how")


@with_login
def disown(names: Names, *, core: Core, login: LoginOptions) -> None:
    """Give up topics."""
    if (reports := _decide(names, core, login, adopts=False)) is None:
        hint = "limit what sites may write with the bridge's setting `streams`"
        raise RefusedError("every stream of the built-in core is the gateway's", hint=hint)
    for report in reports:
        say(f"topic {report.name} is no longer the gateway's")
        is_by_event_time = any(problem.setting == stream_changes.RETENTION_MS for problem in report.problems)
        if report.settings and not is_by_event_time:
            say("warning: Kafka deletes nothing from it by time; its owner may want to set retention.ms")


@with_login
def plan_topics(
    *,
    core: Core,
    stream: Annotated[
        list[str] | None, typer.Option(metavar="NAME", help="A stream of events; may be repeated.  [default: events]")
    ] = None,
    channel: Annotated[
        list[str] | None, typer.Option(metavar="NAME", help="One of the bridge's command_channels; may be repeated.")
    ] = None,
    partitions: Annotated[
        int, typer.Option(min=1, max=100_000, help="The partitions of each stream of events.")
    ] = stream_changes.PARTITIONS,
    command_config: CommandConfig = None,
    login: LoginOptions,
) -> None:
    """Print the missing topics."""
    for name in (*(stream or ()), *(channel or ())):
        stream_changes.check_name(name)
        if stream_changes.is_internal(name):
            raise ConfigError(f"{name} is internal", hint="leave it out; the internal streams are always included")
    needed = topic_plan.needed_topics(stream or (), channel or (), partitions)
    planned = ask_core(core, login, partial(topic_plan.plan_topics, needed=needed))
    for line in topic_plan.kafka_topics_lines(planned, _cluster_options(core, command_config)):
        typer.echo(line)
    for topic in (topic for topic in planned if topic.refusal):
        say(printable(f"warning: the cluster would not let this login create {topic.name}: {topic.refusal}"))
    missing = sum(topic.partitions for topic in planned)
    say(f"{len(planned)} of {len(needed)} topics are missing, with {missing} partitions; nothing was created")


@with_login
def plan_acls(
    logins: Annotated[
        list[str] | None,
        typer.Argument(metavar="[COMPONENT[=USER]]...", help="By default all components, each as tidegate-COMPONENT."),
    ] = None,
    *,
    core: Core = "",
    stream: Annotated[
        list[str] | None,
        typer.Option(
            metavar="NAME",
            help="A stream of events, or a prefix with *; may be repeated.  [default: the gateway's, or events]",
        ),
    ] = None,
    group: Annotated[
        list[str] | None,
        typer.Option(metavar="NAME", help="A consumer group of your own sinks or programs, or a prefix."),
    ] = None,
    no_create: Annotated[
        bool, typer.Option("--no-create", help="Leave out Create, because an administrator creates the topics.")
    ] = False,
    command_config: CommandConfig = None,
    login: LoginOptions,
) -> None:
    """Print the least rights."""
    chosen = least_rights.parse_logins(logins or ())
    address, login = find_cluster(core or None, login)
    if not stream and address is not None:
        topics = ask_core(address, login, gateway_streams)
        stream = [topic.name for topic in topics if not stream_changes.is_internal(topic.name)]
    tenant = least_rights.Tenant(stream or [DEFAULT_STREAM], group or (), may_create=not no_create)
    tenant.check()
    for line in least_rights.kafka_acls_lines(chosen, tenant, _cluster_options(address, command_config)):
        typer.echo(line)
    say(f"these rights cover the streams {', '.join(tenant.streams)}; name others with --stream")
