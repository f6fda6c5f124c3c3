"""Asks edges for fresh status reports, by writing a record to `tidegate.watches`."""

import time

from tidegate.kafka_admin import KafkaAdmin, RequestRefused
from tidegate.kafka_admin.client import leader_of
from tidegate_values.event import StreamPartition
from tidegate_wire.records import RecordBatchBuilder
from tidegate_wire.uplink.status_report import WATCHES_STREAM, Watch


async def write_watch(admin: KafkaAdmin, watch: Watch, asker: str) -> str:
    """Write the request. Returns why it was not written, or an empty text.

    Raises:
        UnreachableError: the core does not answer.
    """
    no_right = f"the {asker} needs the stream {WATCHES_STREAM}, which bridges create, and Write on it"
    partition = StreamPartition(WATCHES_STREAM, 0)
    if leader_of(await admin.known_cluster(), partition) is None:
        return no_right
    batch = RecordBatchBuilder()
    batch.append(time.time_ns() // 1_000_000, asker.encode(), watch.encode())
    try:
        await admin.produce_batch(partition, batch.build(), timeout_ms=1_000, acks=1)
    except RequestRefused as error:
        return no_right if error.missing else f"{WATCHES_STREAM} can't be written: {error.code.name}"
    return ""
