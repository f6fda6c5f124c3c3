"""Keeps the mappings of one consumer up to date.

Most gateways have no `tidegate.mappings`. Until the consumer's own client sees that stream among the others, nothing is
started or imported. From then on a second client follows the stream, on a thread of its own.

A login that may read only some streams follows its own copy instead. That copy grows with the sites and topics in those
streams, so an event is held back until the copy says that it has the mappings for it.
"""

import logging
import threading
import time
from typing import Final, Literal

from tidegate.errors import RefusedError, TidegateError, UnknownStreamError, UnreachableError
from tidegate.kafka_settings import ReaderOptions, for_own_stream, login_of
from tidegate.reading.kafka_reader import KafkaReader
from tidegate_runtime.failures import detached
from tidegate_wire.mappings import COPY_PREFIX, MAPPINGS_STREAM, source_among
lazy from tidegate.mapping_records import CopiedRecords, MappingRecords
lazy from tidegate_runtime.mapping_copy import MappingCopy
lazy from tidegate_values.event import Event
lazy from tidegate_values.mappings import TopicMappings

MappingUse = Literal["optional", "required", "ignored"]

_LOOK_INTERVAL_S: Final = 2.0
"""The shortest time between two looks for the stream. The reader's check of its partitions sets the longest."""

_LOOK_SHARE: Final = 0.01
"""The share of its time that a consumer may lose by looking."""

_WAIT_S_MAX: Final = 15.0
_REPAIR_HINT: Final = "the gateway's operator can run `tidegate reader repair`"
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
        self._options = options
        self._stream = MAPPINGS_STREAM
        self._copy: MappingCopy | None = None
        """What has been read of the login's copy. It is used only with `_reading`, and while `_is_at_end`."""
        self._reading = threading.Condition()
        self._is_at_end = False
        self._asked = self._answered = 0
        """Count the requests to look up the copy's end, and those after which it was read that far."""
        self._lack: TidegateError | None = None
        """Why the last events were held back."""
        self._is_lacking = False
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
            if (stream := self._source(self._reader)) is not None:
                self._stream, self._reader.admit = stream, self._admit
                self._start()
        self._reader.mappings = self.mappings
        failure, self._lack = self._lack or self._failure, None
        if self._is_required and failure is not None:
            kind = RefusedError if isinstance(failure, RefusedError) else UnreachableError
            raise kind(f"the gateway's mappings can't be read: {failure}", hint=failure.hint)

    def _source(self, reader: KafkaReader) -> str | None:
        listed = reader.discovery.listed
        has_copies = any(one.startswith(COPY_PREFIX) for one in listed)
        return source_among(listed, login_of(self._options).name() if has_copies else None)

    def _admit(self, events: list[Event]) -> bool:
        """Wait until the login's copy has the mappings for these events, and give them to the events."""
        if self._stream == MAPPINGS_STREAM:
            return True
        origins = {(event.edge, event.topic) for event in events}
        patience_s = 0.0 if self._is_lacking and not self._is_required else min(self._options.timeout_s, _WAIT_S_MAX)
        end_s = time.monotonic() + patience_s
        with self._reading:
            ticket = self._asked + 1
            while (lacking := self._first_lacking(origins, ticket)) and time.monotonic() < end_s:
                if self._reader.stop.is_set():
                    return False
                self._asked = ticket
                self._reading.wait(_POLL_TIMEOUT_S)
            mappings = self._reader.mappings = self.mappings
        if events[0].mappings is not mappings:
            for event in events:
                object.__setattr__(event, "mappings", mappings)  # nobody else has the event yet
        if lacking:
            problem = f"{self._stream} does not cover the topic {lacking[1][:200]!r} of the site {lacking[0]!r}"
            self._lack = UnreachableError(problem, hint=_REPAIR_HINT)
            if not self._is_lacking:
                _log.warning("some of the gateway's mappings may be missing: %s; %s", problem, _REPAIR_HINT)
            self.problem = f"{problem}; {_REPAIR_HINT}"
        elif self._is_lacking and self._is_required:
            self.problem = None
        self._is_lacking = bool(lacking) or (self._is_lacking and not self._is_required)
        return not (lacking and self._is_required)

    def _first_lacking(self, origins: set[tuple[str, str]], ticket: int) -> tuple[str, str] | None:
        """A copy does not record all topics of a crowded site. For those, it has only to be read to its present end."""
        if self._stream == MAPPINGS_STREAM:
            return None
        if (copy := self._copy) is None or not self._is_at_end:
            return min(origins)
        crowded = copy.crowded if self._answered >= ticket else ()
        return next((one for one in origins if not copy.knows(*one) and one[0] not in crowded), None)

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
                    silence = f"{core} did not deliver {self._stream} within {timeout_s:g} s"
                    self._fail(UnreachableError(silence, hint=_HEALTH_HINT))

    # --- on the follower's thread

    def _run(self) -> None:
        stop = self._reader.stop
        while not stop.is_set():
            try:
                if self._follow():
                    continue
            except TidegateError as error:
                self._fail(error)
            except Exception as error:  # a fault here must not stop a program that reads events
                _log.debug("reading the mappings failed", exc_info=True)
                self._fail(TidegateError(repr(error)))
            else:
                return
            stop.wait(_RETRY_S)

    def _follow(self) -> bool:
        """Read until the consumer closes, or the stream is deleted. Return True if another stream takes its place."""
        options = for_own_stream(self._options, self._stream, until_end=False)
        reader = KafkaReader(options, wait_for_streams=False, stop=self._reader.stop)
        try:
            reader.open()
            self._read(reader)
        except (UnknownStreamError, RefusedError) as error:  # a partition without a leader looks like an unknown stream
            reader.discovery.list_streams()
            if (source := self._source(reader)) is None and isinstance(error, UnknownStreamError):
                self._reader.discovery.listed -= {self._stream, MAPPINGS_STREAM}
                self._stream = MAPPINGS_STREAM
                self._loaded(None, [])
            elif source is not None and source != self._stream:  # the operator has changed the login's rights
                with self._reading:
                    self._stream, self._copy = source, None
                return True
            elif isinstance(error, RefusedError):
                error.hint = _REPAIR_HINT  # an ACL for the whole stream would show a customer all sites
                raise
            else:
                raise UnreachableError(f"{self._stream} has no leader", hint=_HEALTH_HINT) from error
        finally:
            reader.close()
        return False

    def _read(self, reader: KafkaReader) -> None:
        kind = MappingRecords if self._stream == MAPPINGS_STREAM else CopiedRecords
        records, is_changed = kind(), True
        ticket, asked_ends = self._answered, {}
        while not reader.stop.is_set():
            reading = reader.read(self._options.limits.batch_events_max, _POLL_TIMEOUT_S, {})
            if reading.rewinds:  # the core may have lost some of the mappings
                records, is_changed, self._is_at_end = kind(), True, False
                for partition in reading.positions:
                    reader.seek(partition, "earliest")
                continue
            if ticket < self._asked and isinstance(records, CopiedRecords) and records.copy.crowded:
                ticket, asked_ends = self._asked, {one: reader.latest(one) for one in reading.positions}
            is_changed |= bool(reading.events) or reader.skips.skipped_events != records.damaged
            is_placed = all(position >= 0 for position in reading.positions.values())
            # Earlier versions of a mapping must not be applied on the way to the end.
            is_at_end = not is_changed or (is_placed and all(at >= end for at, end in reader.ends().values()))
            with self._reading:
                for record in reading.events:
                    records.take(record)
                records.damaged = reader.skips.skipped_events
                self._copy, self._is_at_end = records.copy if isinstance(records, CopiedRecords) else None, is_at_end
                if is_changed and is_at_end:
                    self._loaded(records.mappings() or None, records.problems())
                    is_changed = False
                if all(reading.positions.get(one, -1) >= end for one, end in asked_ends.items()):
                    self._answered = ticket
                self._reading.notify_all()

    def _loaded(self, mappings: TopicMappings | None, problems: list[str]) -> None:
        if mappings != self.mappings:
            self.mappings = mappings
        more = f"; `tidegate mapping list` shows {len(problems) - 1:,} more" if len(problems) > 1 else ""
        self._report(problems[0] + more if problems else None, None)

    def _fail(self, error: TidegateError) -> None:
        outcome = "can't be read" if self.mappings is None else "may be outdated"
        problem = f"the gateway's mappings {outcome}: {error}" + (f"; {error.hint}" if error.hint else "")
        # Nobody can change the mappings while their stream has no leader, so those that were read are still right.
        self._report(problem, None if self.mappings is not None and isinstance(error, UnreachableError) else error)

    def _report(self, problem: str | None, failure: TidegateError | None) -> None:
        with self._reporting:
            if problem is not None and problem != self.problem and not self._reader.stop.is_set():
                _log.warning("%s", problem)
            self.problem, self._failure = problem, None if failure is None else detached(failure)
            self._has_tried.set()
