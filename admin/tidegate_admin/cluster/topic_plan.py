"""Lists the topics that a gateway needs on a shared cluster, and asks the cluster about them without creating any."""

import shlex
from collections.abc import Iterator, Mapping, Sequence
from dataclasses import dataclass
from functools import reduce
from operator import or_
from typing import Final

from tidegate.kafka_admin import KafkaAdmin, streams
from tidegate.kafka_admin.user_streams import DEFAULT_STREAM
from tidegate_admin.cluster.stream_changes import PARTITIONS
from tidegate_runtime.kafka_client import topic_settings
from tidegate_runtime.kafka_client.stream_creation import (
    Answer,
    create_topic_request,
    create_with_safeguards,
    read_created,
)
from tidegate_runtime.kafka_client.topic_settings import REPLICATION, Problem, StreamOptions
from tidegate_wire.internal_streams import INTERNAL_STREAMS, OWN_PREFIXES
from tidegate_wire.kafka.messages import ErrorCode
from tidegate_wire.kafka.stream_owners import adopt_command
from tidegate_wire.uplink.commands import commands_stream
from tidegate_wire.uplink.latest import STREAM_LENGTH_MAX, latest_stream

_NOT_ALLOWED: Final = (ErrorCode.topic_authorization_failed, ErrorCode.cluster_authorization_failed)


@dataclass(frozen=True, slots=True, kw_only=True)
class PlannedTopic:
    """A topic that is missing, and what the cluster says about it."""

    name: str
    partitions: int
    options: StreamOptions
    """What the cluster accepts. If that is not known, all that the gateway would ask for."""
    is_checked: bool = True
    """False if this login may not create the topic, so that the cluster has not looked at its settings."""
    refusal: str = ""
    """Why the cluster would not create it with any settings."""
    left_out: tuple[str, ...] = ()
    """The settings whose wanted value the cluster refuses, or would not store."""
    problems: tuple[Problem, ...] = ()
    """The promises that the topic would weaken. The number of replicas is not judged."""


def needed_topics(
    names: Sequence[str] = (), channels: Sequence[str] = (), partitions: int = PARTITIONS
) -> dict[str, int]:
    """Return the partitions of each topic that a gateway with these streams and command channels can need."""
    names = names or [DEFAULT_STREAM]
    copies = [latest_stream(name) for name in names if len(name) <= STREAM_LENGTH_MAX]
    internal = (*INTERNAL_STREAMS, *map(commands_stream, channels), *copies)
    return dict.fromkeys(names, partitions) | dict.fromkeys(internal, 1)


async def plan_topics(admin: KafkaAdmin, needed: Mapping[str, int]) -> list[PlannedTopic]:
    """Let the cluster validate each topic that this client does not see, as a bridge would create it.

    Raises:
        CoreUnreachable: the cluster does not answer.
    """
    cluster = await admin.describe_cluster()
    node = None if await admin.is_built_in_core() else await streams.read_defaults(admin)
    planned = []
    for name in (name for name in needed if name not in cluster.topics):
        safeguards = topic_settings.safeguards(name, StreamOptions(), node=node, nodes=len(cluster.nodes))
        if (topic := await _plan(admin, name, needed[name], safeguards)) is not None:
            planned.append(topic)
    return planned


async def _plan(
    admin: KafkaAdmin, name: str, partitions: int, safeguards: Sequence[topic_settings.Safeguard]
) -> PlannedTopic | None:
    """Return None if the topic exists after all."""
    wanted = last = reduce(or_, (ways[0] for ways in safeguards), StreamOptions())

    async def validate(options: StreamOptions, *, only_check: bool) -> Answer:  # noqa: ARG001 # it never creates
        nonlocal last
        request, last = create_topic_request(name, partitions, options, timeout_ms=10_000, only_check=True), options
        return read_created(await admin.call_node(await admin.controller(), request))

    answer = await create_with_safeguards(validate, StreamOptions(), safeguards)
    if answer.code is ErrorCode.topic_already_exists:
        return None
    if answer.code in _NOT_ALLOWED:
        return PlannedTopic(name=name, partitions=partitions, options=wanted, is_checked=False)
    if answer.code is not ErrorCode.none:
        return PlannedTopic(
            name=name, partitions=partitions, options=wanted, refusal=answer.message or answer.code.name
        )
    applied = answer.applied or last.settings
    problems = topic_settings.stream_problems(name, applied, replicas=answer.replicas)
    return PlannedTopic(
        name=name,
        partitions=partitions,
        options=last,
        left_out=tuple(key for key, value in wanted.settings.items() if not topic_settings.has(applied, key, value)),
        problems=tuple(one for one in problems if one.setting != REPLICATION),
    )


def kafka_topics_lines(planned: Sequence[PlannedTopic], cluster: Sequence[str]) -> Iterator[str]:
    """Yield a shell script for the cluster's administrator. `cluster` is the tool's options that name the cluster."""
    if not all(topic.is_checked for topic in planned):
        yield "# This login may not create topics, so the cluster has not checked the settings. If it refuses one,"
        yield "# run `tidegate stream plan` with a login that may. That leaves out what the cluster refuses."
    for topic in planned:
        words = ["kafka-topics", *cluster, "--create", "--if-not-exists", f"--topic={topic.name}"]
        words += ["--partitions", str(topic.partitions)]
        words += ["--replication-factor", str(topic.options.replicas)] if topic.options.replicas else []
        words += [word for setting in topic.options.settings.items() for word in ("--config", "=".join(setting))]
        yield shlex.join(words)
    if names := [topic.name for topic in planned if not topic.name.startswith(OWN_PREFIXES)]:
        yield f"# Afterwards, the gateway's operator runs: {adopt_command(names)}"
    for topic in planned:
        if topic_settings.needs_retention_record(topic.name, topic.options.settings):
            force = " --force" if topic.name.startswith(OWN_PREFIXES) else ""
            command = f"tidegate stream alter {topic.name} --retention 7d --yes{force}"
            yield f"# {topic.name} keeps everything until the operator chooses a retention: {command}"
