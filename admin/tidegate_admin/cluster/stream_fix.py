"""Carries out `tidegate stream fix`, and words what it and `tidegate doctor` say about the settings of Apache Kafka."""

import asyncio
import shlex
from collections.abc import Callable, Sequence
from dataclasses import asdict, dataclass, replace
from typing import Any, Final

from tidegate.kafka_admin import KafkaAdmin, nodes, stream_safety, streams
from tidegate.kafka_admin.ownership import read_ownerships, require_own
from tidegate.kafka_admin.requests import check
from tidegate.kafka_admin.stream_tail import StreamTail
from tidegate_admin.cluster.stream_append import append_records
from tidegate_admin.units import format_duration
from tidegate_runtime.enrolment import SITES_STREAM
from tidegate_runtime.kafka_client import topic_settings
from tidegate_runtime.kafka_client.metadata import TopicInfo
from tidegate_runtime.kafka_client.rights import Right
from tidegate_runtime.kafka_client.topic_settings import (
    CLEANUP_POLICY,
    PRODUCER_EXPIRATION,
    REPLICAS,
    REPLICATION,
    RETENTION,
    Problem,
)
from tidegate_wire.internal_streams import INTERNAL_STREAMS
from tidegate_wire.kafka.messages import ErrorCode
from tidegate_wire.kafka.stream_owners import Ownership, adopt_command
lazy from tidegate_runtime.enrolment.lasting_keys import Uncopied

MORE_NODES: Final = (
    "run three nodes; `tidegate stream fix` then sets the replication factor to 3 and min.insync.replicas to 2"
)

_POLL_S: Final = 0.1


def expiration_remedy(core: str) -> str:
    """Return the command that makes a cluster remember producers for as long as it can."""
    return (
        f"kafka-configs --bootstrap-server {shlex.quote(core)} --alter --entity-type brokers "
        f"--entity-default --add-config {PRODUCER_EXPIRATION}={topic_settings.PRODUCER_EXPIRATION_MS_MAX}"
    )


@dataclass(frozen=True, slots=True)
class Change:
    """A setting that was changed, or would be."""

    stream: str
    setting: str
    value: str


@dataclass(frozen=True, slots=True)
class Left:
    """A problem that the command can't correct."""

    streams: tuple[str, ...]
    """It is empty for a setting of the cluster."""
    setting: str
    problem: str
    remedy: str


@dataclass(frozen=True, slots=True)
class FixReport:
    """What `tidegate stream fix` did."""

    checked: list[str]
    changes: list[Change]
    left: list[Left]

    def to_fields(self) -> dict[str, Any]:
        """Return the report as a JSON object."""
        return asdict(self)


async def fix_streams(
    admin: KafkaAdmin, names: Sequence[str], *, core: str, dry_run: bool, progress: Callable[[str], None]
) -> FixReport | None:
    """Correct the named streams, or all streams of the gateway. Return None on the built-in core.

    Raises:
        CoreUnreachable: the cluster does not answer.
        RefusedError: a named topic is not the gateway's, or the client lacks a permission.
    """
    topics = [await streams.find_stream(admin, name) for name in dict.fromkeys(names)]
    if await admin.is_built_in_core():
        return None
    await require_own(admin, names)
    topics = topics or await stream_safety.gateway_streams(admin)
    ownerships = await read_ownerships(admin, names or None)
    inherited = tuple(topic.name for topic in topics if ownerships.get(topic.name) is Ownership.INHERITED)
    topics = [topic for topic in topics if topic.name not in inherited]
    report = FixReport([topic.name for topic in topics], [], [])
    if inherited:
        text = "nothing shows that the gateway has created such a topic, so it is left alone"
        report.left.append(
            Left(inherited, "", text, f"if no other application uses it, run {adopt_command(inherited)}")
        )
    plan = await stream_safety.plan_replicas(admin, topics)
    grown = sorted({partition.stream for partition in plan})
    # The settings come first, because copying replicas can take hours, during which Kafka would still delete events.
    few = [name for name in await _correct(admin, topics, report, dry_run=dry_run) if name not in grown]
    report.changes.extend(Change(name, REPLICATION, str(REPLICAS)) for name in grown)
    if plan and dry_run:
        report.changes.extend(Change(name, topic_settings.MIN_IN_SYNC, "at least 2") for name in grown)
    elif plan:
        async for line in nodes.move(admin, plan):
            progress(line)
        await _correct(admin, await _with_replicas(admin, grown), report, dry_run=False)
    if few:
        text = f"the {REPLICATION} is below {REPLICAS}, so the loss of one disk can lose acknowledged events"
        report.left.append(Left(tuple(few), REPLICATION, text, MORE_NODES))
    if unenforced := await streams.unenforced_retentions(admin, report.checked):
        lack = topic_settings.NO_TOPIC_IDS
        report.left.append(Left(tuple(unenforced), lack.setting, lack.text, topic_settings.TOPIC_IDS_REMEDY))
    expiration_ms = topic_settings.number(await streams.read_defaults(admin), PRODUCER_EXPIRATION)
    if problem := topic_settings.expiration_problem(expiration_ms):
        report.left.append(Left((), problem.setting, problem.text, expiration_remedy(core)))
    return report


async def _correct(admin: KafkaAdmin, topics: Sequence[TopicInfo], report: FixReport, *, dry_run: bool) -> list[str]:
    """Correct what topic settings can, and return the streams that have too few replicas."""
    problems = await streams.read_problems(admin, topics)
    if hidden := tuple(topic.name for topic in topics if topic.name not in problems):
        needs = Right("describe-configs,alter-configs", hidden)
        check(ErrorCode.topic_authorization_failed, "the settings can't be read", needs=needs)
    for name, found in problems.items():
        for problem in (one for one in found if one.setting == RETENTION and not one.fix):
            remedy = f"tidegate stream alter {name} --retention DURATION"
            report.left.append(Left((name,), RETENTION, problem.text, remedy))
        for problem in (one for one in found if one.fix):
            if (name, problem.setting) == (SITES_STREAM, CLEANUP_POLICY) and not dry_run:
                await _prepare_site_list(admin)
            if refusal := await stream_safety.correct(admin, name, problem, only_check=dry_run):
                _leave(report, name, problem, f"ask the cluster's operator, because {refusal}")
            else:
                report.changes.extend(_changes(name, problem))
    return [name for name, found in problems.items() if REPLICATION in {one.setting for one in found}]


def _leave(report: FixReport, stream: str, problem: Problem, remedy: str) -> None:
    """List a problem once, with all streams that have it."""
    for position, left in enumerate(report.left):
        if left.problem == problem.text:
            report.left[position] = replace(left, streams=tuple(dict.fromkeys((*left.streams, stream))))
            return
    report.left.append(Left((stream,), problem.setting, problem.text, remedy))


async def _prepare_site_list(admin: KafkaAdmin) -> None:
    """Make sure that compaction will remove no record of an earlier version, as a bridge does that may change it."""
    uncopied = Uncopied()
    async for record in StreamTail(admin, SITES_STREAM).read_on():
        uncopied.take(record)
    await append_records(admin, SITES_STREAM, uncopied.copies().items())
    tuning = Problem(setting="", text="", fix=INTERNAL_STREAMS[SITES_STREAM].optional_settings)
    await stream_safety.correct(admin, SITES_STREAM, tuning, only_check=False)


def _changes(stream: str, problem: Problem) -> list[Change]:
    values = dict(problem.fix)
    if RETENTION in values and topic_settings.has_event_times(stream):
        values[RETENTION] = f"{format_duration(int(values[RETENTION]))} after arrival"
    return [Change(stream, setting, value) for setting, value in values.items()]


async def _with_replicas(admin: KafkaAdmin, names: Sequence[str]) -> list[TopicInfo]:
    """Return the topics once the metadata shows their new replicas, or after a few seconds."""
    found: list[TopicInfo] = []
    for _ in range(round(streams.VISIBLE_S / _POLL_S)):
        topics = (await admin.describe_cluster()).topics
        found = [topics[name] for name in names if name in topics]
        if all(len(part.in_sync) >= REPLICAS for topic in found for part in topic.partitions):
            break
        await asyncio.sleep(_POLL_S)
    return found
