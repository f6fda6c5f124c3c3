"""Tracks the partitions that one reader owns, and keeps librdkafka's assignment in sync with them."""

import time
from collections.abc import Mapping, Sequence
from typing import Final

from confluent_kafka import OFFSET_STORED, Message, TopicPartition

from tidegate import kafka_settings
from tidegate.reading.group_offsets import topic_partitions
from tidegate.reading.reader_connection import ReaderConnection
from tidegate.rollback.rollback_guard import RollbackGuard
from tidegate_values.event import StreamPartition

_NEVER: Final = 2**63
"""Greater than any possible offset."""

_GROUP_SETTLES_S: Final = 3.0
"""Moving a partition takes two rebalances. A member with `until_end` waits this long for the second one."""

_CONSUMER_GROUP_SETTLES_S: Final = 12.0
"""With `group.protocol=consumer`, it takes a heartbeat of each of the two members, which Kafka sets 5 s apart."""


class Assignment:
    """Runs on the reader's thread."""

    def __init__(self, connection: ReaderConnection, guard: RollbackGuard) -> None:
        self.positions: dict[StreamPartition, int] = {}
        """The next offset of each assigned partition, or a negative number if it is unknown."""
        self.ends: dict[StreamPartition, int] | None = None
        """With `until_end`: the end offsets at the start."""
        self.displaced: set[StreamPartition] = set()
        """librdkafka has stopped reading these, because it has no valid offset."""
        self.held: set[StreamPartition] = set()
        """These wait for `KafkaReader.begin`."""
        self.noted: set[StreamPartition] = set()
        """The start of these has come from `on_assign`."""
        self.failed: dict[StreamPartition, tuple[int, str]] = {}
        """The offset and the reason of each batch that can't be read."""
        self.revoked: list[StreamPartition] = []
        """Since the last `Reading`."""
        self.rebalanced_s: float | None = None
        self.before_joining: bytes | None = None
        """With `group.protocol=consumer`: the client's group metadata without a member epoch."""
        self._connection = connection
        self._guard = guard
        self._paused: set[StreamPartition] = set()

    def has_begun(self, partition: StreamPartition) -> bool:
        """Whether the partition's start is settled, so that the application may store its position."""
        claims = self._guard.open_checks.get(partition)
        return partition not in self.held and not (claims and any(claim.origin != "reading" for claim in claims))

    def given_back(self, messages: Sequence[Message]) -> set[StreamPartition]:
        """Return the partitions revoked and reassigned within one read, whose old and new messages look alike."""
        if not self.revoked:
            return set()
        seen = {StreamPartition(message.topic() or "", message.partition() or 0) for message in messages}
        return seen & set(self.revoked) & self.positions.keys()

    def is_delivering(self, partition: StreamPartition) -> bool:
        """Whether the partition's messages become events now."""
        is_paused = partition in self.revoked or partition in self.held or partition in self.failed
        is_placed = self.positions.get(partition, OFFSET_STORED) != OFFSET_STORED
        return is_placed and not is_paused and partition not in self._guard.open_checks

    def until(self, partition: StreamPartition) -> int:
        """The offset at which delivery stops. With `until_end`, a partition that was added later counts as empty."""
        return _NEVER if self.ends is None else self.ends.get(partition, 0)

    def is_finished(self) -> bool:
        """Whether a reader with `until_end` has read everything."""
        if self.ends is None or self.held or self.displaced or self._guard.open_checks:
            return False
        if any(position < self.until(partition) for partition, position in self.positions.items()):
            return False
        if self.ends.keys() <= self.positions.keys():
            return True
        if self.rebalanced_s is None and self._has_joined_without_partitions():
            self.rebalanced_s = time.monotonic()
        settles_s = (
            _GROUP_SETTLES_S if kafka_settings.is_classic(self._connection.options) else _CONSUMER_GROUP_SETTLES_S
        )
        return self.rebalanced_s is not None and time.monotonic() - self.rebalanced_s > settles_s

    def _has_joined_without_partitions(self) -> bool:
        """With `group.protocol=consumer`, librdkafka calls no callback for an empty first assignment."""
        return (
            self.before_joining is not None and self._connection.client.consumer_group_metadata() != self.before_joining
        )

    def check_if_past_end(self, partition: StreamPartition) -> None:
        """Mark a position beyond the end as invalid.

        With `until_end` it would otherwise count as finished, although the stream may have lost events.
        """
        if self.positions[partition] > self.until(partition):
            self.displaced.add(partition)

    def take(self, positions: dict[StreamPartition, int]) -> None:
        """Assign partitions. One that can't be delivered yet is paused, so that no Fetch of it delays the next one."""
        self.positions.update(positions)
        self._connection.is_reading = bool(self.positions)
        self._connection.client.incremental_assign(topic_partitions(positions))
        waiting = {p for p in positions if p in self._guard.open_checks or p in self.held}
        self._connection.client.pause([TopicPartition(*partition) for partition in waiting])
        self._connection.client.resume(
            [TopicPartition(*partition) for partition in self._paused & positions.keys() - waiting]
        )
        self._paused = self._paused - positions.keys() | waiting

    def reposition(self, partition: StreamPartition, offset: int) -> None:
        """Continue at `offset`. Unlike a seek, this works in any state of librdkafka's fetcher."""
        self._connection.client.incremental_unassign([TopicPartition(*partition)])
        self.take({partition: offset})

    def give_up(self, partitions: list[StreamPartition]) -> None:
        """Stop reading partitions that the group has taken away."""
        self.forget(partitions)
        self._connection.client.incremental_unassign([TopicPartition(*partition) for partition in partitions])

    def forget(self, partitions: list[StreamPartition]) -> None:
        """Drop all that is known of partitions that the group has taken away."""
        for partition in partitions:
            self.positions.pop(partition, None)
            self._guard.release(partition)
            for members in (self.displaced, self.held, self.noted):
                members.discard(partition)
        self.rebalanced_s = time.monotonic()
        self.revoked += partitions
        self._connection.is_reading = bool(self.positions)

    def still_ours(self, positions: Mapping[StreamPartition, int]) -> dict[StreamPartition, int]:
        """Leave out the partitions that another member owns, or has owned in the meantime."""
        return {p: offset for p, offset in positions.items() if p in self.positions and p not in self.revoked}
