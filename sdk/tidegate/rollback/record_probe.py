"""Fetches the records at single offsets, without blocking the reader that it works for.

It has a client of its own. After a rollback, the reader's client may keep a leader epoch that the cluster rejects.
"""

import time
from collections import deque
from collections.abc import Iterable
from contextlib import suppress
from typing import Final

from confluent_kafka import Consumer as KafkaConsumer
from confluent_kafka import KafkaError, KafkaException, Message, TopicPartition

from tidegate import kafka_errors
from tidegate.checkpoint import Fingerprint
from tidegate.kafka_settings import LibrdkafkaLog, ReaderOptions, configuration
from tidegate.rollback.rollback_rule import Found
from tidegate_values.event import StreamPartition, to_event
from tidegate_wire.kafka.offset_jumps import JUMPED_MIN

_SETTINGS: Final = {
    "group.id": "tidegate-without-group",
    "fetch.wait.max.ms": 10,
    "max.partition.fetch.bytes": 32 * 1024,
    "reconnect.backoff.max.ms": 1000,
}
_READ_ON_MAX: Final = 256
"""Up to this many records are passed over to reach the next offset, which is quicker than a new Fetch."""

_SILENCE_S: Final = 15.0
"""A client that has delivered nothing for this long is replaced."""

_STALL_S: Final = 5.0
"""librdkafka never reports a batch with malformed records. An offset that stays unanswered this long is in one."""

_POLL_TIMEOUT_S: Final = 0.02
_WATERMARKS_TIMEOUT_S: Final = 2.0


class RecordProbe:
    """Works on several partitions at once, so that one without a leader delays no other. One thread makes all calls."""

    def __init__(self, options: ReaderOptions) -> None:
        self.leaps: set[StreamPartition] = set()
        """The partitions whose answer may be explained by an offset jump."""
        self._options = options
        self._assigned_s: dict[StreamPartition, float] = {}
        self._client: KafkaConsumer | None = None
        self._wanted: dict[StreamPartition, deque[int]] = {}
        self._found: dict[StreamPartition, dict[int, Found]] = {}
        self._heard_s = 0.0

    def ask(self, partition: StreamPartition, offsets: Iterable[int]) -> None:
        """Start to fetch these offsets, in place of any earlier ones of the partition."""
        self.cancel(partition)
        self._found[partition] = {}
        if wanted := deque(sorted(set(offsets))):
            self._wanted[partition] = wanted
            self._assign(partition)

    def cancel(self, partition: StreamPartition) -> None:
        """Forget the partition's request and its answer."""
        self._found.pop(partition, None)
        self.leaps.discard(partition)
        if self._wanted.pop(partition, None) is not None:
            self._open().incremental_unassign([TopicPartition(*partition)])

    def answer(self, partition: StreamPartition) -> dict[int, Found] | None:
        """Return what is at the offsets, or None while some are unknown."""
        return None if partition in self._wanted else self._found.get(partition)

    def work(self, timeout_s: float) -> None:
        """Process responses until everything is answered, or for `timeout_s`."""
        end_s = time.monotonic() + timeout_s
        while self._wanted:
            message = self._open().poll(max(min(end_s - time.monotonic(), _POLL_TIMEOUT_S), 0.0))
            if message is not None:
                self._take(message)
                continue
            self._check_silent()
            if time.monotonic() >= end_s:
                return

    def close(self) -> None:
        """Close the connections, and forget all requests. The next request connects again."""
        self._wanted.clear()
        self._found.clear()
        self._disconnect()

    def _open(self) -> KafkaConsumer:
        if self._client is None:
            self._client = KafkaConsumer(configuration(self._options) | _SETTINGS, logger=LibrdkafkaLog())
            self._heard_s = time.monotonic()
        return self._client

    def _disconnect(self) -> None:
        client, self._client = self._client, None
        if client is not None:
            client.close()

    def _assign(self, partition: StreamPartition) -> None:
        self._assigned_s[partition] = time.monotonic()
        self._open().incremental_assign([TopicPartition(*partition, self._wanted[partition][0])])

    def _continue(self, partition: StreamPartition) -> None:
        self._open().incremental_unassign([TopicPartition(*partition)])
        if self._wanted[partition]:
            self._assign(partition)
        else:
            del self._wanted[partition]

    def _check_silent(self) -> None:
        """Handle the offsets at which a Fetch succeeds without a message, such as those in a jump."""
        if time.monotonic() - self._heard_s > _SILENCE_S:
            self._disconnect()
            for partition in self._wanted:
                self._assign(partition)
        for partition, wanted in list(self._wanted.items()):
            _, high = self._open().get_watermark_offsets(TopicPartition(*partition), cached=True)
            if 0 <= high <= wanted[0]:
                self._take_outside_log(partition)
                self._continue(partition)
            elif high > 0 and time.monotonic() - self._assigned_s[partition] > _STALL_S:
                self._found[partition][wanted.popleft()] = "passed"
                self._continue(partition)

    def _take(self, message: Message) -> None:
        partition = StreamPartition(message.topic() or "", message.partition() or 0)
        if not (wanted := self._wanted.get(partition)):
            return
        error, offset, found = message.error(), message.offset() or 0, self._found[partition]
        if error is None or error.code() == KafkaError._PARTITION_EOF:
            self._heard_s = self._assigned_s[partition] = time.monotonic()
            if offset > wanted[0] and offset >= JUMPED_MIN:
                self.leaps.add(partition)
            while wanted and wanted[0] < offset:
                found[wanted.popleft()] = "passed"
        if error is None:
            if wanted and wanted[0] == offset:
                event = to_event(message, *partition, offset)
                found[wanted.popleft()] = Fingerprint.of(offset, event.id, leader_epoch_of(message))
            if wanted and wanted[0] - offset <= _READ_ON_MAX:
                return
        elif error.code() in (KafkaError._PARTITION_EOF, KafkaError._AUTO_OFFSET_RESET):
            if wanted:
                self._take_outside_log(partition)
        elif kafka_errors.is_unreadable(error):
            found[wanted.popleft()] = "passed"
        else:
            return  # librdkafka retries, and the reader's own client reports what is permanent
        self._continue(partition)

    def _take_outside_log(self, partition: StreamPartition) -> None:
        """Ask for the end, because a new leader may report an earlier one in a Fetch, but never in ListOffsets."""
        wanted, found = self._wanted[partition], self._found[partition]
        with suppress(KafkaException):
            low, high = self._open().get_watermark_offsets(TopicPartition(*partition), timeout=_WATERMARKS_TIMEOUT_S)
            while wanted and not low <= wanted[0] < high:
                offset = wanted.popleft()
                found[offset] = "deleted" if offset < low else "lost"
                if offset >= high or low >= JUMPED_MIN:
                    self.leaps.add(partition)


def leader_epoch_of(message: Message) -> int | None:
    """The leader epoch of the message's batch, if the cluster reports one."""
    epoch = message.leader_epoch()
    return None if epoch is None or epoch < 0 else epoch
