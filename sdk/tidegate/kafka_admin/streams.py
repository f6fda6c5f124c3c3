"""Describes, creates, changes and deletes streams, which are Kafka topics.

All functions raise `CoreUnreachable` if the cluster does not answer, and `RequestRefused` if it refuses. A function
that changes something returns when the cluster shows the change, so that the next command sees it.

`retention.ms` means the same on every cluster: how long events are kept after they have arrived. On Apache Kafka,
the topic's own setting is -1 and the value is in `tidegate.retention`. This module translates in both directions.
"""

import asyncio
from collections.abc import Awaitable, Callable, Iterable, Mapping, Sequence
from contextlib import suppress
from dataclasses import dataclass
from typing import Any, Final, NamedTuple

from kio.schema.create_partitions.v1 import request as create_partitions
from kio.schema.delete_topics.v3 import request as delete_topics

from tidegate.errors import UnknownStreamError
from tidegate.kafka_admin import ownership, retention
from tidegate.kafka_admin.client import KafkaAdmin, try_again
from tidegate.kafka_admin.errors import ApiMissing, CoreUnreachable, RequestRefused
from tidegate.kafka_admin.jumps import read_bounds, read_spans
from tidegate.kafka_admin.requests import check
from tidegate.stream_hint import streams_hint
from tidegate_runtime.kafka_client import topic_settings
from tidegate_runtime.kafka_client.configs import (
    SET_ON_TOPIC,
    ConfigOperation,
    ConfigResource,
    alter_configs_request,
    describe_configs_request,
)
from tidegate_runtime.kafka_client.metadata import TopicInfo
from tidegate_runtime.kafka_client.retention import RetentionRecords
from tidegate_runtime.kafka_client.rights import Right
from tidegate_runtime.kafka_client.stream_creation import (
    OPTION_REFUSED,
    Answer,
    create_topic_request,
    create_with_safeguards,
)
from tidegate_runtime.kafka_client.topic_settings import (
    FOREVER,
    RETENTION,
    Problem,
    StreamOptions,
)
from tidegate_runtime.sink_holds import WAITS_SETTING
from tidegate_values.event import StreamPartition
from tidegate_wire.internal_streams import OWN_PREFIXES
from tidegate_wire.kafka.acls import Operation
from tidegate_wire.kafka.messages import ErrorCode, milliseconds
from tidegate_wire.kafka.offset_jumps import OffsetJump, count_offsets
from tidegate_wire.kafka.stream_owners import Ownership

VISIBLE_S: Final = 10.0
"""How long to wait until the cluster shows a change that its controller has accepted."""

_POLL_S: Final = 0.05
_NO_RETENTION: Final = "the retention can't be recorded"


class Setting(NamedTuple):
    """The value of a topic setting."""

    value: str
    is_default: bool


@dataclass(frozen=True, slots=True, kw_only=True)
class PartitionReport:
    """A partition. None means that the cluster did not report the value."""

    partition: int
    leader: int | None
    replicas: tuple[int, ...]
    in_sync: tuple[int, ...]
    start_offset: int | None
    end_offset: int | None
    size_bytes: int | None
    """The size of its largest replica."""
    jumps: tuple[OffsetJump, ...] = ()
    """The offsets before the end that a restore has skipped."""

    @property
    def events(self) -> int | None:
        """The number of offsets in use."""
        if self.start_offset is None or self.end_offset is None:
            return None
        return count_offsets(self.jumps, self.start_offset, self.end_offset)


@dataclass(frozen=True, slots=True, kw_only=True)
class StreamReport:
    """A stream with its partitions and settings."""

    name: str
    partitions: tuple[PartitionReport, ...]
    settings: Mapping[str, Setting]
    """It is empty if ACLs don't let this client read them. It lacks `retention.ms` if only that is unknown."""
    problems: tuple[Problem, ...] = ()
    """The settings that break one of Tidegate's promises. A stream of the built-in core has none."""
    waits_for_sinks: bool = False
    """Whether its retention by time is the default, which deletes only what every sink has copied."""

    @property
    def replicas(self) -> int:
        """The number of replicas of the partition that has the fewest."""
        return min((len(part.replicas) for part in self.partitions), default=0)

    @property
    def events(self) -> int | None:
        """The number of offsets in use. After compaction or erasure, the stream holds fewer events."""
        return total(part.events for part in self.partitions)

    @property
    def size_bytes(self) -> int | None:
        """The size of one replica of each partition."""
        return total(part.size_bytes for part in self.partitions)


def total(numbers: Iterable[int | None]) -> int | None:
    """Add up the numbers. The sum is unknown if one of them is."""
    listed = list(numbers)
    return None if None in listed else sum(filter(None, listed))


async def find_stream(admin: KafkaAdmin, name: str) -> TopicInfo:
    """Fetch a stream's partitions.

    Raises:
        UnknownStreamError: there is no such stream.
    """
    topics = (await admin.describe_cluster()).topics
    if name in topics:
        return topics[name]
    if (await admin.allowed([name])).topics.get(name) == frozenset():
        check(ErrorCode.topic_authorization_failed, f"stream {name}", needs=Right("describe", (name,)))
    raise UnknownStreamError(f"the cluster has no stream {name!r}", hint=streams_hint(name, topics))


async def describe_streams(admin: KafkaAdmin, topics: Sequence[TopicInfo]) -> list[StreamReport]:
    """Fetch the offsets, sizes and settings of streams."""
    partitions = [StreamPartition(topic.name, part.partition) for topic in topics for part in topic.partitions]
    (starts, ends, jumps), sizes, settings, is_built_in = await asyncio.gather(
        read_spans(admin, partitions),
        _sizes(admin),
        _settings(admin, [topic.name for topic in topics]),
        admin.is_built_in_core(),
    )
    effective = settings if is_built_in else await _effective(admin, settings)
    waiting = (
        set(await waiting_since(admin, list(settings))) if is_built_in else _with_default_retention(effective, settings)
    )
    unenforced = [] if is_built_in else await unenforced_retentions(admin, list(settings))
    return [
        StreamReport(
            name=topic.name,
            settings=effective.get(topic.name, {}),
            waits_for_sinks=topic.name in waiting,
            problems=() if is_built_in else _problems(topic, settings.get(topic.name, {}), unenforced),
            partitions=tuple(
                PartitionReport(
                    partition=part.partition,
                    leader=part.leader,
                    replicas=part.replicas,
                    in_sync=part.in_sync,
                    start_offset=starts.get(StreamPartition(topic.name, part.partition)),
                    end_offset=ends.get(StreamPartition(topic.name, part.partition)),
                    size_bytes=sizes.get(StreamPartition(topic.name, part.partition)),
                    jumps=jumps.get(StreamPartition(topic.name, part.partition), ()),
                )
                for part in topic.partitions
            ),
        )
        for topic in topics
    ]


async def waiting_since(admin: KafkaAdmin, names: Sequence[str]) -> dict[str, int]:
    """Return the streams of the built-in core whose retention waits for sinks, with the time since when it does."""
    stored = await _settings(admin, names, keys=(WAITS_SETTING,)) if names else {}
    return {name: int(one[WAITS_SETTING].value) for name, one in stored.items() if WAITS_SETTING in one}


def _with_default_retention(
    effective: Mapping[str, Mapping[str, Setting]], stored: Mapping[str, Mapping[str, Setting]]
) -> set[str]:
    """Return the streams from which the bridges delete by a retention that nobody has chosen."""
    recorded = (name for name in stored if topic_settings.needs_retention_record(name, _values(stored[name])))
    return {name for name in recorded if RETENTION in effective[name] and effective[name][RETENTION].is_default}


async def has_own_retention(admin: KafkaAdmin, name: str) -> bool:
    """Whether a topic's `retention.ms` was set on it, and is not the cluster's default."""
    stored = (await _settings(admin, [name], keys=(RETENTION,))).get(name, {})
    return RETENTION not in stored or not stored[RETENTION].is_default


async def read_problems(admin: KafkaAdmin, topics: Sequence[TopicInfo]) -> dict[str, tuple[Problem, ...]]:
    """Judge streams of a cluster other than the built-in core. Those whose settings are hidden are left out."""
    settings = await _settings(admin, [topic.name for topic in topics], topic_settings.STREAM_SETTINGS)
    return {topic.name: _problems(topic, settings[topic.name]) for topic in topics if settings.get(topic.name)}


async def read_in_sync_min(admin: KafkaAdmin, names: Sequence[str]) -> dict[str, int]:
    """Return the `min.insync.replicas` of those streams whose settings this client may read."""
    key = topic_settings.MIN_IN_SYNC
    stored = await _settings(admin, names, keys=(key,))
    return {name: int(settings[key].value) for name, settings in stored.items() if key in settings}


async def only_compacted(admin: KafkaAdmin, names: Sequence[str]) -> set[str]:
    """Return those of the streams to which no retention applies. One whose settings are hidden is left out."""
    stored = await _settings(admin, names, keys=("cleanup.policy",))
    return {name for name, settings in stored.items() if not topic_settings.deletes(_values(settings))}


async def maybe_compacted(admin: KafkaAdmin, names: Sequence[str]) -> set[str]:
    """Return those of the streams that are compacted, or whose settings are hidden."""
    stored = await _settings(admin, names, keys=("cleanup.policy",)) if names else {}
    return {name for name in names if "compact" in _values(stored.get(name, {})).get("cleanup.policy", "compact")}


async def retained_by_arrival(admin: KafkaAdmin, names: Sequence[str]) -> set[str]:
    """Return those of the streams from which the bridges delete old events."""
    stored = await _settings(admin, names, keys=(RETENTION,))
    return {name for name, kept in (await _by_arrival(admin, stored)).items() if kept and int(kept.value) != FOREVER}


async def unenforced_retentions(admin: KafkaAdmin, names: Sequence[str]) -> list[str]:
    """Return those of the streams whose retention no bridge enforces, because the cluster has no topic ids."""
    return [] if not names or await retention.has_topic_ids(admin) else sorted(await retained_by_arrival(admin, names))


def _problems(topic: TopicInfo, stored: Mapping[str, Setting], unenforced: Sequence[str] = ()) -> tuple[Problem, ...]:
    replicas = min((len(part.replicas) for part in topic.partitions), default=0)
    found = topic_settings.stream_problems(topic.name, _values(stored), replicas=replicas)
    return (*found, topic_settings.NO_TOPIC_IDS) if topic.name in unenforced else tuple(found)


def _values(stored: Mapping[str, Setting]) -> dict[str, str]:
    return {name: setting.value for name, setting in stored.items()}


async def _effective(admin: KafkaAdmin, stored: Mapping[str, dict[str, Setting]]) -> dict[str, dict[str, Setting]]:
    """Replace `retention.ms` with the retention by arrival."""
    effective = {name: dict(settings) for name, settings in stored.items()}
    for name, kept in (await _by_arrival(admin, stored)).items():
        if kept is None:
            del effective[name][RETENTION]
        else:
            effective[name][RETENTION] = kept
    return effective


async def _by_arrival(admin: KafkaAdmin, stored: Mapping[str, Mapping[str, Setting]]) -> dict[str, Setting | None]:
    """Return the streams that have a retention by arrival. It is None if `tidegate.retention` can't be read."""
    values = {name: _values(settings) for name, settings in stored.items()}
    recorded = [name for name in values if topic_settings.needs_retention_record(name, values[name])]
    records, ids, default_ms = RetentionRecords(), {}, None
    if recorded:
        with suppress(CoreUnreachable, RequestRefused):
            records, ids = await retention.read_records(admin), await admin.topic_ids(recorded)
            default_ms = topic_settings.default_retention_ms(await read_defaults(admin))
    found: dict[str, Setting | None] = {
        name: Setting(str(retention_ms), records.waits_for_sinks(name, ids.get(name, ""), default_ms))
        for name in values
        if (retention_ms := records.retention_ms(name, ids.get(name, ""), values[name])) is not None
    }
    return found | dict.fromkeys(set(recorded) - ids.keys())


async def read_defaults(admin: KafkaAdmin) -> dict[str, str]:
    """Return those of the cluster's defaults that matter to Tidegate and that it reveals. One node stands for all."""
    failure = None
    for node in (await admin.known_cluster()).nodes:
        try:
            return await admin.describe_settings(node, *topic_settings.NODE_SETTINGS)
        except ApiMissing, RequestRefused:
            return {}
        except CoreUnreachable as error:
            failure = error
    raise failure or CoreUnreachable("the cluster has no nodes at the moment")


async def _sizes(admin: KafkaAdmin) -> dict[StreamPartition, int]:
    sizes: dict[StreamPartition, int] = {}

    async def read(node: int) -> None:
        with suppress(ApiMissing, CoreUnreachable, RequestRefused):
            for partition, size_bytes in (await admin.describe_disk(node)).sizes.items():
                sizes[partition] = max(size_bytes, sizes.get(partition, 0))

    await asyncio.gather(*map(read, (await admin.known_cluster()).nodes))
    return sizes


async def _settings(
    admin: KafkaAdmin, names: Sequence[str], keys: tuple[str, ...] | None = None
) -> dict[str, dict[str, Setting]]:
    return _settings_in(await admin.call_any(describe_configs_request(ConfigResource.TOPIC, names, keys)))


def _settings_in(response: Any) -> dict[str, dict[str, Setting]]:
    return {
        result.resource_name: {
            one.name: Setting(one.value, one.config_source != SET_ON_TOPIC)
            for one in sorted(result.configs, key=lambda one: one.name)
            if one.value is not None
        }
        for result in response.results
    }


async def create_stream(
    admin: KafkaAdmin, name: str, *, partitions: int, replicas: int | None, settings: Mapping[str, str]
) -> list[str]:
    """Create a stream with the same safeguards as a bridge would. `settings` take precedence over them.

    On a shared cluster, the stream is recorded as the gateway's. Return a description of each setting for which the
    cluster has stored another value.
    """

    async def create(options: StreamOptions, *, only_check: bool) -> Answer:
        request = create_topic_request(name, partitions, options, timeout_ms=_timeout_ms(admin), only_check=only_check)
        try:
            await _change(admin, request, "topics", f"stream {name} can't be created", Right("create", (name,)))
        except RequestRefused as error:
            if error.code not in OPTION_REFUSED:
                raise
            return Answer(error.code, str(error))
        return Answer(ErrorCode.none, None)

    asked = StreamOptions(replicas=replicas, settings=settings)
    wanted = topic_settings.wanted_retention(name, settings)
    retention_ms = await _retention_to_record(admin, name, wanted)
    has_owner = not name.startswith(OWN_PREFIXES) and not await admin.is_built_in_core()
    safeguards = await _safeguards(admin, name, asked)
    if has_owner:
        await prepare_records(admin, ownership.NEEDS, f"the owner of {name} can't be recorded")
    if retention_ms is not None:
        await prepare_records(admin, retention.NEEDS, _NO_RETENTION)
    answer = await create_with_safeguards(create, asked, safeguards)
    if answer.code is not ErrorCode.none:
        raise RequestRefused(answer.message or "", answer.code)
    await _until(lambda: _has_leaders(admin, name, partitions))
    if has_owner:
        await ownership.write_owner(admin, name, Ownership.CREATED)
    if retention_ms is not None and topic_settings.needs_retention_record(name, answer.settings):
        await retention.write_record(admin, name, retention_ms, is_default=wanted is None)
    return topic_settings.differences(name, answer.settings, _values((await _settings(admin, [name])).get(name, {})))


async def _safeguards(admin: KafkaAdmin, name: str, asked: StreamOptions) -> list[topic_settings.Safeguard]:
    node = None if await admin.is_built_in_core() else await read_defaults(admin)
    return topic_settings.safeguards(name, asked, node=node, nodes=len((await admin.describe_cluster()).nodes))


async def create_internal(admin: KafkaAdmin, name: str) -> list[str]:
    """Create an internal stream with the settings of its row, unless it exists. Return what `create_stream` does."""
    if name in (await admin.describe_cluster()).topics:
        return []
    try:
        return await create_stream(admin, name, partitions=1, replicas=None, settings={})
    except RequestRefused as error:
        if error.code is not ErrorCode.topic_already_exists:
            raise
    await _until(lambda: _has_leaders(admin, name, 1))
    return []


async def _retention_to_record(admin: KafkaAdmin, name: str, requested: str | None) -> int | None:
    """Return None unless a stream's retention belongs into `tidegate.retention`."""
    if not topic_settings.has_event_times(name) or await admin.is_built_in_core():
        return None
    return topic_settings.retention_to_record(requested, await read_defaults(admin))


async def prepare_records(admin: KafkaAdmin, needs: Right, what: str, *, only_check: bool = False) -> None:
    """Make sure that this client can write to the internal stream of `needs`, so that a refusal leaves no half."""
    (stream,) = needs.streams
    exists = stream in (await admin.describe_cluster()).topics
    allowed = (await admin.allowed([stream])).topics.get(stream)
    if allowed is not None and Operation.WRITE not in allowed and (allowed or not exists):
        check(ErrorCode.topic_authorization_failed, what, needs=needs)
    if not exists and not only_check:
        try:
            await create_internal(admin, stream)
        except RequestRefused as error:
            if error.code is ErrorCode.topic_authorization_failed:
                check(error.code, what, needs=needs)
            raise
        await prepare_records(admin, needs, what, only_check=True)  # a missing stream's permissions were not reported


async def add_partitions(admin: KafkaAdmin, name: str, partitions: int, *, only_check: bool = False) -> None:
    """Raise a stream's number of partitions to `partitions`. With `only_check`, change nothing."""
    schema: Any = create_partitions
    topic = schema.CreatePartitionsTopic(name=name, count=partitions, assignments=None)
    request = schema.CreatePartitionsRequest(
        topics=(topic,), timeout=milliseconds(_timeout_ms(admin)), validate_only=only_check
    )
    await _change(admin, request, "results", f"stream {name} can't get more partitions", Right("alter", (name,)))
    if not only_check:
        await _until(lambda: _has_leaders(admin, name, partitions))


async def alter_settings(
    admin: KafkaAdmin, name: str, changes: Mapping[str, str | None], *, only_check: bool = False
) -> list[str]:
    """Change these settings of a stream, and keep the others. None restores a default.

    Return a description of each setting for which the cluster has stored another value.
    """
    try:
        return await store_settings(admin, name, changes, only_check=only_check)
    except RequestRefused as error:
        if error.code not in OPTION_REFUSED or RETENTION not in changes:
            raise
    # A hosted service may forbid an unlimited retention. Kafka then counts from event time, and `problems` reports it.
    return await _store(admin, name, changes, only_check=only_check)


async def store_settings(
    admin: KafkaAdmin, name: str, changes: Mapping[str, str | None], *, only_check: bool = False
) -> list[str]:
    """Change settings as `alter_settings` does, but fail if the retention can't count from arrival."""
    retention_ms = await _retention_to_record(admin, name, changes[RETENTION]) if RETENTION in changes else None
    if retention_ms is not None:
        is_default, changes = changes[RETENTION] is None, {**changes, RETENTION: str(FOREVER)}
        await _store(admin, name, changes, only_check=True)
        await prepare_records(admin, retention.NEEDS, _NO_RETENTION, only_check=only_check)
        if not only_check:  # the record comes first, so that an earlier one never applies again
            await retention.write_record(admin, name, retention_ms, is_default=is_default)
    return await _store(admin, name, changes, only_check=only_check)


async def _store(admin: KafkaAdmin, name: str, changes: Mapping[str, str | None], *, only_check: bool) -> list[str]:
    operations = [
        (ConfigOperation.DELETE if value is None else ConfigOperation.SET, key, value) for key, value in changes.items()
    ]
    request = alter_configs_request(name, operations, only_check=only_check)
    before = (await _settings(admin, [name])).get(name)
    await _change(admin, request, "responses", f"stream {name} can't be changed", Right("alter-configs", (name,)))

    requested = {key: value for key, value in changes.items() if value is not None}
    now = before or {}

    async def is_visible() -> bool:
        nonlocal now
        now = (await _settings(admin, [name])).get(name, {})
        own = {key: setting.value for key, setting in now.items() if not setting.is_default}
        return now != before or all(own.get(key) == value for key, value in changes.items())

    if not before or only_check:
        return []
    if not await _is_ignored(admin, name, before):
        await _until(is_visible)
    return topic_settings.differences(name, requested, _values(now))


async def _is_ignored(admin: KafkaAdmin, name: str, before: Mapping[str, Setting]) -> bool:
    """Whether a change has left a stream as it was. The built-in core's controller shows a change at once."""
    with suppress(CoreUnreachable, RequestRefused):
        if await admin.is_built_in_core():
            request = describe_configs_request(ConfigResource.TOPIC, [name])
            return _settings_in(await admin.call_node(await admin.controller(), request)).get(name) == before
    return False


async def delete_stream(admin: KafkaAdmin, name: str) -> None:
    """Delete a stream with its events, and the offsets that groups have committed in it."""
    schema: Any = delete_topics
    request = schema.DeleteTopicsRequest(topic_names=(name,), timeout=milliseconds(_timeout_ms(admin)))
    try:
        await _change(admin, request, "responses", f"stream {name} can't be deleted", Right("delete", (name,)))
    except RequestRefused as error:
        if error.code is not ErrorCode.unknown_topic_or_partition:  # an earlier attempt may have deleted it
            raise

    async def is_gone() -> bool:  # a bridge may create the stream again at once, so this is not waited for long
        return name not in (await admin.describe_cluster()).topics

    await _until(is_gone, 1.0)


async def _change(admin: KafkaAdmin, request: Any, results: str, what: str, needs: Right) -> None:
    """Send a request about one topic to the controller, and check the one result in the response's field `results`."""

    async def send() -> None:
        (result,) = getattr(await admin.call_node(await admin.controller(), request), results)
        check(result.error_code, what, getattr(result, "error_message", None), needs=needs)

    await try_again(send)


async def _has_leaders(admin: KafkaAdmin, name: str, partitions: int) -> bool:
    topic = (await admin.describe_cluster()).topics.get(name)
    stream_partitions = [StreamPartition(name, partition) for partition in range(partitions)]
    return topic is not None and len((await read_bounds(admin, stream_partitions))[1]) == partitions


async def _until(is_done: Callable[[], Awaitable[bool]], timeout_s: float = VISIBLE_S) -> None:
    """Wait for a change that the controller has already accepted, so a timeout is not an error."""
    with suppress(TimeoutError):
        async with asyncio.timeout(timeout_s):
            while not await is_done():  # noqa: ASYNC110 # the cluster sends no notification
                await asyncio.sleep(_POLL_S)


def _timeout_ms(admin: KafkaAdmin) -> int:
    """The controller must give up before the client does, so that its reason arrives."""
    return admin.request_timeout_ms * 4 // 5
