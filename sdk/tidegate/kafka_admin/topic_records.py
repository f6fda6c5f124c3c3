"""Writes a record about one topic, and so about its id, to an internal stream."""

import time
from collections.abc import Callable

from tidegate.kafka_admin.client import KafkaAdmin, try_again
from tidegate.kafka_admin.errors import CoreUnreachable, RequestRefused
from tidegate_values.event import StreamPartition
from tidegate_wire.records import RecordBatchBuilder


async def write_about(
    admin: KafkaAdmin, stream: str, to: StreamPartition, what: str, record: Callable[[str], tuple[bytes, bytes | None]]
) -> None:
    """Write the key and value that `record(topic_id)` returns. `what` begins an error's text.

    Raises:
        CoreUnreachable, RequestRefused: the record may not be stored.
    """

    async def write() -> None:
        await admin.describe_cluster()  # the leader may have changed since the last attempt
        if (topic_id := (await admin.topic_ids([stream])).get(stream)) is None:
            raise CoreUnreachable(f"{what}: the cluster does not list the stream")
        batch = RecordBatchBuilder()
        batch.append(time.time_ns() // 1_000_000, *record(topic_id))
        try:
            await admin.produce_batch(to, batch.build(), timeout_ms=admin.request_timeout_ms * 4 // 5)
        except RequestRefused as error:
            if error.code.retriable:
                raise CoreUnreachable(f"{what}: {error}") from error
            raise

    await try_again(write)
