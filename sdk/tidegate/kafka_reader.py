"""Reads streams with librdkafka. Every call blocks, and runs on the one thread that `Consumer` provides.

Start offsets are resolved only here, with or without a group: the group's committed offset, or else the caller's
`start`. librdkafka's automatic offset reset is turned off, because it skips expired events silently.

ADR 0005 explains the choice of librdkafka.
"""

from __future__ import annotations

import logging
import sys
import threading
import time
from collections import deque
from collections.abc import Callable, Collection, Iterable, Mapping, Sequence
from dataclasses import dataclass, field, replace
from typing import TYPE_CHECKING, Any, Final, Literal

from confluent_kafka import OFFSET_BEGINNING, OFFSET_STORED, KafkaError, KafkaException, Message, TopicPartition
from confluent_kafka import Consumer as KafkaConsumer

from tidegate import kafka_errors, kafka_settings
from tidegate.checkpoint import Checkpoint, Rewind
from tidegate.commit_record import CommitRecord
from tidegate.errors import StreamTruncatedError, TidegateError, UnreachableError
from tidegate.event import Event, StreamPartition, to_event
from tidegate.gap import Gap
from tidegate.group_offsets import GroupOffsets, topic_partitions
from tidegate.jump_lookup import JumpLookup, used_ranges
from tidegate.kafka_settings import Position, ReaderOptions
from tidegate.offset_lookup import OffsetLookup
from tidegate.record_probe import leader_epoch_of
from tidegate.rollback_guard import Outcome, RollbackGuard
from tidegate.rollback_rule import Claim, Divergence
from tidegate.stream_discovery import CHECK_TIMEOUT_S, StreamDiscovery
from tidegate.unreadable import OWN_RECORD_BYTES_MAX, OWN_STREAMS, BatchInspector, Unreadable

if TYPE_CHECKING:
    from tidegate.mappings import TopicMappings

_GAPS_MAX: Final = 10_000

_log = logging.getLogger("tidegate.consumer")

_NEVER: Final = 2**63
"""Greater than any possible offset."""

_GROUP_SETTLES_S: Final = 3.0
"""Moving a partition takes two rebalances. A member with `until_end` waits this long for the second one."""

_CONSUMER_GROUP_SETTLES_S: Final = 12.0
"""With `group.protocol=consumer`, it takes a heartbeat of each of the two members, which Kafka sets 5 s apart."""

_FIRST_ANSWER_S: Final = 0.5
"""How long to wait for the first answer before checking whether the core has refused the client."""

_UNWATCHED_S: Final = 2.0
"""Only a poll reports a lost connection. After this long without one, a position is checked before it is committed."""

_RECONNECT_S: Final = 15.0
"""A client that fetches nothing for this long after a check has passed is replaced. librdkafka never accepts a lower
leader epoch than it has seen, and a rolled-back cluster may have one."""

_REJOIN_S: Final = 120.0
"""How long a member that has left its group after a rollback expects to get the same partitions again."""

_CHECK_STEP_S: Final = 0.02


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


class KafkaReader:
    """A librdkafka consumer and its positions. One thread makes all calls; librdkafka's callbacks run inside them."""

    expired_events: int = 0
    skipped_events: int = 0
    mappings: TopicMappings | None = None
    """What the next events get as their `mappings`."""

    def __init__(self, options: ReaderOptions, *, wait_for_streams: bool, stop: threading.Event | None = None) -> None:
        self.stop = stop or threading.Event()
        """Set from any thread when the consumer is closing, so that no long call is started."""
        self.gaps: deque[Gap] = deque(maxlen=_GAPS_MAX)
        """The skipped ranges that nobody has taken yet. Any thread may take them."""
        self._options = options
        self._missed: TidegateError | None = None  # an error that occurred while nobody was waiting for an event
        # The next offset of each assigned partition, or a negative number if unknown.
        self._positions: dict[StreamPartition, int] = {}
        self._ends: dict[StreamPartition, int] | None = None
        # Librdkafka has stopped reading these, because it has no valid offset.
        self._displaced: set[StreamPartition] = set()
        self._revoked: list[StreamPartition] = []  # since the last `Reading`
        self._revoke_commits: Mapping[StreamPartition, int] = {}
        self._failure: KafkaError | None = None
        self._has_connected = False
        self._core_down = True  # until the first answer; never answering is an error, not a warning
        self._held: set[StreamPartition] = set()  # their messages are dropped until `begin`
        self._inspector = BatchInspector(options)
        self._failed: dict[StreamPartition, tuple[int, str]] = {}  # offset and reason of batches that can't be read
        self._rebalanced_s: float | None = None
        self._identity = kafka_errors.Client(
            options.core, kafka_settings.login_of(options), options.streams, options.group
        )
        self._before_joining: bytes | None = None
        """With `group.protocol=consumer`: the client's group metadata without a member epoch."""
        self.jumps = JumpLookup(options)
        self._guard = RollbackGuard(options, self.jumps, self._group_records)
        self._rewinds: list[Rewind] = []  # since the last `Reading`
        self._due_rewinds: dict[StreamPartition, tuple[Rewind, float]] = {}  # until the group assigns them again
        self._plain: set[StreamPartition] = set()  # their start is a bare number from the program
        self._noted: set[StreamPartition] = set()  # their start is from `on_assign`
        self._passed: dict[StreamPartition, int] = {}  # where the last check passed, until a Fetch succeeds
        self._silent_s: dict[StreamPartition, float] = {}  # since when nothing was fetched after a reconnect
        self._paused: set[StreamPartition] = set()
        self._polled_s = time.monotonic()
        self._create_client()
        self.discovery = StreamDiscovery(self._client, options, self._identity, wait_for_streams=wait_for_streams)

    def _create_client(self) -> None:
        settings = kafka_settings.configuration(self._options) | {"error_cb": self._on_error}
        with kafka_errors.translated(self._identity):
            self._client = KafkaConsumer(settings, logger=kafka_settings.LibrdkafkaLog())
        self._offsets = OffsetLookup(self._client, self._options, self.stop, lambda: bool(self._positions))
        self._group_offsets: GroupOffsets = GroupOffsets(self._client, self._options, self._offsets)

    # --- opening and closing

    def open(self) -> None:
        """Find the streams, and join the group or assign all partitions.

        Raises:
            UnreachableError: the core did not answer in time.
            UnknownStreamError: it has no such stream.
            RefusedError: the core does not allow this client to read.
        """
        self._connect()
        partitions = self._offsets.first_partitions = self.discovery.find_partitions(self._options.timeout_s)
        self._core_down = False
        if self.discovery.awaited and not (self._options.until_end or self.discovery.awaits_only_side_streams()):
            _log.warning(
                "waiting for %s: %s has no such stream yet",
                ", ".join(sorted(self.discovery.awaited)),
                self._options.core,
            )
        with kafka_errors.translated(self._identity):
            if self._options.until_end:
                self._ends = {partition: self._offsets.watermarks(partition)[1] for partition in partitions}
            if self._options.group is not None:
                if self._options.start == "latest":  # "latest" means now, not when the group join completes
                    with kafka_errors.unless_it_may_pass():
                        kafka_errors.patiently(lambda: self._offsets.resolve(partitions), self._options.timeout_s)
                if not kafka_settings.is_classic(self._options):
                    self._before_joining = self._client.consumer_group_metadata()
                self._subscribe()
                return
            # This comes last, because the core answers a connection's requests in order, and a Fetch may wait for half
            # a second.
            self._take_new(self._offsets.resolve(partitions))

    def close(self) -> None:
        """Leave the group and close the connections; what was not committed stays uncommitted."""
        self._client.close()
        self._guard.close()

    def _connect(self) -> None:
        """Wait until the core answers. librdkafka reports a refused login only to a poll, and keeps retrying."""
        end_s = time.monotonic() + self._options.timeout_s
        wait_s = _FIRST_ANSWER_S
        with kafka_errors.translated(self._identity):
            while True:
                try:
                    self._client.list_topics(timeout=max(min(wait_s, end_s - time.monotonic()), 0.0))
                except KafkaException as error:
                    self._client.poll(0)
                    is_last_try = time.monotonic() >= end_s
                    if not self.stop.is_set() and not kafka_settings.sets_security(self._options.client_options):
                        kafka_errors.raise_if_misconfigured(self._identity, self._failure, is_last_try=is_last_try)
                    if self._failure is not None:
                        raise KafkaException(self._failure) from error
                    if is_last_try or self.stop.is_set():
                        raise
                    wait_s *= 2  # a slow link needs one long wait, not several short ones
                else:
                    self._has_connected = True
                    return

    # --- reading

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
        missed, self._missed = self._missed, None
        if missed is not None:
            raise missed
        self._check_partitions()
        self._revoke_commits = revoke_commits
        with kafka_errors.translated(self._identity):
            if is_checking := bool(self._guard.open_checks):  # only briefly, if other partitions may have events
                is_blocked = self._positions.keys() <= self._guard.open_checks.keys()
                self._check_histories(timeout_s if is_blocked else min(timeout_s, _CHECK_STEP_S))
            elif self._guard.is_busy:
                self._check_histories(0.0)
            first = self._client.poll(0 if self._held or is_checking or self._is_finished() else timeout_s)
            self._polled_s = time.monotonic()
            messages: Sequence[Message] = ()
            if first is not None:
                messages = (first, *self._client.consume(events_max - 1, 0)) if events_max > 1 else (first,)
            if self._failure is not None:
                raise KafkaException(self._failure)
            events = self._without_oversized(self._to_events(messages))
            if events and not events_max:
                event = events.pop()
                self._reposition(StreamPartition(event.stream, event.partition), event.offset)
            is_drained = len(messages) < events_max and timeout_s > 0
            self._pass_unreadable(is_drained=is_drained)
            if (
                is_drained
                and not events
                and time.monotonic() - min(self._silent_s.values(), default=_NEVER) > _RECONNECT_S
            ):
                self._replace_client(revoke_commits)
            self._resume_displaced()
            self._group_offsets.commit_start_offsets()
        self._revoke_commits = {}  # leaving the group must not commit them again, over newer ones
        finished = self._is_finished()
        revoked, self._revoked = self._revoked, []
        rewinds, self._rewinds = self._rewinds, []
        positions = {p: offset if self._has_begun(p) else OFFSET_STORED for p, offset in self._positions.items()}
        return Reading(events, revoked, sorted(self._held), positions, finished, rewinds, dict(self._guard.evidence))

    def _has_begun(self, partition: StreamPartition) -> bool:
        """Whether the partition's start is settled, so that the application may store its position."""
        claims = self._guard.open_checks.get(partition)
        return partition not in self._held and not (claims and any(claim.origin != "reading" for claim in claims))

    def begin(self, partitions: Iterable[StreamPartition], starts: Mapping[StreamPartition, Position]) -> None:
        """Start to deliver held partitions.

        A partition that is not in `starts` begins where it would without a hook.
        """
        for partition in partitions:
            if partition in self._held and partition not in self._revoked:
                self.seek(partition, starts.get(partition), is_stored=partition in starts)

    def owns(self, partition: StreamPartition) -> bool:
        """Whether the partition is assigned to this reader. Any thread may ask."""
        return partition in self._positions

    def latest(self, partition: StreamPartition) -> int:
        """The partition's end offset now."""
        with kafka_errors.translated(self._identity):
            return self._offsets.watermarks(partition)[1]

    def seek(self, partition: StreamPartition, position: Position | None, *, is_stored: bool = False) -> None:
        """Continue a partition at `position`, unless the group has taken it away.

        Raises:
            UnreachableError: the core did not say in time where "latest" is.
        """
        if partition not in self._positions:
            return
        with kafka_errors.translated(self._identity):
            if position is None:
                claim = self._start_claim(partition, self._positions[partition])
            elif position in ("earliest", "latest"):
                offset = OFFSET_BEGINNING if position == "earliest" else self.latest(partition)
                claim = Claim(Checkpoint(offset), "start")
            else:
                origin: Literal["on_assign", "start"] = "on_assign" if is_stored else "start"
                claim = Claim(kafka_settings.checkpoint_of(position), origin, is_plain=isinstance(position, int))
            if is_stored:
                self._noted.add(partition)
            self._displaced.discard(partition)
            self._held.discard(partition)
            self._start(partition, claim)
            self._reposition(partition, self._positions[partition])

    def stay_in_group(self) -> None:
        """Poll to stay in the group while the application is busy. Any result is kept for the next `read`."""
        try:
            reading = self.read(0, 0.0, {})
        except TidegateError as error:
            self._missed = error
            return
        self._revoked, self._rewinds = reading.revoked, reading.rewinds

    def _to_events(self, messages: Sequence[Message]) -> list[Event]:
        """Convert messages to events. This is the hot path, so per-partition work is done once for each run of them."""
        events: list[Event] = []
        positions, mappings = self._positions, self.mappings
        run: StreamPartition | None = None  # its entry in `positions` is written when the run ends
        astray: set[StreamPartition] = set()
        topic, index, position, end, requested = "", -1, 0, 0, False
        first, last = 0, None  # the index of the run's first event, and the message of its last one
        for message in messages:
            error = message.error()
            if error is not None or run is None or message.partition() != index or message.topic() != topic:
                if run is not None and requested:
                    self._end_run(run, position, events, first, last)
                if error is not None:
                    run = None  # it may move positions
                    self._on_partition_error(message, error)
                    continue
                topic, index = sys.intern(message.topic() or ""), message.partition() or 0
                run, first = StreamPartition(topic, index), len(events)
                requested, position, end = self._is_delivering(run), positions.get(run, 0), self._until(run)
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
            self._end_run(run, position, events, first, last)
        for partition in astray | self._given_back(messages):
            self._reposition(partition, positions[partition])
        self._core_down = self._core_down and not events
        return events

    def _end_run(
        self, run: StreamPartition, position: int, events: list[Event], first: int, last: Message | None
    ) -> None:
        """Advance past `events[first:]`. If they are from a new leader, drop them until the history is checked."""
        self._silent_s.pop(run, None)
        if last is not None and len(events) > first:
            epoch = leader_epoch_of(last)
            if self._guard.is_other_epoch(run, epoch) and self._passed.get(run) != self._positions[run]:
                del events[first:]
                self._suspect([run])
                return
            self._guard.note(run, events, first, epoch)
        self._passed.pop(run, None)
        self._positions[run] = position

    def _given_back(self, messages: Sequence[Message]) -> set[StreamPartition]:
        """Return the partitions revoked and reassigned within one read, whose old and new messages look alike."""
        if not self._revoked:
            return set()
        seen = {StreamPartition(message.topic() or "", message.partition() or 0) for message in messages}
        return seen & set(self._revoked) & self._positions.keys()

    def _is_delivering(self, partition: StreamPartition) -> bool:
        is_paused = partition in self._revoked or partition in self._held or partition in self._failed
        is_placed = self._positions.get(partition, OFFSET_STORED) != OFFSET_STORED
        return is_placed and not is_paused and partition not in self._guard.open_checks

    def _until(self, partition: StreamPartition) -> int:
        """The offset at which delivery stops. With `until_end`, a partition that was added later counts as empty."""
        return _NEVER if self._ends is None else self._ends.get(partition, 0)

    def _is_finished(self) -> bool:
        if self._ends is None or self._held or self._displaced or self._guard.open_checks:
            return False
        if any(position < self._until(partition) for partition, position in self._positions.items()):
            return False
        if self._ends.keys() <= self._positions.keys():
            return True
        if self._rebalanced_s is None and self._has_joined_without_partitions():
            self._rebalanced_s = time.monotonic()
        settles_s = _GROUP_SETTLES_S if kafka_settings.is_classic(self._options) else _CONSUMER_GROUP_SETTLES_S
        return self._rebalanced_s is not None and time.monotonic() - self._rebalanced_s > settles_s

    def _has_joined_without_partitions(self) -> bool:
        """With `group.protocol=consumer`, librdkafka calls no callback for an empty first assignment."""
        return self._before_joining is not None and self._client.consumer_group_metadata() != self._before_joining

    def _check_if_past_end(self, partition: StreamPartition) -> None:
        """Mark a position beyond the end as invalid.

        With `until_end` it would otherwise count as finished, although the stream may have lost events.
        """
        if self._positions[partition] > self._until(partition):
            self._displaced.add(partition)

    def _check_partitions(self) -> None:
        """Check that the streams still exist, which librdkafka does not report. Without a group, add new partitions."""
        if not self.discovery.start_check_if_due():
            return
        awaited = len(self.discovery.awaited)
        if not awaited:
            self._guard.refresh_stream_ids()
        try:
            partitions = self.discovery.find_partitions(CHECK_TIMEOUT_S)
            added = [partition for partition in partitions if partition not in self._positions]
            with kafka_errors.translated(self._identity):
                if self._options.group is not None:
                    if len(self.discovery.awaited) < awaited and self._ends is None:
                        self._subscribe()
                elif added and self._ends is None:
                    self._take_new(dict.fromkeys(added, OFFSET_BEGINNING))  # nothing in them was seen yet
        except UnreachableError:
            return  # librdkafka reconnects by itself, and the next check tries again

    # --- rollbacks

    def _group_records(self, partitions: Sequence[StreamPartition]) -> Mapping[StreamPartition, CommitRecord] | None:
        return self._group_offsets.records(partitions)

    def _start_claim(self, partition: StreamPartition, offset: int) -> Claim:
        """Return the offset with the evidence of the group's commit, or of the `start` that it comes from."""
        record, start = self._group_offsets.stored.get(partition), self._options.start
        if record is not None and record.is_commit:
            return Claim(Checkpoint(0).at(offset, record.fingerprints), "start")
        if isinstance(start, Mapping) and (given := start.get(partition.partition)) is not None and offset >= 0:
            return Claim(kafka_settings.checkpoint_of(given), "start", is_plain=isinstance(given, int))
        return Claim(Checkpoint(offset), "start")

    def _start(self, partition: StreamPartition, claim: Claim) -> None:
        """Set a new position, which is checked before anything is delivered."""
        self._passed.pop(partition, None)
        (self._plain.add if claim.is_plain else self._plain.discard)(partition)
        offset = self._positions[partition] = claim.checkpoint.offset
        if offset == OFFSET_STORED:
            self._displaced.add(partition)
            return
        due, end_s = self._due_rewinds.pop(partition, (None, 0.0))
        if due is not None and time.monotonic() < end_s:
            claim = claim._replace(
                checkpoint=claim.checkpoint.at(min(max(offset, 0), due.to_offset))._replace(stream_id="")
            )
            self._go_back(due._replace(to_offset=claim.checkpoint.offset))
        self._guard.start(partition, claim)
        self._check_if_past_end(partition)

    def _suspect(self, partitions: Iterable[StreamPartition]) -> None:
        for partition in partitions:
            if partition in self._guard.evidence and partition not in self._held:
                checkpoint = self._guard.evidence[partition].at(self._positions[partition])
                stored, is_plain = self._group_offsets.stored.get(partition), partition in self._plain
                self._guard.suspect(partition, Claim(checkpoint, "reading", stored, is_plain))
                self._silent_s.pop(partition, None)

    def _check_histories(self, timeout_s: float) -> None:
        """Advance the open checks, and continue each partition whose check has ended."""
        outcomes = self._guard.work(timeout_s)
        self._suspect(self._guard.recreated())
        if any(one.divergence and one.claim.origin == "reading" for one in outcomes):
            self._recover(outcomes)
        else:
            for partition, claim, divergence in outcomes:
                if partition in self._positions and partition not in self._held:
                    self._continue(partition, claim, divergence)
        self._guard.rest()

    def _continue(self, partition: StreamPartition, claim: Claim, divergence: Divergence | None) -> None:
        if divergence is not None:
            self._go_back(self._rewind_of(partition, claim, divergence))
            self._guard.rewind(partition, self._positions[partition])
        self._passed[partition] = self._positions[partition]
        self._reposition(partition, self._positions[partition])
        if claim.origin == "reading":
            self._silent_s[partition] = time.monotonic()

    def _rewind_of(self, partition: StreamPartition, claim: Claim, divergence: Divergence) -> Rewind:
        rewind = Rewind(partition, claim.checkpoint.offset, divergence.agreed, divergence.reason)
        _log.warning(
            "%s[%d] was rolled back or replaced: %s. Reading goes back from offset %d to %d, so events may be "
            "delivered again with the same id",
            *partition,
            rewind.reason,
            rewind.from_offset,
            rewind.to_offset,
        )
        return rewind

    def _go_back(self, rewind: Rewind) -> None:
        self._positions[rewind.partition] = rewind.to_offset or OFFSET_BEGINNING
        self._displaced.discard(rewind.partition)
        self._group_offsets.rewind(rewind.partition, rewind.to_offset)
        self._rewinds.append(rewind)

    def _recover(self, outcomes: Sequence[Outcome]) -> None:
        """Continue after a rollback under the running client, whose leader epochs and membership are outdated too."""
        grouped = self._options.group is not None
        for partition, claim, divergence in outcomes:
            if divergence is not None and (claim.origin == "reading" or not grouped):
                rewind = self._rewind_of(partition, claim, divergence)
                if grouped:
                    self._due_rewinds[partition] = rewind, time.monotonic() + _REJOIN_S
                elif partition in self._positions:
                    self._go_back(rewind)
                    self._guard.rewind(partition, rewind.to_offset)
        self._replace_client({})

    def _replace_client(self, commits: Mapping[StreamPartition, int]) -> None:
        """Connect anew. A member leaves its group with `commits`, and joins again."""
        annotation, partitions = self._group_offsets.annotation, self._offsets.first_partitions
        self._revoke_commits = commits
        self._client.close()
        self._revoke_commits = {}
        self._silent_s.clear()
        self._paused.clear()
        self._options = replace(self._options, start="earliest")  # the group's start offsets may be lost too
        self._create_client()
        self._group_offsets.annotation, self._offsets.first_partitions = annotation, partitions
        self.discovery.use(self._client)
        if self._options.group is None:
            self._take(dict(self._positions))
        else:
            self._forget(list(self._positions))
            self._subscribe()
        if self._ends is not None:
            self._ends = {partition: self._offsets.watermarks(partition)[1] for partition in self._ends}

    def _await_checks(self, partitions: Collection[StreamPartition]) -> None:
        """Return when the positions of these partitions are known to be valid, or were given up."""
        end_s = time.monotonic() + self._options.timeout_s
        while self._guard.open_checks.keys() & partitions:
            if time.monotonic() > end_s:
                raise KafkaException(KafkaError(KafkaError._TIMED_OUT))
            self._check_histories(_CHECK_STEP_S)

    # --- records that can't be read

    def _pass_unreadable(self, *, is_drained: bool) -> None:
        """Skip each batch that can't be read, or stay in front of it and raise the error at the next `read`."""
        failed, self._failed = self._failed, {}
        found = [self._inspector.measure(partition, *failure) for partition, failure in failed.items()]
        if is_drained and not found and not self._core_down:
            stalled = self._inspector.find_stall(self._positions, self._fetched_range)
            found = [stalled] if stalled is not None and self._is_delivering(stalled.partition) else []
        for one in found:
            if one.first_offset >= self._until(one.partition):
                self._reposition(one.partition, one.first_offset)  # after the end, so this run does not need it
            elif self._options.skip_unreadable or one.partition.stream.startswith(OWN_STREAMS):
                self._count_skipped(one)
                self._reposition(one.partition, one.last_offset + 1)
            else:
                self._missed = one.error()
                self._reposition(one.partition, one.first_offset)

    def _fetched_range(self, partition: StreamPartition) -> tuple[int, int]:
        return self._client.get_watermark_offsets(TopicPartition(*partition), cached=True)

    def _without_oversized(self, events: list[Event]) -> list[Event]:
        if not any(stream.startswith(OWN_STREAMS) for stream in self._options.streams):
            return events
        kept = []
        for event in events:
            if len(event.payload) > OWN_RECORD_BYTES_MAX and event.stream.startswith(OWN_STREAMS):
                partition, reason = StreamPartition(event.stream, event.partition), f"{len(event.payload):,} bytes"
                self._count_skipped(Unreadable(partition, event.offset, event.offset, f"the record has {reason}"))
            else:
                kept.append(event)
        return kept

    def _count_skipped(self, skipped: Unreadable) -> None:
        self.skipped_events += skipped.last_offset - skipped.first_offset + 1
        self.gaps.append(Gap(skipped.partition, skipped.first_offset, skipped.last_offset, "unreadable"))
        _log.warning("skipped %s, which can't be read: %s", skipped, skipped.reason)

    # --- librdkafka's errors

    def _on_partition_error(self, message: Message, error: KafkaError) -> None:
        topic = message.topic()
        partition = StreamPartition(topic or "", message.partition() or 0)
        code = error.code()
        if code == KafkaError._PARTITION_EOF:
            offset = message.offset()
            self._silent_s.pop(partition, None)
            if offset is not None and self._is_delivering(partition):
                self._passed.pop(partition, None)
                self._positions[partition] = max(self._positions[partition], min(offset, self._until(partition)))
        elif code == KafkaError._AUTO_OFFSET_RESET:
            self._displaced.update({partition} & self._positions.keys())
            if partition not in self._guard.open_checks and self._passed.get(partition) != self._positions.get(
                partition
            ):
                self._suspect([partition])
        elif topic is not None and kafka_errors.is_unreadable(error):
            if self._is_delivering(partition):
                self._failed[partition] = max(self._positions[partition], message.offset() or 0, 0), error.str()
        elif self._is_about_no_group(error):
            pass
        elif code == KafkaError._MAX_POLL_EXCEEDED:
            _log.warning("left the group: this consumer did not poll for longer than max.poll.interval.ms")
        elif kafka_errors.is_passing(error):
            level = logging.WARNING if kafka_errors.is_about_version(error) else logging.DEBUG
            _log.log(level, "retrying after an error of %s[%d]: %s", *partition, error)
        else:
            raise KafkaException(error)

    def _resume_displaced(self) -> None:
        """Resume the partitions that have no valid offset. If the core is down, try again at the next call."""
        with kafka_errors.unless_it_may_pass():
            for partition in self._displaced - self._held - self._guard.open_checks.keys():
                self._resume(partition)

    def _resume(self, partition: StreamPartition) -> None:
        """Resume a partition without a committed offset, or with one outside the log (expired or truncated)."""
        position = self._positions[partition]
        if position == OFFSET_STORED:
            offset = self._group_offsets.resume_offsets([partition])[partition]
            self._displaced.discard(partition)
            self._start(partition, self._start_claim(partition, offset))
            self._reposition(partition, self._positions[partition])
            return
        if position >= 0:
            low, high = self._offsets.watermarks(partition)
            if position > high and self._passed.get(partition) != position:
                self._suspect([partition])
                return
            if position > high and not any(jump.to_offset == position for jump in self.jumps.fetch(partition)):
                raise StreamTruncatedError(
                    f"{partition.stream}[{partition.partition}] ends at offset {high}, but was read up to {position}",
                    hint="the core has lost events, or the offset is from another cluster; start at 'earliest', and "
                    "store `checkpoints` in place of offsets, from which a consumer can go back by itself",
                )
            self._count_expired(partition, position, low)
            position = max(low, position)
        self._displaced.discard(partition)
        self._reposition(partition, position)

    def _count_expired(self, partition: StreamPartition, position: int, low: int) -> None:
        for offsets in used_ranges(self.jumps.between(partition, position, low), position, low):
            self.expired_events += len(offsets)
            self.gaps.append(Gap(partition, offsets[0], offsets[-1], "expired"))
            _log.warning(
                "retention deleted %d events of %s[%d] before they were read: offsets %d to %d",
                len(offsets),
                *partition,
                offsets[0],
                offsets[-1],
            )

    def _on_error(self, error: KafkaError) -> None:
        if error.code() in (KafkaError._ALL_BROKERS_DOWN, KafkaError._TRANSPORT):
            self._suspect(self._positions)
        if error.code() == KafkaError._ALL_BROKERS_DOWN and not self._core_down:
            self._core_down = True
            _log.warning("the core at %s does not answer; retrying", self._options.core)
        elif self._has_connected and kafka_errors.is_about_token_server(error):
            _log.warning("the login's token can't be renewed; retrying: %s", error.str())
        elif error.fatal() or (kafka_errors.is_refusal(error) and not self._is_about_no_group(error)):
            self._failure = error

    def _is_about_no_group(self, error: KafkaError) -> bool:
        """Whether this is a group error without a group.

        librdkafka looks for a coordinator anyway, and may be refused.
        """
        return self._options.group is None and error.code() == KafkaError.GROUP_AUTHORIZATION_FAILED

    # --- the group

    def _subscribe(self) -> None:
        streams = [stream for stream in self._options.streams if stream not in self.discovery.awaited]
        if streams:
            self._client.subscribe(streams, on_assign=self._on_assign, on_revoke=self._on_revoke, on_lost=self._on_lost)

    def _on_assign(self, _client: KafkaConsumer, assigned: list[TopicPartition]) -> None:
        partitions = [StreamPartition(item.topic, item.partition) for item in assigned]
        # A partition stays at OFFSET_STORED until `_resume` gets its offset.
        offsets = dict.fromkeys(partitions, OFFSET_STORED)
        if partitions and not self.stop.is_set():  # a closing client answers no requests
            with kafka_errors.unless_it_may_pass():
                offsets = self._group_offsets.resume_offsets(partitions)
        self._take_new(offsets)
        self._rebalanced_s = time.monotonic()

    def _on_revoke(self, _client: KafkaConsumer, revoked: list[TopicPartition]) -> None:
        partitions = [StreamPartition(item.topic, item.partition) for item in revoked]
        checked = [p for p in partitions if p in self._revoke_commits and p not in self._guard.open_checks]
        try:
            ours = self._still_ours({p: self._revoke_commits[p] for p in checked})
            self._group_offsets.commit_positions(self._guard.checkpoints(ours), self._noted)
        except KafkaException as error:
            _log.warning("a commit failed, so the last events of revoked partitions will be delivered again: %s", error)
        self._give_up(partitions)

    def _on_lost(self, _client: KafkaConsumer, lost: list[TopicPartition]) -> None:
        """Give up lost partitions without committing, because another member may already be reading them."""
        self._give_up([StreamPartition(item.topic, item.partition) for item in lost])

    def _take_new(self, positions: dict[StreamPartition, int]) -> None:
        if self._options.holds_assigned:
            self._held.update(positions)
            self._positions.update(positions)
        else:
            for partition, offset in positions.items():
                self._start(partition, self._start_claim(partition, offset))
        self._take({partition: self._positions[partition] for partition in positions})

    def _take(self, positions: dict[StreamPartition, int]) -> None:
        """Assign partitions. One that can't be delivered yet is paused, so that no Fetch of it delays the next one."""
        self._positions.update(positions)
        self._client.incremental_assign(topic_partitions(positions))
        waiting = {p for p in positions if p in self._guard.open_checks or p in self._held}
        self._client.pause([TopicPartition(*partition) for partition in waiting])
        self._client.resume([TopicPartition(*partition) for partition in self._paused & positions.keys() - waiting])
        self._paused = self._paused - positions.keys() | waiting

    def _reposition(self, partition: StreamPartition, offset: int) -> None:
        """Continue at `offset`. Unlike a seek, this works in any state of librdkafka's fetcher."""
        self._client.incremental_unassign([TopicPartition(*partition)])
        self._take({partition: offset})

    def _give_up(self, partitions: list[StreamPartition]) -> None:
        self._forget(partitions)
        self._client.incremental_unassign([TopicPartition(*partition) for partition in partitions])

    def _forget(self, partitions: list[StreamPartition]) -> None:
        for partition in partitions:
            self._positions.pop(partition, None)
            self._silent_s.pop(partition, None)
            self._guard.release(partition)
            for members in (self._displaced, self._held, self._noted):
                members.discard(partition)
        self._rebalanced_s = time.monotonic()
        self._revoked += partitions

    # --- offsets

    def commit(
        self, positions: Mapping[StreamPartition, int], handled: Sequence[Event] = ()
    ) -> Mapping[StreamPartition, int]:
        """Commit the positions of the partitions that this reader still owns, and return those that were committed.

        `handled` has the events before the positions, as evidence.

        Raises:
            CommitRefusedError: the group has rebalanced without this member.
            UnreachableError: the core did not answer in time.
        """
        return self._store(positions, handled, lambda ours: self._group_offsets.commit_positions(ours, self._noted))

    def note_delivered(self, positions: Mapping[StreamPartition, int]) -> Mapping[StreamPartition, int]:
        """Like `commit`, but only store how far the application may read. See `CommitRecord.delivered`."""
        return self._store(positions, (), self._group_offsets.note_delivered)

    def _store(
        self,
        positions: Mapping[StreamPartition, int],
        handled: Sequence[Event],
        store: Callable[[Mapping[StreamPartition, Checkpoint]], None],
    ) -> Mapping[StreamPartition, int]:
        def attempt() -> Mapping[StreamPartition, int]:
            self._await_checks(self._still_ours(positions).keys())
            try:
                store(self._guard.checkpoints(ours := self._still_ours(positions), handled))
            except KafkaException as error:
                if kafka_errors.is_passing(error.args[0]):
                    self._suspect(ours)
                raise
            return ours

        with kafka_errors.translated(self._identity):
            if time.monotonic() - self._polled_s > _UNWATCHED_S:
                self._suspect(self._still_ours(positions))
            return kafka_errors.patiently(attempt, self._options.timeout_s, kafka_errors.commit_may_pass)

    def annotate(self, metadata: str, starts: Mapping[StreamPartition, int]) -> bool:
        """Store metadata with the offsets of the partitions that this reader owns. Return whether there was any."""
        with kafka_errors.translated(self._identity):
            return self._group_offsets.annotate(metadata, list(self._still_ours(self._positions)), starts)

    def _still_ours(self, positions: Mapping[StreamPartition, int]) -> dict[StreamPartition, int]:
        """Leave out the partitions that another member owns, or has owned in the meantime."""
        return {p: offset for p, offset in positions.items() if p in self._positions and p not in self._revoked}

    def ends(self) -> dict[StreamPartition, tuple[int, int]]:
        """Return for each assigned partition the offset after the delivered events, and the current end offset.

        Raises:
            UnreachableError: the core did not answer in time.
        """
        with kafka_errors.translated(self._identity):
            return {
                partition: self._offsets.watermarks(partition)
                if position == OFFSET_BEGINNING
                else (position, self._end(partition))
                for partition, position in self._positions.items()
                if position >= 0 or position == OFFSET_BEGINNING
            }

    def _end(self, partition: StreamPartition) -> int:
        """Return the end offset from the last Fetch.

        It is current, because a Fetch is always waiting for new records.
        """
        _, end = self._fetched_range(partition)
        return end if end >= 0 else self._offsets.watermarks(partition)[1]  # nothing fetched yet
