"""Shows how a payload, or the latest events of some topics, are read. It changes nothing."""

import heapq
import re
import time
from collections import defaultdict
from collections.abc import Callable, Mapping, Sequence
from dataclasses import dataclass, replace
from typing import Final, NamedTuple

from tidegate.consumer import Consumer
from tidegate.kafka_admin import KafkaAdmin
from tidegate.kafka_admin.jumps import read_spans
from tidegate.kafka_admin.stream_safety import gateway_streams
from tidegate.kafka_admin.streams import find_stream
from tidegate.latest import Arrival
from tidegate_runtime.kafka_client.login import Login
from tidegate_values.counters import counter_of, steps_of
from tidegate_values.event import Event, StreamPartition, has_protobuf
from tidegate_values.mappings import TopicMapping, TopicMappings
from tidegate_values.payloads import Problem, Unread, Value, read_values, unread_numbers
from tidegate_values.payloads.meanings import InvalidValue, with_device
from tidegate_values.sensors import Sensors
from tidegate_values.sensors.sender import field_prefixes
from tidegate_wire.errors import ConfigError, RefusedError, UnreachableError
from tidegate_wire.kafka.offset_jumps import OffsetJump, count_offsets, offset_before
from tidegate_wire.mqtt.errors import MalformedPacketError
from tidegate_wire.mqtt.topics import check_topic_filter, filter_matches
from tidegate_wire.uplink.event import HEADER_EDGE, HEADER_TOPIC

SEARCHED_EVENTS: Final = (2_000, 200_000)
"""How many of each stream's newest events are searched at first, and then if that finds too few."""
_ACROSS_RECORDS: Final = re.compile(r".*(?:\*\]?|\.)\.(.+)")


@dataclass(frozen=True, slots=True, kw_only=True)
class Preview:
    """How one event is read."""

    event: Event
    mapping: TopicMapping | None
    values: list[Value]
    """If the previewed events of a topic come from several sensors, each name begins with its source."""
    judged: list[Value]
    """The same values with their own names, and with their `meaning`."""
    labels: list[str]
    """For each value, what tells its sensor from the others of its topic."""
    problems: tuple[Problem, ...]
    source: str
    doubt: str
    """A field that may name a sensor, and is not taken as one."""
    topic_doubts: list[str]
    """What the previewed events of its topic leave in doubt."""

    def unread(self) -> list[Unread]:
        """Return the numbers of the payload that gave no value."""
        return unread_numbers(self.event)

    def reasons(self) -> list[str | None]:
        """Return for each value why it has no number, or None if it has one."""
        return [_why_no_number(value) for value in self.judged]


def _why_no_number(value: Value) -> str | None:
    if isinstance(value, InvalidValue):
        return value.reason
    if value.quality != "good":
        return f"Its quality is {value.quality}."
    if value.number is not None or (value.kind == "state" and value.word is not None):
        return None
    return (
        "It is null." if value.raw is None else "It is a text." if isinstance(value.raw, str) else "It is not finite."
    )


def counter_readings(previews: Sequence[Preview]) -> list[list[tuple[Value, int, int]]]:
    """Return each counter's readings by time, each with the position of its event and its position in that event."""
    counters: defaultdict[object, list[tuple[Value, int, int]]] = defaultdict(list)
    for event, one in enumerate(previews):
        for index, (value, label) in enumerate(zip(one.judged, one.labels, strict=True)):
            if value.kind == "counter" and value.number is not None:
                counters[one.event.edge, one.event.topic, label, value.name, value.unit].append((value, event, index))
    return [sorted(readings, key=lambda reading: reading[0].time_ms) for readings in counters.values()]


def increases_of(previews: Sequence[Preview]) -> list[list[float | None]]:
    """Return for each value of each event how much its counter has risen since the reading before, if that is known."""
    found: list[list[float | None]] = [[None] * len(one.values) for one in previews]
    for readings in counter_readings(previews):
        steps = steps_of((value.time_ms, value.number or 0, counter_of(value.meaning)) for value, *_ in readings)
        for (_, event, index), step in zip(readings, steps, strict=True):
            found[event][index] = step.increase
    return found


def warnings_about(previews: Sequence[Preview]) -> list[str]:
    """Describe the doubts about sensors, and a `device` that probably doesn't do what the operator meant."""
    warnings = list(dict.fromkeys(doubt for one in previews for doubt in one.topic_doubts))
    for mapping in dict.fromkeys(one.mapping for one in previews if one.mapping is not None):
        values = [value for one in previews if one.mapping == mapping for value in read_values(one.event).values]
        is_joined = any((value.device or "").count("/") >= len(mapping.device) for value in values)
        warnings += [
            f"{text} joins all that it selects; for a device per record, use --device {across[1]}"
            for text in mapping.device
            if is_joined and (across := _ACROSS_RECORDS.fullmatch(text))
        ]
    return warnings


def event_of(payload: bytes, topic: str, site: str = "") -> Event:
    """Make an event of a payload, as if a device had published it now.

    Raises:
        ConfigError: the topic is a filter.
    """
    if "+" in topic or "#" in topic:
        raise ConfigError(
            f"--topic: {topic!r} is a filter, and a payload has one topic", hint="replace + and # with real levels"
        )
    return Event(
        stream="",
        partition=0,
        offset=0,
        device="",
        event_time_ms=time.time_ns() // 1_000_000,
        payload=payload,
        headers=[
            (key, text.encode(errors="surrogateescape")) for key, text in ((HEADER_TOPIC, topic), (HEADER_EDGE, site))
        ],
    )


def preview(events: Sequence[Event], mappings: TopicMappings) -> list[Preview]:
    """Read events with the given mappings, in place of their own."""
    mapped = [replace(event, mappings=mappings) for event in events]
    sensors = Sensors()
    read = [(event, found := read_values(event), sensors.by_sensor(event, found)) for event in mapped]
    distinct = dict.fromkeys(sensor for _, _, runs in read for sensor, _ in runs)
    prefixes, doubts = dict(zip(distinct, field_prefixes(distinct, mappings), strict=True)), sensors.doubts()
    previews = []
    for event, found, runs in read:
        owned = [(sensor, value) for sensor, values in runs for value in values]
        previews.append(
            Preview(
                event=event,
                mapping=mappings.find(event.topic),
                values=[
                    with_device(value._replace(name=prefixes[sensor] + value.name), sensor.device or None)
                    for sensor, value in owned
                ],
                judged=[value for _, value in owned],
                labels=[sensor.label for sensor, _ in owned],
                problems=found.problems,
                source=found.source,
                doubt=found.doubt,
                topic_doubts=[
                    one.about(edge, topic) for edge, topic, one in doubts if (edge, topic) == (event.edge, event.topic)
                ],
            )
        )
    return previews


async def latest_events(
    admin: KafkaAdmin,
    core: str,
    login: Login,
    *,
    topic_filter: str,
    streams: Sequence[str],
    count: int,
    site: str | None = None,
) -> list[Event]:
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
    levels = topic_filter.split("/")

    def is_wanted(event: Event) -> bool:
        return site in (None, event.edge) and filter_matches(levels, event.topic.split("/"))

    found = await recent_events(admin, core, login, is_wanted, streams=streams, count=count)
    if not found.events:
        raise RefusedError(
            f"no topic matches {topic_filter!r}{f' at {site}' if site else ''} in {found.searched}",
            hint="`tidegate tail STREAM` shows the topics; or give a payload as the argument",
        )
    return found.events


class Recent(NamedTuple):
    """What a search for events has found."""

    events: list[Event]
    """The oldest comes first."""
    is_all: bool
    """Whether the streams have no other event that is wanted."""
    searched: str
    """Where the search has looked, in words."""


async def recent_events(
    admin: KafkaAdmin,
    core: str,
    login: Login,
    is_wanted: Callable[[Event], bool],
    *,
    streams: Sequence[str],
    count: int,
) -> Recent:
    """Return the last `count` events that are wanted, or raise `TidegateError`."""
    ranges = await _offset_ranges(admin, streams)
    longest = max((sum(span.events for span in one.values()) for one in ranges.values()), default=0)
    found: list[Event] = []
    for searched in SEARCHED_EVENTS:
        found = []
        for stream, partitions in ranges.items():
            found += await _search(stream, _starts(partitions, searched), is_wanted, count, core=core, login=login)
        if len(found) >= count or longest <= searched:
            break
    where = f"the last {SEARCHED_EVENTS[-1]:,} events of {', '.join(ranges)}" if ranges else "any stream"
    return Recent(sorted(found, key=_arrival)[-count:], len(found) < count and longest <= SEARCHED_EVENTS[-1], where)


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
    stream: str, start: Mapping[int, int], is_wanted: Callable[[Event], bool], count: int, *, core: str, login: Login
) -> list[Event]:
    found: list[Event] = []
    async with Consumer(
        stream,
        core=core,
        login=login,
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
