"""The events of a site that is taken away go with it, as far as that takes nobody else's along.

A log can lose its beginning and nothing else. So each partition is read up to the first record of another, and cut
there.
"""

from __future__ import annotations

from collections.abc import AsyncIterator
from contextlib import suppress
from datetime import timedelta
from functools import partial
from typing import Any, Final, NamedTuple

from kio.schema.delete_records.v1 import request as deletion

from tidegate.kafka_admin import EARLIEST, LATEST, KafkaAdmin, Place
from tidegate.kafka_admin.client import try_again
from tidegate.kafka_admin.errors import CoreUnreachable
from tidegate.kafka_admin.requests import check
from tidegate_wire.errors import ConfigError
from tidegate_wire.records import Record, TornBatch, check_batch, iter_batches, read_records
from tidegate_wire.uplink.event import HEADER_EDGE

_FETCH_BYTES_MAX: Final = 1024 * 1024


class Deleted(NamedTuple):
    """Of one site's events in one stream."""

    gone: int
    left: int
    """They stand behind a record of somebody else."""


async def places_of(admin: KafkaAdmin, stream: str) -> list[Place]:
    """The partitions of a stream.

    Raises:
        ConfigError: there is no such stream.
    """
    found = (await admin.describe_cluster()).topics.get(stream)
    if found is None:
        raise ConfigError(f"--delete-events: there is no stream {stream!r}, or you may not see it")
    return [Place(stream, one.partition) for one in found.partitions]


async def delete_events(admin: KafkaAdmin, site: str, stream: str) -> Deleted:
    """Reads the whole stream; it may be done again.

    Raises:
        CoreUnreachable, RequestRefused: the core does not answer, or says no.
    """
    gone = left = 0
    for place in await places_of(admin, stream):
        cut_at, is_shared = None, False
        async for record in _records(admin, place):
            if next((value for name, value in record.headers if name == HEADER_EDGE.encode()), None) != site.encode():
                is_shared = True
            elif is_shared:
                left += 1
            else:
                gone, cut_at = gone + 1, record.offset + 1
        if cut_at is not None:
            await try_again(partial(_cut, admin, place, cut_at))
    return Deleted(gone, left)


async def _records(admin: KafkaAdmin, place: Place) -> AsyncIterator[Record]:
    offset, end = [await try_again(partial(_offset, admin, place, which)) for which in (EARLIEST, LATEST)]
    while (asked := offset) < end:
        with suppress(TornBatch):  # an answer may end inside one
            for batch in iter_batches(await try_again(partial(admin.fetch_batches, place, asked, _FETCH_BYTES_MAX))):
                header = check_batch(batch)
                for record in () if header.is_control else read_records(batch):
                    if record.offset >= asked:
                        yield record
                offset = header.last_offset + 1
        if offset <= asked:
            raise CoreUnreachable(f"{place.topic}[{place.partition}] gives nothing at offset {asked}")


async def _offset(admin: KafkaAdmin, place: Place, which: int) -> int:
    await _leader(admin, place)
    found = (await admin.list_offsets([place], which))[place]
    check(found.error_code, f"the offsets of {place.topic}")
    return found.offset


async def _leader(admin: KafkaAdmin, place: Place) -> int:
    stream = (await admin.describe_cluster()).topics.get(place.topic)
    if stream is None or (leader := stream.partitions[place.partition].leader) is None:
        raise CoreUnreachable(f"{place.topic}[{place.partition}] has no leader")
    return leader


async def _cut(admin: KafkaAdmin, place: Place, offset: int) -> None:
    schema: Any = deletion  # kio wants a type of its own for every number
    partition = schema.DeleteRecordsPartition(partition_index=place.partition, offset=offset)
    topic = schema.DeleteRecordsTopic(name=place.topic, partitions=(partition,))
    request = schema.DeleteRecordsRequest(topics=(topic,), timeout=timedelta(seconds=20))
    answer = await admin.call_node(await _leader(admin, place), request)
    check(answer.topics[0].partitions[0].error_code, f"deleting events of {place.topic}")
