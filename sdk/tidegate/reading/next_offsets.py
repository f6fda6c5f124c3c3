"""Defines `NextOffsets`: a consumer's offsets, together with its share of a group's partitions."""

from collections.abc import Iterable
from typing import Final

from tidegate_values.event import StreamPartition

NOT_OURS: Final = 2**63
"""Stands for the offset of another member's partition. It is past any end."""


class NextOffsets(dict[StreamPartition, int]):
    """The result of `Consumer.next_offsets`.

    In a plain dict, a partition of another member would look like one whose position is not known yet.
    """

    group: str | None = None
    streams: tuple[str, ...] = ()
    assigned: frozenset[StreamPartition] = frozenset()

    def without_others(self, shared_out: Iterable[StreamPartition]) -> dict[StreamPartition, int]:
        """Return offsets in which the partitions of other members count as read.

        `shared_out` are the partitions that the group is known to have assigned to its members.
        """
        if self.group is None or not self.assigned:
            return self
        others = (one for one in shared_out if one.stream in self.streams and one not in self.assigned)
        return dict.fromkeys(others, NOT_OURS) | self
