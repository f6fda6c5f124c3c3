"""Chooses the limits of the broker's commit rule from the disk and the operator's settings (ADR 0051). No I/O."""

from collections.abc import Callable, Mapping
from typing import Final, NamedTuple

from tidegate_broker.connections.commit_rule import UNAWAITED_S
from tidegate_broker.connections.urgency import Urgency
from tidegate_edge.stream_policy import PRIORITY_DEFAULT, StreamPolicy


class CommitPolicy(NamedTuple):
    """How long events may wait for a shared commit. Pauses count from the start of the previous commit."""

    pause_ms: int
    qos0_pause_ms: int
    """The pause while no device waits for an acknowledgement."""
    free_commits_per_s: float
    repay_ms: int
    """See `Urgency` for these two."""

    def limited_to(self, limit_ms: int) -> CommitPolicy:
        """Return the policy with the operator's limit in place of the disk's. No pause that repays exceeds it."""
        qos0_pause_ms = min(FEW_WRITES.qos0_pause_ms, limit_ms)
        repay_ms = min(self.repay_ms, limit_ms - qos0_pause_ms)
        return CommitPolicy(min(FEW_WRITES.pause_ms, limit_ms), qos0_pause_ms, self.free_commits_per_s, repay_ms)

    def urgency(self, streams: Mapping[str, StreamPolicy], stream_of: Callable[[str], str]) -> Urgency | None:
        """Return how streams with a priority above the default are committed early, or None if there are none."""
        raised = {name for name, policy in streams.items() if policy.priority > PRIORITY_DEFAULT}
        if not (raised and self.pause_ms):
            return None
        return Urgency(lambda topic: stream_of(topic) in raised, self.free_commits_per_s, self.repay_ms / 1000)


FEW_WRITES: Final = CommitPolicy(200, round(1000 * UNAWAITED_S), free_commits_per_s=1 / 60, repay_ms=100)
"""For an SD card or a write budget. Five small commits a second write 3 GB a day, and one a minute writes 0.01 GB."""

LOW_LATENCY: Final = CommitPolicy(40, 40, free_commits_per_s=50, repay_ms=0)
"""For other disks. The median event waits half of the pause, which must stay below 30 ms on a busy machine too."""
