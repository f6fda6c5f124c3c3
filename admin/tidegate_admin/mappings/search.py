"""Searches the newest events of a gateway's streams."""

import asyncio
import heapq
from collections.abc import Callable, Mapping, Sequence
from typing import Final, NamedTuple

from tidegate.consumer import Consumer
from tidegate.kafka_admin import KafkaAdmin
from tidegate.kafka_admin.jumps import read_spans
from tidegate.kafka_admin.stream_safety import gateway_streams
from tidegate.kafka_admin.streams import find_stream
from tidegate.latest import Arrival
from tidegate_values.event import Event, StreamPartition, has_protobuf
from tidegate_wire.errors import ConfigError, RefusedError, TidegateError, UnreachableError
from tidegate_wire.kafka.offset_jumps import OffsetJump, count_offsets, offset_before
from tidegate_wire.mqtt.errors import MalformedPacketError
from tidegate_wire.mqtt.topics import check_topic_filter, covers

_SEARCHED_EVENTS: Final = (2_000, 200_000)
"""How many of each stream's newest events are searched at first, and then if that finds too few."""
_TIMEOUT_S: Final = 30.0

IsWanted = Callable[[Event], bool]


class Recent(NamedTuple):
    """What a search for events has found."""

    events: Sequence[Event] = ()
    """The oldest comes first."""
    is_all: bool = False
    """Whether the streams have no other event that is wanted."""
    searched: str = ""
    failure: str = ""
    """Where the search has looked, or else why it has failed, in words."""


async def latest_events(
    admin: KafkaAdmin, topic_filter: str, streams: Sequence[str], count: int, site: str | None
) -> Sequence[Event]:
    """Return the last `count` events whose topics match, oldest first. Without `streams`, search all of the users'.

    Raises:
        ConfigError: the filter is not valid.
        RefusedError: no recent event matches.
        UnreachableError: the core does not answer.
    """
    try:
        check_topic_filter(topic_filter)
    except MalformedPacketError as error:
        raise ConfigError(f"--topic: {error}") from error
    found = await _recent(
        admin, lambda one: site in (None, one.edge) and covers(topic_filter, one.topic), count, streams
    )
    if not found.events:
        raise RefusedError(
            f"no topic matches {topic_filter!r}{f' at {site}' if site else ''} in {found.searched}",
            hint="`tidegate tail STREAM` shows the topics; or give a payload as the argument",
        )
    return found.events


async def recent_events(admin: KafkaAdmin, is_wanted: IsWanted, count: int) -> Recent:
    """Return the last `count` wanted events, for a command that goes on without them if the search fails."""
    try:
        async with asyncio.timeout(_TIMEOUT_S):
            return await _recent(admin, is_wanted, count, ())
    except TimeoutError:
        return Recent(failure=f"the search took more than {_TIMEOUT_S:.0f} s")
    except TidegateError as error:
        return Recent(failure=str(error))


async def _recent(admin: KafkaAdmin, is_wanted: IsWanted, count: int, streams: Sequence[str]) -> Recent:
    ranges = await _offset_ranges(admin, streams)
    longest = max((sum(span.events for span in one.values()) for one in ranges.values()), default=0)
    for searched in _SEARCHED_EVENTS:
        found = []
        for stream, partitions in ranges.items():
            found += await _search(admin, stream, _starts(partitions, searched), is_wanted, count)
        if len(found) >= count or longest <= searched:
            break
    where = f"the last {_SEARCHED_EVENTS[-1]:,} events of {', '.join(ranges)}" if ranges else "any stream"
    return Recent(sorted(found, key=_arrival)[-count:], len(found) < count and longest <= searched, where)


class _Span(NamedTuple):
    events: int
    end_offset: int
    jumps: tuple[OffsetJump, ...]


async def _offset_ranges(admin: KafkaAdmin, streams: Sequence[str]) -> dict[str, dict[int, _Span]]:
    """Return the offsets in each partition of those streams that have events."""
    if streams:
        topics = [await find_stream(admin, stream) for stream in streams]
    else:
        everything = (await admin.describe_cluster()).topics.values()
        own = everything if await admin.is_built_in_core() else await gateway_streams(admin)
        topics = [topic for topic in own if not topic.name.startswith(("tidegate.", "__"))]
    partitions = [StreamPartition(topic.name, part.partition) for topic in topics for part in topic.partitions]
    starts, ends, jumps = await read_spans(admin, partitions)
    ranges: dict[str, dict[int, _Span]] = {}
    for one in sorted(partitions):
        if one not in starts or one not in ends:
            raise UnreachableError(f"{one.stream}[{one.partition}] has no leader", hint="run `tidegate cluster health`")
        events = count_offsets(jumps[one], starts[one], ends[one])
        ranges.setdefault(one.stream, {})[one.partition] = _Span(events, ends[one], jumps[one])
    return {stream: spans for stream, spans in ranges.items() if any(span.events for span in spans.values())}


def _starts(partitions: Mapping[int, _Span], searched: int) -> dict[int, int]:
    """Share `searched` events among the partitions. One that has less than its share leaves the rest to the others."""
    starts = {}
    for done, (partition, span) in enumerate(sorted(partitions.items(), key=lambda item: item[1].events)):
        taken = min(span.events, searched // (len(partitions) - done))
        starts[partition], searched = offset_before(span.jumps, span.end_offset, taken), searched - taken
    return starts


async def _search(
    admin: KafkaAdmin, stream: str, start: Mapping[int, int], is_wanted: IsWanted, count: int
) -> list[Event]:
    found: list[Event] = []
    async with Consumer(
        stream,
        core=admin.core,
        login=admin.login,
        start=start,
        until_end=True,
        skip_unreadable=True,
        sparkplug=has_protobuf(),
        mappings="ignored",
    ) as consumer:
        async for events in consumer.batches():
            found = heapq.nlargest(count, [*found, *filter(is_wanted, events)], key=_arrival)
    return found


def _arrival(event: Event) -> tuple[int, int]:
    return Arrival.of(event).time_ms, event.offset
