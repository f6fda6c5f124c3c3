"""Remembers each partition's newest acknowledged batch, and decides whether the cluster has lost it. No I/O.

A partition can only be rolled back when its leader or the connection to it changes. The time between two such changes
is a *tenure*. A partition is verified once the bridge has found its newest batch again in the current tenure.

For example, the bridge acknowledges a batch at offset 700, and the core restarts. The tenure is new, so the bridge
looks that batch up before it produces another. If the batch is present, the partition is verified. If the partition
ends at offset 400, or has another batch at 700, the cluster was rolled back.
"""

from collections.abc import Callable, Collection, Mapping
from dataclasses import dataclass
from typing import NamedTuple

from tidegate_bridge.errors import CoreUnreachable
from tidegate_wire.errors import TidegateError
from tidegate_wire.kafka.batch_lookup import Location, Place, Probe

Key = tuple[str, int]
"""A stream and a partition."""

Answers = Mapping[Probe, Location | TidegateError]


@dataclass(slots=True)
class _Postponed:
    """The edges whose receipts for a partition could not be checked."""

    probe: Probe
    is_urgent: bool
    """Whether the partition was unavailable. Otherwise the bridge lacked a permission."""
    edges: set[str]


class Lookup(NamedTuple):
    """What the bridge asks about some partitions, and what it knew when it asked."""

    newest: dict[Key, Probe]
    postponed: dict[Key, tuple[_Postponed, Probe]]
    tenures: dict[Key, object]
    losses: int

    def probes(self) -> list[Probe]:
        """Return the batches to look up."""
        return [*self.newest.values(), *(probe for _, probe in self.postponed.values())]


class NewestBatches:
    """The state of all partitions. `tenure(stream, partition)` is None while the partition's leader is unknown."""

    def __init__(self, tenure: Callable[[str, int], object]) -> None:
        self.losses = 0
        """How often a loss was noticed. A handshake that spans one is repeated."""
        self.topic_ids: dict[str, str] = {}
        self.newest: dict[Key, Probe] = {}
        self._tenure = tenure
        self._verified: dict[Key, object] = {}
        self._postponed: dict[Key, _Postponed] = {}

    def is_newer(self, probe: Probe) -> bool:
        """Whether a batch comes after the partition's newest known one."""
        known = self.newest.get((probe.stream, probe.partition))
        return known is None or known.offset < probe.offset

    def note(self, probe: Probe) -> None:
        """Note a batch that the cluster has."""
        if self.is_newer(probe):
            self.newest[probe.stream, probe.partition] = probe

    def postpone(self, edge: str, probe: Probe, *, is_urgent: bool) -> None:
        """Ask an edge for another handshake when this probe gets an answer. If that is urgent, its batches wait."""
        postponed = self._postponed.setdefault((probe.stream, probe.partition), _Postponed(probe, False, set()))
        postponed.edges.add(edge)
        postponed.is_urgent |= is_urgent
        if probe.offset > postponed.probe.offset:  # retention answers an old probe, and would hold all these edges
            postponed.probe = probe

    def postponed(self, *, is_urgent: bool) -> list[Key]:
        """Return the partitions that have a postponed check of this kind."""
        return [key for key, postponed in self._postponed.items() if postponed.is_urgent == is_urgent]

    def is_verified(self, stream: str, partition: int) -> bool:
        """Whether batches may be produced to the partition."""
        key = stream, partition
        if key in self._postponed and self._postponed[key].is_urgent:
            return False
        return key not in self.newest or (key in self._verified and self._verified[key] == self._tenure(*key))

    def unverified(self) -> list[Key]:
        """Return the partitions whose batches have to wait."""
        return [key for key in {*self.newest, *self._postponed} if not self.is_verified(*key)]

    def note_topic_ids(self, topic_ids: Mapping[str, str | None]) -> list[str]:
        """Return the streams that were deleted or replaced, and forget their batches. None is a missing stream."""
        replaced = [stream for stream, now in topic_ids.items() if self.topic_ids.get(stream, now) != now]
        for stream, topic_id in topic_ids.items():
            if topic_id is None:
                self.topic_ids.pop(stream, None)
            else:
                self.topic_ids[stream] = topic_id
        for table in (self.newest, self._verified, self._postponed):
            for key in [key for key in table if key[0] in replaced]:
                del table[key]
        self.losses += len(replaced)
        return replaced

    def note_missing(self, streams: Collection[str]) -> None:
        """Make `note_topic_ids` count these streams as deleted, even if that happened before their ids were known."""
        for stream, _ in (*self.newest, *self._postponed):
            if stream in streams:
                self.topic_ids.setdefault(stream, "")

    def note_partition_counts(self, counts: Mapping[str, int]) -> Probe | None:
        """Return a batch whose partition no longer exists, which proves a rollback."""
        for (stream, partition), probe in self.newest.items():
            if stream in counts and partition >= counts[stream]:
                return self._lose(probe)
        return None

    def begin(self, keys: Collection[Key]) -> Lookup:
        """Begin to verify some partitions."""
        return Lookup(
            {key: self.newest[key] for key in keys if key in self.newest},
            {key: (self._postponed[key], self._postponed[key].probe) for key in keys if key in self._postponed},
            {key: self._tenure(*key) for key in keys},
            self.losses,
        )

    def note_answers(self, lookup: Lookup, answers: Answers) -> Probe | None:
        """Verify the partitions whose leaders have answered. Return a batch that is lost, which proves a rollback."""
        if self.losses != lookup.losses:  # the answers are about batches that have been forgotten since
            return None
        for key, probe in lookup.newest.items():
            answer = answers[probe]
            if isinstance(answer, Location) and answer.place is Place.LOST:
                return self._lose(probe)
            if not isinstance(answer, CoreUnreachable) and lookup.tenures[key] is not None:
                self._verified[key] = lookup.tenures[key]
        return None

    def take_checkable_edges(self, lookup: Lookup, answers: Answers) -> list[str]:
        """Return the edges whose postponed checks can be made now, and forget those checks."""
        edges: list[str] = []
        for key, (postponed, probe) in lookup.postponed.items():
            answer = answers[probe]
            is_answered = isinstance(answer, Location) and (postponed.is_urgent or answer.place is not Place.UNSEEN)
            if is_answered and self._postponed.get(key) is postponed:
                edges += self._postponed.pop(key).edges
            elif not isinstance(answer, CoreUnreachable):
                postponed.is_urgent = False
        return edges

    def _lose(self, probe: Probe) -> Probe:
        """The handshakes that follow a rollback check the other partitions, and prove new batches."""
        self.newest.clear()
        self._verified.clear()
        self.losses += 1
        return probe


def doubted_streams(answers: Answers) -> set[str]:
    """Return the streams in which a batch was not found. They may have been deleted, and not rolled back."""
    return {
        probe.stream
        for probe, answer in answers.items()
        if not (isinstance(answer, Location) and answer.place is Place.PRESENT)
    }
