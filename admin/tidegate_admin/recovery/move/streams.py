"""Plans and creates the gateway's streams on the new cluster, with the old cluster's partitions and settings."""

import asyncio
from collections.abc import Callable, Mapping, Sequence
from dataclasses import dataclass, field
from typing import Final

from tidegate.kafka_admin import KafkaAdmin
from tidegate.kafka_admin.errors import RequestRefused
from tidegate.kafka_admin.ownership import read_ownerships
from tidegate.kafka_admin.requests import check
from tidegate.kafka_admin.stream_safety import gateway_streams
from tidegate.kafka_admin.streams import (
    StreamReport,
    add_partitions,
    alter_settings,
    create_stream,
    describe_streams,
    read_defaults,
)
from tidegate_admin.fleet.sites.sync import some_names
from tidegate_admin.recovery.move.checks import Obstacle, missing_right
from tidegate_admin.recovery.move.cluster import Cluster
from tidegate_admin.recovery.move.copy_rules import kind_of
from tidegate_runtime.kafka_client.metadata import TopicInfo
from tidegate_runtime.kafka_client.rights import Right
from tidegate_runtime.kafka_client.stream_creation import OPTION_REFUSED, create_topic_request, read_created
from tidegate_runtime.kafka_client.topic_settings import (
    CLEANUP_POLICY,
    FOREVER,
    RETENTION,
    TIMESTAMP_TYPE,
    StreamOptions,
    default_retention_ms,
    deletes,
    must_last,
    optional_setting,
)
from tidegate_wire.internal_streams import Kind
from tidegate_wire.kafka.messages import ErrorCode
from tidegate_wire.kafka.retention_records import RETENTION_STREAM
from tidegate_wire.kafka.stream_owners import Ownership, adopt_command
from tidegate_wire.kafka.stream_records import RETENTION_SETTINGS
from tidegate_wire.moves import MOVES_STREAM

SETTLE_S: Final = 2.0
"""How long a changed setting may take from the node that shows it to the partition's leader."""

_ALWAYS_CARRIED: Final = ("cleanup.policy", "retention.ms", "retention.bytes", "max.message.bytes", "compression.type")
"""These are carried even if they are defaults, because the new cluster's defaults could keep fewer events."""
_UNLIMITED: Final = {"retention.ms": "-1", "retention.bytes": "-1"}
_NEVER_CARRIED: Final = (
    *("tidegate.", "flush.", "message.timestamp.", "min.insync.", "unclean."),
    *("leader.replication.", "follower.replication."),
)
"""Prefixes of settings that name offsets or nodes, or that each cluster gets according to its own kind and size."""


@dataclass(slots=True)
class StreamPlan:
    """What has to be done to the new cluster's streams. Make one with `plan_streams`."""

    to_create: dict[str, tuple[int, Mapping[str, str]]] = field(default_factory=dict)
    """The partitions and the settings of each missing stream."""
    to_grow: dict[str, int] = field(default_factory=dict)
    to_alter: dict[str, Mapping[str, str]] = field(default_factory=dict)
    obstacles: list[Obstacle] = field(default_factory=list)
    notes: list[str] = field(default_factory=list)

    async def apply(self, new: Cluster, note: Callable[[str], None]) -> None:
        """Create and change the streams, and report the settings for which the cluster has stored another value."""
        differences = []
        for name, (partitions, settings) in self.to_create.items():
            differences += await create_if_missing(new, name, partitions, settings)
        for name, partitions in self.to_grow.items():
            await new.call(add_partitions, name, partitions)
        for name, settings in self.to_alter.items():
            differences += await new.call(alter_settings, name, settings)
        for difference in differences:
            note(difference)


async def streams_to_move(old: Cluster) -> list[TopicInfo]:
    """Return all streams of the built-in core, or the gateway's streams of a cluster that others may share."""
    is_built_in = await old.call(KafkaAdmin.is_built_in_core)
    topics = (await old.streams()).values() if is_built_in else await old.call(gateway_streams)
    return [topic for topic in topics if not topic.name.startswith("__") and topic.name != MOVES_STREAM]


async def plan_streams(old: Cluster, new: Cluster, topics: Sequence[TopicInfo]) -> StreamPlan:
    """Compare the streams of both clusters, and let the new one validate each change."""
    plan, existing = StreamPlan(), await new.streams()
    present = await new.call(describe_streams, [existing[one.name] for one in topics if one.name in existing])
    there = {report.name: report for report in present}
    ownerships = await new.call(read_ownerships, list(there))
    unknown: set[str] = set()
    for report in sorted(await old.call(describe_streams, topics), key=lambda report: report.name):
        name = report.name
        try:
            for cluster, one in ((old, report), (new, there.get(name))):
                if one is not None and not one.settings:
                    remedy = cluster.grant_hint(Right("describe-configs", (name,)))
                    plan.obstacles.append(Obstacle(f"{cluster.name} hides the settings of {name}", remedy))
                elif one is not None and RETENTION not in one.settings:
                    remedy = cluster.grant_hint(Right("read", (RETENTION_STREAM,)))
                    plan.obstacles.append(Obstacle(f"the retention of {name} can't be read on {cluster.name}", remedy))
            if name in there and not ownerships.get(name, Ownership.FOREIGN).is_own:
                problem = f"the new cluster has a topic {name}, which the gateway has not created there"
                remedy = f"if no other application uses it, run `{adopt_command([name])}` on the new cluster"
                plan.obstacles.append(Obstacle(problem, remedy))
                continue
            if name in there:
                await _plan_changes(plan, new, report, there[name])
                continue
            requested = await _without_default_retention(plan, new, report)
            accepted = await _accepted_settings(new, name, len(report.partitions), requested)
            plan.to_create[name] = len(report.partitions), accepted
            unknown |= {f"{setting} of {name}" for setting in requested.keys() - accepted.keys()}
        except RequestRefused as error:
            plan.obstacles.append(Obstacle(str(error), error.hint or f"create or change {name} there yourself"))
    if unknown:
        plan.notes.append(
            f"the new cluster refuses these settings, so the nearest ones or its defaults apply: {some_names(unknown)}"
        )
    return plan


def _carried_settings(report: StreamReport) -> dict[str, str]:
    """State that must last gets its row's cleanup policy, because an earlier version may have relied on retention."""
    return {
        name: setting.value
        for name, setting in report.settings.items()
        if (name in _ALWAYS_CARRIED or not (setting.is_default or name.startswith(_NEVER_CARRIED)))
        and not (must_last(report.name) and name in RETENTION_SETTINGS)
    }


async def _without_default_retention(plan: StreamPlan, new: Cluster, report: StreamReport) -> dict[str, str]:
    """A retention that is set does not wait for sinks. So a default is carried only if the new cluster's is shorter."""
    settings = _carried_settings(report)
    if report.waits_for_sinks and RETENTION in settings:
        default_ms = default_retention_ms(await new.call(read_defaults))
        if default_ms is not None and (default_ms == FOREVER or 0 <= int(settings[RETENTION]) <= default_ms):
            del settings[RETENTION]
        else:
            plan.notes.append(
                f"{report.name} keeps its retention, which then does not wait for sinks; to use the new cluster's "
                f"default, which does, run `tidegate stream alter {report.name} --unset {RETENTION}` there"
            )
    return settings


async def _plan_changes(plan: StreamPlan, new: Cluster, requested: StreamReport, found: StreamReport) -> None:
    """Plan the changes to a stream that exists. A user's stream keeps its settings, because they may protect events."""
    name, partitions = requested.name, len(requested.partitions)
    if len(found.partitions) < partitions:
        await new.call(add_partitions, name, partitions, only_check=True)
        plan.to_grow[name] = partitions
    elif len(found.partitions) > partitions:
        problem = f"{name} has {len(found.partitions)} partitions on the new cluster, and {partitions} on the old one"
        if kind_of(name) is None:
            plan.notes.append(problem)
        else:
            plan.obstacles.append(Obstacle(problem, "delete that stream on the new cluster"))
    changes = {
        setting: value
        for setting, value in _carried_settings(requested).items()
        if setting in found.settings and set(found.settings[setting].value.split(",")) != set(value.split(","))
    }
    if must_last(name) and deletes({key: setting.value for key, setting in found.settings.items()}):
        # Records of an earlier version may be in that site list, so only a bridge or `stream fix` may compact it.
        changes |= _UNLIMITED if kind_of(name) is Kind.SITES else {CLEANUP_POLICY: "compact"}
    if changes and name.startswith("tidegate."):
        if accepted := {key: value for key, value in changes.items() if await _may_set(new, name, key, value)}:
            plan.to_alter[name] = accepted
    elif changes:
        listed = ", ".join(f"{setting}={value}" for setting, value in changes.items())
        plan.notes.append(f"{name} exists on the new cluster, and keeps its settings there; the old one has {listed}")


async def _may_set(new: Cluster, name: str, setting: str, value: str) -> bool:
    try:
        await new.call(alter_settings, name, {setting: value}, only_check=True)
    except RequestRefused as error:
        if error.code not in OPTION_REFUSED:
            raise
        return False
    return True


async def _accepted_settings(
    new: Cluster, name: str, partitions: int, requested: Mapping[str, str]
) -> Mapping[str, str]:
    """Return the settings with which the new cluster would create the stream."""

    async def accepts(settings: Mapping[str, str]) -> bool:
        try:
            await new.call(_validate, name, partitions, settings)
        except RequestRefused as error:
            if error.code not in OPTION_REFUSED or not settings:
                raise
            return False
        return True

    if await accepts(requested):
        return requested
    await accepts({})
    accepted: dict[str, str] = {}
    for setting, value in requested.items():
        ways = optional_setting(setting, value)
        for way in ways if name.startswith("tidegate.") else ways[:1]:  # an operator's value is not replaced
            if await accepts({**accepted, **way.settings}):
                accepted |= way.settings
                break
    return accepted


async def _validate(admin: KafkaAdmin, name: str, partitions: int, settings: Mapping[str, str]) -> None:
    request = create_topic_request(
        name, partitions, StreamOptions(settings=settings), timeout_ms=10_000, only_check=True
    )
    answer = read_created(await admin.call_node(await admin.controller(), request))
    check(answer.code, f"stream {name} can't be created", answer.message, needs=Right("create", (name,)))


async def obstacles_to_recording(cluster: Cluster) -> list[Obstacle]:
    """Check that the move can be recorded in `tidegate.moves`."""
    obstacles = await missing_right(cluster, "write", [MOVES_STREAM])
    if MOVES_STREAM not in await cluster.streams():
        try:
            await cluster.call(_validate, MOVES_STREAM, 1, {})
        except RequestRefused as error:
            obstacles.append(Obstacle(str(error), error.hint or f"create {MOVES_STREAM} there yourself"))
    return obstacles


async def create_if_missing(cluster: Cluster, name: str, partitions: int, settings: Mapping[str, str]) -> list[str]:
    """Create a stream. It may exist already, because an earlier request can succeed without an answer."""
    if name in await cluster.streams():
        return []
    try:
        return await cluster.call(create_stream, name, partitions=partitions, replicas=None, settings=settings)
    except RequestRefused as error:
        if error.code is not ErrorCode.topic_already_exists:
            raise
    return []


async def keep_timestamps(new: Cluster, streams: Sequence[str]) -> None:
    """Make streams of commands keep the given timestamps, so that copied commands keep their deadlines."""
    if await _set_timestamp_type(new, streams, "CreateTime"):
        await asyncio.sleep(SETTLE_S)


async def stamp_on_arrival(new: Cluster, streams: Sequence[str]) -> None:
    """Make streams of commands use the cluster's clock, as bridges create them. A hosted cluster may forbid that."""
    try:
        await _set_timestamp_type(new, streams, "LogAppendTime")
    except RequestRefused as error:
        if error.code not in OPTION_REFUSED:
            raise


async def _set_timestamp_type(new: Cluster, streams: Sequence[str], value: str) -> bool:
    """Return whether any stream was changed."""
    existing = await new.streams()
    reports = await new.call(describe_streams, [existing[name] for name in streams if name in existing])
    others = [one.name for one in reports if one.settings.get(TIMESTAMP_TYPE, ("CreateTime",))[0] != value]
    for name in others:
        await new.call(alter_settings, name, {TIMESTAMP_TYPE: value})
    return bool(others)
