"""Inflates the packets of one edge before the broker reads them, and deflates its acknowledgements. No I/O.

The broker sees only real topics and sizes, so its access rules and limits apply as they do without deflate.
"""

from typing import Final

from tidegate_wire.mqtt.primitives import encode_binary, encode_varint
from tidegate_wire.uplink.deflate import BATCH, DEFLATED_BYTES_MAX, STATUS_REPORT, ZSTD_BATCH, MessageCodec
from tidegate_wire.uplink.messages import UplinkMessageError

_PUBLISH: Final = 0x30
_QOS_1_PUBLISH: Final = (0x32, 0x33)
"""Without and with the retain flag."""
_PUBACK: Final = 0x40
_NO_PROPERTIES: Final = b"\0"
_LETTERS: Final = {encode_binary(letter.encode()): letter for letter in (BATCH, ZSTD_BATCH, STATUS_REPORT)}
_LETTER_BYTES: Final = 3
_HEAD_BYTES: Final = _LETTER_BYTES + 3
"""The topic, the packet id and the empty properties."""
_FIXED_HEADER_BYTES_MAX: Final = 5


class DeflatedPackets:
    """Both directions of one connection. Until the edge sends a deflated packet, all bytes pass unchanged."""

    __slots__ = ("_awaits_ack", "_codec", "_passing_bytes", "_unread")

    def __init__(self) -> None:
        self._codec: MessageCodec | None = None
        self._unread = bytearray()
        self._passing_bytes = 0
        """The rest of a packet that passes as it arrives, without being buffered."""
        self._awaits_ack = False

    def receive(self, data: bytes | memoryview) -> None:
        """Take bytes from the socket."""
        self._unread += data

    def next_piece(self) -> bytes:
        """Return at most one packet for the broker, or nothing if more bytes are needed.

        Raises:
            UplinkMessageError: a packet can't be inflated.
        """
        unread = self._unread
        if not self._passing_bytes:
            if (body := _body(unread, 0)) is None:
                return b""
            start, end = body
            if unread[0] in _QOS_1_PUBLISH and end - start > _HEAD_BYTES:
                if len(unread) < start + _LETTER_BYTES:
                    return b""
                if letter := _LETTERS.get(bytes(unread[start : start + _LETTER_BYTES])):
                    if end > DEFLATED_BYTES_MAX:
                        raise UplinkMessageError(f"a deflated packet exceeds the limit of {DEFLATED_BYTES_MAX} bytes")
                    return self._inflate(letter, self._take(end), start) if len(unread) >= end else b""
            self._passing_bytes = end
        piece = self._take(self._passing_bytes)
        self._passing_bytes -= len(piece)
        return piece

    def send(self, packets: bytes) -> tuple[bytes, bool]:
        """Return the bytes for the socket, and whether they are only PUBACKs that a batch's ack will soon follow."""
        if self._codec is None:
            return packets, False
        pieces, position = [], 0
        while (body := _body(packets, position)) is not None:
            start, end = body
            self._awaits_ack &= packets[position] == _PUBACK
            pieces.append(_deflate(self._codec, packets[position:end], start - position))
            position = end
        assert position == len(packets), "the broker writes whole packets"
        return b"".join(pieces), self._awaits_ack

    def _take(self, size_bytes: int) -> bytes:
        piece = bytes(self._unread[:size_bytes])
        del self._unread[:size_bytes]
        return piece

    def _inflate(self, letter: str, packet: bytes, start: int) -> bytes:
        self._codec = self._codec or MessageCodec()
        topic, payload = self._codec.inflate(letter, packet[start + _HEAD_BYTES :])
        self._awaits_ack |= letter != STATUS_REPORT
        return _publish(packet[0], topic, packet[start + _LETTER_BYTES : start + _HEAD_BYTES] + payload)


def _deflate(codec: MessageCodec, packet: bytes, start: int) -> bytes:
    topic_end = start + 2 + int.from_bytes(packet[start : start + 2])
    topic = packet[start + 2 : topic_end]
    if packet[0] != _PUBLISH or not topic.endswith(b"/ack") or not packet.startswith(_NO_PROPERTIES, topic_end):
        return packet
    name, payload = codec.deflate(topic.decode(), packet[topic_end + 1 :])
    return _publish(_PUBLISH, name, _NO_PROPERTIES + payload)


def _publish(first_byte: int, topic: str, rest: bytes) -> bytes:
    name = encode_binary(topic.encode())
    return b"%c%b%b%b" % (first_byte, encode_varint(len(name) + len(rest)), name, rest)


def _body(data: bytes | bytearray, position: int) -> tuple[int, int] | None:
    """Return where the body of the packet at `position` starts and ends, once its fixed header is complete.

    The broker rejects a malformed length.
    """
    length = 0
    for count, byte in enumerate(data[position + 1 : position + _FIXED_HEADER_BYTES_MAX], start=2):
        length |= (byte & 0x7F) << 7 * (count - 2)
        if byte < 0x80 or count == _FIXED_HEADER_BYTES_MAX:
            return position + count, position + count + length
    return None
