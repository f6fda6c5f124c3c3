"""Keeps the evidence for one reader's positions, and checks it whenever the cluster may have been rolled back.

A position is checked when it comes from a program or from the group, after a lost connection, and after a leader
change. The reader delivers and commits nothing in a partition while its check is open. A leader change alone never
causes a rewind (ADR 0014): only a record or a committed offset that has changed does.
"""

import time
from collections.abc import Callable, Iterable, Mapping, Sequence
from concurrent.futures import Future, wait
from typing import Any, NamedTuple

from confluent_kafka import KafkaException

from tidegate.checkpoint import Checkpoint, Fingerprint, checkpoints_at
from tidegate.kafka_settings import ReaderOptions
from tidegate.rollback.cluster_identity import ClusterIdentity, stream_id_in
from tidegate.rollback.commit_record import CommitRecord
from tidegate.rollback.jump_lookup import JumpLookup
from tidegate.rollback.record_probe import RecordProbe
from tidegate.rollback.rollback_rule import Claim, Divergence, find_divergence
from tidegate_values.event import Event, StreamPartition


class Outcome(NamedTuple):
    """A finished check."""

    partition: StreamPartition
    claim: Claim
    divergence: Divergence | None


class RollbackGuard:
    """Runs on the reader's thread. `read_records` returns the group's records, or None if the core does not answer."""

    def __init__(
        self,
        options: ReaderOptions,
        jumps: JumpLookup,
        read_records: Callable[[Sequence[StreamPartition]], Mapping[StreamPartition, CommitRecord] | None],
    ) -> None:
        self.evidence: dict[StreamPartition, Checkpoint] = {}
        """For each partition that is being read, the checkpoint after the last record that was fetched."""
        self.open_checks: dict[StreamPartition, list[Claim]] = {}
        self._read_records = read_records
        self._jumps = jumps
        self._probe = RecordProbe(options)
        self._identity = ClusterIdentity(options)
        # A short read without stored positions has no use for further connections.
        self._is_thorough = not options.until_end or options.holds_assigned
        self._records: dict[StreamPartition, CommitRecord | None] = {}  # of the checks that the probe works on
        self._stream_ids: dict[str, str] = {}  # as last reported
        self._id_requests: dict[str, Future[Any]] = {}
        self._outdated_ids: set[str] = set()

    def close(self) -> None:
        """Close the connections."""
        self._probe.close()
        self._identity.close()

    # --- collecting evidence

    def start(self, partition: StreamPartition, claim: Claim) -> None:
        """Begin a partition at a position, and check it. Its offset is negative if it is not known."""
        checkpoint = claim.checkpoint
        self._adopt(partition, checkpoint)
        claims = self._reading_claims(partition)
        if checkpoint.offset > 0 and (self._is_thorough or checkpoint.fingerprints or checkpoint.stream_id):
            claims.append(claim)
        self._open(partition, claims)

    def rewind(self, partition: StreamPartition, offset: int) -> None:
        """Drop the evidence from `offset` on, because it is of the old history."""
        self._adopt(partition, self.evidence[partition].at(offset)._replace(stream_id=""))

    def release(self, partition: StreamPartition) -> None:
        """Forget a partition that the group has taken away. The check of what was read from it continues."""
        self.evidence.pop(partition, None)
        self._open(partition, self._reading_claims(partition))

    def _adopt(self, partition: StreamPartition, checkpoint: Checkpoint) -> None:
        stream_id = checkpoint.stream_id or self._stream_ids.get(partition.stream, "")
        self.evidence[partition] = checkpoint._replace(stream_id=stream_id)
        if self._is_thorough and partition.stream not in self._stream_ids:
            self._outdated_ids.add(partition.stream)

    def _reading_claims(self, partition: StreamPartition) -> list[Claim]:
        return [claim for claim in self.open_checks.get(partition, ()) if claim.origin == "reading"]

    def note(self, partition: StreamPartition, events: Sequence[Event], first: int, epoch: int | None) -> None:
        """Add evidence for `events[first:]`, which were just fetched from the partition. `epoch` is the last one's."""
        last, count = events[-1], len(events) - first
        samples = [events[-(1 << power)] for power in range(1, count.bit_length())]
        fingerprints = [Fingerprint.of(one.offset, one.id) for one in (*samples, events[first])]
        fingerprints.append(Fingerprint.of(last.offset, last.id, epoch))
        self.evidence[partition] = self.evidence[partition].at(last.offset + 1, fingerprints)

    def checkpoints(
        self, positions: Mapping[StreamPartition, int], handled: Iterable[Event] = ()
    ) -> dict[StreamPartition, Checkpoint]:
        """Return the evidence for positions that the reader has passed."""
        return checkpoints_at(positions, self.evidence, handled)

    def is_other_epoch(self, partition: StreamPartition, epoch: int | None) -> bool:
        """Whether the last record that was fetched has another known leader epoch."""
        fingerprints = self.evidence[partition].fingerprints if self._is_thorough else ()
        return bool(fingerprints) and epoch is not None and fingerprints[-1].leader_epoch not in (None, epoch)

    # --- checking it

    def suspect(self, partition: StreamPartition, claim: Claim) -> None:
        """Check the position that the reader has reached. A check that is open starts again instead."""
        self._open(partition, self.open_checks.get(partition) or [claim])

    def _open(self, partition: StreamPartition, claims: list[Claim]) -> None:
        self.open_checks.pop(partition, None)
        self._records.pop(partition, None)
        self._probe.cancel(partition)
        if claims:
            self.open_checks[partition] = claims
        if any(claim.checkpoint.stream_id for claim in claims):
            self._outdated_ids.add(partition.stream)

    def refresh_stream_ids(self) -> None:
        """Ask for the topic ids again. A stream can be deleted, created and refilled while the connection stays."""
        self._outdated_ids.update(self._stream_ids)

    def recreated(self) -> list[StreamPartition]:
        """Return the partitions whose evidence is of another topic id than the core has last reported."""
        return [
            partition
            for partition, checkpoint in self.evidence.items()
            if self._is_recreated(partition, checkpoint) and partition not in self.open_checks
        ]

    def _is_recreated(self, partition: StreamPartition, checkpoint: Checkpoint) -> bool:
        return len({checkpoint.stream_id, self._stream_ids.get(partition.stream, "")} - {""}) > 1

    @property
    def is_busy(self) -> bool:
        """Whether `work` has anything to do."""
        return bool(self.open_checks or self._id_requests or self._outdated_ids)

    def work(self, timeout_s: float) -> list[Outcome]:
        """Advance the checks, waiting about `timeout_s` at most, and return those that have finished."""
        if self._outdated_ids and not self._id_requests:
            self._id_requests, self._outdated_ids = self._identity.describe(sorted(self._outdated_ids)), set()
        self._ask([partition for partition in self.open_checks if partition not in self._records])
        end_s = time.monotonic() + timeout_s
        self._probe.work(timeout_s)
        wait(self._id_requests.values(), max(end_s - time.monotonic(), 0.0))
        self._take_stream_ids()
        return [outcome for partition in list(self._records) for outcome in self._finish(partition)]

    def rest(self) -> None:
        """Close the connections unless they are needed."""
        if not self.is_busy:
            self.close()

    def _ask(self, partitions: Sequence[StreamPartition]) -> None:
        if partitions and (records := self._read_records(partitions)) is not None:
            for partition in partitions:
                record = self._records[partition] = records.get(partition)
                checkpoints = [claim.checkpoint for claim in self.open_checks[partition]]
                known = [one for held in (*checkpoints, record) if held is not None for one in held.fingerprints]
                lasts = [checkpoint.offset - 1 for checkpoint in checkpoints if checkpoint.offset > 0]
                self._probe.ask(partition, [*lasts, *(one.offset for one in known)])

    def _take_stream_ids(self) -> None:
        for stream in [stream for stream, request in self._id_requests.items() if request.done()]:
            try:
                self._stream_ids[stream] = stream_id_in(self._id_requests.pop(stream))
            except KafkaException:  # the records decide alone, until `refresh_stream_ids`
                self._stream_ids[stream] = ""
            for partition, checkpoint in self.evidence.items():
                if partition.stream == stream and not checkpoint.stream_id:
                    self.evidence[partition] = checkpoint._replace(stream_id=self._stream_ids[stream])

    def _finish(self, partition: StreamPartition) -> Iterable[Outcome]:
        claims, found = self.open_checks[partition], self._probe.answer(partition)
        awaits_id = partition.stream in self._id_requests or partition.stream in self._outdated_ids
        if awaits_id and any(claim.checkpoint.stream_id for claim in claims):
            return []
        if found is None and not all(self._is_recreated(partition, claim.checkpoint) for claim in claims):
            return []
        record, stream_id = self._records[partition], self._stream_ids.get(partition.stream, "")
        is_ahead = record is not None and any(claim.is_ahead_of(record) for claim in claims)
        jumps = self._jumps.fetch(partition) if partition in self._probe.leaps or is_ahead else ()
        self._open(partition, [])
        if (checkpoint := self.evidence.get(partition)) is not None and found:  # a bare offset gets its evidence here
            last = found.get(checkpoint.offset - 1)
            self.evidence[partition] = checkpoint.at(checkpoint.offset, [last] if isinstance(last, Fingerprint) else [])
        return [
            Outcome(partition, one, find_divergence(one, found or {}, stream_id=stream_id, record=record, jumps=jumps))
            for one in claims
        ]
