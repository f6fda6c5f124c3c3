"""Reads and writes the fields of peer messages: numbers, strings, lists and replica keys."""

import struct
from collections.abc import Callable, Sequence
from functools import lru_cache
from typing import Final
from uuid import UUID

from tidegate_core.raft.messages import ReplicaKey
from tidegate_wire.kafka.messages import MessageError

_INT8: Final = struct.Struct(">b")
_INT16: Final = struct.Struct(">h")
_INT32: Final = struct.Struct(">i")
_INT64: Final = struct.Struct(">q")
_UUID_BYTES: Final = 16
KEY: Final = struct.Struct(">16si")

KEYS_REMEMBERED: Final = 16_384
"""The size of the key cache, at about 300 bytes per key.

Creating a UUID takes longer than decoding the rest of a replica's position. The cache holds more partitions than two
nodes share.
"""


@lru_cache(KEYS_REMEMBERED)
def key_of(key: bytes) -> ReplicaKey:
    """Decode a key that `FieldWriter.key` wrote."""
    topic_id, partition = KEY.unpack(key)
    return ReplicaKey(UUID(bytes=topic_id), partition)


class FieldWriter:
    """Collects fields; record buffers are kept as they are."""

    def __init__(self) -> None:
        self.buffers: list[bytes | memoryview] = []

    def int8(self, value: int) -> None:
        """An int8."""
        self.buffers.append(_INT8.pack(value))

    def int16(self, value: int) -> None:
        """An int16."""
        self.buffers.append(_INT16.pack(value))

    def int32(self, value: int) -> None:
        """An int32."""
        self.buffers.append(_INT32.pack(value))

    def int64(self, value: int) -> None:
        """An int64."""
        self.buffers.append(_INT64.pack(value))

    def uuid(self, value: UUID) -> None:
        """Sixteen bytes."""
        self.buffers.append(value.bytes)

    def key(self, key: ReplicaKey) -> None:
        """Topic id and partition."""
        self.buffers.append(KEY.pack(key.topic_id.bytes, key.partition))

    def data(self, value: bytes | memoryview) -> None:
        """Write length-prefixed bytes."""
        self.buffers.append(_INT32.pack(len(value)))
        self.buffers.append(value)

    def text(self, value: str | None) -> None:
        """Write a length-prefixed string. A length of -1 means None."""
        if value is None:
            self.int32(-1)
        else:
            self.data(value.encode())

    def each[T](self, values: Sequence[T], write: Callable[[T], None]) -> None:
        """Write a length-prefixed list."""
        self.int32(len(values))
        for value in values:
            write(value)


class FieldReader:
    """Reads what a `FieldWriter` wrote. Every method raises MessageError for a truncated or invalid field."""

    def __init__(self, frame: memoryview) -> None:
        self._frame = frame
        self._at = 0

    def _number(self, kind: struct.Struct) -> int:
        try:
            (value,) = kind.unpack_from(self._frame, self._at)
        except struct.error as error:
            raise MessageError("the message ends in a number") from error
        self._at += kind.size
        number: int = value
        return number

    def int8(self) -> int:
        """An int8."""
        return self._number(_INT8)

    def int16(self) -> int:
        """An int16."""
        return self._number(_INT16)

    def int32(self) -> int:
        """An int32."""
        return self._number(_INT32)

    def int64(self) -> int:
        """An int64."""
        return self._number(_INT64)

    def flag(self) -> bool:
        """An int8 that is 0 or 1."""
        return self.int8() != 0

    def take(self, size: int) -> memoryview:
        """The next `size` bytes."""
        end = self._at + size
        if size < 0 or end > len(self._frame):
            raise MessageError(f"a field of {size} bytes where {len(self._frame) - self._at} are left")
        taken = self._frame[self._at : end]
        self._at = end
        return taken

    def uuid(self) -> UUID:
        """Sixteen bytes."""
        return UUID(bytes=bytes(self.take(_UUID_BYTES)))

    def key(self) -> ReplicaKey:
        """Topic id and partition."""
        return key_of(bytes(self.take(KEY.size)))

    def data(self) -> memoryview:
        """Read length-prefixed bytes."""
        return self.take(self.int32())

    def text(self) -> str | None:
        """Read a length-prefixed string. A length of -1 means None."""
        size = self.int32()
        if size == -1:
            return None
        try:
            return str(self.take(size), "utf-8")
        except UnicodeDecodeError as error:
            raise MessageError("a string is not UTF-8") from error

    def word(self) -> str:
        """A string that is not None."""
        text = self.text()
        if text is None:
            raise MessageError("a required string is null")
        return text

    def each[T](self, read: Callable[[], T]) -> tuple[T, ...]:
        """Read a length-prefixed list."""
        count = self.int32()
        if not 0 <= count <= len(self._frame) - self._at:
            raise MessageError(f"a list of {count} where {len(self._frame) - self._at} bytes are left")
        return tuple(read() for _ in range(count))

    @property
    def is_at_end(self) -> bool:
        """Whether nothing follows."""
        return self._at == len(self._frame)

    def end(self) -> None:
        """Raise MessageError if any bytes remain."""
        if not self.is_at_end:
            raise MessageError(f"{len(self._frame) - self._at} bytes follow the message")
