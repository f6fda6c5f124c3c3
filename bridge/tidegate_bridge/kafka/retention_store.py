"""Keeps `tidegate.retention` in sync: records new streams, converts old ones, and deletes stale records.

Kafka can't change a topic and write a record in one step. Each sequence here is ordered so that an interruption keeps
events for longer.
"""

import time
from collections.abc import Mapping
from contextlib import suppress
from typing import Final

import structlog

from tidegate_bridge.errors import CoreRefused
from tidegate_bridge.kafka.client import KafkaClient
from tidegate_bridge.kafka.internal_streams import StreamReader
from tidegate_bridge.kafka.limits import change_topic_setting
from tidegate_runtime.kafka_client import topic_settings
from tidegate_runtime.kafka_client.conversation import ApiMissing
from tidegate_runtime.kafka_client.metadata import (
    TopicInfo,
    read_metadata,
    topic_ids_request,
)
from tidegate_runtime.kafka_client.retention import RetentionRecords
from tidegate_runtime.kafka_client.topic_settings import FOREVER, RETENTION
from tidegate_wire.errors import TidegateError
from tidegate_wire.kafka.messages import ErrorCode, MessageError
from tidegate_wire.kafka.retention_records import (
    RETENTION_STREAM,
    RetentionKey,
    encode_retention,
)
from tidegate_wire.records import RecordBatchBuilder
from tidegate_wire.uplink.json_fields import UplinkMessageError

SETTLE_S: Final = 30.0
"""A record and its topic may disagree for this long, because a change takes two steps and nodes learn of it late."""

Topics = Mapping[str, TopicInfo]
Settings = Mapping[str, Mapping[str, str]]

_log = structlog.get_logger()


class RetentionStore:
    """One bridge's view of the streams' retention."""

    def __init__(self, client: KafkaClient) -> None:
        self.records = RetentionRecords()
        self._client = client
        self._reader = StreamReader(client, RETENTION_STREAM)
        self._reading = ""
        """The topic id of the stream that `_reader` reads."""
        self._is_recording = False
        self._unwritten: dict[RetentionKey, bytes] = {}
        self._not_convertible: set[str] = set()
        self._stale_since_s: dict[tuple[RetentionKey, int], float] = {}
        self._missing_since_s: dict[str, float] = {}

    async def follow(self, topics: Topics, settings: Settings) -> None:
        """Bring the records up to date, given the topics that the gateway owns and their settings.

        Raises:
            CoreUnreachable, CoreRefused: the cluster does not answer, or does not allow a step.
        """
        await self._record_created()
        own = topics.get(RETENTION_STREAM)
        if own is None or own.topic_id != self._reading:
            self._reader, self.records = StreamReader(self._client, RETENTION_STREAM), RetentionRecords()
            self._reading = "" if own is None else own.topic_id
        if own is not None:
            await self.read()
            await self._delete_stale(topics, settings)
        for name, values in settings.items():
            if (retention_ms := topic_settings.embedded_retention_ms(values)) is not None:
                await self._convert(name, topics[name].topic_id, retention_ms)
        self._report_missing(topics, settings)

    async def read(self) -> None:
        """Read the new records.

        Raises:
            CoreUnreachable, CoreRefused: the cluster does not give them.
        """
        async for records in self._reader.read_on():
            for record in records:
                try:
                    self.records.learn(record)
                except UplinkMessageError as error:
                    self._reader.skips.record(record, str(error))

    async def waiting(self, topics: Topics) -> set[str]:
        """Return the streams whose recorded retention waits for sinks. Raises `CoreUnreachable`."""
        default_ms = topic_settings.default_retention_ms(await self._client.defaults()) if topics else None
        return {name for name, one in topics.items() if self.records.waits_for_sinks(name, one.topic_id, default_ms)}

    async def record_created(self) -> None:
        """Record the retention of the streams that this bridge has created. After a failure, `follow` does that."""
        with suppress(TidegateError, MessageError):
            await self._record_created()

    async def _record_created(self) -> None:
        unrecorded = self._client.limits.unrecorded_retentions
        if self._is_recording or not (unrecorded or self._unwritten):  # the first record creates a stream too
            return
        self._is_recording = True
        try:
            topic_ids = await self._client.topic_ids(names := list(unrecorded))
            for name in names:
                if name in topic_ids or not await self._has_topic_ids(name):  # otherwise the node lags
                    self._unwritten[RetentionKey(name, topic_ids.get(name, ""), "bridge")] = unrecorded.pop(name)
            await self._write(self._unwritten)
            self._unwritten.clear()
        finally:
            self._is_recording = False

    async def _has_topic_ids(self, name: str) -> bool:
        try:
            cluster = read_metadata(await self._client.call_any(topic_ids_request([name])))
        except ApiMissing:
            return False
        return all(one.topic_id or not one.partitions for one in cluster.topics.values())

    async def _convert(self, name: str, topic_id: str, retention_ms: int) -> None:
        """Move a retention out of `retention.ms`. Without the permission, the bridge enforces it from there."""
        if name in self._not_convertible or RetentionKey(name, topic_id, "operator") in self.records.retentions_ms:
            return  # an operator is converting it, or the record is stale and will be deleted
        try:
            await change_topic_setting(self._client.call_any, name, RETENTION, str(FOREVER), only_check=True)
            await self._write({RetentionKey(name, topic_id, "bridge"): encode_retention(retention_ms, is_default=None)})
            await self.read()
            await change_topic_setting(self._client.call_any, name, RETENTION, str(FOREVER))
        except CoreRefused:  # the check of the stream's settings asks for `tidegate stream fix`
            self._not_convertible.add(name)
        else:
            _log.info("stream_converted", stream=name, retention_ms=retention_ms)

    async def _delete_stale(self, topics: Topics, settings: Settings) -> None:
        """Delete the records of deleted topics, and of topics whose `retention.ms` was set with Kafka's tools."""
        keys = self.records.retentions_ms
        unlisted = {key.stream for key in keys} - topics.keys()
        found = (await self._client.refresh(unlisted)).errors if unlisted else {}

        def is_stale(key: RetentionKey) -> bool:
            if key.stream in found:  # it may be merely hidden from this bridge
                return found.get(key.stream) is ErrorCode.unknown_topic_or_partition
            if not (values := settings.get(key.stream)):
                return False
            is_needed = topic_settings.needs_retention_record(key.stream, values)
            return not is_needed or key.topic_id != topics[key.stream].topic_id

        now_s = time.monotonic()
        self._stale_since_s = {one: self._stale_since_s.get(one, now_s) for one in keys.items() if is_stale(one[0])}
        if due := {key[:2] for (key, _), since_s in self._stale_since_s.items() if now_s - since_s >= SETTLE_S}:
            # The bridge's record goes first, so that it never takes the place of the operator's.
            await self._write(dict.fromkeys(sorted(key for key in keys if key[:2] in due)))

    def _report_missing(self, topics: Topics, settings: Settings) -> None:
        now_s = time.monotonic()
        self._missing_since_s = {
            name: self._missing_since_s.get(name, now_s)
            for name, values in settings.items()
            if topic_settings.needs_retention_record(name, values)
            and self.records.retention_ms(name, topics[name].topic_id, values) is None
        }
        for name, since_s in self._missing_since_s.items():
            if now_s - since_s >= SETTLE_S:
                self._missing_since_s[name] = float("inf")
                _log.warning(
                    "core_limit",
                    limit=f"stream {name} has no retention in {RETENTION_STREAM}, so it keeps its events forever",
                    remedy=f"run `tidegate stream alter {name} --retention 7d`, with the duration that you want",
                )

    async def _write(self, values: Mapping[RetentionKey, bytes | None]) -> None:
        await self._client.ensure_internal(RETENTION_STREAM)
        for key, value in values.items():
            builder = RecordBatchBuilder()
            builder.append(time.time_ns() // 1_000_000, key.encode(), value)
            await self._client.produce(RETENTION_STREAM, 0, builder.build())
