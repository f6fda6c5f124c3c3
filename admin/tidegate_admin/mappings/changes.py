"""Saves and removes mappings in `tidegate.mappings`."""

from __future__ import annotations

import time
from collections.abc import Sequence
from dataclasses import dataclass, field

from tidegate.event import StreamPartition
from tidegate.kafka_admin import KafkaAdmin, RequestRefused
from tidegate.kafka_admin.client import try_again
from tidegate.kafka_admin.errors import CoreUnreachable
from tidegate.kafka_admin.streams import create_stream
from tidegate.mapping_records import MAPPINGS_MAX, MappingRecords, encode_mapping
from tidegate.mapping_store import read_mapping_records
from tidegate.mappings import TopicMapping
from tidegate_admin.notices import Notice
from tidegate_admin.readers.grants import share_mappings
from tidegate_runtime.kafka_client.login import Login
from tidegate_wire.errors import RefusedError
from tidegate_wire.internal_streams import INTERNAL_STREAMS
from tidegate_wire.kafka.messages import ErrorCode
from tidegate_wire.mappings import MAPPINGS_STREAM
from tidegate_wire.records import RecordBatchBuilder


@dataclass(frozen=True, slots=True)
class Change:
    """What became of one topic filter's mapping. None means that there is no usable one."""

    topic: str
    before: TopicMapping | None
    after: TopicMapping | None


@dataclass(slots=True)
class MappingRegistry:
    """Manages the mappings of one gateway. All methods raise `TidegateError` with a hint."""

    admin: KafkaAdmin
    core: str
    login: Login
    notices: list[Notice] = field(default_factory=list)
    """What the operator should know, and has not stopped a method."""

    async def mappings(self) -> list[TopicMapping]:
        """Return the saved mappings, and warn of the records that are skipped."""
        records = await self._read()
        self.notices += [Notice("warning", problem) for problem in records.problems()]
        return list(records.mappings())

    async def save(self, mappings: Sequence[TopicMapping]) -> list[Change]:
        """Save mappings, each in place of the one with the same filter. Let all who read events read them."""
        values = {mapping.topic: encode_mapping(mapping) for mapping in mappings}
        saved = {mapping.topic: mapping for mapping in (await self._read()).mappings()}
        if len(saved.keys() | values.keys()) > MAPPINGS_MAX:
            raise RefusedError(
                f"a gateway has at most {MAPPINGS_MAX:,} mappings", hint="use + and # to cover many topics with one"
            )
        await self._create_stream()
        self.notices += await share_mappings(self.admin)  # first, so that no reader misses a mapping
        changes = [Change(mapping.topic, saved.get(mapping.topic), mapping) for mapping in mappings]
        for change in changes:
            if change.before != change.after:
                await self._write(change.topic, values[change.topic])
        return changes

    async def remove(self, topic: str) -> Change:
        """Remove the mapping with exactly this filter, even if its record can't be parsed."""
        records = await self._read()
        before = next((mapping for mapping in records.mappings() if mapping.topic == topic), None)
        if before is None and topic not in records.skipped:
            raise RefusedError(f"there is no mapping for {topic!r}", hint="`tidegate mapping list` shows the filters")
        await self._write(topic, None)
        return Change(topic, before, None)

    async def _read(self) -> MappingRecords:
        return await read_mapping_records(self.core, self.login)

    async def _create_stream(self) -> None:
        if MAPPINGS_STREAM in (await self.admin.describe_cluster()).topics:
            return
        try:
            settings = INTERNAL_STREAMS[MAPPINGS_STREAM].settings
            differences = await create_stream(
                self.admin, MAPPINGS_STREAM, partitions=1, replicas=None, settings=settings
            )
        except RequestRefused as error:
            if error.code is not ErrorCode.topic_already_exists:
                raise
        else:
            first = "running programs can take up to 30 s to notice the gateway's first mapping"
            self.notices += [Notice("note", first)] + [Notice("warning", difference) for difference in differences]

    async def _write(self, topic: str, value: bytes | None) -> None:
        batch = RecordBatchBuilder()
        batch.append(time.time_ns() // 1_000_000, topic.encode(), value)
        encoded, timeout_ms = batch.build(), self.admin.request_timeout_ms * 4 // 5

        async def write() -> None:
            await self.admin.describe_cluster()  # the leader may have changed since the last attempt
            try:
                await self.admin.produce_batch(StreamPartition(MAPPINGS_STREAM, 0), encoded, timeout_ms=timeout_ms)
            except RequestRefused as error:
                if error.code.retriable:
                    raise CoreUnreachable(str(error), hint="run the command again") from error
                raise

        await try_again(write)
