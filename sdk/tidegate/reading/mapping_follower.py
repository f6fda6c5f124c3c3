"""Keeps the mappings of one consumer up to date.

Most gateways have no `tidegate.mappings`. Until the consumer's own client sees that stream among the others, nothing is
started or imported. From then on a second client follows the stream, on a thread of its own.
"""

from __future__ import annotations

import logging
import threading
import time
from typing import TYPE_CHECKING, Final, Literal

from tidegate.errors import RefusedError, TidegateError, UnknownStreamError, UnreachableError
from tidegate.kafka_settings import ReaderOptions, for_own_stream
from tidegate.reading.kafka_reader import KafkaReader
from tidegate_runtime.failures import detached
from tidegate_wire.mappings import MAPPINGS_STREAM

if TYPE_CHECKING:
    from tidegate.mappings import TopicMappings

MappingUse = Literal["optional", "required", "ignored"]

_LOOK_INTERVAL_S: Final = 2.0
"""The shortest time between two looks for the stream. The reader's check of its partitions sets the longest."""

_LOOK_SHARE: Final = 0.01
"""The share of its time that a consumer may lose by looking."""

_RETRY_S: Final = 5.0
_POLL_TIMEOUT_S: Final = 0.1
_CLOSE_TIMEOUT_S: Final = 2.0
_HEALTH_HINT: Final = "run `tidegate cluster health`"

_log = logging.getLogger("tidegate.mappings")


class MappingFollower:
    """Gives a reader the gateway's mappings. Its methods block, and run on the reader's thread."""

    def __init__(self, options: ReaderOptions, reader: KafkaReader, *, is_required: bool) -> None:
        self.mappings: TopicMappings | None = None
        """None if there are none, or if they could not be read so far. Any thread may read it."""
        self.problem: str | None = None
        """Why some or all mappings are not applied. Any thread may read it."""
        self._options = for_own_stream(options, MAPPINGS_STREAM, until_end=False)
        self._reader = reader
        self._is_required = is_required
        self._looked_s = time.monotonic()
        self._look_wall_s = self._look_cpu_s = 0.0  # what the last look took
        self._thread: threading.Thread | None = None
        self._has_tried = threading.Event()
        self._reporting = threading.RLock()  # so that a timeout can't overwrite a success that came just in time
        self._failure: TidegateError | None = None

    def refresh(self, *, is_idle: bool = False) -> None:
        """Hand the newest mappings to the reader. If their stream is new, wait until it is read, or for `timeout_s`.

        Args:
            is_idle: Whether the last read found no events, so that none have to wait for a request to the core.

        Raises:
            UnreachableError, RefusedError: the mappings are required, and can't be read.
        """
        if self._thread is None or not self._thread.is_alive():
            self._look_if_due(is_idle=is_idle)
            if MAPPINGS_STREAM in self._reader.discovery.listed:
                self._start()
        self._reader.mappings = self.mappings
        if self._is_required and (failure := self._failure) is not None:
            kind = RefusedError if isinstance(failure, RefusedError) else UnreachableError
            raise kind(f"the gateway's mappings can't be read: {failure}", hint=failure.hint)

    def close(self) -> None:
        """Wait for the thread, which ends when the reader's `stop` is set."""
        if self._thread is not None:
            self._thread.join(_CLOSE_TIMEOUT_S)

    def _look_if_due(self, *, is_idle: bool) -> None:
        """List the streams. Asking for one by name would be refused to older logins, and the core would log that.

        A node answers only after the Fetch that is waiting there. That wait is free for an idle reader of one node,
        because the next event ends it. Otherwise it may delay events, so it counts as lost time.
        """
        discovery = self._reader.discovery
        is_wait_free = is_idle and (discovery.nodes == 1 or self._is_required)
        pause_s = max(_LOOK_INTERVAL_S, (self._look_cpu_s if is_wait_free else self._look_wall_s) / _LOOK_SHARE)
        began_s, began_cpu_s = time.monotonic(), time.thread_time()
        if began_s - self._looked_s >= pause_s + (0 if is_idle else _LOOK_INTERVAL_S / 2):
            discovery.list_streams()
            self._looked_s = time.monotonic()
            self._look_wall_s, self._look_cpu_s = self._looked_s - began_s, time.thread_time() - began_cpu_s

    def _start(self) -> None:
        self._has_tried.clear()
        self._thread = threading.Thread(target=self._run, name="tidegate-mappings", daemon=True)
        self._thread.start()
        core, timeout_s = self._options.core, self._options.timeout_s
        end_s = time.monotonic() + timeout_s
        while not self._has_tried.wait(_POLL_TIMEOUT_S) and not self._reader.stop.is_set():
            with self._reporting:
                if time.monotonic() > end_s and not self._has_tried.is_set():
                    silence = f"{core} did not deliver {MAPPINGS_STREAM} within {timeout_s:g} s"
                    self._fail(UnreachableError(silence, hint=_HEALTH_HINT))

    # --- on the follower's thread

    def _run(self) -> None:
        stop = self._reader.stop
        while not stop.is_set():
            try:
                self._follow()
            except TidegateError as error:
                self._fail(error)
            except Exception as error:  # a fault here must not stop a program that reads events
                _log.debug("reading the mappings failed", exc_info=True)
                self._fail(TidegateError(repr(error)))
            else:
                return
            stop.wait(_RETRY_S)

    def _follow(self) -> None:
        """Read until the consumer closes, or the stream is deleted."""
        from tidegate.mapping_records import MappingRecords  # noqa: PLC0415 # slow to load, and rarely needed

        records, is_changed = MappingRecords(), True
        reader = KafkaReader(self._options, wait_for_streams=False, stop=self._reader.stop)
        try:
            reader.open()
            while not reader.stop.is_set():
                reading = reader.read(self._options.limits.batch_events_max, _POLL_TIMEOUT_S, {})
                if reading.rewinds:  # the core may have lost some of the mappings
                    records, is_changed = MappingRecords(), True
                    for partition in reading.positions:
                        reader.seek(partition, "earliest")
                    continue
                for record in reading.events:
                    records.take(record)
                is_changed |= bool(reading.events) or reader.skips.skipped_events != records.damaged
                records.damaged = reader.skips.skipped_events
                # Earlier versions of a mapping must not be applied on the way to the end.
                is_placed = all(position >= 0 for position in reading.positions.values())
                if is_changed and is_placed and all(position >= end for position, end in reader.ends().values()):
                    self._loaded(records.mappings() or None, records.problems())
                    is_changed = False
        except UnknownStreamError as error:  # librdkafka reports a partition without a leader in the same way
            reader.discovery.list_streams()
            if MAPPINGS_STREAM in reader.discovery.listed:
                raise UnreachableError(f"{MAPPINGS_STREAM} has no leader", hint=_HEALTH_HINT) from error
            self._reader.discovery.listed -= {MAPPINGS_STREAM}
            self._loaded(None, [])
        finally:
            reader.close()

    def _loaded(self, mappings: TopicMappings | None, problems: list[str]) -> None:
        if mappings != self.mappings:
            self.mappings = mappings
        more = f"; `tidegate mapping list` shows {len(problems) - 1:,} more" if len(problems) > 1 else ""
        self._report(problems[0] + more if problems else None, None)

    def _fail(self, error: TidegateError) -> None:
        outcome = "can't be read" if self.mappings is None else "may be outdated"
        self._report(f"the gateway's mappings {outcome}: {error}" + (f"; {error.hint}" if error.hint else ""), error)

    def _report(self, problem: str | None, failure: TidegateError | None) -> None:
        with self._reporting:
            if problem is not None and problem != self.problem and not self._reader.stop.is_set():
                _log.warning("%s", problem)
            self.problem, self._failure = problem, None if failure is None else detached(failure)
            self._has_tried.set()
