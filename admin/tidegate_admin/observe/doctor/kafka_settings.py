"""Checks that a cluster other than the built-in core has the settings that Tidegate's promises need."""

from __future__ import annotations

import shlex
from collections.abc import Mapping, Sequence
from dataclasses import dataclass
from typing import Final

from tidegate.kafka_admin import KafkaAdmin, retention, stream_safety, streams
from tidegate_admin.cluster.stream_fix import MORE_NODES
from tidegate_admin.observe.doctor.findings import Finding, ok, warning
from tidegate_runtime.kafka_client.login import Login
from tidegate_runtime.kafka_client.rights import Right, grant_hint
from tidegate_runtime.kafka_client.topic_settings import (
    NO_TOPIC_IDS,
    REPLICAS,
    REPLICATION,
    TOPIC_IDS_REMEDY,
    Problem,
    has_event_times,
)
from tidegate_wire.kafka.acls import Operation

_CHECK: Final = "stream settings"
_SHOWN_MAX: Final = 3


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


async def measure_settings(admin: KafkaAdmin, *, is_bridge: bool) -> KafkaSettings:
    """Read the settings of the gateway's streams."""
    topics = await stream_safety.gateway_streams(admin)
    problems = await streams.read_problems(admin, topics)
    undeletable = []
    if is_bridge and (retained := await streams.retained_by_arrival(admin, list(problems))):
        allowed = (await admin.allowed(retained)).topics
        undeletable = sorted(name for name, operations in allowed.items() if Operation.DELETE not in operations)
    cluster = await admin.known_cluster()
    return KafkaSettings(
        nodes=len(cluster.nodes) + len(cluster.missing_nodes),
        problems=problems,
        hidden=[topic.name for topic in topics if topic.name not in problems],
        undeletable=undeletable,
        has_topic_ids=await retention.has_topic_ids(admin),
    )


def judge_settings(found: KafkaSettings, core: str, login: Login) -> list[Finding]:
    """Report each problem once, with the streams that have it."""
    fix = f"tidegate stream fix --core {shlex.quote(core)}"
    affected: dict[tuple[str, str], list[str]] = {}
    for stream in sorted(found.problems, key=lambda name: (name.startswith("tidegate."), not has_event_times(name))):
        for problem in found.problems[stream]:
            affected.setdefault((problem.setting, problem.text), []).append(stream)
    findings = [
        warning(
            _CHECK, f"{some(names)}: {text}", MORE_NODES if setting == REPLICATION and found.nodes < REPLICAS else fix
        )
        for (setting, text), names in affected.items()
    ]
    if not found.has_topic_ids:
        findings.append(warning(_CHECK, NO_TOPIC_IDS.text, TOPIC_IDS_REMEDY))
    if found.hidden:
        remedy = grant_hint(login, core, Right("describe-configs", ("*",)).options())
        findings.append(warning(_CHECK, f"those of {some(found.hidden)} can't be read, and were not checked", remedy))
    if found.undeletable:
        words = f"the bridge may not delete records of {some(found.undeletable)}, so their retention is not enforced"
        remedy = grant_hint(login, core, Right("delete", tuple(found.undeletable)).options())
        findings.append(warning("access", words, remedy))
    if not found.problems and not found.hidden:
        findings.append(ok(_CHECK, "the gateway has no streams yet; a bridge creates them with safe settings"))
        if found.nodes < REPLICAS:
            words = f"too few nodes for a {REPLICATION} of {REPLICAS}, so the loss of one disk can lose events"
            findings.append(warning(_CHECK, words, MORE_NODES))
    return findings or [ok(_CHECK, f"safe in all {len(found.problems)} streams of the gateway")]


def some(names: Sequence[str]) -> str:
    """List the first few names."""
    return ", ".join(names[:_SHOWN_MAX]) + (" ..." if len(names) > _SHOWN_MAX else "")
