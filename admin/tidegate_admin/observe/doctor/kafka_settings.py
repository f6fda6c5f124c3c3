"""Checks that a cluster other than the built-in core has the settings that Tidegate's promises need."""

import shlex
from collections.abc import Iterator, Mapping, Sequence
from contextlib import suppress
from dataclasses import dataclass, field
from typing import Final

from tidegate.kafka_admin import KafkaAdmin, retention, stream_safety, streams
from tidegate.kafka_admin.errors import RequestRefused
from tidegate.kafka_admin.ownership import read_ownerships
from tidegate_admin.cluster.stream_changes import PARTITIONS
from tidegate_admin.cluster.stream_fix import MORE_NODES
from tidegate_admin.cluster.topic_plan import PlannedTopic, needed_topics, plan_topics
from tidegate_admin.cluster.weakened_promises import by_problem, some
from tidegate_admin.observe.doctor.findings import Finding, failed, ok, skipped, warning
from tidegate_runtime.kafka_client.login import Login
from tidegate_runtime.kafka_client.rights import Right, grant_hint
from tidegate_runtime.kafka_client.topic_settings import (
    NO_TOPIC_IDS,
    REPLICAS,
    REPLICATION,
    TOPIC_IDS_REMEDY,
    Problem,
)
from tidegate_wire.kafka.acls import Operation
from tidegate_wire.kafka.stream_owners import adopt_command

_CHECK: Final = "stream settings"
_NEW: Final = "new topics"


@dataclass(frozen=True, slots=True, kw_only=True)
class KafkaSettings:
    """What was learned about the gateway's streams."""

    nodes: int
    problems: Mapping[str, Sequence[Problem]]
    """The problems of each stream whose settings this client may read."""
    hidden: Sequence[str] = ()
    """The other streams."""
    undeletable: Sequence[str] = ()
    """The streams whose retention follows arrival, but from which this bridge may not delete."""
    has_topic_ids: bool = True
    needed: Mapping[str, int] = field(default_factory=dict)
    """The partitions of each topic that the gateway has or can need. It is empty if that was not checked."""
    planned: Sequence[PlannedTopic] = ()
    foreign: Sequence[str] = ()
    """The needed topics that exist, and that sites may not write to."""


async def measure_settings(admin: KafkaAdmin, *, is_bridge: bool, with_plan: bool = False) -> KafkaSettings:
    """Read the settings of the gateway's streams. `with_plan`, the cluster also validates those that are missing."""
    topics = await stream_safety.gateway_streams(admin)
    problems = await streams.read_problems(admin, topics)
    undeletable = []
    if is_bridge and (retained := await streams.retained_by_arrival(admin, list(problems))):
        allowed = (await admin.allowed(retained)).topics
        undeletable = sorted(name for name, operations in allowed.items() if Operation.DELETE not in operations)
    needed, foreign = {}, []
    if with_plan:
        needed = needed_topics([topic.name for topic in topics if not topic.name.startswith("tidegate.")])
        needed |= {topic.name: len(topic.partitions) for topic in topics}
        with suppress(RequestRefused):
            foreign = [name for name, one in (await read_ownerships(admin, needed)).items() if not one.is_written]
    planned = await plan_topics(admin, needed)
    cluster = await admin.known_cluster()
    return KafkaSettings(
        nodes=len(cluster.nodes) + len(cluster.missing_nodes),
        problems=problems,
        hidden=[topic.name for topic in topics if topic.name not in problems],
        undeletable=undeletable,
        has_topic_ids=await retention.has_topic_ids(admin),
        needed=needed,
        planned=planned,
        foreign=foreign,
    )


def judge_settings(found: KafkaSettings, core: str, login: Login) -> list[Finding]:
    """Report each problem once, with the streams that have it."""
    fix = f"tidegate stream fix --core {shlex.quote(core)}"
    findings = [
        warning(
            _CHECK,
            f"{some(names)}: {problem.text}",
            MORE_NODES if problem.setting == REPLICATION and found.nodes < REPLICAS else fix,
        )
        for problem, names in by_problem(found.problems)
    ]
    if not found.has_topic_ids:
        findings.append(warning(_CHECK, NO_TOPIC_IDS.text, TOPIC_IDS_REMEDY))
    if found.hidden:
        remedy = grant_hint(login, core, Right("describe-configs", tuple(found.hidden)).options())
        findings.append(warning(_CHECK, f"those of {some(found.hidden)} can't be read, and were not checked", remedy))
    if found.undeletable:
        words = f"the bridge may not delete records of {some(found.undeletable)}, so their retention is not enforced"
        remedy = grant_hint(login, core, Right("delete", tuple(found.undeletable)).options())
        findings.append(warning("access", words, remedy))
    if not found.problems and not found.hidden:
        findings.append(ok(_CHECK, "the gateway has no streams yet"))
        if found.nodes < REPLICAS:
            words = f"too few nodes for a {REPLICATION} of {REPLICAS}, so the loss of one disk can lose events"
            findings.append(warning(_CHECK, words, MORE_NODES))
    findings = findings or [ok(_CHECK, f"safe in all {len(found.problems)} streams of the gateway")]
    return [*findings, *_judge_plan(found, core)] if found.needed else findings


def _judge_plan(found: KafkaSettings, core: str) -> Iterator[Finding]:
    """Report what the cluster would make of the topics that don't exist yet."""
    plan = f"tidegate stream plan --core {shlex.quote(core)}"
    yield ok(
        _NEW,
        f"the gateway needs up to {sum(found.needed.values())} partitions in {len(found.needed)} topics, without "
        f"replicas; {len(found.planned)} of these topics don't exist yet. Each further stream adds {PARTITIONS + 1}",
    )
    for refusal in dict.fromkeys(topic.refusal for topic in found.planned if topic.refusal):
        names = [topic.name for topic in found.planned if topic.refusal == refusal]
        words = f"the cluster would not create {some(names)} with any of the settings that were tried: {refusal}"
        yield failed(_NEW, words, f"add what the cluster demands to the lines that `{plan}` prints, and run them")
    if names := [topic.name for topic in found.planned if not topic.is_checked]:
        words = f"this login may not create {some(names)}, so the cluster has not checked their settings"
        yield skipped(_NEW, words, f"if no component may, give the administrator what `{plan}` prints")
    for problem, names in by_problem({topic.name: topic.problems for topic in found.planned}):
        remedy = "the cluster refuses the setting that prevents this; ask its administrator, or accept it"
        yield warning(_NEW, f"{some(names)}: {problem.text}", remedy)
    if left_out := sorted({setting for topic in found.planned for setting in topic.left_out}):
        yield ok(_NEW, f"they can be created without the wanted values of {', '.join(left_out)}")
    for name in found.foreign:
        words = f"the topic {name} exists, but is not the gateway's, so sites would keep its events"
        remedy = (
            f"if no other application uses it, run `{adopt_command([name])}`; otherwise set the sites' default_stream"
        )
        yield warning(_NEW, words, remedy)
