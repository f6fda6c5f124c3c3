"""Decides whether a new leader's log can lack committed records, so that its offsets must jump (ADR 0055)."""

from collections.abc import Callable

from tidegate_core.log.identity import METADATA_TOPIC
from tidegate_core.log.leaps import CLOCK_OFFSET_MIN, Loss, epoch_after_loss, planned_offset
from tidegate_core.partition.log_manager import LogManager
from tidegate_core.partition.partition import Partition
from tidegate_core.partition.restore_note import RestoreNote
from tidegate_wire.identifiers import LeaderEpoch


class LossJudge:
    """Judges the logs of one node. `is_doubted` means that a majority of the voters may have lost records."""

    def __init__(self, logs: LogManager, restored: RestoreNote | None, wall_clock_ms: Callable[[], int]) -> None:
        self._logs = logs
        self._restored = restored
        self._wall_clock_ms = wall_clock_ms

    def loss_of(self, partition: Partition, *, is_doubted: bool) -> Loss | None:
        """Return why the partition must jump if this node leads it now, or None."""
        restored, is_alone = self._restored, partition.had_one_voter_only
        plan, now_ms = restored.plan if restored else None, self._wall_clock_ms()
        if restored is not None and restored.is_as_restored(partition) and (is_doubted or is_alone):
            return Loss(now_ms, restored.backup_ms, planned_offset(plan, now_ms) if plan else 0)
        if is_doubted and partition.log_end_offset:  # the replicas of a new partition can be in doubt too
            return Loss(now_ms)
        # The lost metadata may have had a stream of this name. A sole log without a jump has lost its checkpoint.
        metadata = self._logs.partitions.get((METADATA_TOPIC, 0))
        of_cluster = () if metadata is None else metadata.client_offsets.jumps
        if of_cluster and not partition.client_offsets.jumps and (is_alone or not partition.log_end_offset):
            last = of_cluster[-1]
            is_planned = last.to_offset < CLOCK_OFFSET_MIN or (plan is not None and plan.offset == last.to_offset)
            is_new = not partition.log_end_offset
            return Loss(last.time_ms, last.backup_ms, last.to_offset if is_planned and is_new else 0)
        return None

    def epoch_min(self, partition: Partition, is_doubted: bool) -> LeaderEpoch:  # a callback of `Replica`
        """Return the lowest epoch in which this node may lead the partition."""
        loss = self.loss_of(partition, is_doubted=is_doubted)
        if loss is None:
            return LeaderEpoch(0)
        return epoch_after_loss(partition.last_epoch, self._wall_clock_ms(), loss.backup_ms)
