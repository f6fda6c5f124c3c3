"""Decodes a stream of bytes into MQTT packets, incrementally.

`Decoder.next_packet` decodes any packet. A broker calls `Decoder.next_message` first, which decodes a PUBLISH straight
into a `ReceivedMessage`. It leaves an incomplete, oversized or malformed PUBLISH for `next_received` to deal with.
"""

import re
import struct
from contextlib import suppress
from typing import Any, Final

from tidegate_wire.mqtt.errors import (
    MalformedPacketError,
    MqttError,
    OverLimitError,
    PacketTooLargeError,
    ProtocolViolationError,
    ReasonCode,
)
from tidegate_wire.mqtt.messages import ReceivedMessage
from tidegate_wire.mqtt.packet_decoders import DECODERS, decode_connect, decode_packet_id, decode_protocol_level
from tidegate_wire.mqtt.packets import (
    Oversized,
    Packet,
    ProtocolVersion,
    Publish,
)
from tidegate_wire.mqtt.primitives import VARINT_MAX, Reader
from tidegate_wire.mqtt.properties import NO_PROPERTIES, PacketType, decode_properties, decode_property_fields
from tidegate_wire.mqtt.topics import TopicNames, check_topic_name

_FLAGS: Final = {PacketType.PUBREL: 0x02, PacketType.SUBSCRIBE: 0x02, PacketType.UNSUBSCRIBE: 0x02}
"""The required lower four bits of the first byte, for the packet types other than PUBLISH where they are not 0."""

_V5: Final = ProtocolVersion.V5

_PUBACKS: Final = re.compile(rb"(?:\x40\x02(?!\0\0)..)+", re.DOTALL)

_PUBLISH: Final = PacketType.PUBLISH
_PUBLISH_FLAGS: Final = {
    0x30 | dup << 3 | qos << 1 | retain: (qos, retain, dup)
    for qos in range(3)
    for retain in (False, True)
    for dup in (False, qos > 0)
}
"""QoS, RETAIN and DUP for each valid first byte of a PUBLISH."""
_V31_PUBLISH_FLAGS: Final = _PUBLISH_FLAGS | {0x38 | retain: (0, retain, False) for retain in (False, True)}
"""MQTT 3.1 does not use DUP at QoS 0, so the bit may have either value."""

_HEAD_BYTES: Final = 1 << 17
"""How much of an oversized PUBLISH is examined: the longest topic, and as much again for its properties."""
_TOPIC_KEPT_BYTES: Final = 1_024
"""How much is kept of a topic that is above a limit."""


class Decoder:
    """Splits one direction of a connection into packets.

    A client passes its `version`. A server's decoder learns it from CONNECT, which must be the first packet. A packet
    with a remaining length above `packet_bytes_max` is rejected at its header. With `skips_oversized`, a PUBLISH above
    a limit is skipped instead, and `next_received` reports it. After an MqttError the decoder can't be used.
    """

    __slots__ = (
        "_buffer",
        "_is_v31",
        "_missing",
        "_offset",
        "_packet_bytes_max",
        "_partial",
        "_publish_flags",
        "_skipped",
        "_skips_oversized",
        "_topics",
        "is_drained",
        "version",
    )

    def __init__(
        self,
        *,
        version: ProtocolVersion | None = None,
        packet_bytes_max: int = VARINT_MAX,
        topics: TopicNames | None = None,
        skips_oversized: bool = False,
    ) -> None:
        self.version = version
        self._packet_bytes_max = packet_bytes_max
        self._topics = topics if topics is not None else TopicNames()
        self.is_drained = True
        """True once decoding has used up the bytes, so that only more bytes can give another packet."""
        self._buffer = b""
        self._offset = 0
        self._partial = bytearray()
        """The beginning of an incomplete packet. It is joined with the rest once `_missing` more bytes have arrived."""
        self._missing = 0
        self._skips_oversized = skips_oversized
        self._skipped: Oversized | None = None
        """The packet whose `_missing` bytes are dropped as they come."""
        self._is_v31, self._publish_flags = False, _PUBLISH_FLAGS

    def feed(self, data: bytes) -> list[Packet]:
        """Add bytes, and return the packets that they complete.

        Raises:
            MqttError: the peer broke the protocol. The packets before the error are lost.
        """
        self.append(data)
        packets: list[Packet] = []
        while (packet := self.next_packet()) is not None:
            packets.append(packet)
        return packets

    def append(self, data: bytes) -> None:
        """Add bytes without decoding them."""
        self.is_drained = False
        if self._missing and self._skipped is not None:
            self._buffer = data[self._missing :]
            self._missing = max(0, self._missing - len(data))
        elif self._missing:
            if len(data) < self._missing:
                self._partial += data
                self._missing -= len(data)
                return
            self._missing = 0
            self._buffer = b"".join((self._partial, data))
            self._partial.clear()
        elif self._offset < len(self._buffer):
            self._buffer = self._buffer[self._offset :] + data
        else:
            self._buffer = data
        self._offset = 0

    def compact(self) -> int:
        """Free the bytes that are decoded, if they are the larger part. Returns how many bytes are still held."""
        if 2 * self._offset > len(self._buffer):
            self._buffer, self._offset = self._buffer[self._offset :], 0
        return len(self._buffer) + len(self._partial)

    def discard(self) -> None:
        """Free all buffered bytes, because the connection is closed."""
        self._buffer, self._offset, self._partial, self._missing, self._skipped = b"", 0, bytearray(), 0, None

    @property
    def buffered_bytes(self) -> int:
        """The number of bytes that are not decoded yet."""
        return len(self._buffer) - self._offset + len(self._partial)

    @property
    def first_byte(self) -> int:
        """The first byte of the next packet, complete or not. It is 0 if there is none."""
        return self._buffer[self._offset] if self._offset < len(self._buffer) and self._skipped is None else 0

    def peek_topic(self) -> str | None:
        """Return the unchecked topic of the next PUBLISH, which may be empty, or None if it has not fully arrived."""
        header = _remaining_length(self._buffer, self._offset + 1)
        if header is None:
            return None
        start = header[0] + 2
        end = start + int.from_bytes(self._buffer[start - 2 : start])
        return self._buffer[start:end].decode(errors="replace") if end <= len(self._buffer) else None

    def next_packet(self) -> Packet | None:
        """Decode the next packet, or return None if it is incomplete.

        Raises:
            MalformedPacketError: the bytes are not a packet.
            PacketTooLargeError: the header announces too much.
            UnsupportedVersionError: CONNECT asks for another protocol.
            ProtocolViolationError: the packet says what the specification forbids.
        """
        packet = self.next_received()
        assert not isinstance(packet, Oversized), "a decoder that skips is asked with next_received"
        return packet

    def next_received(self) -> Packet | Oversized | None:
        """Like `next_packet`, but may also return an oversized PUBLISH that was skipped."""
        if self._skipped is not None and not self._missing:
            skipped, self._skipped = self._skipped, None
            return skipped
        buffer, start = self._buffer, self._offset
        if start >= len(buffer):
            self.is_drained = True
            return None
        first_byte = buffer[start]
        self._check_first_byte(first_byte)
        if (header := _remaining_length(buffer, start + 1)) is None:
            return None
        body, size = header
        end = body + size
        is_too_large = size > self._packet_bytes_max
        may_skip = self._skips_oversized and first_byte >> 4 == PacketType.PUBLISH
        if is_too_large and not may_skip:
            raise PacketTooLargeError(f"a packet of {size} bytes; the limit is {self._packet_bytes_max}")
        needed = min(end, body + _HEAD_BYTES) if is_too_large else end
        if needed > len(buffer):
            self._partial += buffer[start:]
            self._missing = needed - len(buffer)
            self._buffer = b""
            self._offset = 0
            return None
        self._offset = min(end, len(buffer))
        if is_too_large:
            excess = OverLimitError("larger than message_bytes_max", ReasonCode.QUOTA_EXCEEDED)
        else:
            try:
                return self._decode(first_byte, Reader(buffer, body, end, self._topics.text))
            except OverLimitError as error:
                if not may_skip:
                    raise
                excess = error
        self._skipped = self._decode_oversized(first_byte, Reader(buffer, body, needed), end, excess)
        self._missing = end - self._offset
        return self.next_received()

    def take_pubacks(self) -> tuple[int, ...]:
        """Consume the next PUBACK packets that have no reason code, and return their packet ids."""
        run = _PUBACKS.match(self._buffer, self._offset)
        if run is None:
            return ()
        self._offset = run.end()
        return struct.unpack(f">{len(run[0]) // 2}H", run[0])[1::2]

    def next_message(self, client_id: str) -> ReceivedMessage | None:  # noqa: C901, PLR0912 - runs for every message
        """Decode the next packet if it is a complete and valid PUBLISH within the limits, or else return None.

        The message's topic is empty if the client sent only a topic alias.

        Raises:
            ProtocolViolationError: the PUBLISH has a subscription identifier, which only a broker may send.
        """
        buffer, start = self._buffer, self._offset
        size = len(buffer)
        if start + 5 > size or self._skipped is not None or (flags := self._publish_flags.get(buffer[start])) is None:
            return None
        qos, retain, dup = flags
        try:
            body, length = start + 2, buffer[start + 1]
            if length > 0x7F:
                if 0 < buffer[body] < 0x80:
                    body, length = body + 1, length + (buffer[body] - 1) * 0x80
                else:
                    body, length = _remaining_length(buffer, start + 1) or (size, 1)
            end = body + length
            if end > size or length > self._packet_bytes_max:
                return None
            at = body + 2 + buffer[body] * 256 + buffer[body + 1]
            raw_topic, packet_id, fields = buffer[body + 2 : at], 0, None
            if qos:
                packet_id = buffer[at] * 256 + buffer[at + 1]
                at += 2
            if self.version is _V5:
                fields, at = self._message_fields(at, end)
            if at > end or (qos and not packet_id):
                return None
            topic = self._topics.known.get(raw_topic)
            if topic is None:
                topic = "" if not raw_topic and fields and "topic_alias" in fields else self._topics.decode(raw_topic)
        except MqttError, IndexError:
            return None
        if end < size:
            self._offset = end
        else:
            self._buffer, self._offset, self.is_drained = b"", 0, True
        if not fields:
            return ReceivedMessage(client_id, topic, buffer[at:end], qos, retain, dup, packet_id)
        if "subscription_identifiers" in fields:
            raise ProtocolViolationError("a PUBLISH from a client may not have a subscription identifier")
        return ReceivedMessage(client_id, topic, buffer[at:end], qos, retain, dup, packet_id, **fields)

    def _message_fields(self, start: int, packet_end: int) -> tuple[dict[str, Any] | None, int]:
        """Decode the properties of a PUBLISH. Also returns the offset of the payload."""
        buffer = self._buffer
        at, length = start + 1, buffer[start]
        if length > 0x7F:
            at, length = _remaining_length(buffer, start) or (packet_end, 1)
        if not length or at + length > packet_end:
            return None, at + length
        fields = decode_property_fields(buffer[at : at + length], _PUBLISH, self._topics.text)
        if "response_topic" in fields:
            check_topic_name(fields["response_topic"])
        return fields, at + length

    def _check_first_byte(self, first_byte: int) -> None:
        kind = first_byte >> 4
        if self.version is None and kind != PacketType.CONNECT:
            raise ProtocolViolationError("the first packet is not CONNECT")
        if kind == PacketType.PUBLISH:
            if first_byte & 0x06 == 0x06:
                raise MalformedPacketError("a PUBLISH of QoS 3")
            if first_byte not in self._publish_flags:
                raise MalformedPacketError("a PUBLISH of QoS 0 with DUP")
        elif kind == 0:
            raise ProtocolViolationError(f"0x{first_byte:02x} is not a valid first byte of a packet")
        elif kind == PacketType.AUTH and self.version is ProtocolVersion.V311:
            raise MalformedPacketError("MQTT 3.1.1 has no AUTH")
        elif self._is_v31 or kind == PacketType.CONNECT:
            return  # MQTT 3.1 ignores these flags, and `_decode` checks those of a CONNECT once it knows the version
        elif first_byte & 0x0F != _FLAGS.get(PacketType(kind), 0):
            raise MalformedPacketError(f"the reserved bits of {PacketType(kind).name} are wrong: 0x{first_byte:02x}")

    def _decode(self, first_byte: int, reader: Reader) -> Packet:
        kind = PacketType(first_byte >> 4)
        if kind is PacketType.CONNECT:
            level = decode_protocol_level(reader)
            if first_byte & 0x0F and level & 0x7F != 3:
                raise MalformedPacketError(f"the reserved bits of CONNECT are wrong: 0x{first_byte:02x}")
            if level == _V5:
                self.version = _V5  # set early, so that an invalid CONNECT gets an MQTT 5 answer
            connect = decode_connect(reader, level)
            self.version, self._is_v31 = connect.version, connect.is_v31
            self._publish_flags = _V31_PUBLISH_FLAGS if connect.is_v31 else _PUBLISH_FLAGS
            return connect
        assert self.version is not None
        v5 = self.version is _V5
        if kind is PacketType.PUBLISH:
            return self._decode_publish(first_byte, reader, v5)
        packet = DECODERS[kind](reader, v5)
        reader.expect_end()
        return packet

    def _decode_publish(self, first_byte: int, reader: Reader, v5: bool) -> Publish:
        raw_topic = reader.binary()
        qos = first_byte >> 1 & 0x03
        packet_id = decode_packet_id(reader) if qos else 0
        properties = decode_properties(reader, PacketType.PUBLISH) if v5 else NO_PROPERTIES
        named_by_alias = not raw_topic and properties.topic_alias is not None
        topic = "" if named_by_alias else self._topics.decode(raw_topic)
        if properties.response_topic is not None:
            check_topic_name(properties.response_topic)
        return Publish(
            topic=topic,
            payload=reader.rest(),
            qos=qos,
            retain=bool(first_byte & 0x01),
            dup=self._publish_flags[first_byte][2],
            packet_id=packet_id,
            properties=properties,
        )

    def _decode_oversized(self, first_byte: int, reader: Reader, end: int, excess: OverLimitError) -> Oversized:
        raw_topic = reader.binary()
        qos = first_byte >> 1 & 0x03
        packet_id = decode_packet_id(reader) if qos else 0
        properties = NO_PROPERTIES
        if self.version is _V5:
            with suppress(MqttError):  # they may be what is too large
                properties = decode_properties(reader, PacketType.PUBLISH)
        reason_code = excess.reason_code
        try:
            topic = self._topics.decode(raw_topic) if raw_topic else ""
        except OverLimitError as error:
            topic, reason_code = raw_topic[:_TOPIC_KEPT_BYTES].decode(errors="replace"), error.reason_code
        dup = self._publish_flags[first_byte][2]
        head = Publish(topic=topic, qos=qos, dup=dup, packet_id=packet_id, properties=properties)
        return Oversized(head, end - reader.offset, str(excess), reason_code)


def _remaining_length(buffer: bytes, offset: int) -> tuple[int, int] | None:
    """Return the offset and the size of a packet's body, or None if the length field is incomplete."""
    size = 0
    for shift in (0, 7, 14, 21):
        if offset >= len(buffer):
            return None
        byte = buffer[offset]
        offset += 1
        size |= (byte & 0x7F) << shift
        if byte < 0x80:
            if byte == 0 and shift:
                raise MalformedPacketError("the remaining length is not encoded in the fewest bytes")
            return offset, size
    raise MalformedPacketError("the remaining length has more than four bytes")
