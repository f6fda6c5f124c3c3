"""Gives each Sparkplug event the context from its node's earlier messages, for `Consumer(..., sparkplug=True)`.

Births that the consumer did not read itself come from `tidegate.births`. That stream is read only when a Sparkplug
event needs it. All calls block, and run on the consumer's thread.
"""

import logging
import threading
import time
from collections.abc import Sequence
from dataclasses import replace
from typing import Final

from tidegate.checkpoint import checkpoints_at
from tidegate.errors import TidegateError, UnknownStreamError, UnreachableError
from tidegate.kafka_settings import ReaderOptions, for_own_stream
from tidegate.reading.kafka_reader import KafkaReader
from tidegate_values.event import Event
from tidegate_wire.sparkplug.births import BIRTHS_STREAM, HEADER_STREAM, BirthArchive, Published
from tidegate_wire.sparkplug.sessions import Sessions, Source
from tidegate_wire.sparkplug.topics import parse_topic

REFRESH_INTERVAL_S: Final = 10.0
"""While a node's birth is unknown or its messages have gaps, the births are read again at most this often."""

_TRIES: Final = 3

_log = logging.getLogger("tidegate.sparkplug")


class SparkplugReader:
    """Follows the Sparkplug nodes in the events of one consumer. `stop` is set when that consumer closes."""

    def __init__(self, options: ReaderOptions, stop: threading.Event) -> None:
        self._options = for_own_stream(options, BIRTHS_STREAM, until_end=True)
        self._stop = stop
        self._archive = BirthArchive()
        self._sessions = Sessions(self._find_births)
        self._checkpoints: dict[int, str] = {}
        self._refresh_at_s = 0.0
        self._logged_problem = ""
        self._next_offsets: dict[tuple[str, int], int] = {}
        self._sources: dict[tuple[str, int], Source] = {}

    def annotate(self, events: Sequence[Event]) -> None:
        """Set `sparkplug_context` in each Sparkplug event of one read."""
        for partition, offset in {(one.stream, one.partition): one.offset for one in reversed(events)}.items():
            if offset != self._next_offsets.get(partition):  # a start, a seek or a rebalance: births may lie between
                jumps = self._sources[partition].jumps + 1 if partition in self._sources else 0
                self._sources[partition] = Source(partition, jumps)
                self._refresh_at_s = 0.0
        self._next_offsets |= {(one.stream, one.partition): one.offset + 1 for one in events}
        for event in events:
            if (message := _published(event, event.stream)) is not None:
                context = self._sessions.take(message, self._sources[event.stream, event.partition])
                object.__setattr__(event, "sparkplug_context", context)  # nobody else has the event yet

    def _find_births(self, message: Published) -> list[Published]:
        if time.monotonic() >= self._refresh_at_s:
            problem = self._refresh()
            if problem and problem != self._logged_problem and not self._stop.is_set():
                _log.warning("Sparkplug aliases may stay unresolved, because births can't be read: %s", problem)
            self._logged_problem = problem
            self._refresh_at_s = time.monotonic() + REFRESH_INTERVAL_S
        return self._archive.valid_at(message)

    def _refresh(self) -> str:
        """Read the new births. Returns why that failed, or an empty string."""
        problem = ""
        for _ in range(_TRIES):
            try:
                self._read_births()
            except UnknownStreamError:  # no bridge has seen a birth yet
                return ""
            except UnreachableError as error:
                problem = str(error)
            except TidegateError as error:
                return str(error)
            else:
                return ""
            if self._stop.is_set():
                break
        return problem

    def _read_births(self) -> None:
        options = replace(self._options, start=dict(self._checkpoints) or "earliest")
        reader = KafkaReader(options, wait_for_streams=False)
        try:
            reader.open()
            give_up_s = time.monotonic() + options.timeout_s
            while not self._stop.is_set():
                reading = reader.read(options.limits.batch_events_max, 0.1, {})
                if any(rewind.to_offset == 0 for rewind in reading.rewinds):  # it may be another gateway's stream now
                    self._archive = BirthArchive()
                for event in reading.events:
                    stream = next((value for name, value in event.headers if name == HEADER_STREAM), None) or b""
                    birth = _published(event, stream.decode(errors="replace"))
                    if birth is not None and birth.topic.is_birth:
                        self._archive.add(birth)
                read = {partition: offset for partition, offset in reading.positions.items() if offset >= 0}
                for partition, checkpoint in checkpoints_at(read, reading.evidence, ()).items():
                    self._checkpoints[partition.partition] = checkpoint.encode()
                if reading.finished:
                    return
                if reading.events:
                    give_up_s = time.monotonic() + options.timeout_s
                elif time.monotonic() > give_up_s:
                    raise UnreachableError(f"{options.core} sent nothing of {BIRTHS_STREAM} for {options.timeout_s} s")
        finally:
            reader.close()


def _published(event: Event, stream: str) -> Published | None:
    topic = parse_topic(event.topic)
    if topic is None:
        return None
    sequence, received_ms = event.sequence or event.offset, event.receive_time_ms or event.event_time_ms
    return Published(event.edge, stream, topic, sequence, received_ms, event.payload)
