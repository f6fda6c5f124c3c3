"""Starts and resumes a reader's partitions at positions that `RollbackGuard` has checked, and goes back if needed."""

import logging
import time
from collections.abc import Callable, Collection, Iterable, Mapping, Sequence
from typing import Final

from confluent_kafka import OFFSET_BEGINNING, OFFSET_STORED, KafkaError, KafkaException, Message

from tidegate import kafka_errors, kafka_settings
from tidegate.checkpoint import Checkpoint, Rewind
from tidegate.errors import StreamTruncatedError
from tidegate.reading.assignment import Assignment
from tidegate.reading.reader_connection import ReaderConnection
from tidegate.reading.skips import Skips
from tidegate.rollback.record_probe import leader_epoch_of
from tidegate.rollback.rollback_guard import Outcome, RollbackGuard
from tidegate.rollback.rollback_rule import Claim, Divergence
from tidegate_values.event import Event, StreamPartition

_UNWATCHED_S: Final = 2.0
"""Only a poll reports a lost connection. After this long without one, a position is checked before it is committed."""

_RECONNECT_S: Final = 15.0
"""A client that fetches nothing for this long after a check has passed is replaced. librdkafka never accepts a lower
leader epoch than it has seen, and a rolled-back cluster may have one."""

_REJOIN_S: Final = 120.0
"""How long a member that has left its group after a rollback expects to get the same partitions again."""

_CHECK_STEP_S: Final = 0.02

_log = logging.getLogger("tidegate.consumer")


class Recovery:
    """Runs on the reader's thread. `reconnect` replaces the reader's client, and commits the given positions first."""

    def __init__(
        self,
        connection: ReaderConnection,
        assignment: Assignment,
        guard: RollbackGuard,
        skips: Skips,
        reconnect: Callable[[Mapping[StreamPartition, int]], None],
    ) -> None:
        self.rewinds: list[Rewind] = []
        """Since the last `Reading`."""
        self._connection = connection
        self._assignment = assignment
        self._guard = guard
        self._skips = skips
        self._reconnect = reconnect
        self._due_rewinds: dict[StreamPartition, tuple[Rewind, float]] = {}  # until the group assigns them again
        self._plain: set[StreamPartition] = set()  # their start is a bare number from the program
        self._passed: dict[StreamPartition, int] = {}  # where the last check passed, until a Fetch succeeds
        self._past_end: dict[StreamPartition, int] = {}  # where a check was begun because the partition ends earlier
        self._silent_s: dict[StreamPartition, float] = {}  # since when nothing was fetched after a check

    def work(self, timeout_s: float) -> float:
        """Advance the checks, and return how long the reader may still wait for events."""
        if not self._guard.open_checks:
            if self._guard.is_busy:
                self._check_histories(0.0)
            return timeout_s
        is_blocked = self._assignment.positions.keys() <= self._guard.open_checks.keys()
        self._check_histories(timeout_s if is_blocked else min(timeout_s, _CHECK_STEP_S))
        return 0.0

    def fetched(self, partition: StreamPartition) -> None:
        """Record that a Fetch of a partition that is being delivered has succeeded."""
        self._forget_checks(partition)

    def _forget_checks(self, partition: StreamPartition) -> None:
        self._silent_s.pop(partition, None)
        self._passed.pop(partition, None)
        self._past_end.pop(partition, None)

    def displace(self, partition: StreamPartition) -> None:
        """Handle an offset that librdkafka has rejected. Retention may be the cause, or a rollback."""
        if (position := self._assignment.positions.get(partition)) is not None:
            self._assignment.displaced.add(partition)
            self._silent_s.pop(partition, None)
            if partition not in self._guard.open_checks and self._passed.get(partition) != position:
                self.suspect([partition])

    def reconnect_if_stuck(self, commits: Mapping[StreamPartition, int]) -> None:
        """Call this when librdkafka's queue is empty."""
        since = [since_s for partition, since_s in self._silent_s.items() if partition in self._assignment.positions]
        if since and time.monotonic() - min(since) > _RECONNECT_S:
            self._replace_client(commits)

    def _replace_client(self, commits: Mapping[StreamPartition, int]) -> None:
        self._silent_s.clear()
        self._reconnect(commits)

    def end_run(
        self, run: StreamPartition, position: int, events: list[Event], first: int, last: Message | None
    ) -> None:
        """Advance past `events[first:]`. If they are from a new leader, drop them until the history is checked."""
        if last is not None and len(events) > first:
            epoch = leader_epoch_of(last)
            if self._guard.is_other_epoch(run, epoch) and self._passed.get(run) != self._assignment.positions[run]:
                del events[first:]
                self.suspect([run])
                return
            self._guard.note(run, events, first, epoch)
        self.fetched(run)
        self._assignment.positions[run] = position

    def start_claim(self, partition: StreamPartition, offset: int) -> Claim:
        """Return the offset with the evidence of the group's commit, or of the `start` that it comes from."""
        record, start = self._connection.group_offsets.stored.get(partition), self._connection.options.start
        if record is not None and record.is_commit:
            return Claim(Checkpoint(0).at(offset, record.fingerprints), "start")
        if isinstance(start, Mapping) and (given := start.get(partition.partition)) is not None and offset >= 0:
            return Claim(kafka_settings.checkpoint_of(given), "start", is_plain=isinstance(given, int))
        return Claim(Checkpoint(offset), "start")

    def start(self, partition: StreamPartition, claim: Claim) -> None:
        """Set a new position, which is checked before anything is delivered."""
        self._forget_checks(partition)
        (self._plain.add if claim.is_plain else self._plain.discard)(partition)
        offset = self._assignment.positions[partition] = claim.checkpoint.offset
        if offset == OFFSET_STORED:
            self._assignment.displaced.add(partition)
            return
        due, end_s = self._due_rewinds.pop(partition, (None, 0.0))
        if due is not None and time.monotonic() < end_s:
            claim = claim._replace(
                checkpoint=claim.checkpoint.at(min(max(offset, 0), due.to_offset))._replace(stream_id="")
            )
            self._go_back(due._replace(to_offset=claim.checkpoint.offset))
        self._guard.start(partition, claim)
        self._assignment.check_if_past_end(partition)

    def suspect(self, partitions: Iterable[StreamPartition]) -> None:
        """Stop delivering and committing in these partitions until their history is checked."""
        for partition in partitions:
            if partition in self._guard.evidence and partition not in self._assignment.held:
                checkpoint = self._guard.evidence[partition].at(self._assignment.positions[partition])
                stored, is_plain = self._connection.group_offsets.stored.get(partition), partition in self._plain
                self._guard.suspect(partition, Claim(checkpoint, "reading", stored, is_plain))
                self._silent_s.pop(partition, None)

    def _check_histories(self, timeout_s: float) -> None:
        """Advance the open checks, and continue each partition whose check has ended."""
        outcomes = self._guard.work(timeout_s)
        if any(one.divergence and one.claim.origin == "reading" for one in outcomes):
            self._recover(outcomes)
        else:
            for partition, claim, divergence in outcomes:
                if partition in self._assignment.positions and partition not in self._assignment.held:
                    self._continue(partition, claim, divergence)
        self.suspect(self._guard.recreated())
        self._guard.rest()

    def _continue(self, partition: StreamPartition, claim: Claim, divergence: Divergence | None) -> None:
        record = self._connection.group_offsets.stored.get(partition)
        if divergence is not None:
            self._go_back(self._rewind_of(partition, claim, divergence))
            self._guard.rewind(partition, self._assignment.positions[partition])
        elif claim.is_plain and record is not None and claim.is_ahead_of(record):
            _log.warning(
                "%s[%d]: on_assign skips from the group's offset %d to %d. That is right if it is meant, or if the "
                "program stopped before a commit. After a rollback of the core, the events in between are unread",
                *partition,
                record.reach,
                claim.checkpoint.offset,
            )
        self._passed[partition] = self._assignment.positions[partition]
        self._assignment.reposition(partition, self._assignment.positions[partition])
        if claim.origin == "reading":
            self._silent_s[partition] = time.monotonic()

    def _rewind_of(self, partition: StreamPartition, claim: Claim, divergence: Divergence) -> Rewind:
        rewind = Rewind(partition, claim.checkpoint.offset, divergence.agreed, divergence.reason)
        _log.log(
            logging.WARNING if rewind.from_offset else logging.DEBUG,  # nothing was read from an empty partition
            "%s[%d] was rolled back or replaced: %s. Reading goes back from offset %d to %d, so events may be "
            "delivered again with the same id",
            *partition,
            rewind.reason,
            rewind.from_offset,
            rewind.to_offset,
        )
        return rewind

    def _go_back(self, rewind: Rewind) -> None:
        self._assignment.positions[rewind.partition] = rewind.to_offset or OFFSET_BEGINNING
        self._assignment.displaced.discard(rewind.partition)
        self._connection.group_offsets.rewind(rewind.partition, rewind.to_offset)
        self.rewinds.append(rewind)

    def _recover(self, outcomes: Sequence[Outcome]) -> None:
        """Continue after a rollback under the running client, whose leader epochs and membership are outdated too."""
        grouped = self._connection.options.group is not None
        for partition, claim, divergence in outcomes:
            if divergence is not None and (claim.origin == "reading" or not grouped):
                rewind = self._rewind_of(partition, claim, divergence)
                if grouped:
                    self._due_rewinds[partition] = rewind, time.monotonic() + _REJOIN_S
                elif partition in self._assignment.positions:
                    self._go_back(rewind)
                    self._guard.rewind(partition, rewind.to_offset)
        self._replace_client({})

    def _await_checks(self, partitions: Collection[StreamPartition]) -> None:
        """Return when the positions of these partitions are known to be valid, or were given up."""
        end_s = time.monotonic() + self._connection.options.timeout_s
        while self._guard.open_checks.keys() & partitions:
            if time.monotonic() > end_s:
                raise KafkaException(KafkaError(KafkaError._TIMED_OUT))
            self._check_histories(_CHECK_STEP_S)

    def resume_displaced(self) -> None:
        """Resume the partitions that have no valid offset. If the core is down, try again at the next call."""
        with kafka_errors.unless_it_may_pass():
            for partition in self._assignment.displaced - self._assignment.held - self._guard.open_checks.keys():
                self._resume(partition)

    def _resume(self, partition: StreamPartition) -> None:
        """Resume a partition without a committed offset, or with one outside the log (expired or truncated)."""
        position = self._assignment.positions[partition]
        if position == OFFSET_STORED:
            offset = self._connection.group_offsets.resume_offsets([partition])[partition]
            self._assignment.displaced.discard(partition)
            self.start(partition, self.start_claim(partition, offset))
            self._assignment.reposition(partition, self._assignment.positions[partition])
            return
        if position >= 0:
            low, high = self._connection.offsets.watermarks(partition)
            if position > high and self._past_end.get(partition) != position:
                self._past_end[partition] = position  # the stream may have been replaced since the last check passed
                self.suspect([partition])
                return
            if position > high and not any(
                jump.to_offset == position for jump in self._connection.jumps.fetch(partition)
            ):
                raise StreamTruncatedError(
                    f"{partition.stream}[{partition.partition}] ends at offset {high}, but was read up to {position}",
                    hint="the core has lost events, or the offset is from another cluster; start at 'earliest', and "
                    "store `checkpoints` in place of offsets, from which a consumer can go back by itself",
                )
            self._skips.count_expired(partition, position, low)
            position = max(low, position)
        self._assignment.displaced.discard(partition)
        self._assignment.reposition(partition, position)

    def store(
        self,
        positions: Mapping[StreamPartition, int],
        handled: Sequence[Event],
        store: Callable[[Mapping[StreamPartition, Checkpoint]], None],
    ) -> Mapping[StreamPartition, int]:
        """Call `store` with the checked positions that are still ours, and return those. See `KafkaReader.commit`."""

        def attempt() -> Mapping[StreamPartition, int]:
            self._await_checks(self._assignment.still_ours(positions).keys())
            try:
                store(self._guard.checkpoints(ours := self._assignment.still_ours(positions), handled))
            except KafkaException as error:
                if kafka_errors.is_passing(error.args[0]):
                    self.suspect(ours)
                raise
            return ours

        with kafka_errors.translated(self._connection.identity):
            if time.monotonic() - self._connection.polled_s > _UNWATCHED_S:
                self.suspect(self._assignment.still_ours(positions))
            return kafka_errors.patiently(attempt, self._connection.options.timeout_s, kafka_errors.commit_may_pass)
