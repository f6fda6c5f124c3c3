"""Queries the core about streams with a Kafka client. Every call blocks, so async code must use a thread."""

from __future__ import annotations

from collections import Counter
from collections.abc import Sequence
from dataclasses import dataclass
from typing import Final

from confluent_kafka import Consumer, KafkaException, TopicPartition

from tidegate.kafka_settings import login_settings
from tidegate_cli.local.core_access import CoreAccess

REQUEST_TIMEOUT_S: Final = 2.0
PATIENT_TIMEOUT_S: Final = 5.0


@dataclass(frozen=True, slots=True, kw_only=True)
class PartitionState:
    """One partition, as the core's metadata has it."""

    index: int
    leader: int | None
    """None if the partition has no leader."""
    replicas: tuple[int, ...]
    in_sync: tuple[int, ...]
    """The in-sync replicas (Kafka's ISR)."""


class CoreView:
    """A read-only client of the core, which never subscribes or commits."""

    def __init__(self, core: CoreAccess) -> None:
        settings = {"group.id": "tidegate-local-view", "log_level": 0, "socket.timeout.ms": 2000}
        self._client = Consumer({"bootstrap.servers": core.addresses} | settings | login_settings(core.login()))

    def partitions(self, stream: str, *, timeout_s: float = REQUEST_TIMEOUT_S) -> tuple[PartitionState, ...]:
        """The partitions of a stream; none while the core does not answer, or has no such stream."""
        try:
            topic = self._client.list_topics(stream, timeout=timeout_s).topics[stream]
        except KafkaException:
            return ()
        if topic.error is not None:
            return ()
        return tuple(
            PartitionState(
                index=index,
                leader=int(part.leader) if part.leader >= 0 else None,
                replicas=tuple(part.replicas),
                in_sync=tuple(part.isrs),
            )
            for index, part in sorted(topic.partitions.items())
        )

    def streams(self) -> tuple[str, ...]:
        """The names of all streams; none while the core does not answer."""
        try:
            return tuple(sorted(self._client.list_topics(timeout=PATIENT_TIMEOUT_S).topics))
        except KafkaException:
            return ()

    def committed(self, stream: str) -> int:
        """Count the stream's committed records. Return 0 if the core does not answer, or has no such stream yet."""
        try:
            return sum(self._end_offset(stream, part.index) for part in self.partitions(stream))
        except KafkaException:
            return 0

    def _end_offset(self, stream: str, partition: int) -> int:
        wanted = TopicPartition(stream, partition)
        _, end = self._client.get_watermark_offsets(wanted, timeout=REQUEST_TIMEOUT_S, cached=False)
        return end

    def close(self) -> None:
        """Close the client."""
        self._client.close()


def busiest_leader(partitions: Sequence[PartitionState]) -> int | None:
    """Return the node that leads the most partitions (the lowest id in a tie), or None if none has a leader."""
    leaders = Counter(part.leader for part in partitions if part.leader is not None)
    return min(leaders, key=lambda node: (-leaders[node], node)) if leaders else None
