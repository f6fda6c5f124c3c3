"""Reads and writes the data types that MQTT packets consist of (section 1.5 of MQTT 3.1.1 and of MQTT 5)."""

import re
from collections.abc import Callable
from typing import Final

from tidegate_wire.mqtt.errors import MalformedPacketError

VARINT_MAX: Final = 268_435_455
"""The largest variable byte integer: four bytes of seven bits."""

PACKET_BYTES_MAX: Final = VARINT_MAX + 5
"""The size of the largest possible packet."""

_U16_MAX: Final = 65_535
_PLANE_ENDS: Final = "".join(chr(plane << 16 | last) for plane in range(17) for last in (0xFFFE, 0xFFFF))
_CONTROLS: Final = re.compile(rf"[\x01-\x1f\x7f-\x9f\ufdd0-\ufdef{_PLANE_ENDS}]")


def decode_utf8(raw: bytes) -> str:
    """Decode a UTF-8 string (MQTT 5, section 1.5.4).

    Raises:
        MalformedPacketError: it is not UTF-8, or has a surrogate or U+0000.
    """
    try:
        text = raw.decode()
    except UnicodeDecodeError as error:
        raise MalformedPacketError(f"a string is not UTF-8: {raw[:40]!r}") from error
    if "\0" in text:
        raise MalformedPacketError(f"a string has U+0000 in it: {raw[:40]!r}")
    return text


def decode_without_controls(raw: bytes) -> str:
    """Like `decode_utf8`, but also rejects control characters and non-characters, as a receiver may."""
    text = decode_utf8(raw)
    if found := _CONTROLS.search(text):
        raise MalformedPacketError(f"a string has U+{ord(found[0]):04X} in it: {raw[:40]!r}")
    return text


class Reader:
    """Reads consecutive fields from `buffer[offset:end]`. A truncated field raises MalformedPacketError."""

    __slots__ = ("_buffer", "end", "offset", "text")

    def __init__(self, buffer: bytes, offset: int, end: int, text: Callable[[bytes], str] = decode_utf8) -> None:
        self._buffer = buffer
        self.offset = offset
        self.end = end
        self.text = text
        """Decodes and checks the bytes of a string."""

    @property
    def remaining(self) -> int:
        """The number of unread bytes."""
        return self.end - self.offset

    def _take(self, size: int) -> int:
        start = self.offset
        if start + size > self.end:
            raise MalformedPacketError(f"the packet ends {start + size - self.end} bytes too early")
        self.offset = start + size
        return start

    def u8(self) -> int:
        """One byte."""
        return self._buffer[self._take(1)]

    def u16(self) -> int:
        """Two bytes, big-endian."""
        start = self._take(2)
        return self._buffer[start] << 8 | self._buffer[start + 1]

    def varint(self) -> int:
        """A variable byte integer in its shortest form."""
        value = 0
        for shift in (0, 7, 14, 21):
            byte = self.u8()
            value |= (byte & 0x7F) << shift
            if byte < 0x80:
                if byte == 0 and shift:
                    raise MalformedPacketError("a variable byte integer is not encoded in the fewest bytes")
                return value
        raise MalformedPacketError("a variable byte integer has more than four bytes")

    def take(self, size_bytes: int) -> bytes:
        """Read this many bytes."""
        start = self._take(size_bytes)
        return self._buffer[start : start + size_bytes]

    def binary(self) -> bytes:
        """Read bytes that follow their two-byte length."""
        return self.take(self.u16())

    def string(self) -> str:
        """Read a UTF-8 string that follows its two-byte length."""
        return self.text(self.binary())

    def rest(self) -> bytes:
        """Read all remaining bytes."""
        start = self.offset
        self.offset = self.end
        return self._buffer[start : self.end]

    def expect_end(self) -> None:
        """Reject any bytes after the packet's last field."""
        if self.offset != self.end:
            raise MalformedPacketError(f"{self.end - self.offset} unexpected bytes follow the packet's last field")


def encode_binary(value: bytes) -> bytes:
    """Encode bytes with their two-byte length.

    Raises:
        ValueError: there are more than 65,535.
    """
    if len(value) > _U16_MAX:
        raise ValueError(f"{len(value)} bytes do not fit a field of at most {_U16_MAX}")
    return len(value).to_bytes(2, "big") + value


def encode_string(value: str) -> bytes:
    """Encode a UTF-8 string with its two-byte length.

    Raises:
        ValueError: it has U+0000 or a surrogate, or more than 65,535 bytes.
    """
    if "\0" in value:
        raise ValueError(f"a string may not have U+0000 in it: {value[:40]!r}")
    return encode_binary(value.encode())


def encode_varint(value: int) -> bytes:
    """A variable byte integer.

    Raises:
        ValueError: it is not within 0 to 268,435,455.
    """
    if 0 <= value < 0x80:
        return bytes((value,))
    if not 0 <= value <= VARINT_MAX:
        raise ValueError(f"{value} is not within 0 to {VARINT_MAX}")
    out = bytearray()
    while value > 0x7F:
        out.append(value & 0x7F | 0x80)
        value >>= 7
    out.append(value)
    return bytes(out)
