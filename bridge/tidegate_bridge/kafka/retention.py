"""Deletes the records that arrived longer ago than their stream's retention, on a cluster other than the built-in core.

Kafka would count retention from each record's own timestamp, and so delete an old backlog as soon as it arrives. For
the streams in `tidegate.retention`, the bridges therefore delete records instead (see `arrivals` for when). They
delete only from topics that the gateway owns. Any failure here only keeps records for longer. Several bridges may do
this side by side.
"""

import asyncio
import math
import time
from collections.abc import AsyncIterator, Callable, Mapping, Sequence
from dataclasses import replace
from functools import partial
from itertools import chain
from shlex import quote
from typing import Any, Final

import structlog

from tidegate_bridge.errors import CoreRefused, CoreUnreachable, refused
from tidegate_bridge.kafka import api
from tidegate_bridge.kafka.arrivals import CLOCK_KEY, Arrivals, Moment, Retained, retained_streams
from tidegate_bridge.kafka.client import KafkaClient
from tidegate_bridge.kafka.hold_memory import HoldMemory
from tidegate_bridge.kafka.internal_streams import BATCH_BYTES_MAX, StreamReader
from tidegate_bridge.kafka.lasting_state import LastingState
from tidegate_bridge.kafka.limits import read_topic_settings, some
from tidegate_bridge.kafka.ownership import StreamOwnership
from tidegate_bridge.kafka.retention_store import RetentionStore, Settings, Topics
from tidegate_bridge.kafka.sink_groups import SinkGroups
from tidegate_runtime.kafka_client import topic_settings
from tidegate_runtime.kafka_client.metadata import TopicInfo
from tidegate_runtime.kafka_client.offsets import LATEST, offsets_request
from tidegate_runtime.kafka_client.topic_settings import CLEANUP_POLICY, FOREVER, RETENTION
from tidegate_runtime.sink_holds import KAFKA_WAIT_MS_MAX, Hold, held_from
from tidegate_wire.errors import RefusedError, TidegateError
from tidegate_wire.kafka.messages import ErrorCode, MessageError
from tidegate_wire.kafka.retention_records import ARRIVALS_STREAM, HOLD_PREFIX
from tidegate_wire.kafka.stream_owners import adopt_command
from tidegate_wire.records import RecordBatchBuilder
from tidegate_wire.uplink.json_fields import UplinkMessageError

ROUND_S_MIN: Final = 1.0
ROUND_S_MAX: Final = 5.0
"""The pause between rounds is a tenth of the shortest retention, within these limits."""

ROUND_S_PER_TOPIC: Final = 0.1
TOPICS_PAUSE_S_MAX: Final = 60.0
"""A round lists every topic, so a cluster with many topics gets a longer pause."""

PROBE_S: Final = 600.0

TOPICS_ASKED_MAX: Final = 50
"""The most topics in one DescribeConfigs, because events wait for the event loop while a response is decoded."""

DELETE_TIMEOUT_MS: Final = 5_000

_LONGER: Final = f"for {KAFKA_WAIT_MS_MAX // 86_400_000} days beyond their retention"

_Offsets = dict[str, dict[int, int]]

_log = structlog.get_logger()


class Retention:
    """Enforces retention by arrival. `run` does the work."""

    def __init__(
        self, client: KafkaClient, connect: Callable[[], KafkaClient], ownership: StreamOwnership | None = None
    ) -> None:
        """Deleting uses a client of its own from `connect`, so that it delays no Produce request of `client`."""
        self._client = client
        self._connect = connect
        self._ownership = ownership or StreamOwnership(client)
        self._lasting = LastingState(client)
        self._inherited: list[str] = []
        """The streams whose retention waits for their adoption."""
        self._allows_unlimited, self._probed_s = False, -math.inf
        """Whether the cluster is known to allow what `tidegate stream fix` would do about a retention."""
        self._reader = StreamReader(client, ARRIVALS_STREAM)
        self._arrivals = Arrivals()
        self._memory, self._groups = HoldMemory(), SinkGroups()
        self._hold_warnings: list[str] = []
        self._reading = ""
        """The topic id of the stream that `_reader` reads."""
        self._clock_offset = -1
        """The offset of this bridge's last clock record."""
        self._store = RetentionStore(client)
        client.after_creation = self._store.record_created
        self.end_offsets: dict[str, tuple[int, ...]] = {}
        """By topic id, offsets that the partitions of a stream of events have reached a few seconds ago."""
        self._deleted: _Offsets = {}
        """By topic id, the offsets up to which this bridge has deleted."""
        self._pause_s = ROUND_S_MAX
        self._obstacle: tuple[str, str] | None = None
        """Why retention is not enforced, and the remedy."""

    @property
    def warnings(self) -> tuple[str, ...]:
        """The problems with retention that the monitor shows."""
        found = [] if self._obstacle is None else ["; ".join(self._obstacle)]
        found += self._hold_warnings
        limits = self._client.limits
        # What the cluster forbids to correct needs no attention. `tidegate status` lists it as a weakened promise.
        fixable = limits.problems_with(RETENTION) if self._allows_unlimited else {}
        if at_risk := sorted(chain.from_iterable(limits.problems_with(CLEANUP_POLICY).values())):
            found.append(
                f"retention will delete the gateway's state in {', '.join(at_risk)}, because that is not compacted; "
                "run `tidegate stream fix`, and if the cluster refuses that, ask its administrator to allow compaction"
            )
        for text, streams in fixable.items():
            found.append(f"stream {some(streams)}: {text}; run `tidegate stream fix`")
        if self._inherited:
            text = (
                f"nothing is deleted from {some(self._inherited)}, because nothing shows that the gateway has created "
                f"such a topic; if it has, run `{adopt_command(self._inherited[:3])}`"
            )
            found.insert(0, text)
        return tuple(found)

    async def run(self) -> None:
        """Work until cancelled."""
        own = self._connect()
        try:
            while True:
                pause_s = await self._round_or_warn(own)
                await asyncio.sleep(pause_s)
        finally:
            await self._ownership.close()
            await own.close()

    async def _round_or_warn(self, own: KafkaClient) -> float:
        if not self._client.connections:
            return ROUND_S_MIN
        try:
            if not await self._client.is_built_in_core():
                await self.round(own)
        except CoreUnreachable:  # the client logs an outage
            self._deleted.clear()  # a node that crashes can forget the last deletions
            return ROUND_S_MIN
        except (TidegateError, MessageError) as error:
            remedy = getattr(error, "hint", "") or "see `tidegate manual reference/apache-kafka#retention`"
            obstacle = f"retention is not enforced, so the cluster's disks fill up: {error}", remedy
            if obstacle != self._obstacle:
                _log.warning("core_limit", limit=obstacle[0], remedy=obstacle[1])
            self._obstacle = obstacle
        else:
            self._obstacle = None
        return self._pause_s

    async def round(self, own: KafkaClient) -> None:
        """Take the checkpoints that are due and delete what has expired.

        Raises:
            CoreUnreachable: the cluster does not answer.
            RefusedError: the cluster does not allow a step.
        """
        listed = await _describe(own, None)
        ownerships = await self._ownership.follow(listed)
        topics = {name: listed[name] for name in ownerships}
        self._client.limits.forget_others(topics)
        settings = await self._read_settings(own, topics)
        owned = {name: values for name, values in settings.items() if ownerships[name].is_own}
        await self._lasting.follow(owned)
        await self._probe()
        await self._store.follow({name: topics[name] for name in topics if ownerships[name].is_own}, owned)
        retained = retained_streams(topics, settings, self._store.records)
        self._inherited = [stream.name for stream in retained if stream.name not in owned]
        streams = [stream for stream in retained if stream.name in owned]
        tenth_s = min((stream.retention_ms / 10_000 for stream in streams), default=ROUND_S_MAX)
        topics_s = min(len(listed) * ROUND_S_PER_TOPIC, TOPICS_PAUSE_S_MAX)
        self._pause_s = max(ROUND_S_MIN, min(tenth_s, ROUND_S_MAX), topics_s)
        identified = [stream for stream in streams if stream.topic_id]
        cluster_ms = await self._read_time(topics.get(ARRIVALS_STREAM)) if identified else 0
        used = set(filter(topic_settings.has_event_times, topics))
        ends = await self._read_ends(own, {name: topics[name] for name in used | {one.name for one in identified}})
        if identified:
            now = Moment(cluster_ms, self._arrivals.running_ms(_monotonic_ms()))
            waiting = await self._store.waiting({one.name: topics[one.name] for one in identified})
            holds = await self._read_holds(own, {name: topics[name] for name in waiting}, ends, now)
            identified = [_with_holds(one, holds) if one.name in waiting else one for one in identified]
            await self._take_checkpoints(own, identified, topics, ends, now)
            deletable = [stream for stream in identified if topics[stream.name].may_delete]
            await self._delete(own, deletable, ends, now, holds)
        if len(identified) < len(streams):
            raise RefusedError("the cluster has no topic ids", hint=topic_settings.TOPIC_IDS_REMEDY)
        if forbidden := [stream.name for stream in streams if not topics[stream.name].may_delete]:
            raise RefusedError(
                f"this bridge may not delete records of {some(forbidden)}",
                hint=f"run `tidegate acl add BRIDGE --allow delete --stream {forbidden[0]}` for each of these streams",
            )

    async def _read_holds(self, own: KafkaClient, topics: Topics, ends: _Offsets, now: Moment) -> list[Hold] | None:
        """Return what the sinks hold of the streams that wait for them, or None if that is unknown."""
        self._hold_warnings = []
        if not topics:
            return None
        try:
            groups = await self._groups.read(own, await own.describe_with_ids(None))
        except CoreUnreachable:
            return None
        except RefusedError as error:
            self._hold_warnings = [f"{error}, so {some(sorted(topics))} keep events {_LONGER}; {error.hint}"]
            return None
        holds, records = self._memory.update(
            groups, {name: one.topic_id for name, one in topics.items()}, now.cluster_ms
        )
        if records:
            await self._write(records)
        for hold in (one for one in holds if one.group not in groups):  # `status` can't see such a group
            firsts = ((hold.first_unread(name, index), end) for name in topics for index, end in ends[name].items())
            if unread := sum(max(0, end - first) for first, end in firsts if first is not None):
                self._hold_warnings.append(
                    f"the {hold.sink} sink of group {hold.group} is stopped, and holds up to {unread:,} events "
                    f"{_LONGER}; start it, or release them with `tidegate group delete {quote(hold.group)}`"
                )
        return holds

    async def _probe(self) -> None:
        if self._client.limits.problems_with(RETENTION) and time.monotonic() - self._probed_s >= PROBE_S:
            self._allows_unlimited = await self._client.would_accept({RETENTION: str(FOREVER)})
            self._probed_s = time.monotonic()

    async def _read_settings(self, own: KafkaClient, topics: Topics) -> Settings:
        """Read the topics' settings, and have them checked again."""
        names = sorted(topics)
        found: dict[str, dict[str, str]] = {}
        for start in range(0, len(names), TOPICS_ASKED_MAX):
            found |= await read_topic_settings(own.call_any, names[start : start + TOPICS_ASKED_MAX])
        for name, settings in found.items():
            self._client.limits.judge(name, settings, topics[name].replicas)
        return found

    async def _read_time(self, topic: TopicInfo | None) -> int:
        """Read new checkpoints, pass the running time on, and return the cluster's time.

        If the stream of checkpoints was deleted, replaced or truncated, start again.
        """
        if topic is None or topic.topic_id != self._reading:
            await self._client.ensure_internal(ARRIVALS_STREAM)
            self._reader, self._arrivals = StreamReader(self._client, ARRIVALS_STREAM), Arrivals()
            self._memory = HoldMemory()
            self._reading, self._clock_offset = "" if topic is None else topic.topic_id, -1
            await self._read_on()
        offset = await self._write({CLOCK_KEY: self._arrivals.clock_record(_monotonic_ms())})
        if offset <= self._clock_offset:
            self._reading = ""
            raise CoreUnreachable(f"{ARRIVALS_STREAM} was truncated")
        self._clock_offset = offset
        now_ms = await self._read_on(offset)
        if now_ms < 0:
            raise CoreUnreachable(f"a record of {ARRIVALS_STREAM} can't be read back yet")
        if now_ms == 0:
            raise RefusedError(
                f"the cluster does not set the timestamps of {ARRIVALS_STREAM}",
                hint=f"set message.timestamp.type=LogAppendTime on {ARRIVALS_STREAM}",
            )
        return now_ms

    async def _read_on(self, offset: int = -1) -> int:
        """Read to the end, and return the timestamp of the record at `offset`, or -1 if it was not among them."""
        time_ms = -1
        async for records in self._reader.read_on():
            for record in records:
                if record.offset == offset and record.key == CLOCK_KEY.encode():
                    time_ms = record.timestamp_ms
                try:
                    if (record.key or b"").startswith(HOLD_PREFIX.encode()):
                        self._memory.learn(record)
                    else:
                        self._arrivals.learn(record, _monotonic_ms())
                except UplinkMessageError as error:
                    self._reader.skips.record(record, str(error))
        return time_ms

    async def _write(self, records: Mapping[str, bytes | None]) -> int:
        """Write records, and return the offset of the first."""
        builder = RecordBatchBuilder()
        for key, value in records.items():
            if builder.size_bytes > BATCH_BYTES_MAX:
                break  # the others are still due in the next round
            builder.append(0, key.encode(), value)
        return await self._client.produce(ARRIVALS_STREAM, 0, builder.build())

    async def _read_ends(self, own: KafkaClient, topics: Topics) -> _Offsets:
        """Return the end offsets of the partitions whose leader answers."""
        ends: _Offsets = {name: {} for name in topics}
        asked = {name: dict.fromkeys(range(len(topic.leaders)), LATEST) for name, topic in topics.items()}
        async for response in _ask_leaders(own, asked, offsets_request):
            for topic in response.topics:
                answered = [one for one in topic.partitions if one.error_code is ErrorCode.none and one.offset >= 0]
                ends[topic.name] |= {one.partition_index: one.offset for one in answered}
        self.end_offsets = {
            topic.topic_id: tuple(ends[name].get(partition, 0) for partition in asked[name])
            for name, topic in topics.items()
            if topic.topic_id
        }
        return ends

    async def _take_checkpoints(
        self, own: KafkaClient, streams: Sequence[Retained], topics: Topics, ends: _Offsets, now: Moment
    ) -> None:
        records: dict[str, bytes | None] = {}
        for stream in streams:
            if reason := self._arrivals.distrust(stream, ends[stream.name], now):
                _log.warning("retention_restarted", stream=stream.name, reason=reason)
            records |= self._arrivals.checkpoint(stream, ends[stream.name], now)
        if unlisted := self._arrivals.streams - set(topics):
            for name, code in (await own.refresh(unlisted)).errors.items():
                if code is ErrorCode.unknown_topic_or_partition:  # and not merely hidden from this bridge
                    records |= dict.fromkeys(self._arrivals.keys(name))
        if records:
            await self._write(records)

    async def _delete(
        self, own: KafkaClient, streams: Sequence[Retained], ends: _Offsets, now: Moment, holds: Sequence[Hold] | None
    ) -> None:
        self._deleted = {stream.topic_id: self._deleted.get(stream.topic_id, {}) for stream in streams}
        to_delete = partial(self._arrivals.to_delete, now=now, deleted=self._deleted)
        due = [stream.name for stream in streams if to_delete(stream, ends=ends[stream.name])]
        if not due:
            return
        # DeleteRecords names a topic without its id. So the ids and the retention are read again just before it.
        topics = await _describe(own, due)
        settings = await self._read_settings(own, topics)
        if any(topic_settings.needs_retention_record(*one) for one in settings.items()):
            await self._store.read()
        current = {stream.name: stream for stream in retained_streams(topics, settings, self._store.records)}
        current |= {
            name: _with_holds(current[name], holds) for name in await self._store.waiting(topics) & current.keys()
        }
        asked = {name: to_delete(stream, ends=ends[name]) for name, stream in current.items()}
        refusal = None
        async for response in _ask_leaders(own, asked, lambda due: api.delete_request(due, DELETE_TIMEOUT_MS)):
            for topic in response.topics:
                for one in topic.partitions:
                    if one.error_code is ErrorCode.none:
                        deleted = self._deleted.setdefault(current[topic.name].topic_id, {})
                        deleted[one.partition_index] = asked[topic.name][one.partition_index]
                    elif not one.error_code.retriable and one.error_code is not ErrorCode.offset_out_of_range:
                        refusal = refused(f"deleting records of {topic.name}", one.error_code)
        if refusal is not None:
            raise refusal


def _with_holds(stream: Retained, holds: Sequence[Hold] | None) -> Retained:
    firsts = {index: held_from(holds, stream.name, index) for index in range(stream.partitions)}
    return replace(stream, held={index: first for index, first in firsts.items() if first is not None})


async def _describe(own: KafkaClient, names: Sequence[str] | None) -> dict[str, TopicInfo]:
    """Return those of the topics that exist, or all that this bridge may see, with their ids."""
    topics = (await own.describe_with_ids(names, with_operations=True)).topics
    return {name: topic for name, topic in topics.items() if topic.partitions}


async def _ask_leaders(own: KafkaClient, asked: _Offsets, request: Callable[[_Offsets], Any]) -> AsyncIterator[Any]:
    """Send each leader one request about its partitions, and yield the responses. Silent leaders are left out."""
    if not asked:
        return
    by_leader: dict[int, _Offsets] = {}
    for name, topic in (await own.refresh(asked)).topics.items():
        for partition, leader in enumerate(topic.leaders):
            if leader is not None and partition in asked.get(name, ()):
                by_leader.setdefault(leader, {}).setdefault(name, {})[partition] = asked[name][partition]
    for share in by_leader.values():
        name = next(iter(share))
        try:
            response = await (await own.leader(name, next(iter(share[name])))).call(request(share))
        except CoreUnreachable, CoreRefused:  # a topic that was just deleted is refused
            continue
        yield response


def _monotonic_ms() -> int:
    return time.monotonic_ns() // 1_000_000
