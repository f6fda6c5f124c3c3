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
from collections.abc import Iterable, Mapping, Sequence
from dataclasses import dataclass, field
from typing import TYPE_CHECKING, Any, Final

from confluent_kafka import OFFSET_BEGINNING, OFFSET_STORED, KafkaError, KafkaException, Message, TopicPartition
from confluent_kafka import Consumer as KafkaConsumer

from tidegate import kafka_errors, kafka_settings
from tidegate.errors import StreamTruncatedError, TidegateError, UnreachableError
from tidegate.event import Event, StreamPartition, to_event
from tidegate.gap import Gap
from tidegate.group_offsets import GroupOffsets, topic_partitions
from tidegate.kafka_settings import Position, ReaderOptions
from tidegate.offset_lookup import OffsetLookup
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
        self._configuration = kafka_settings.configuration(options)
        self._identity = kafka_errors.Client(
            options.core, kafka_settings.login_of(options), options.streams, options.group
        )
        with kafka_errors.translated(self._identity):
            self._client = KafkaConsumer(
                self._configuration | {"error_cb": self._on_error}, logger=kafka_settings.LibrdkafkaLog()
            )
        self._before_joining: bytes | None = None
        """With `group.protocol=consumer`: the client's group metadata without a member epoch."""
        self._offsets = OffsetLookup(self._client, options, self.stop, lambda: bool(self._positions))
        self._group_offsets = GroupOffsets(self._client, options, self._offsets)
        self.discovery = StreamDiscovery(self._client, options, self._identity, wait_for_streams=wait_for_streams)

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
            first = self._client.poll(0 if self._held or self._is_finished() else timeout_s)
            messages: Sequence[Message] = ()
            if first is not None:
                messages = (first, *self._client.consume(events_max - 1, 0)) if events_max > 1 else (first,)
            if self._failure is not None:
                raise KafkaException(self._failure)
            events = self._without_oversized(self._to_events(messages))
            if events and not events_max:
                event = events.pop()
                self._reposition(StreamPartition(event.stream, event.partition), event.offset)
            self._pass_unreadable(is_drained=len(messages) < events_max and timeout_s > 0)
            self._resume_displaced()
            self._group_offsets.commit_start_offsets()
        self._revoke_commits = {}  # leaving the group must not commit them again, over newer ones
        finished = self._is_finished()
        revoked, self._revoked = self._revoked, []
        positions = {p: OFFSET_STORED if p in self._held else offset for p, offset in self._positions.items()}
        return Reading(events, revoked, sorted(self._held), positions, finished)

    def begin(self, partitions: Iterable[StreamPartition], starts: Mapping[StreamPartition, Position]) -> None:
        """Start to deliver held partitions.

        A partition that is not in `starts` begins where it would without a hook.
        """
        for partition in partitions:
            if partition in self._held and partition not in self._revoked:
                self.seek(partition, starts.get(partition))
                self._held.remove(partition)

    def owns(self, partition: StreamPartition) -> bool:
        """Whether the partition is assigned to this reader. Any thread may ask."""
        return partition in self._positions

    def latest(self, partition: StreamPartition) -> int:
        """The partition's end offset now."""
        with kafka_errors.translated(self._identity):
            return self._offsets.watermarks(partition)[1]

    def seek(self, partition: StreamPartition, position: Position | None) -> None:
        """Continue a partition at `position`, unless the group has taken it away.

        Raises:
            UnreachableError: the core did not say in time where "latest" is.
        """
        if partition not in self._positions:
            return
        with kafka_errors.translated(self._identity):
            if position is None:
                offset = self._positions[partition]
            elif isinstance(position, int):
                offset = position
            else:
                offset = OFFSET_BEGINNING if position == "earliest" else self.latest(partition)
            self._displaced.discard(partition)
            self._reposition(partition, offset)
            self._check_if_past_end(partition)

    def stay_in_group(self) -> None:
        """Poll to stay in the group while the application is busy. Any result is kept for the next `read`."""
        try:
            reading = self.read(0, 0.0, {})
        except TidegateError as error:
            self._missed = error
            return
        self._revoked = reading.revoked

    def _to_events(self, messages: Sequence[Message]) -> list[Event]:
        """Convert messages to events. This is the hot path, so per-partition work is done once for each run of them."""
        events: list[Event] = []
        positions, mappings = self._positions, self.mappings
        run: StreamPartition | None = None  # its entry in `positions` is written when the run ends
        astray: set[StreamPartition] = set()
        topic, index, position, end, requested = "", -1, 0, 0, False
        for message in messages:
            error = message.error()
            if error is not None or run is None or message.partition() != index or message.topic() != topic:
                if run is not None and requested:
                    positions[run] = position
                if error is not None:
                    run = None  # it may move positions
                    self._on_partition_error(message, error)
                    continue
                topic, index = sys.intern(message.topic() or ""), message.partition() or 0
                run = StreamPartition(topic, index)
                requested, position, end = self._is_delivering(run), positions.get(run, 0), self._until(run)
            if not requested:
                continue
            offset: Any = message.offset()
            if offset < position:  # librdkafka's lookup of the first offset ended after a seek, and undid it
                astray.add(run)
            elif offset < end:
                position = offset + 1
                events.append(to_event(message, topic, index, offset, mappings))
            else:
                position = max(position, end)
        if run is not None and requested:
            positions[run] = position
        for partition in astray | self._given_back(messages):
            self._reposition(partition, positions[partition])
        self._core_down = self._core_down and not events
        return events

    def _given_back(self, messages: Sequence[Message]) -> set[StreamPartition]:
        """Return the partitions revoked and reassigned within one read, whose old and new messages look alike."""
        if not self._revoked:
            return set()
        seen = {StreamPartition(message.topic() or "", message.partition() or 0) for message in messages}
        return seen & set(self._revoked) & self._positions.keys()

    def _is_delivering(self, partition: StreamPartition) -> bool:
        is_paused = partition in self._revoked or partition in self._held or partition in self._failed
        return partition in self._positions and not is_paused

    def _until(self, partition: StreamPartition) -> int:
        """The offset at which delivery stops. With `until_end`, a partition that was added later counts as empty."""
        return _NEVER if self._ends is None else self._ends.get(partition, 0)

    def _is_finished(self) -> bool:
        if self._ends is None or self._held or self._displaced:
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
            if offset is not None and self._is_delivering(partition):
                self._positions[partition] = max(self._positions[partition], min(offset, self._until(partition)))
        elif code == KafkaError._AUTO_OFFSET_RESET:
            self._displaced.update({partition} & self._positions.keys())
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
            if topic is None:  # a group error: librdkafka does not retry a failed request for the group's offsets
                self._displaced.update(ours for ours, offset in self._positions.items() if offset == OFFSET_STORED)
        else:
            raise KafkaException(error)

    def _resume_displaced(self) -> None:
        """Resume the partitions that have no valid offset. If the core is down, try again at the next call."""
        with kafka_errors.unless_it_may_pass():
            for partition in self._displaced - self._held:
                self._resume(partition)
                self._displaced.discard(partition)

    def _resume(self, partition: StreamPartition) -> None:
        """Resume a partition without a committed offset, or with one outside the log (expired or truncated)."""
        position = self._positions[partition]
        if position < 0:
            self._reposition(
                partition,
                self._group_offsets.resume_offsets([partition])[partition] if position == OFFSET_STORED else position,
            )
            return
        low, high = self._offsets.watermarks(partition)
        if position > high:
            raise StreamTruncatedError(
                f"{partition.stream}[{partition.partition}] ends at offset {high}, but was read up to {position}",
                hint="the core lost committed events, or was restored from a backup; to go on, start a new group",
            )
        expired = max(low - position, 0)
        if expired:
            self.expired_events += expired
            self.gaps.append(Gap(partition, position, low - 1, "expired"))
            _log.warning(
                "retention deleted %d events of %s[%d] before they were read: offsets %d to %d",
                expired,
                *partition,
                position,
                low - 1,
            )
        self._reposition(partition, max(low, position))

    def _on_error(self, error: KafkaError) -> None:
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
        # With OFFSET_STORED, librdkafka fetches the offsets itself. If that fails or the group has none, it reports an
        # error, and `_resume` takes over.
        offsets = dict.fromkeys(partitions, OFFSET_STORED)
        if partitions and not self.stop.is_set():  # a closing client answers no requests
            with kafka_errors.unless_it_may_pass():
                offsets = self._group_offsets.resume_offsets(partitions)
        self._take_new(offsets)
        self._rebalanced_s = time.monotonic()
        for partition in partitions:
            self._check_if_past_end(partition)

    def _on_revoke(self, _client: KafkaConsumer, revoked: list[TopicPartition]) -> None:
        partitions = [StreamPartition(item.topic, item.partition) for item in revoked]
        try:
            self._group_offsets.commit(
                self._still_ours({p: self._revoke_commits[p] for p in partitions if p in self._revoke_commits})
            )
        except KafkaException as error:
            _log.warning("a commit failed, so the last events of revoked partitions will be delivered again: %s", error)
        self._give_up(partitions)

    def _on_lost(self, _client: KafkaConsumer, lost: list[TopicPartition]) -> None:
        """Give up lost partitions without committing, because another member may already be reading them."""
        self._give_up([StreamPartition(item.topic, item.partition) for item in lost])

    def _take_new(self, positions: dict[StreamPartition, int]) -> None:
        if self._options.holds_assigned:
            self._held.update(positions)
        self._take(positions)

    def _take(self, positions: dict[StreamPartition, int]) -> None:
        self._positions.update(positions)
        self._client.incremental_assign(topic_partitions(positions))

    def _reposition(self, partition: StreamPartition, offset: int) -> None:
        """Continue at `offset`. Unlike a seek, this works in any state of librdkafka's fetcher."""
        self._client.incremental_unassign([TopicPartition(*partition)])
        self._take({partition: offset})

    def _give_up(self, partitions: list[StreamPartition]) -> None:
        for partition in partitions:
            self._positions.pop(partition, None)
            self._displaced.discard(partition)
            self._held.discard(partition)
        self._rebalanced_s = time.monotonic()
        self._revoked += partitions
        self._client.incremental_unassign([TopicPartition(*partition) for partition in partitions])

    # --- offsets

    def commit(self, positions: Mapping[StreamPartition, int]) -> Mapping[StreamPartition, int]:
        """Commit the positions of the partitions that this reader still owns, and return those that were committed.

        Raises:
            CommitRefusedError: the group has rebalanced without this member.
            UnreachableError: the core did not answer in time.
        """
        ours = self._still_ours(positions)
        with kafka_errors.translated(self._identity):
            kafka_errors.patiently(
                lambda: self._group_offsets.commit(ours), self._options.timeout_s, kafka_errors.commit_may_pass
            )
        return ours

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
