"""Finds the partitions of a consumer's streams, and tracks the streams that do not exist yet."""

import time
from contextlib import suppress
from typing import Any, Final

from confluent_kafka import Consumer as KafkaConsumer
from confluent_kafka import KafkaException

from tidegate import kafka_errors
from tidegate.errors import UnknownStreamError
from tidegate.kafka_settings import ReaderOptions
from tidegate.stream_hint import streams_hint
from tidegate_values.event import StreamPartition
from tidegate_wire.uplink.latest import LATEST_PREFIX

_PARTITIONS_CHECK_INTERVAL_S: Final = 30.0
"""librdkafka reports neither a deleted stream nor, without a group, added partitions, so the reader polls for them."""

_AWAITED_STREAMS_CHECK_INTERVAL_S: Final = 0.5
_SIDE_STREAM_CHECK_INTERVAL_S: Final = 3.0
"""Most streams never get a side stream of latest values, so a `Table` may wait for one for as long as it runs."""

CHECK_TIMEOUT_S: Final = 1.0
"""This is short because the consumer can't be closed during a check, even if the core is down."""


class StreamDiscovery:
    """Makes blocking metadata requests on a reader's client, from the reader's thread."""

    def __init__(
        self, client: KafkaConsumer, options: ReaderOptions, identity: kafka_errors.Client, *, wait_for_streams: bool
    ) -> None:
        self.awaited = set(options.streams if wait_for_streams else ())
        """The streams that have not been seen yet, and whose creation the reader waits for."""
        self.listed: frozenset[str] = frozenset()
        """All streams that the core showed this client when it was last asked."""
        self._client = client
        self._options = options
        self._identity = identity
        self._checked_s = 0.0

    def use(self, client: KafkaConsumer) -> None:
        """Continue with the reader's new client."""
        self._client = client

    def start_check_if_due(self) -> bool:
        """Return whether it is time to call `find_partitions` again. If it is, the next interval starts now."""
        awaiting_s = (
            _SIDE_STREAM_CHECK_INTERVAL_S if self.awaits_only_side_streams() else _AWAITED_STREAMS_CHECK_INTERVAL_S
        )
        interval_s = awaiting_s if self.awaited else _PARTITIONS_CHECK_INTERVAL_S
        if time.monotonic() - self._checked_s < interval_s:
            return False
        self._checked_s = time.monotonic()
        return True

    def find_partitions(self, timeout_s: float) -> list[StreamPartition]:
        """Ask the core for the partitions of the reader's streams.

        Raises:
            UnreachableError: the core does not answer, or can't describe a stream at the moment.
            UnknownStreamError: a stream does not exist, and the reader is not waiting for its creation.
        """
        with kafka_errors.translated(self._identity):
            topics = kafka_errors.patiently(lambda: self._list_topics(timeout_s), timeout_s)
            for stream in self._options.streams:
                if stream not in topics:
                    self._check_allowed(stream, timeout_s)
        found: list[StreamPartition] = []
        for stream in self._options.streams:
            topic = topics.get(stream)
            if topic is not None and topic.error is None:
                self.awaited.discard(stream)
                found += [StreamPartition(stream, partition) for partition in sorted(topic.partitions)]
            elif stream not in self.awaited:
                if topic is not None and topic.error is not None and kafka_errors.is_passing(topic.error):
                    with kafka_errors.translated(self._identity):
                        raise KafkaException(topic.error)
                error = UnknownStreamError(
                    f"{self._options.core} has no stream {stream!r}", hint=streams_hint(stream, topics)
                )
                error.add_note("To start before a stream's first event: Consumer(..., wait_for_streams=True)")
                raise error
        self._checked_s = time.monotonic()
        return found

    def list_streams(self) -> None:
        """Update `listed`, if the core answers."""
        with suppress(KafkaException):
            self._list_topics(CHECK_TIMEOUT_S)

    def _list_topics(self, timeout_s: float) -> dict[str, Any]:
        cluster = self._client.list_topics(timeout=timeout_s)
        self.listed = frozenset(cluster.topics)
        return dict(cluster.topics)

    def awaits_only_side_streams(self) -> bool:
        """Whether every awaited stream is a side stream of latest values."""
        return all(name.startswith(LATEST_PREFIX) for name in self.awaited)

    def _check_allowed(self, stream: str, timeout_s: float) -> None:
        """Raise if a stream is hidden by ACLs. The core reveals that only when asked for the stream by name."""
        answer = kafka_errors.patiently(lambda: self._client.list_topics(stream, timeout=timeout_s), timeout_s)
        error = answer.topics[stream].error
        if error is not None and kafka_errors.is_refusal(error):
            raise KafkaException(error)
