"""Tells the gateway's topics from other applications', and records which ones this bridge has created (ADR 0089).

On the built-in core, every topic is the gateway's. On another cluster, `tidegate_wire.kafka.stream_owners` decides.
"""

import asyncio
import math
import time
from collections.abc import Awaitable, Callable, Collection, Mapping
from contextlib import suppress
from typing import Final

import structlog

from tidegate_bridge.errors import CoreRefused, CoreUnreachable
from tidegate_bridge.kafka.client import KafkaClient
from tidegate_bridge.kafka.internal_streams import CompactedWriter, read_whole
from tidegate_bridge.kafka.limits import read_topic_settings
from tidegate_bridge.kafka.shared_request import SharedRequest
from tidegate_runtime.kafka_client.metadata import TopicInfo
from tidegate_runtime.kafka_client.retention import RetentionRecords
from tidegate_runtime.kafka_client.topic_settings import embedded_retention_ms
from tidegate_wire.internal_streams import OWN_PREFIXES
from tidegate_wire.kafka.retention_records import RETENTION_STREAM, RetentionKey
from tidegate_wire.kafka.stream_owners import OwnerRecord, Owners, Ownership, adopt_command, owner_key, with_evidence
from tidegate_wire.kafka.stream_records import STREAMS_STREAM
from tidegate_wire.records import Record
from tidegate_wire.uplink.json_fields import UplinkMessageError

REFUSED_PAUSE_S: Final = 60.0
"""A bridge whose ACLs hide the records asks rarely, because the cluster logs each denial."""

CONFIRMED_S: Final = 0.1
"""A Produce request names a topic without its id. So a batch is sent only this soon after the id was last checked."""
CONFIRM_TIMEOUT_S, UNCONFIRMED_S = 1.0, 5.0
"""If the node that is asked hangs, the check pauses, so that the other nodes' partitions are still written."""

_Topic = tuple[str, str]
"""A topic's name and id."""

_log = structlog.get_logger()


class StreamOwnership:
    """One bridge's view of who owns the topics. Its methods raise `CoreUnreachable` if the cluster does not answer."""

    def __init__(self, client: KafkaClient, named: Collection[str] = ()) -> None:
        """`named` is the bridge's setting `streams`. Only a whole name adopts a topic, and no pattern does."""
        self.granted: Callable[[], Awaitable[set[_Topic]]] = _none
        """Returns the topics for which bridges have issued producer ids. That shows the streams of earlier versions."""
        self._client, self._named = client, frozenset(named)
        self._writer = CompactedWriter(client, STREAMS_STREAM, chance=lambda: 0.0)
        self._updates: SharedRequest[_Topic, dict[_Topic, Ownership]] = SharedRequest(self._update)
        self._owns_all = False
        self._writable: dict[str, str] = {}
        """The ids of the topics that sites may write to."""
        self._confirmed_until_s: dict[str, float] = {}
        self._refused: set[str] = set()
        """The other topics that sites have asked for, and for which no evidence was found."""
        self._used: set[_Topic] = set()
        """The topics that a version before 0.4.0 has written to, or given a retention."""
        self._created: set[_Topic] | None = None
        """The topics whose retention a bridge had recorded when this one started."""
        self._unwritten: dict[str, OwnerRecord] = {}
        """The records that the cluster has refused. They count for as long as this bridge runs."""
        self._hidden_s = -math.inf

    async def close(self) -> None:
        """Stop asking the cluster."""
        await self._updates.close()

    def may_write(self, stream: str, topic_id: str | None = None) -> bool:
        """Whether sites may write to a topic, as far as that is known without asking the cluster."""
        if self._owns_all or stream.startswith("tidegate."):
            return True
        return stream in self._writable and topic_id in (None, self._writable[stream])

    def is_confirmed(self, stream: str) -> bool:
        """Whether a batch may be sent now. Otherwise it must wait for `confirm`."""
        if self._owns_all or stream.startswith("tidegate."):
            return True
        return stream in self._writable and time.monotonic() < self._confirmed_until_s.get(stream, 0.0)

    async def confirm(self, stream: str) -> str | None:
        """Check a topic's id, and return it if a node has reported one.

        Afterwards, `may_write` says whether it is still the gateway's topic.
        """
        if self.is_confirmed(stream):
            return None
        try:
            async with asyncio.timeout(CONFIRM_TIMEOUT_S):
                topic = (await self._client.describe_ids([stream])).topics.get(stream)
        except TimeoutError, CoreUnreachable:
            topic, pause_s = None, UNCONFIRMED_S
        else:
            if topic is None:
                self._writable.pop(stream, None)  # so that the next batch has it created again
            elif not self.may_write(stream, topic.topic_id):
                await self._judge({stream: topic})  # another bridge may have created it again
            pause_s = CONFIRMED_S
        self._confirmed_until_s[stream] = time.monotonic() + pause_s
        return None if topic is None else topic.topic_id

    async def refusals(self, streams: Collection[str]) -> dict[str, str]:
        """Return the reason for each of a site's streams that exists, and that it may not write to."""
        self._owns_all = await self._client.is_built_in_core()
        if self._owns_all or not (names := [name for name in streams if not name.startswith(OWN_PREFIXES)]):
            return {}
        found = (await self._client.describe_ids(names)).topics
        doubtful = {
            name: found[name] for name in names if name in found and not self.may_write(name, found[name].topic_id)
        }
        others = await self._not_written(doubtful)
        if new := sorted(others.keys() - self._refused):
            settings = await read_topic_settings(self._client.call_any, new)
            marked = (name for name in settings if embedded_retention_ms(settings[name]) is not None)
            self._used |= {(name, others[name].topic_id) for name in marked} | await self.granted()
            others = await self._not_written(others)
        for name in sorted(others.keys() - self._refused):
            hint = f"if it is meant for this gateway, run `{adopt_command([name])}`"
            _log.warning("stream_not_owned", reason=f"a site may not write to the existing topic {name}", hint=hint)
        if others.keys() - self._refused:
            self._refused |= others.keys()
            await self._judge(others)  # which records the refusals
        return {
            name: "this topic exists and is not the gateway's, so the site keeps its events; choose another stream, or "
            f"if no other application uses it, run `{adopt_command([name])}`"
            for name in others
        }

    async def follow(self, topics: Mapping[str, TopicInfo]) -> dict[str, Ownership]:
        """Given all topics that the bridge sees, read the records again, and return the topics that it writes."""
        self._refused &= topics.keys()
        return {name: one for name, one in (await self._judge(topics)).items() if one.is_written}

    async def announce(self, stream: str) -> None:
        """Record that this bridge is about to create a topic. Other bridges, and this one after a crash, accept it."""
        if not stream.startswith(OWN_PREFIXES):
            await self._write({self._key(stream): OwnerRecord(Ownership.CREATING, "", _now_ms())})

    async def _not_written(self, topics: Mapping[str, TopicInfo]) -> dict[str, TopicInfo]:
        return {name: topics[name] for name, one in (await self._judge(topics)).items() if not one.is_written}

    async def _judge(self, topics: Mapping[str, TopicInfo]) -> dict[str, Ownership]:
        asked = [(name, topic.topic_id) for name, topic in topics.items()]
        found = await self._updates.ask(asked) if asked else {}
        return {topic[0]: found[topic] for topic in asked}

    async def _update(self, topics: list[_Topic]) -> dict[_Topic, Ownership]:
        """Judge the topics, and record what the records don't say yet."""
        owners = Owners(self._client.cluster_id, await self._read(STREAMS_STREAM))
        stored, now_ms, found, changed = dict(owners.records), _now_ms(), {}, {}
        owners.records |= self._unwritten
        if self._created is None:
            keys = _retention_keys(await self._read(RETENTION_STREAM))
            self._created = {(key.stream, key.topic_id) for key in keys if key.author == "bridge"}
            self._used |= {(key.stream, key.topic_id) for key in keys}
        for name, topic_id in topics:
            ownership = found[name, topic_id] = with_evidence(
                owners.of(name, topic_id, now_ms),
                is_named=name in self._named and not name.startswith(OWN_PREFIXES),
                was_created=(name, topic_id) in self._created,
                was_written=not self._used.isdisjoint({(name, topic_id), (name, "")}),
            )
            record = stored.get(self._key(name))
            is_recorded = record is not None and record[:2] == (ownership, topic_id)
            if ownership.is_written and not is_recorded and not name.startswith(OWN_PREFIXES):
                changed[self._key(name)] = OwnerRecord(ownership, topic_id, now_ms)
            elif ownership is Ownership.FOREIGN and name in self._refused and not self._is_hidden:
                changed[self._key(name)] = OwnerRecord(Ownership.REFUSED, topic_id, now_ms)
        await self._write(changed)
        for (name, topic_id), ownership in found.items():
            if ownership.is_written:
                self._writable[name] = topic_id
                self._refused.discard(name)
            else:
                self._writable.pop(name, None)
        return found

    def _key(self, stream: str) -> str:
        return owner_key(self._client.cluster_id, stream, "bridge")

    @property
    def _is_hidden(self) -> bool:
        return time.monotonic() - self._hidden_s < REFUSED_PAUSE_S

    async def _read(self, stream: str) -> list[Record]:
        if not self._is_hidden:
            try:
                return await read_whole(self._client, stream)
            except CoreRefused:  # `StreamCatalog` and `Retention` log it
                self._hidden_s = time.monotonic() if stream == STREAMS_STREAM else self._hidden_s
        return []

    async def _write(self, records: Mapping[str, OwnerRecord]) -> None:
        if records := {key: one for key, one in records.items() if one[:2] != self._unwritten.get(key, ())[:2]}:
            try:
                await self._writer.write({key: record.encode() for key, record in records.items()})
            except CoreRefused:
                self._unwritten |= records
            else:
                self._unwritten = {key: one for key, one in self._unwritten.items() if key not in records}


async def _none() -> set[_Topic]:
    return set()


def _retention_keys(records: list[Record]) -> list[RetentionKey]:
    retentions = RetentionRecords()
    for record in records:
        with suppress(UplinkMessageError):
            retentions.learn(record)
    return list(retentions.retentions_ms)


def _now_ms() -> int:
    return time.time_ns() // 1_000_000
