"""Writes records to one of Tidegate's own streams with the admin client."""

import time
from collections.abc import Collection
from functools import partial
from typing import Final

from tidegate.kafka_admin import KafkaAdmin, RequestRefused
from tidegate.kafka_admin.client import try_again
from tidegate.kafka_admin.errors import CoreUnreachable
from tidegate_values.event import StreamPartition
from tidegate_wire.records import RecordBatchBuilder

_BATCH_BYTES: Final = 128 * 1024


async def append_records(
    admin: KafkaAdmin, stream: str, records: Collection[tuple[str, bytes | None]], *, may_repeat: bool = True
) -> None:
    """Append keys and values to partition 0, in order. With `may_repeat`, a batch whose fate is unknown is retried.

    Raises:
        CoreUnreachable, RequestRefused: some of the records may not be stored.
    """
    batch, now_ms = RecordBatchBuilder(), time.time_ns() // 1_000_000
    for number, (key, value) in enumerate(records, 1):
        batch.append(now_ms, key.encode(), value)
        if batch.size_bytes > _BATCH_BYTES or number == len(records):
            produce = partial(append_batch, admin, stream, batch.build())
            await (try_again(produce) if may_repeat else produce())
            batch = RecordBatchBuilder()


async def append_batch(admin: KafkaAdmin, stream: str, batch: bytes, hint: str = "") -> None:
    """Make one attempt to append a batch to partition 0. `CoreUnreachable` says that another one may succeed."""
    await admin.describe_cluster()  # the leader may have changed since the last attempt
    try:
        await admin.produce_batch(StreamPartition(stream, 0), batch, timeout_ms=admin.request_timeout_ms * 4 // 5)
    except RequestRefused as error:
        if error.code.retriable:
            raise CoreUnreachable(str(error), hint=hint) from error
        raise
