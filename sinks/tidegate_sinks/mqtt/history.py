"""Reads the events that earlier runs of the sink have published, so that a restart does not keep a loop alive.

A sink with `until_end` starts anew for each round of a loop. It has no files, but the streams still hold those events.
"""

from collections.abc import AsyncIterator, Mapping

from tidegate import Consumer, Event, StreamPartition
from tidegate.consumer import batches_in_time
from tidegate_sinks.mqtt.loops import REMEMBERED_MAX
from tidegate_sinks.mqtt.settings import MqttSettings
from tidegate_sinks.target import Batch


def may_need_history(event: Event) -> bool:
    """Whether reading the history is worth its time. Each round of a loop adds an edge's id to the topic."""
    return bool(event.edge) and event.topic.split("/").count(event.edge) > 1


def first_offsets(batch: Batch) -> dict[StreamPartition, int]:
    """Return where each partition stood before the batch."""
    offsets = dict(batch.next_offsets)
    offsets.update((StreamPartition(one.stream, one.partition), one.offset) for one in reversed(batch.events))
    return offsets


async def events_before(settings: MqttSettings, offsets: Mapping[StreamPartition, int]) -> AsyncIterator[Event]:
    """Yield the last events before these offsets that the sink's topic filters select. Raises `TidegateError`."""
    used = {partition: offset for partition, offset in offsets.items() if offset}
    for stream in sorted({partition.stream for partition in used}):
        ends = {partition.partition: offset for partition, offset in used.items() if partition.stream == stream}
        async with Consumer(
            stream,
            core=",".join(settings.core),
            login=settings.login(),
            start={number: max(0, end - REMEMBERED_MAX // len(used)) for number, end in ends.items()},
            until_end=True,
            skip_unreadable=True,
            sparkplug=True,
            mappings="ignored",
        ) as consumer:
            async for events in batches_in_time(consumer):
                for event in events:
                    if event.offset < ends.get(event.partition, 0) and settings.selects(event.topic):
                        yield event
                reached = consumer.next_offsets
                if all(reached.get(StreamPartition(stream, number), 0) >= end for number, end in ends.items()):
                    break
