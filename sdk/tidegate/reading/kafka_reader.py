"""Reads streams with librdkafka. Every call blocks, and runs on the one thread that `Consumer` provides.

Start offsets are resolved only here, with or without a group: the group's committed offset, or else the caller's
`start`. librdkafka's automatic offset reset is turned off, because it skips expired events silently.

ADR 0005 explains the choice of librdkafka.
"""

import logging
import sys
import threading
import time
from collections.abc import Callable, Iterable, Iterator, Mapping, Sequence
from contextlib import contextmanager
from dataclasses import dataclass, field
from functools import partial
from typing import Any, Literal

from confluent_kafka import OFFSET_BEGINNING, OFFSET_STORED, KafkaError, KafkaException, Message, TopicPartition

from tidegate import kafka_errors, kafka_settings
from tidegate.checkpoint import Checkpoint, Rewind
from tidegate.errors import TidegateError, UnreachableError
from tidegate.kafka_settings import Position, ReaderOptions
from tidegate.reading.assignment import Assignment
from tidegate.reading.commit_watch import StuckCommitError
from tidegate.reading.reader_connection import ReaderConnection
from tidegate.reading.recovery import Recovery
from tidegate.reading.skips import Skips
from tidegate.reading.stream_discovery import CHECK_TIMEOUT_S
from tidegate.rollback.rollback_guard import RollbackGuard
from tidegate.rollback.rollback_rule import Claim
from tidegate_values.event import Event, StreamPartition, to_event
lazy from tidegate_values.mappings import TopicMappings

_log = logging.getLogger("tidegate.consumer")


@dataclass(slots=True)
class Reading:
    """The result of one call of `KafkaReader.read`."""

    events: list[Event] = field(default_factory=list)
    revoked: list[StreamPartition] = field(default_factory=list)
    """The partitions that were revoked during the call. Their buffered events must not be delivered."""
    held: list[StreamPartition] = field(default_factory=list)
    """Assigned partitions that wait for `KafkaReader.begin`."""
    positions: dict[StreamPartition, int] = field(default_factory=dict)
    """For each of the reader's partitions, the offset after `events`. It is negative while it is not known."""
    finished: bool = False
    """Whether a consumer with `until_end` has read everything."""
    rewinds: list[Rewind] = field(default_factory=list)
    """Where the reader has gone back since the last `Reading`. `events` has no event of the old history."""
    evidence: dict[StreamPartition, Checkpoint] = field(default_factory=dict)
    checked: int | None = None
    """The count that `KafkaReader.check_positions` last got, or None while a position is being checked."""


class KafkaReader:
    """A librdkafka consumer and its positions. One thread makes all calls; librdkafka's callbacks run inside them."""

    mappings: TopicMappings | None = None
    """What the next events get as their `mappings`."""
    admit: Callable[[list[Event]], bool] | None = None
    """Says whether events may be delivered. If not, a later read gets them again."""

    def __init__(self, options: ReaderOptions, *, wait_for_streams: bool, stop: threading.Event | None = None) -> None:
        self.stop = stop or threading.Event()
        """Set from any thread when the consumer is closing, so that no long call is started."""
        self._options = options
        connection = self._connection = ReaderConnection(options, self.stop, wait_for_streams=wait_for_streams)
        self.discovery, self.jumps = connection.discovery, connection.jumps
        self._guard = RollbackGuard(options, self.jumps, connection.group_records)
        self._assignment = Assignment(connection, self._guard)
        self.skips = Skips(connection, self._assignment)
        self._recovery = Recovery(connection, self._assignment, self._guard, self.skips, self._replace_client)
        connection.on_lost = lambda: self._recovery.suspect(self._assignment.positions)
        self._revoke_commits: Mapping[StreamPartition, int] = {}
        self._suspicions = 0

    @property
    def has_joined(self) -> bool:
        """Whether a group has given this reader partitions at any time. Any thread may ask."""
        return self._connection.member_id is not None

    def open(self, connect_s: float | None = None) -> None:
        """Find the streams, and join the group or assign all partitions. `connect_s` is `timeout_s` by default.

        Raises:
            UnreachableError: the core did not answer in time.
            UnknownStreamError: it has no such stream.
            RefusedError: the core does not allow this client to read.
        """
        self._connection.connect(self._options.timeout_s if connect_s is None else connect_s)
        partitions = self._connection.offsets.first_partitions = self.discovery.find_partitions(self._options.timeout_s)
        self._connection.is_down = False
        if self.discovery.awaited and not (self._options.until_end or self.discovery.awaits_only_side_streams()):
            _log.warning(
                "waiting for %s: %s has no such stream yet",
                ", ".join(sorted(self.discovery.awaited)),
                self._options.core,
            )
        with kafka_errors.translated(self._connection.identity):
            if self._options.until_end:
                self._assignment.ends = {
                    partition: self._connection.offsets.watermarks(partition)[1] for partition in partitions
                }
            if self._options.group is not None:
                if self._options.start == "latest":  # "latest" means now, not when the group join completes
                    with kafka_errors.unless_it_may_pass():
                        kafka_errors.patiently(
                            lambda: self._connection.offsets.resolve(partitions), self._options.timeout_s
                        )
                if not kafka_settings.is_classic(self._options):
                    self._assignment.before_joining = self._connection.client.consumer_group_metadata()
                self._subscribe()
                return
            # This comes last, because the core answers a connection's requests in order, and a Fetch may wait for half
            # a second.
            self._take_new(self._connection.offsets.resolve(partitions))

    def close(self) -> None:
        """Leave the group and close the connections; what was not committed stays uncommitted."""
        self._connection.close_client()
        self._guard.close()

    def limit_commits(self) -> None:
        """Let no commit wait for longer than `timeout_s` from now on. Any thread or signal handler may call this."""
        self._connection.is_stopping = True

    def read(self, events_max: int, timeout_s: float, revoke_commits: Mapping[StreamPartition, int]) -> Reading:
        """Wait at most `timeout_s` for events, and return those that are available.

        Args:
            events_max: How many events to return at most. With 0, the call only keeps the reader in its group.
            timeout_s: How long to wait for the first.
            revoke_commits: Positions to commit for those partitions that the group takes away during the call.

        Raises:
            UnknownStreamError: a stream was deleted.
            RefusedError: the core does not allow this client to read.
            IntegrityError: a record batch is damaged, or the stream is shorter than what was read of it.
        """
        missed, self.skips.missed = self.skips.missed, None
        if missed is not None:
            raise missed
        self._check_partitions()
        self._revoke_commits = revoke_commits
        with kafka_errors.translated(self._connection.identity):
            wait_s = self._recovery.work(timeout_s)
            first = self._connection.client.poll(
                0 if self._assignment.held or self._assignment.is_finished() else wait_s
            )
            self._connection.polled_s = time.monotonic()
            messages: Sequence[Message] = ()
            if first is not None:
                messages = (first, *self._connection.client.consume(events_max - 1, 0)) if events_max > 1 else (first,)
            if self._connection.failure is not None:
                raise KafkaException(self._connection.failure)
            events = self.skips.without_oversized(self._to_events(messages))
            if events and not events_max:
                event = events.pop()
                self._assignment.reposition(StreamPartition(event.stream, event.partition), event.offset)
            if events and self.admit is not None and not self.admit(events):
                for where, offset in {(one.stream, one.partition): one.offset for one in reversed(events)}.items():
                    self._assignment.reposition(StreamPartition(*where), offset)
                events = []
            is_drained = len(messages) < events_max and timeout_s > 0
            self.skips.pass_unreadable(is_drained=is_drained)
            if is_drained and not events:
                self._recovery.reconnect_if_stuck(revoke_commits)
            self._recovery.resume_displaced()
            try:
                with self._replacing_stuck_client():
                    self._connection.commits.check()
                    self._connection.group_offsets.commit_start_offsets()
            except StuckCommitError as error:
                _log.warning("left the group to join it again: %s", error)
                events = []
        self._revoke_commits = {}  # leaving the group must not commit them again, over newer ones
        finished = self._assignment.is_finished()
        revoked, self._assignment.revoked = self._assignment.revoked, []
        rewinds, self._recovery.rewinds = self._recovery.rewinds, []
        positions = {
            p: offset if self._assignment.has_begun(p) else OFFSET_STORED
            for p, offset in self._assignment.positions.items()
        }
        held, checked = sorted(self._assignment.held), None if self._guard.open_checks else self._suspicions
        return Reading(events, revoked, held, positions, finished, rewinds, dict(self._guard.evidence), checked)

    def check_positions(self, suspicions: int) -> None:
        """Check all positions if another client has counted a further sign of a rollback."""
        if suspicions != self._suspicions:
            self._suspicions = suspicions
            self._recovery.suspect(self._assignment.positions)

    def begin(self, partitions: Iterable[StreamPartition], starts: Mapping[StreamPartition, Position]) -> None:
        """Start to deliver held partitions.

        A partition that is not in `starts` begins where it would without a hook.
        """
        for partition in partitions:
            if partition in self._assignment.held and partition not in self._assignment.revoked:
                self.seek(partition, starts.get(partition), is_stored=partition in starts)

    def owns(self, partition: StreamPartition) -> bool:
        """Whether the partition is assigned to this reader. Any thread may ask."""
        return partition in self._assignment.positions

    def latest(self, partition: StreamPartition) -> int:
        """The partition's end offset now."""
        with kafka_errors.translated(self._connection.identity):
            return self._connection.offsets.watermarks(partition)[1]

    def seek(self, partition: StreamPartition, position: Position | None, *, is_stored: bool = False) -> None:
        """Continue a partition at `position`, unless the group has taken it away.

        Raises:
            UnreachableError: the core did not say in time where "latest" is.
        """
        if partition not in self._assignment.positions:
            return
        with kafka_errors.translated(self._connection.identity):
            if position is None:
                claim = self._recovery.start_claim(partition, self._assignment.positions[partition])
            elif position in ("earliest", "latest"):
                offset = OFFSET_BEGINNING if position == "earliest" else self.latest(partition)
                claim = Claim(Checkpoint(offset), "start")
            else:
                origin: Literal["on_assign", "start"] = "on_assign" if is_stored else "start"
                claim = Claim(kafka_settings.checkpoint_of(position), origin, is_plain=isinstance(position, int))
            if is_stored:
                self._assignment.noted.add(partition)
            self._assignment.displaced.discard(partition)
            self._assignment.held.discard(partition)
            self._recovery.start(partition, claim)
            self._assignment.reposition(partition, self._assignment.positions[partition])

    def stay_in_group(self) -> None:
        """Poll to stay in the group while the application is busy. Any result is kept for the next `read`."""
        try:
            reading = self.read(0, 0.0, {})
        except TidegateError as error:
            self.skips.missed = error
            return
        self._assignment.revoked, self._recovery.rewinds = reading.revoked, reading.rewinds

    def _to_events(self, messages: Sequence[Message]) -> list[Event]:
        """Convert messages to events. This is the hot path, so per-partition work is done once for each run of them."""
        events: list[Event] = []
        positions, mappings = self._assignment.positions, self.mappings
        run: StreamPartition | None = None  # its entry in `positions` is written when the run ends
        astray: set[StreamPartition] = set()
        topic, index, position, end, requested = "", -1, 0, 0, False
        first, last = 0, None  # the index of the run's first event, and the message of its last one
        for message in messages:
            error = message.error()
            if error is not None or run is None or message.partition() != index or message.topic() != topic:
                if run is not None and requested:
                    self._recovery.end_run(run, position, events, first, last)
                if error is not None:
                    run = None  # it may move positions
                    self._on_partition_error(message, error)
                    continue
                topic, index = sys.intern(message.topic() or ""), message.partition() or 0
                run, first = StreamPartition(topic, index), len(events)
                requested, position, end = (
                    self._assignment.is_delivering(run),
                    positions.get(run, 0),
                    self._assignment.until(run),
                )
            if not requested:
                continue
            offset: Any = message.offset()
            if offset < position:  # librdkafka's lookup of the first offset ended after a seek, and undid it
                astray.add(run)
            elif offset < end:
                position, last = offset + 1, message
                events.append(to_event(message, topic, index, offset, mappings))
            else:
                position = max(position, end)
        if run is not None and requested:
            self._recovery.end_run(run, position, events, first, last)
        for partition in astray | self._assignment.given_back(messages):
            self._assignment.reposition(partition, positions[partition])
        self._connection.is_down = self._connection.is_down and not events
        return events

    def _check_partitions(self) -> None:
        """Check that the streams still exist, which librdkafka does not report. Without a group, add new partitions."""
        if not self.discovery.start_check_if_due():
            return
        awaited = len(self.discovery.awaited)
        if not awaited:
            self._guard.refresh_stream_ids()
        try:
            partitions = self.discovery.find_partitions(CHECK_TIMEOUT_S)
            added = [partition for partition in partitions if partition not in self._assignment.positions]
            with kafka_errors.translated(self._connection.identity):
                if self._options.group is not None:
                    if len(self.discovery.awaited) < awaited and self._assignment.ends is None:
                        self._subscribe()
                elif added and self._assignment.ends is None:
                    self._take_new(dict.fromkeys(added, OFFSET_BEGINNING))  # nothing in them was seen yet
        except UnreachableError:
            return  # librdkafka reconnects by itself, and the next check tries again

    @contextmanager
    def _replacing_stuck_client(self) -> Iterator[None]:
        try:
            yield
        except StuckCommitError:
            with kafka_errors.translated(self._connection.identity):
                self._rejoin()
            raise

    def _rejoin(self) -> None:
        self._connection.replace_client()
        self._assignment.forget(list(self._assignment.positions))
        if not self._connection.is_ending():
            self._subscribe()

    def _replace_client(self, commits: Mapping[StreamPartition, int]) -> None:
        """Connect anew. A member leaves its group with `commits`, and joins again."""
        self._revoke_commits = commits
        if self._options.group is None:
            self._connection.replace_client()
            self._assignment.take(dict(self._assignment.positions))
        else:
            self._rejoin()
        self._revoke_commits = {}
        if self._assignment.ends is not None:
            self._assignment.ends = {
                partition: self._connection.offsets.watermarks(partition)[1] for partition in self._assignment.ends
            }

    def _on_partition_error(self, message: Message, error: KafkaError) -> None:
        topic = message.topic()
        partition = StreamPartition(topic or "", message.partition() or 0)
        code = error.code()
        if code == KafkaError._PARTITION_EOF:
            offset = message.offset()
            if offset is not None and self._assignment.is_delivering(partition):
                self._recovery.fetched(partition)
                self._assignment.positions[partition] = max(
                    self._assignment.positions[partition], min(offset, self._assignment.until(partition))
                )
        elif code == KafkaError._AUTO_OFFSET_RESET:
            self._recovery.displace(partition)
        elif topic is not None and kafka_errors.is_unreadable(error):
            if self._assignment.is_delivering(partition):
                self._assignment.failed[partition] = (
                    max(self._assignment.positions[partition], message.offset() or 0, 0),
                    error.str(),
                )
        elif self._connection.is_about_no_group(error):
            pass
        elif code == KafkaError._MAX_POLL_EXCEEDED:
            _log.warning("left the group: this consumer did not poll for longer than max.poll.interval.ms")
        elif kafka_errors.is_passing(error):
            level = logging.WARNING if kafka_errors.is_about_version(error) else logging.DEBUG
            _log.log(level, "retrying after an error of %s[%d]: %s", *partition, error)
        else:
            raise KafkaException(error)

    def _subscribe(self) -> None:
        streams = [stream for stream in self._options.streams if stream not in self.discovery.awaited]
        commits = self._connection.commits

        def call(handle: Callable[[list[TopicPartition]], None], _client: object, some: list[TopicPartition]) -> None:
            if not commits.is_stuck:  # an abandoned client closes on another thread, and owns nothing
                handle(some)

        if streams:
            self._connection.client.subscribe(
                streams,
                on_assign=partial(call, self._on_assign),
                on_revoke=partial(call, self._on_revoke),
                on_lost=partial(call, self._on_lost),
            )

    def _on_assign(self, assigned: list[TopicPartition]) -> None:
        partitions = [StreamPartition(item.topic, item.partition) for item in assigned]
        # A partition stays at OFFSET_STORED until `_resume` gets its offset.
        offsets = dict.fromkeys(partitions, OFFSET_STORED)
        if partitions and not self.stop.is_set():  # a closing client answers no requests
            self._connection.member_id = self._connection.client.memberid()
            with kafka_errors.unless_it_may_pass():
                offsets = self._connection.group_offsets.resume_offsets(partitions)
        self._take_new(offsets)
        self._assignment.rebalanced_s = time.monotonic()

    def _on_revoke(self, revoked: list[TopicPartition]) -> None:
        partitions = [StreamPartition(item.topic, item.partition) for item in revoked]
        checked = [p for p in partitions if p in self._revoke_commits and p not in self._guard.open_checks]
        try:
            ours = self._assignment.still_ours({p: self._revoke_commits[p] for p in checked})
            self._connection.group_offsets.commit_revoked(self._guard.checkpoints(ours), self._assignment.noted)
        except KafkaException as error:
            _log.warning("a commit failed, so the last events of revoked partitions will be delivered again: %s", error)
        self._assignment.give_up(partitions)

    def _on_lost(self, lost: list[TopicPartition]) -> None:
        """Give up lost partitions without committing, because another member may already be reading them."""
        self._assignment.give_up([StreamPartition(item.topic, item.partition) for item in lost])

    def _take_new(self, positions: dict[StreamPartition, int]) -> None:
        if self._options.holds_assigned:
            self._assignment.held.update(positions)
            self._assignment.positions.update(positions)
        else:
            for partition, offset in positions.items():
                self._recovery.start(partition, self._recovery.start_claim(partition, offset))
        self._assignment.take({partition: self._assignment.positions[partition] for partition in positions})

    def group_answers(self) -> bool:
        """Whether the group's coordinator answers. Ask this before a commit that can be put off.

        A commit to a dead core blocks until the core is back. Nothing can poll the client meanwhile, so its queue of
        connection errors grows by a megabyte a minute.
        """
        try:
            self._connection.client.committed([TopicPartition(self._options.streams[0], 0)], self._options.timeout_s)
        except KafkaException as error:
            return not kafka_errors.may_pass(error.args[0])  # the commit reports a refusal
        return True

    def commit(
        self, positions: Mapping[StreamPartition, int], handled: Sequence[Event] = ()
    ) -> Mapping[StreamPartition, int]:
        """Commit the positions of the partitions that this reader still owns, and return those that were committed.

        `handled` has the events before the positions, as evidence.

        Raises:
            CommitRefusedError: the group has rebalanced without this member.
            UnreachableError: the core did not answer in time.
        """
        with self._replacing_stuck_client():
            return self._recovery.store(
                positions,
                handled,
                lambda ours: self._connection.group_offsets.commit_positions(ours, self._assignment.noted),
            )

    def note_delivered(
        self, positions: Mapping[StreamPartition, int], *, are_kept: bool | None
    ) -> Mapping[StreamPartition, int]:
        """Like `commit`, but only store how far the application may read. See `CommitRecord.delivered`."""
        with self._replacing_stuck_client():
            return self._recovery.store(
                positions, (), lambda ours: self._connection.group_offsets.note_delivered(ours, are_kept=are_kept)
            )

    def annotate(self, metadata: str, starts: Mapping[StreamPartition, int]) -> bool:
        """Store metadata with the offsets of the partitions that this reader owns. Return whether there was any."""
        with self._replacing_stuck_client(), kafka_errors.translated(self._connection.identity):
            return self._connection.group_offsets.annotate(
                metadata, list(self._assignment.still_ours(self._assignment.positions)), starts
            )

    def ends(self) -> dict[StreamPartition, tuple[int, int]]:
        """Return for each assigned partition the offset after the delivered events, and the current end offset.

        Raises:
            UnreachableError: the core did not answer in time.
        """
        with kafka_errors.translated(self._connection.identity):
            return {
                partition: self._connection.offsets.watermarks(partition)
                if position == OFFSET_BEGINNING
                else (position, self._end(partition))
                for partition, position in self._assignment.positions.items()
                if position >= 0 or position == OFFSET_BEGINNING
            }

    def _end(self, partition: StreamPartition) -> int:
        """Return the end offset from the last Fetch.

        It is current, because a Fetch is always waiting for new records.
        """
        _, end = self._connection.fetched_range(partition)
        return end if end >= 0 else self._connection.offsets.watermarks(partition)[1]  # nothing fetched yet
