"""Reads rows from a damaged SQLite file page by page (sqlite.org/fileformat2.html), where SQLite can't reach them.

Nothing in the file is trusted. Invalid cells are skipped, and the caller must check the rows that it receives.
"""

import os
import struct
from collections.abc import Iterator
from contextlib import ExitStack, suppress
from pathlib import Path
from typing import Any, Final

from tidegate_edge.event_log.storage.wal import frames, wal_of

_INTERIOR: Final = 0x05
_LEAF: Final = 0x0D
_ROW_BYTES_MAX: Final = 1 << 28
_INTEGER_BYTES: Final = {1: 1, 2: 2, 3: 3, 4: 4, 5: 6, 6: 8}
_CONSTANTS: Final = {0: None, 8: 0, 9: 1}
_FIRST_STRING_TYPE: Final = 12
_NONSENSE: Final = (LookupError, ValueError, struct.error)


class Pages:
    """The pages of a database as of the last commit in its write-ahead log. `stack` closes the files."""

    def __init__(self, path: Path, page_bytes: int, stack: ExitStack) -> None:
        self.page_bytes = page_bytes
        self._database = stack.enter_context(path.open("rb")).fileno()
        self._in_wal: dict[int, int] = {}
        pending = {}
        for frame in frames(path, page_bytes):
            pending[frame.page] = frame.offset
            if frame.ends_commit:
                self._in_wal |= pending
                pending = {}
        self._wal = stack.enter_context(wal_of(path).open("rb")).fileno() if self._in_wal else -1
        self._count = path.stat().st_size // page_bytes

    def __iter__(self) -> Iterator[int]:
        """The numbers of all pages, free ones too."""
        yield from range(1, self._count + 1)
        yield from (number for number in self._in_wal if number > self._count)

    def rows(self, number: int) -> Iterator[list[Any]]:
        """The rows on a page, if it is the leaf of a table whose first column is its rowid."""
        page = self._read(number)
        for cell in _cells(page, _LEAF):
            try:
                size, at = _varint(page, cell)
                rowid, at = _varint(page, at)
                row = [rowid, *_columns(self._record(page, at, size))[1:]]
            except _NONSENSE:
                continue
            yield row

    def table(self, root: int) -> Iterator[list[Any]]:
        """The rows that can be reached from a table's root page, in order."""
        waiting, seen = [root], set()
        while waiting:
            number = waiting.pop()
            if number in seen:
                continue
            seen.add(number)
            page = self._read(number)
            if cells := _cells(page, _INTERIOR):
                waiting += [int.from_bytes(page[at : at + 4]) for at in (8, *reversed(cells))]
            else:
                yield from self.rows(number)

    def _read(self, number: int) -> bytes:
        try:
            if number in self._in_wal:
                return os.pread(self._wal, self.page_bytes, self._in_wal[number])
            return os.pread(self._database, self.page_bytes, (number - 1) * self.page_bytes)
        except OSError:  # a bad sector, or page 0
            return b""

    def _record(self, page: bytes, at: int, size: int) -> bytes:
        local_max, local_min = self.page_bytes - 35, (self.page_bytes - 12) * 32 // 255 - 23
        if size <= local_max:
            return page[at : at + size]
        local = local_min + (size - local_min) % (self.page_bytes - 4)
        local = local if local <= local_max else local_min
        record, overflow = bytearray(page[at : at + local]), page[at + local :]
        while len(record) < size <= _ROW_BYTES_MAX:
            overflow = self._read(struct.unpack_from(">I", overflow)[0])
            record += overflow[4:]
        return bytes(record[:size])


def _cells(page: bytes, kind: int) -> tuple[int, ...]:
    with suppress(*_NONSENSE):
        if page[0] == kind:
            return struct.unpack_from(f">{int.from_bytes(page[3:5])}H", page, 8 if kind == _LEAF else 12)
    return ()


def _varint(data: bytes, at: int) -> tuple[int, int]:
    value = 0
    for position in range(at, at + 8):
        value = value << 7 | data[position] & 0x7F
        if data[position] < 0x80:
            return value, position + 1
    raise ValueError("a number is too large for an event log")


def _columns(record: bytes) -> list[Any]:
    header_bytes, at = _varint(record, 0)
    end = header_bytes
    columns: list[Any] = []
    while at < header_bytes:
        kind, at = _varint(record, at)
        if kind in _CONSTANTS:
            columns.append(_CONSTANTS[kind])
        elif kind < _FIRST_STRING_TYPE:
            start, end = end, end + _INTEGER_BYTES[kind]
            columns.append(int.from_bytes(record[start:end], signed=True))
        else:
            start, end = end, end + (kind - _FIRST_STRING_TYPE) // 2
            columns.append(record[start:end].decode() if kind % 2 else record[start:end])
    if end != len(record):
        raise ValueError("the columns do not fill the record")
    return columns
