"""Whether a consumer read every event once and in order, by the numbers that the edge gave them. Without I/O."""

from __future__ import annotations

from tidegate.verification import SequenceSet


class SequenceCheck:
    """Follows the sequences of one edge in one stream from `begin` on; lower ones are not looked at.

    The partitions of a stream are read side by side, so numbers come mixed; those of one device must rise.
    """

    def __init__(self, begin: int) -> None:
        self.begin = begin
        self.through = begin - 1
        """Every number from `begin` to here was read."""
        self.doubled = 0
        self.out_of_order = 0
        self._seen = SequenceSet()
        self._last_of: dict[str, int] = {}

    @property
    def read(self) -> int:
        """How many different events were read."""
        return len(self._seen)

    def take(self, device: str, sequence: int) -> None:
        """A consumer read the event with this number."""
        if sequence < self.begin:
            return
        if not self._seen.add(sequence):
            self.doubled += 1
            return
        if sequence < self._last_of.get(device, 0):
            self.out_of_order += 1
        self._last_of[device] = sequence
        while self.through + 1 in self._seen:
            self.through += 1

    def faults(self, end: int) -> list[str]:
        """What is wrong with the numbers from `begin` to `end`, all of them acknowledged; nothing if all is well."""
        lost = sum(number not in self._seen for number in range(self.through + 1, end + 1))
        found = [(lost, "lost"), (self.doubled, "read twice"), (self.out_of_order, "read out of order")]
        return [f"{count:,} {what}" for count, what in found if count > 0]
