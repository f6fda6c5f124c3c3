"""Looks up the streams that an edge wants to write, and creates missing ones up to that edge's share."""

from __future__ import annotations

from collections.abc import Iterable
from functools import partial

from tidegate_bridge.errors import CoreRefused
from tidegate_bridge.kafka.client import KafkaClient
from tidegate_bridge.uplink.batch_checks import StreamPolicy
from tidegate_wire.uplink.event import LOSS_STREAM


class StreamFinder:
    """The only place where a bridge creates a stream for an edge."""

    def __init__(self, client: KafkaClient, policy: StreamPolicy, *, edge_streams_max: int) -> None:
        self.policy = policy
        self._client = client
        self._edge_streams_max = edge_streams_max
        self._created: dict[str, set[str]] = {}
        """By edge, the streams that this bridge has created for it, or tried to."""

    async def find(self, edge: str, streams: Iterable[str]) -> dict[str, int | str | CoreRefused]:
        """Return for each stream its number of partitions, the bridge's reason to refuse it, or the core's refusal.

        Raises:
            CoreUnreachable: the core does not answer.
        """
        refusals = {stream: self.policy.refusal(stream) for stream in streams}
        specs = {stream: self.policy.spec(stream) for stream, refusal in refusals.items() if refusal is None}
        found = await self._client.ensure_topics(specs, partial(self._may_create, edge)) if specs else {}
        over_share = (
            f"the stream does not exist, and this edge has reached its limit of {self._edge_streams_max} new streams; "
            "create the stream yourself, or raise the bridge's edge_streams_max"
        )
        return {stream: refusal or found.get(stream, over_share) for stream, refusal in refusals.items()}

    def _may_create(self, edge: str, stream: str) -> bool:
        if stream == LOSS_STREAM:
            return True
        created = self._created.setdefault(edge, set())
        if len(created) < self._edge_streams_max:
            created.add(stream)
        return stream in created
