"""Keeps the mappings of one consumer up to date.

Most gateways have no `tidegate.mappings`. Until the consumer's own client sees that stream among the others, nothing is
started or imported. From then on a second client follows the stream, on a thread of its own.

A login that may read only some streams follows its own copy instead. That copy grows with the sites and topics in those
streams, so an event is held back until the copy says that it has the mappings for it.

While the mappings can't be read, events get a `TopicMappings` that says so, and therefore have no values.
"""

import logging
import threading
import time
from collections.abc import Collection
from typing import Final, Literal

from tidegate.errors import RefusedError, TidegateError, UnknownStreamError, UnreachableError
from tidegate.kafka_settings import ReaderOptions, for_own_stream, login_of
from tidegate.reading.kafka_reader import KafkaReader
from tidegate_runtime.failures import detached
from tidegate_wire.mappings import COPY_PREFIX, MAPPINGS_STREAM, NOTICED_S, source_among
lazy from tidegate.mapping_records import CopiedRecords, MappingRecords
lazy from tidegate_runtime.mapping_copy import MappingCopy
lazy from tidegate_values.event import Event
lazy from tidegate_values.mappings import WHOLE_GATEWAY, TopicMappings

MappingUse = Literal["optional", "required", "ignored"]

_LACKING_MAX: Final = 100_000
_LACKING_TOPICS_MAX: Final = 20
"""If a copy lacks more topics, nothing keeps it up to date. Then no event gets values, and none waits for them."""
_WAIT_S_MAX: Final = 15.0
_REPAIR_HINT: Final = "an operator can run `tidegate reader repair`"
_RETRY_S: Final = 5.0
_POLL_TIMEOUT_S: Final = 0.1
_CLOSE_TIMEOUT_S: Final = 2.0
_HEALTH_HINT: Final = "run `tidegate cluster health`"

_log = logging.getLogger("tidegate.mappings")


class MappingFollower:
    """Gives a reader the gateway's mappings. Its methods block, and run on the reader's thread."""

    def __init__(self, options: ReaderOptions, reader: KafkaReader, *, is_required: bool) -> None:
        self.mappings: TopicMappings | None = None
        """None if the gateway has none. Any thread may read it."""
        self.problem: str | None = None
        """Why some or all mappings are not applied. Any thread may read it."""
        self._options = options
        self._stream = MAPPINGS_STREAM
        self._reading = threading.Condition()
        """It guards the following state. The follower's thread holds it while it applies records."""
        self._loaded: TopicMappings | None = None
        self._copy: MappingCopy | None = None
        """What has been read of the login's copy. It is used only while `_is_at_end`."""
        self._is_at_end = False
        self._asked = self._answered = 0
        """Count the requests to look up the copy's end, and those after which it was read that far."""
        self._lacking: tuple[tuple[str, str], ...] = ()
        """The sites and topics that the copy has not covered in time, and still does not."""
        self._failure: TidegateError | None = None
        self._reader = reader
        self._is_required = is_required
        self._looked_s = time.monotonic()
        self._thread: threading.Thread | None = None
        self._has_tried = threading.Event()
        reader.admit = self._admit

    def refresh(self) -> None:
        """Prepare the next read.

        Raises:
            UnreachableError, RefusedError: the mappings are required, and can't be read.
        """
        self._follow_if_listed()
        if self._is_required and (failure := self._obstacle()):
            with self._reading:
                self._lacking = ()  # the next read waits for the copy again
                self._publish()
            kind = RefusedError if isinstance(failure, RefusedError) else UnreachableError
            raise kind(f"the gateway's mappings can't be read: {failure}", hint=failure.hint)

    def _follow_if_listed(self) -> None:
        """Once the core lists the stream, wait until it is read, or for `timeout_s`.

        Asking for the stream by name would be refused to older logins, and the core would log that. The listing
        takes one round trip, because the core ends a waiting Fetch for it. Another thread would gain nothing, because
        confluent-kafka runs one call of a consumer at a time.
        """
        if self._thread is None or not self._thread.is_alive():
            if (now_s := time.monotonic()) - self._looked_s >= NOTICED_S:
                self._looked_s = now_s
                self._reader.discovery.list_streams()
            if (stream := self._source(self._reader)) is not None:
                self._stream = stream
                self._start()

    def _source(self, reader: KafkaReader) -> str | None:
        listed = reader.discovery.listed
        has_copies = any(one.startswith(COPY_PREFIX) for one in listed)
        return source_among(listed, login_of(self._options).name() if has_copies else None)

    def _admit(self, events: list[Event]) -> bool:
        """Give the newest mappings to events that have just arrived."""
        self._follow_if_listed()
        with self._reading:
            if self._stream != MAPPINGS_STREAM:
                self._await_copy({(event.edge, event.topic) for event in events}.difference(self._lacking))
            mappings = self._reader.mappings = self.mappings
            is_held_back = self._is_required and self._obstacle()
        if events[0].mappings is not mappings:
            for event in events:
                object.__setattr__(event, "mappings", mappings)  # nobody else has the event yet
        return not is_held_back

    def _await_copy(self, origins: Collection[tuple[str, str]]) -> None:
        """Wait until the login's copy covers these sites and topics, unless their events get no values anyway."""
        end_s, ticket = time.monotonic() + min(self._options.timeout_s, _WAIT_S_MAX), self._asked + 1
        while (origins := self._uncovered(origins, ticket)) and not self._obstacle() and time.monotonic() < end_s:
            if self._reader.stop.is_set():
                break
            self._asked = ticket
            self._reading.wait(_POLL_TIMEOUT_S)
        if origins and len(self._lacking) < _LACKING_MAX:
            self._lacking += tuple(origins)
            self._publish()

    def _uncovered(self, origins: Collection[tuple[str, str]], ticket: int) -> tuple[tuple[str, str], ...]:
        """A copy does not record all topics of a crowded site. For those, it has only to be read to its present end."""
        if self._stream == MAPPINGS_STREAM:
            return ()
        if (copy := self._copy) is None or not self._is_at_end:
            return tuple(origins)
        crowded = copy.crowded if self._answered >= ticket else ()
        return tuple(one for one in origins if not copy.knows(*one) and one[0] not in crowded)

    def _obstacle(self) -> TidegateError | None:
        """Return why no event can get its mappings now."""
        # Nobody can change the mappings while their stream has no leader, so those that were read are still right.
        if self._failure and (self._loaded is None or not isinstance(self._failure, UnreachableError)):
            return self._failure
        if len(self._lacking) > (0 if self._is_required else _LACKING_TOPICS_MAX):
            return self._lack_of(*self._lacking[0])
        return None

    def _lack_of(self, site: str, topic: str) -> TidegateError:
        problem = f"{self._stream} does not cover the topic {topic[:200]!r} of the site {site!r}"
        return UnreachableError(problem, hint=_REPAIR_HINT)

    def _publish(self) -> None:
        """Derive `mappings` and `problem` from the state."""
        mappings = self._loaded or TopicMappings()
        if obstacle := self._obstacle():
            mappings = TopicMappings(unknown={WHOLE_GATEWAY: _described("can't be read", obstacle)})
        elif lacking := {one[1]: _described("are incomplete", self._lack_of(*one)) for one in self._lacking}:
            mappings = TopicMappings(mappings, {**lacking, **mappings.unknown})
        outdated = _described("may be outdated", self._failure) if self._failure else None
        problem = next(iter(mappings.unknown.values()), outdated)
        if problem and problem != self.problem and not self._reader.stop.is_set():
            _log.warning("%s", problem)
        if (mappings or None) != self.mappings:
            self.mappings = mappings or None
        self.problem = problem

    def close(self) -> None:
        """Wait for the thread, which ends when the reader's `stop` is set."""
        if self._thread is not None:
            self._thread.join(_CLOSE_TIMEOUT_S)

    def _start(self) -> None:
        self._has_tried.clear()
        self._thread = threading.Thread(target=self._run, name="tidegate-mappings", daemon=True)
        self._thread.start()
        core, timeout_s = self._options.core, self._options.timeout_s
        end_s = time.monotonic() + timeout_s
        while not self._has_tried.wait(_POLL_TIMEOUT_S) and not self._reader.stop.is_set():
            with self._reading:  # so that a timeout can't overwrite a success that came just in time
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
                self._load(TopicMappings())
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
            with self._reading:
                # Earlier versions of a mapping must not be applied on the way to the end.
                is_at_end = not is_changed or (is_placed and all(at >= end for at, end in reader.ends().values()))
                for record in reading.events:
                    records.take(record)
                records.damaged = reader.skips.skipped_events
                self._copy, self._is_at_end = records.copy if isinstance(records, CopiedRecords) else None, is_at_end
                if all(reading.positions.get(one, -1) >= end for one, end in asked_ends.items()):
                    self._answered = ticket
                if is_at_end and (is_changed or self._uncovered(self._lacking, self._asked) != self._lacking):
                    self._load(records.mappings())
                    is_changed = False
                self._reading.notify_all()

    def _load(self, mappings: TopicMappings) -> None:
        with self._reading:
            self._lacking, self._failure = self._uncovered(self._lacking, self._asked), None
            self._loaded = mappings
            self._publish()
            self._has_tried.set()

    def _fail(self, error: TidegateError) -> None:
        with self._reading:
            self._failure = detached(error)
            self._publish()
            self._has_tried.set()


def _described(outcome: str, error: TidegateError) -> str:
    return f"the gateway's mappings {outcome}: {error}" + (f"; {error.hint}" if error.hint else "")
