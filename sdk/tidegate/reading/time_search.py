"""Finds the first offset since a given time, even if some devices have wrong clocks.

Kafka returns the first record whose timestamp is not before the requested time. A single event stamped 2099 would be
the answer to every request, however long ago it arrived. So Kafka's answer is only where the search starts: events are
read from there until one has a plausible time.
"""

import threading
import time
from collections.abc import Sequence
from typing import Final

from confluent_kafka import Consumer as KafkaConsumer
from confluent_kafka import KafkaError, KafkaException, TopicPartition

from tidegate import kafka_errors
from tidegate_values.event import Event, StreamPartition, to_event

CLOCKS_DIFFER_MS_MAX: Final = 300_000
"""A time further ahead of this machine's clock than this counts as being in the future."""

SEARCH_SETTINGS: Final = {"enable.partition.eof": True, "auto.offset.reset": "earliest", "fetch.wait.max.ms": 10}
"""The settings that the searching client needs in addition to the consumer's."""

_POLL_TIMEOUT_S: Final = 0.1


def is_since(event: Event, since_ms: int, now_ms: int) -> bool:
    """Whether an event is not older than `since_ms`. If its own time is in the future, its receive time is used."""
    latest_ms = now_ms + CLOCKS_DIFFER_MS_MAX
    # A search for a future time takes future times at face value.
    if event.event_time_ms <= latest_ms or since_ms > latest_ms:
        return event.event_time_ms >= since_ms
    received_ms = event.receive_time_ms
    return received_ms is not None and since_ms <= received_ms <= latest_ms


def offsets_since(
    client: KafkaConsumer,
    partitions: Sequence[StreamPartition],
    since_ms: int,
    *,
    timeout_s: float,
    stop: threading.Event,
) -> dict[StreamPartition, int]:
    """Return each partition's first offset since `since_ms`, or else its end. `client` must read nothing else.

    Raises:
        KafkaException: the core refused, or was silent for `timeout_s`; or `stop` was set.
    """
    ends = _list_offsets(client, partitions, -1, timeout_s)  # first, so that new events come after these offsets
    named = _list_offsets(client, partitions, max(since_ms, 0), timeout_s)
    searching = {partition for partition in partitions if 0 <= named[partition] < ends[partition]}
    client.incremental_assign([TopicPartition(*partition, named[partition]) for partition in searching])
    found = dict(ends)
    now_ms, heard_s = time.time_ns() // 1_000_000, time.monotonic()
    while searching:
        if stop.is_set() or time.monotonic() - heard_s > timeout_s:
            raise KafkaException(KafkaError(KafkaError._TIMED_OUT))
        message = client.poll(_POLL_TIMEOUT_S)
        if message is None:
            continue
        error, offset = message.error(), message.offset() or 0
        partition = StreamPartition(message.topic() or "", message.partition() or 0)
        if partition not in searching or (error is not None and kafka_errors.is_passing(error)):
            continue
        if error is not None and error.code() != KafkaError._PARTITION_EOF:
            raise KafkaException(error)
        heard_s = time.monotonic()
        if error is None and offset < ends[partition]:
            if not is_since(to_event(message, *partition, offset), since_ms, now_ms):
                continue
            found[partition] = offset
        searching.remove(partition)
        client.incremental_unassign([TopicPartition(*partition)])
    return found


def _list_offsets(
    client: KafkaConsumer, partitions: Sequence[StreamPartition], time_ms: int, timeout_s: float
) -> dict[StreamPartition, int]:
    """Send ListOffsets.

    The time -1 asks for the end. A negative offset in the result means that no record is that recent.
    """
    asked = [TopicPartition(*partition, time_ms) for partition in partitions]
    return kafka_errors.patiently(
        lambda: kafka_errors.offsets_of(client.offsets_for_times(asked, timeout=timeout_s)), timeout_s
    )
