"""Decides what to note in the group before a program that keeps its own offsets gets more events. It does no I/O.

`CommitRecord.delivered` explains how the note reveals a rollback, even to a program that stores bare offsets.
"""

from collections.abc import Container, Iterable, Mapping

from tidegate.checkpoint import Rewind
from tidegate_values.event import StreamPartition


class DeliveryNotes:
    """Tracks the partitions whose start came from `on_assign`."""

    def __init__(self) -> None:
        self.are_offsets_kept: bool | None = None
        """Whether the program has asked for bare offsets. It is None until the program asks, or handles an event."""
        self._noted: dict[StreamPartition, int] = {}
        self._rewound: dict[StreamPartition, int] = {}

    def __bool__(self) -> bool:
        return bool(self._noted)

    def track(self, partitions: Iterable[StreamPartition]) -> None:
        """Begin with partitions for which the program has given the start."""
        self._noted |= dict.fromkeys(partitions, -1)

    def hand_out_offsets(self) -> None:
        """Record that the program has asked for bare offsets, which it may store and return from `on_assign`."""
        if not self.are_offsets_kept:
            self._renew(are_offsets_kept=True)

    def _renew(self, *, are_offsets_kept: bool) -> None:
        self.are_offsets_kept = are_offsets_kept
        self._noted = dict.fromkeys(self._noted, -1)

    def release(self, partitions: Iterable[StreamPartition]) -> None:
        """Forget partitions that this consumer no longer owns."""
        for partition in partitions:
            self._noted.pop(partition, None)
            self._rewound.pop(partition, None)

    def rewind(self, rewind: Rewind) -> None:
        """Keep the note low until the program has handled an event, and so has replaced the offset that was ahead."""
        if rewind.partition in self._noted:
            self._noted[rewind.partition], self._rewound[rewind.partition] = -1, rewind.to_offset

    def can_rise(self, handled: Container[StreamPartition]) -> bool:
        """Whether a note that was kept low or was reset is due, even if no further event comes."""
        return any(one in handled and (one in self._rewound or noted < 0) for one, noted in self._noted.items())

    def due(
        self, positions: Mapping[StreamPartition, int], handled: Container[StreamPartition]
    ) -> dict[StreamPartition, int]:
        """Return the notes to store before the program may learn of `positions`."""
        if self.are_offsets_kept is None and any(partition in handled for partition in self._noted):
            self._renew(are_offsets_kept=False)
        self._rewound = {partition: offset for partition, offset in self._rewound.items() if partition not in handled}
        wanted = {partition: self._rewound.get(partition, offset) for partition, offset in positions.items()}
        return {
            partition: offset for partition, offset in wanted.items() if offset > self._noted.get(partition, offset)
        }

    def stored(self, notes: Mapping[StreamPartition, int]) -> None:
        """Record that the core has these notes."""
        self._noted |= {partition: offset for partition, offset in notes.items() if partition in self._noted}
