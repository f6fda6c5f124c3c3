"""Deflates the uplink's small messages, with the earlier ones of their kind as the dictionary (ADR 0081). No I/O.

A deflated message is a PUBLISH whose topic is one letter. Its payload is a CRC-16 and a raw deflate stream, both of the
real topic, a zero byte and the real payload. Only batches, acknowledgements and status reports are deflated, and each
kind has its own history. Commands, accounts, settings and certificates travel in other messages.
"""

import zlib
from binascii import crc_hqx
from typing import Final, NamedTuple

from tidegate_wire.records import HEADER_BYTES, BatchError, BatchHeader, Compression, check_batch
from tidegate_wire.records.compression import compress_zstd, decompress_portable_zstd, portable_zstd_bytes
from tidegate_wire.records.recompression import with_codec
from tidegate_wire.uplink.json_fields import UplinkMessageError
from tidegate_wire.uplink.messages import Batch
from tidegate_wire.uplink.topics import UplinkKind

DEFLATE_OFFER: Final = ("tidegate", "deflate-1")
"""A user property in a bridge's CONNACK. An edge accepts the offer by sending a deflated message."""

BATCH: Final = "b"
ZSTD_BATCH: Final = "z"
"""A batch whose records travel without their zstd, which would hide what they share with earlier ones."""
ACK: Final = "a"
STATUS_REPORT: Final = "s"

DEFLATED_BYTES_MAX: Final = 40 * 1024
"""No deflated packet is larger, even if its message does not compress."""


class _Kind(NamedTuple):
    topic: str
    window_bits: int
    """The size of the history, as a power of two."""
    bytes_max: int
    """The limit for inflating. A larger message is sent as it is."""


_KINDS: Final[dict[str, _Kind]] = {
    UplinkKind.BATCH: _Kind(BATCH, 13, 8 * 1024),
    UplinkKind.ACK: _Kind(ACK, 10, 1024),
    UplinkKind.STATUS_REPORT: _Kind(STATUS_REPORT, 11, 33 * 1024),
}
_BY_TOPIC: Final = {kind.topic: kind for kind in _KINDS.values()} | {ZSTD_BATCH: _KINDS[UplinkKind.BATCH]}
_LEVEL: Final = 6
_CRC_BYTES: Final = 2


class MessageCodec:
    """One end of a connection. Both ends must see the same messages in the same order.

    Between messages it keeps only the histories, at most 11 KiB, and no zlib stream.
    """

    __slots__ = ("_histories",)

    def __init__(self) -> None:
        self._histories = {kind.topic: b"" for kind in _KINDS.values()}

    def deflate(self, topic: str, payload: bytes) -> tuple[str, bytes]:
        """Return the topic and the payload to send. They are unchanged for a large message or one of another kind."""
        kind = _KINDS.get(topic.rpartition("/")[2])
        head = topic.encode() + b"\0"
        if kind is None or len(head) + len(payload) > kind.bytes_max:
            return topic, payload
        letter, body = kind.topic, payload
        if letter == BATCH and (header := BatchHeader.parse((batch := Batch.decode(body)).record_batch)).compression:
            frame = batch.record_batch[HEADER_BYTES:]
            if len(head) + len(payload) - len(frame) + portable_zstd_bytes(frame) > kind.bytes_max:
                return topic, payload
            batch.record_batch = with_codec(header, Compression.NONE, decompress_portable_zstd(frame))
            letter, body = ZSTD_BATCH, batch.encode()
        message, history = head + body, self._histories[kind.topic]
        stream = zlib.compressobj(_LEVEL, wbits=-kind.window_bits, memLevel=kind.window_bits - 7, zdict=history)
        self._remember(kind, message)
        return letter, _crc(message) + stream.compress(message) + stream.flush()

    def inflate(self, topic: str, payload: bytes) -> tuple[str, bytes]:
        """Return the real topic and payload of a received message, whether or not it is deflated.

        Raises:
            UplinkMessageError: it is damaged or too large, or an earlier one is missing. The connection must end.
        """
        if (kind := _BY_TOPIC.get(topic)) is None:
            return topic, payload
        stream = zlib.decompressobj(-kind.window_bits, self._histories[kind.topic])
        try:
            message = stream.decompress(payload[_CRC_BYTES:], kind.bytes_max + 1)
            if len(message) > kind.bytes_max:
                raise UplinkMessageError(f"a deflated message exceeds the limit of {kind.bytes_max} bytes")
            if not stream.eof or stream.unused_data or _crc(message) != payload[:_CRC_BYTES]:
                raise UplinkMessageError("a deflated message is damaged, or an earlier one is missing")
            self._remember(kind, message)
            head, _, body = message.partition(b"\0")
            return head.decode(), _with_zstd(body) if topic == ZSTD_BATCH else body
        except (zlib.error, UnicodeError, BatchError) as error:
            raise UplinkMessageError(f"a deflated message is damaged: {error}") from error

    def _remember(self, kind: _Kind, message: bytes) -> None:
        """Of a long message, keep the start: the next one starts alike."""
        size_bytes = 1 << kind.window_bits
        self._histories[kind.topic] = (self._histories[kind.topic] + message[: size_bytes * 3 // 4])[-size_bytes:]


def _crc(message: bytes) -> bytes:
    return crc_hqx(message, 0).to_bytes(_CRC_BYTES)


def _with_zstd(payload: bytes) -> bytes:
    batch = Batch.decode(payload)
    header, records = check_batch(batch.record_batch), bytes(batch.record_batch[HEADER_BYTES:])
    batch.record_batch = with_codec(header, Compression.ZSTD, compress_zstd(records))
    return batch.encode()
