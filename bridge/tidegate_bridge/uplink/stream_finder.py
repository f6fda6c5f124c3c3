"""Looks up the streams that an edge wants to write, and creates missing ones up to that edge's share.

An existing topic of another application is refused. A stream that was deleted comes back with the partitions and
settings that `tidegate.streams` has for it.
"""

import time
from collections.abc import Iterable, Mapping
from contextlib import suppress
from typing import Final

from tidegate_bridge.errors import CoreRefused, CoreUnreachable
from tidegate_bridge.kafka.api import TopicSpec
from tidegate_bridge.kafka.client import KafkaClient
from tidegate_bridge.kafka.ownership import StreamOwnership
from tidegate_bridge.kafka.stream_catalog import StreamCatalog
from tidegate_bridge.uplink.batch_checks import StreamPolicy
from tidegate_wire.kafka.stream_records import STREAMS_STREAM, StreamRecord
from tidegate_wire.uplink.event import LOSS_STREAM

WARNED_S: Final = 86_400.0


class StreamFinder:
    """The only place where a bridge creates a stream for an edge."""

    def __init__(self, client: KafkaClient, policy: StreamPolicy, *, edge_streams_max: int) -> None:
        self.policy = policy
        self.ownership = StreamOwnership(client, policy.patterns)
        self.catalog = StreamCatalog(client, self.ownership)
        client.before_creation = self.ownership.announce
        self._client = client
        self._edge_streams_max = edge_streams_max
        self._created: dict[str, set[str]] = {}
        """By edge, the streams that this bridge has created for it, or tried to."""
        self._unknown: dict[str, float] = {}
        """When streams were found to be replaced while ACLs hid their records."""

    @property
    def warnings(self) -> tuple[str, ...]:
        """The problems that the monitor shows."""
        names = sorted(name for name, at_s in self._unknown.items() if time.monotonic() - at_s < WARNED_S)
        text = (
            f"these streams were gone, and may have come back with default settings: {', '.join(names[:10])}; check "
            f"them with `tidegate stream list`, and allow this bridge Create, Read and Write on {STREAMS_STREAM}"
        )
        return (text,) if names else ()

    async def find(self, edge: str, streams: Iterable[str]) -> dict[str, int | str | CoreRefused]:
        """Return for each stream its number of partitions, the bridge's reason to refuse it, or the core's refusal.

        Raises:
            CoreUnreachable: the core does not answer.
        """
        refusals = {stream: self.policy.refusal(stream) for stream in streams}
        refusals |= await self.ownership.refusals([stream for stream, refusal in refusals.items() if refusal is None])
        specs = {stream: self.policy.spec(stream) for stream, refusal in refusals.items() if refusal is None}
        found = await self._client.ensure_topics(specs, lambda _stream: False) if specs else {}
        if missing := {
            name: spec for name, spec in specs.items() if name not in found and self._may_create(edge, name)
        }:
            found |= await self._create(missing)
        usable = [name for name, count in found.items() if isinstance(count, int)]
        if appeared := [name for name in usable if name in missing or not self.ownership.may_write(name)]:
            refusals |= await self.ownership.refusals(appeared)  # another application may have been faster
            if any(refusals[name] is None and not self.ownership.may_write(name) for name in appeared):
                raise CoreUnreachable("a node does not know a new stream yet")
        await self.catalog.record([name for name in usable if name in missing], are_created=True)
        await self.catalog.record(usable)
        over_share = (
            f"the stream does not exist, and this edge has reached its limit of {self._edge_streams_max} new streams; "
            "create the stream yourself, or raise the bridge's edge_streams_max"
        )
        return {stream: refusal or found.get(stream, over_share) for stream, refusal in refusals.items()}

    async def was_deleted(self, stream: str, topic_id: str) -> bool:
        """Return whether this cluster once had the stream with a topic id that it no longer has.

        Otherwise the cluster was restored to before that topic existed, or is a new one.

        Raises:
            CoreUnreachable, CoreRefused: the cluster does not give its records.
        """
        try:
            record = (await self.catalog.read()).get(stream)
        except CoreRefused:
            self._unknown.setdefault(stream, time.monotonic())
            raise
        if record is None or record.cluster != self._client.cluster_id:
            return False
        if topic_id in (record.topic_id, *record.deleted_ids):
            return True
        if record.has_defaults and not record.returned_ms:
            await self.catalog.note_replaced(stream)
        return False

    async def _create(self, defaults: Mapping[str, TopicSpec]) -> dict[str, int | CoreRefused]:
        records: Mapping[str, StreamRecord] = {}
        with suppress(CoreRefused):  # the catalog logs that
            records = await self.catalog.read()
        earlier = {name: self._spec(records[name]) for name in defaults if name in records}
        found = await self._client.ensure_topics({**defaults, **earlier})
        # If the cluster no longer allows those settings, the sites must still deliver. `status` reports the difference.
        if again := {name: defaults[name] for name in earlier if not isinstance(found[name], int)}:
            found |= await self._client.ensure_topics(again)
        return found

    def _spec(self, record: StreamRecord) -> TopicSpec:
        """Another cluster's settings may not fit this one, so only its retention is taken."""
        settings = record.settings if record.cluster == self._client.cluster_id else record.retention
        # The others are optional, so that one which the cluster no longer accepts does not cost the retention.
        others = {name: value for name, value in settings.items() if name not in record.retention}
        return TopicSpec(partitions=record.partitions, configs=record.chosen_retention, configs_if_known=others)

    def _may_create(self, edge: str, stream: str) -> bool:
        if stream == LOSS_STREAM:
            return True
        created = self._created.setdefault(edge, set())
        if len(created) < self._edge_streams_max:
            created.add(stream)
        return stream in created
