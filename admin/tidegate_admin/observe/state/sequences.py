"""Stores a set of sequence numbers as ranges. It does no I/O."""

from bisect import bisect_right
from collections.abc import Iterator


class SequenceSet:
    """A set of numbers, stored as inclusive ranges."""

    __slots__ = ("firsts", "lasts")

    def __init__(self) -> None:
        self.firsts: list[int] = []
        self.lasts: list[int] = []

    def add(self, number: int) -> bool:
        """Add a number. Return False if it was already in the set."""
        lasts = self.lasts
        if lasts and number == lasts[-1] + 1:
            lasts[-1] = number
            return True
        return self.add_range(number, number)

    def add_range(self, first: int, last: int) -> bool:
        """Add a range. Return False if all of it was already in the set."""
        firsts, lasts = self.firsts, self.lasts
        low = bisect_right(lasts, first - 2)  # the first range that reaches up to `first - 1` or further
        high = bisect_right(firsts, last + 1)  # the first range that begins after `last + 1`
        if low == high:
            firsts.insert(low, first)
            lasts.insert(low, last)
            return True
        if firsts[low] <= first and last <= lasts[low]:
            return False
        merged_first, merged_last = min(first, firsts[low]), max(last, lasts[high - 1])
        firsts[low:high] = [merged_first]
        lasts[low:high] = [merged_last]
        return True

    def __contains__(self, number: int) -> bool:
        index = bisect_right(self.firsts, number) - 1
        return index >= 0 and number <= self.lasts[index]

    def __len__(self) -> int:
        return sum(self.lasts) - sum(self.firsts) + len(self.firsts)

    def __iter__(self) -> Iterator[int]:
        for first, last in zip(self.firsts, self.lasts, strict=True):
            yield from range(first, last + 1)

    def missing_from(self, other: SequenceSet) -> SequenceSet:
        """Return the numbers that are in this set and not in `other`."""
        result = SequenceSet()
        for first, last in zip(self.firsts, self.lasts, strict=True):
            begin = first
            for index in range(bisect_right(other.lasts, first - 1), bisect_right(other.firsts, last)):
                if begin < other.firsts[index]:
                    result.add_range(begin, other.firsts[index] - 1)
                begin = other.lasts[index] + 1
            if begin <= last:
                result.add_range(begin, last)
        return result

    def overlap(self, first: int, last: int) -> int:
        """How many of the numbers from `first` to `last` are in the set."""
        found = 0
        index = max(0, bisect_right(self.firsts, first) - 1)
        while index < len(self.firsts) and self.firsts[index] <= last:
            found += max(0, min(last, self.lasts[index]) - max(first, self.firsts[index]) + 1)
            index += 1
        return found

    def merge_lowest(self) -> tuple[int, int]:
        """Close the lowest gap; returns its first and last number."""
        gap = self.lasts[0] + 1, self.firsts[1] - 1
        del self.lasts[0], self.firsts[1]
        return gap

    def gaps(self) -> Iterator[tuple[int, int]]:
        """First and last number of each range that is missing between the others."""
        for before, after in zip(self.lasts, self.firsts[1:], strict=False):
            yield before + 1, after - 1
