"""Asks the core where partitions begin and end, and finds the offsets that a consumer's `start` stands for."""

import threading
import time
from collections.abc import Callable, Mapping, Sequence
from contextlib import closing
from datetime import datetime
from typing import Final

from confluent_kafka import OFFSET_BEGINNING, KafkaError, KafkaException, TopicPartition
from confluent_kafka import Consumer as KafkaConsumer

from tidegate import kafka_errors
from tidegate.kafka_settings import ConsumerLimits, LibrdkafkaLog, ReaderOptions, checkpoint_of, configuration
from tidegate.reading import time_search
from tidegate_runtime.kafka_client.login import Login
from tidegate_values.event import StreamPartition

_ONE_LEADER_S: Final = 2.0
"""How long to wait for one leader's offsets.

librdkafka keeps asking the leader that it started with, even if it died.
"""

_SEARCH_TIMEOUT_S: Final = 10.0


def offsets_at_time(
    partitions: Sequence[StreamPartition], start: datetime, *, core: str, login: Login, stop: threading.Event
) -> dict[StreamPartition, int]:
    """Return the offsets at which a consumer with this `start` would begin. It blocks until done, or `stop` is set.

    Raises:
        TidegateError: the core does not answer, or refuses.
    """
    streams = tuple(sorted({partition.stream for partition in partitions}))
    options = ReaderOptions(
        streams=streams,
        core=core,
        group=None,
        start=start,
        until_end=True,
        timeout_s=_SEARCH_TIMEOUT_S,
        limits=ConsumerLimits(),
        tls=None,
        login=login,
        client_options={},
    )
    with kafka_errors.translated(kafka_errors.Client(core, login, streams)):
        return _search(options, partitions, start, stop)


def _search(
    options: ReaderOptions, partitions: Sequence[StreamPartition], start: datetime, stop: threading.Event
) -> dict[StreamPartition, int]:
    with closing(KafkaConsumer(configuration(options) | time_search.SEARCH_SETTINGS, logger=LibrdkafkaLog())) as client:
        since_ms = int(start.timestamp() * 1000)
        return time_search.offsets_since(client, partitions, since_ms, timeout_s=options.timeout_s, stop=stop)


class OffsetLookup:
    """Blocking lookups on a reader's client, made on the reader's thread."""

    def __init__(
        self, client: KafkaConsumer, options: ReaderOptions, stop: threading.Event, is_reading: Callable[[], bool]
    ) -> None:
        self.first_partitions: list[StreamPartition] = []
        """The partitions that existed when the consumer started. `start` applies only to them."""
        self._client = client
        self._options = options
        self._stop = stop
        self._is_reading = is_reading
        self._starts: dict[StreamPartition, int] = {}

    def resolve(self, partitions: Sequence[StreamPartition]) -> dict[StreamPartition, int]:
        """Return the offset that `start` stands for in each partition. Each is looked up only once."""
        start, starts = self._options.start, self._starts
        if start == "earliest":
            return dict.fromkeys(partitions, OFFSET_BEGINNING)  # librdkafka asks, and finds the leader by itself
        ask = self.watermarks if self._options.group is None else self._ask_once  # a group's reader retries by itself
        requested = [p for p in partitions if p not in starts and p in self.first_partitions]
        if isinstance(start, Mapping):
            starts |= {p: checkpoint_of(start[p.partition]).offset for p in requested if p.partition in start}
        elif not isinstance(start, datetime):
            starts |= {p: ask(p)[1] for p in requested}
        elif requested:
            starts |= _search(self._options, requested, start, self._stop)
        return {p: starts[p] if p in starts else ask(p)[0] for p in partitions}

    def watermarks(self, partition: StreamPartition) -> tuple[int, int]:
        """Fetch a partition's first and end offsets from the core. Do not call this from librdkafka's callbacks."""
        end_s = time.monotonic() + self._options.timeout_s
        # Before anything is read, the stream may be so new that its leader, or librdkafka, does not know it yet.
        may_pass = kafka_errors.is_passing if self._is_reading() else kafka_errors.may_pass
        while True:
            try:
                return self._ask_once(partition)
            except KafkaException as error:
                if time.monotonic() > end_s or not may_pass(error.args[0]):
                    if error.args[0].code() == KafkaError._UNKNOWN_PARTITION:
                        # librdkafka also says that when it has lost all nodes. Then this raises the true error.
                        self._client.list_topics(partition.stream, timeout=_ONE_LEADER_S)
                    raise
            # Refresh the leader. Inside a callback, list_topics would destroy the callback's state and crash the
            # process.
            with kafka_errors.unless_it_may_pass():
                self._client.list_topics(partition.stream, timeout=_ONE_LEADER_S)

    def _ask_once(self, partition: StreamPartition) -> tuple[int, int]:
        timeout_s = min(_ONE_LEADER_S, self._options.timeout_s)
        return self._client.get_watermark_offsets(TopicPartition(*partition), timeout=timeout_s)
