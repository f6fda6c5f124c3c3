"""Keeps `tidegate.streams` up to date with the partitions and settings of the streams that edges write (ADR 0057).

The records are read anew for each decision, so that a bridge never acts on those of a history that the core has lost.
"""

import asyncio
import time
from collections.abc import Collection, Mapping
from contextlib import suppress
from dataclasses import replace
from typing import Final

import structlog

from tidegate_bridge.errors import CoreRefused
from tidegate_bridge.kafka.client import KafkaClient
from tidegate_bridge.kafka.internal_streams import CompactedWriter, read_whole
from tidegate_bridge.kafka.limits import change_topic_setting
from tidegate_bridge.kafka.ownership import StreamOwnership
from tidegate_bridge.kafka.retention import TOPICS_ASKED_MAX
from tidegate_bridge.kafka.retention_store import RetentionStore
from tidegate_bridge.kafka.shared_request import SharedRequest
from tidegate_runtime.kafka_client import topic_settings
from tidegate_runtime.kafka_client.configs import SET_ON_TOPIC, ConfigResource, describe_configs_request
from tidegate_runtime.kafka_client.conversation import ApiMissing
from tidegate_runtime.kafka_client.metadata import TopicInfo
from tidegate_runtime.kafka_client.topic_settings import ANY_CLIENT, COMPRESSION
from tidegate_runtime.sink_holds import WAITS_SETTING
from tidegate_wire.errors import TidegateError
from tidegate_wire.kafka.messages import ErrorCode, MessageError
from tidegate_wire.kafka.retention_records import RETENTION_STREAM
from tidegate_wire.kafka.stream_records import STREAMS_STREAM, StreamRecord, kept_settings, newest_records
from tidegate_wire.uplink.event import LOSS_STREAM

ROUND_S: Final = 5.0
ROUND_S_PER_STREAM: Final = 0.1
ROUND_S_MAX: Final = 60.0
"""A change with another tool than `tidegate stream` is recorded within this time."""
REFUSED_ROUND_S: Final = 600.0
"""A bridge whose ACLs hide the records asks rarely, because the cluster logs each denial."""
RECORD_TIMEOUT_S: Final = 3.0
"""How long a handshake waits for the record of a new stream. After that, a later round writes it."""


_log = structlog.get_logger()


class StreamCatalog:
    """One bridge's access to the records. `run` follows changes of the streams."""

    def __init__(self, client: KafkaClient, ownership: StreamOwnership) -> None:
        self._client, self._ownership = client, ownership
        self._writer = CompactedWriter(client, STREAMS_STREAM, chance=lambda: 0.0)
        self._reads: SharedRequest[str, dict[str, StreamRecord]] = SharedRequest(lambda _: self._read())
        self._updates: SharedRequest[str, None] = SharedRequest(self._update)
        self._used: set[str] = set()
        """The streams that edges have asked this bridge for."""
        self._created: set[str] = set()
        self._replaced: set[str] = set()
        """What this bridge has found out about streams, until it is recorded."""
        self._refused_until_s = 0.0
        self._refusal = ""

    async def read(self) -> Mapping[str, StreamRecord]:
        """Return the records by stream.

        Raises:
            CoreUnreachable, CoreRefused: the cluster does not give them.
        """
        return await self._reads.ask()

    async def record(self, streams: Collection[str], *, are_created: bool = False) -> None:
        """Record the streams that are new to this bridge, before an edge writes to them. A failure blocks no edge."""
        if are_created:
            self._created.update(streams)
        if new := [name for name in streams if are_created or name not in self._used]:
            await self._try(new, RECORD_TIMEOUT_S)
            self._used.update(new)

    async def note_replaced(self, stream: str) -> None:
        """Record that a stream with default settings takes the place of one whose settings are not known."""
        self._replaced.add(stream)
        await self._try([stream], RECORD_TIMEOUT_S)

    async def run(self) -> None:
        """Record changes until cancelled."""
        try:
            while True:
                await asyncio.sleep(min(max(ROUND_S, len(self._used) * ROUND_S_PER_STREAM), ROUND_S_MAX))
                if self._client.connections:
                    await self._try([""], ROUND_S_MAX)
        finally:
            await self._updates.close()
            await self._reads.close()

    async def _try(self, streams: Collection[str], timeout_s: float) -> None:
        if time.monotonic() < self._refused_until_s:
            return
        try:
            async with asyncio.timeout(timeout_s):
                await self._updates.ask(streams)
        except CoreRefused as error:
            self._refused_until_s = time.monotonic() + REFUSED_ROUND_S
            if self._refusal != str(error):
                reason = f"a deleted stream may come back with default settings: {error}"
                hint = f"allow this bridge Create, Read and Write on {STREAMS_STREAM}"
                _log.warning("streams_not_recorded", reason=reason, hint=hint)
            self._refusal = str(error)
        except (TidegateError, MessageError, TimeoutError) as error:  # the client logs an outage
            _log.debug("streams_not_recorded", reason=str(error))

    async def _read(self) -> dict[str, StreamRecord]:
        return newest_records(await read_whole(self._client, STREAMS_STREAM))

    async def _update(self, streams: list[str]) -> None:
        """Write the records that have changed. An empty name stands for all streams of the gateway."""
        created, replaced = set(self._created), set(self._replaced)
        names, records = {*streams, *created, *replaced} - {""}, await self._read()
        topics = await self._describe(None if "" in streams else sorted(names))
        is_built_in = await self._client.is_built_in_core()
        names = {
            name
            for name in topics
            if (name == LOSS_STREAM or not name.startswith(("tidegate.", "__")))
            and (is_built_in or self._ownership.may_write(name, topics[name].topic_id))
        }
        found = await self._look_at({name: topics[name] for name in sorted(names)}, is_built_in=is_built_in)
        now_ms, changed = time.time_ns() // 1_000_000, {}
        for name, seen in found.items():
            before = records.get(name)
            if before is not None and seen.topic_id and seen.topic_id in before.deleted_ids:  # the node lags
                continue
            record = seen.after(before, now_ms, is_created=name in created)
            if name in replaced and record.has_defaults and not record.returned_ms:
                record = replace(record, returned_ms=now_ms)
            if record != before:
                changed[name] = record
        if changed:
            # An operator's command may have written a newer record meanwhile.
            newest = await self._read()
            changed = {name: one for name, one in changed.items() if newest.get(name) == records.get(name)}
            await self._writer.write({name: record.encode() for name, record in changed.items()})
        for name, record in changed.items():
            if record.returned_ms == now_ms:
                earlier = record.earlier or "not known"
                _log.warning("stream_created_again", stream=name, retention=record.retention, earlier=earlier)
        self._created -= created & found.keys()
        self._replaced -= replaced
        for name in found.keys() & set(streams):
            if found[name].settings and COMPRESSION not in found[name].settings:
                await self._choose_codec(name, found[name].partitions, is_built_in=is_built_in)

    async def _choose_codec(self, name: str, partitions: int, *, is_built_in: bool) -> None:
        """Give the codec of new streams to one that has none and was never written.

        A consumer that subscribes before the first site connects creates such a stream. On another cluster than the
        built-in core, other tools may manage the topic, so the bridge only warns.
        """
        if self._client.limits.codec(name) is not None:  # the cluster's default
            return
        with suppress(CoreRefused):
            for partition in range(partitions):
                if await self._client.end_offset(name, partition):
                    return
            if is_built_in:
                await change_topic_setting(self._client.call_any, name, COMPRESSION, ANY_CLIENT[COMPRESSION])
                self._client.limits.note_codec(name, ANY_CLIENT)
                return
        _log.warning(
            "stream_without_codec",
            reason=f"{name} has no {COMPRESSION}, so consumers without a zstd library may stop at a site's backlog",
            hint=f"run `tidegate stream alter {name} --set {COMPRESSION}=gzip`",
        )

    async def _describe(self, names: list[str] | None) -> dict[str, TopicInfo]:
        topics = (await self._client.describe_with_ids(names)).topics
        return {name: topic for name, topic in topics.items() if topic.partitions}

    async def _look_at(self, topics: Mapping[str, TopicInfo], *, is_built_in: bool) -> dict[str, StreamRecord]:
        """Describe the streams. One that is deleted or replaced meanwhile is left out."""
        names, settings = list(topics), dict[str, dict[str, str]]()
        for start in range(0, len(names), TOPICS_ASKED_MAX):
            settings |= await self._settings(names[start : start + TOPICS_ASKED_MAX])
        waiting = await (self._waiting(names) if is_built_in else self._translate_retention(topics, settings))
        still = await self._describe(names) if names else {}
        return {
            name: StreamRecord(
                cluster=self._client.cluster_id,
                topic_id=topics[name].topic_id,
                partitions=len(topics[name].partitions),
                settings=values,
                waits_for_sinks=name in waiting,
            )
            for name, values in settings.items()
            if name in still and still[name].topic_id == topics[name].topic_id
        }

    async def _settings(self, names: list[str]) -> dict[str, dict[str, str]]:
        try:
            response = await self._client.call_any(describe_configs_request(ConfigResource.TOPIC, names))
        except ApiMissing:
            return {name: {} for name in names}
        for result in response.results:
            if result.error_code is ErrorCode.none:
                self._client.limits.note_codec(result.resource_name, {one.name: one.value for one in result.configs})
        return {
            result.resource_name: kept_settings(
                {
                    one.name: (one.value, one.config_source != SET_ON_TOPIC)
                    for one in result.configs
                    if one.value is not None
                }
            )
            for result in response.results
            if not result.error_code.retriable
        }

    async def _waiting(self, names: list[str]) -> set[str]:
        """Return the streams of the built-in core whose retention waits for sinks."""
        request = describe_configs_request(ConfigResource.TOPIC, names, [WAITS_SETTING])
        results = (await self._client.call_any(request)).results if names else ()
        return {one.resource_name for one in results if any(config.name == WAITS_SETTING for config in one.configs)}

    async def _translate_retention(
        self, topics: Mapping[str, TopicInfo], settings: dict[str, dict[str, str]]
    ) -> set[str]:
        """Put the retention by arrival in the place of Kafka's own, and return the streams in which it waits for sinks.

        If the retention is not known, -1 keeps every event.
        """
        store = RetentionStore(self._client)
        if any(topic_settings.needs_retention_record(*one) for one in settings.items()):
            with suppress(CoreRefused):
                if RETENTION_STREAM in (await self._client.refresh([RETENTION_STREAM])).topics:
                    await store.read()
        recorded = {
            name: topics[name] for name in settings if topic_settings.needs_retention_record(name, settings[name])
        }
        for name, values in settings.items():
            if (retention_ms := store.records.retention_ms(name, topics[name].topic_id, values)) is not None:
                values[topic_settings.RETENTION] = str(retention_ms)
        return await store.waiting(recorded)
