"""Processes one field of many messages at once, without a Python step or object for each message."""

import struct
import sys
from array import array
from collections.abc import Iterable, Mapping, Sequence
from functools import lru_cache
from operator import itemgetter
from typing import Final

_IS_SWAPPED: Final = sys.byteorder == "little"


def look_up[K, V](table: Mapping[K, V], keys: Sequence[K]) -> Sequence[V]:
    """Return the value of each key. A key that occurs many times is looked up only once."""
    if len(table) > 1 and len(keys) > 1:
        values: Sequence[V] = itemgetter(*keys)(table)
        return values
    return [table[keys[0]]] * len(keys) if keys else []


def distinct[V](column: Sequence[V]) -> tuple[V, ...]:
    """Return each value of a column once. It is fastest if all values are equal."""
    if column and column[0] == column[-1] and column.count(column[0]) == len(column):
        return (column[0],)
    return tuple(set(column))


def encode_words(words: Iterable[int]) -> bytes:
    """Encode numbers as two big-endian bytes each."""
    copy = array("H", words)
    if _IS_SWAPPED:
        copy.byteswap()
    return copy.tobytes()


def decode_words(data: bytes | bytearray) -> array[int]:
    """Decode what `encode_words` wrote."""
    words = array("H", data)
    if _IS_SWAPPED:
        words.byteswap()
    return words


def cut_evenly(data: bytes, start: int, count: int, size_bytes: int, gap_bytes: int = 0) -> tuple[bytes, ...]:
    """Split the data into pieces of equal size, each preceded by a gap."""
    return _layout(count, size_bytes, gap_bytes).unpack_from(data, start)


@lru_cache(32)
def _layout(count: int, size_bytes: int, gap_bytes: int) -> struct.Struct:
    return struct.Struct((f"{gap_bytes}x{size_bytes}s" if gap_bytes else f"{size_bytes}s") * count)
