"""Bytes to packets, incrementally; and the fast way for what an endpoint mostly receives.

`Decoder.next_packet` decodes any packet. `Decoder.take_publishes` takes the run of plain PUBLISH packets at the head of
the buffer straight into a `Burst`, and stops before whatever is not plain: DUP, retain, QoS 2, a property,
a packet that is not whole, or one that is wrong. `next_packet` is always right about that one.
"""

from __future__ import annotations

import re
import struct
from array import array
from contextlib import suppress
from typing import Final

from tidegate_wire.columns import cut_evenly, decode_words, has_zero
from tidegate_wire.mqtt.errors import (
    MalformedPacketError,
    MqttError,
    OverLimitError,
    PacketTooLargeError,
    ProtocolViolationError,
    ReasonCode,
)
from tidegate_wire.mqtt.messages import Burst, ReceivedMessage
from tidegate_wire.mqtt.packet_decoders import DECODERS, decode_connect, decode_packet_id, decode_protocol_level
from tidegate_wire.mqtt.packets import (
    Oversized,
    Packet,
    ProtocolVersion,
    Publish,
)
from tidegate_wire.mqtt.primitives import VARINT_MAX, Reader
from tidegate_wire.mqtt.properties import NO_PROPERTIES, PacketType, decode_properties
from tidegate_wire.mqtt.topics import PermittedTopics, TopicNames, check_topic_name, is_the_brokers

_FLAGS: Final = {PacketType.PUBREL: 0x02, PacketType.SUBSCRIBE: 0x02, PacketType.UNSUBSCRIBE: 0x02}
"""What the lower four bits of the first byte must be, where it is not 0 (and not PUBLISH)."""

_V5: Final = ProtocolVersion.V5

_PUBACKS: Final = re.compile(rb"(?:\x40\x02(?!\0\0)..)+", re.DOTALL)

_ALIKE_MIN: Final = 8
"""From so many packets on it pays to look whether they all have one topic and size, as a backlog of readings has."""

_HEAD_BYTES: Final = 1 << 17
"""What is looked at of a PUBLISH that is too large: the longest topic, and as much again for its properties."""
_TOPIC_KEPT_BYTES: Final = 1_024
"""Of a topic above a limit."""


class Decoder:
    """Cuts one direction of one connection into packets.

    `version` is known to a client from the start; a server's decoder learns it from CONNECT, the only packet that it
    takes before. Packets with a remaining length above `packet_bytes_max` are refused at their header. With
    `skips_oversized` a PUBLISH above a limit is read past instead, and `next_received` tells of it. After an
    MqttError the connection is beyond repair, and so is its decoder.
    """

    __slots__ = (
        "_buffer",
        "_is_v31",
        "_missing",
        "_offset",
        "_packet_bytes_max",
        "_partial",
        "_skipped",
        "_skips_oversized",
        "_topics",
        "plain_topics",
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
        self.plain_topics: TopicNames | PermittedTopics = self._topics
        """What `take_publishes` takes: it stops before any other topic."""
        self._buffer = b""
        self._offset = 0
        self._partial = bytearray()
        """The head of a packet that is not whole; joined once when `_missing` more bytes are there."""
        self._missing = 0
        self._skips_oversized = skips_oversized
        self._skipped: Oversized | None = None
        """The packet whose `_missing` bytes are dropped as they come."""
        self._is_v31 = False

    def feed(self, data: bytes) -> list[Packet]:
        """Take bytes in and return the packets they complete.

        Raises:
            MqttError: the peer broke the protocol; the packets before that are lost.
        """
        self.append(data)
        packets: list[Packet] = []
        while (packet := self.next_packet()) is not None:
            packets.append(packet)
        return packets

    def append(self, data: bytes) -> None:
        """Take bytes in without decoding them."""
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
        """Bytes taken in that no packet was made of yet."""
        return len(self._buffer) - self._offset + len(self._partial)

    @property
    def is_drained(self) -> bool:
        """Whether nothing can come of it without more bytes."""
        return self._offset >= len(self._buffer) and self._skipped is None

    @property
    def first_byte(self) -> int:
        """Of the next packet, whole or not; 0 where none is at hand."""
        return self._buffer[self._offset] if self._offset < len(self._buffer) and self._skipped is None else 0

    def peek_topic(self) -> str | None:
        """The topic of the PUBLISH at the head, unchecked and perhaps empty; None where it has not come whole."""
        header = _remaining_length(self._buffer, self._offset + 1)
        if header is None:
            return None
        start = header[0] + 2
        end = start + int.from_bytes(self._buffer[start - 2 : start])
        return self._buffer[start:end].decode(errors="replace") if end <= len(self._buffer) else None

    def next_packet(self) -> Packet | None:
        """The next packet, or None where it is not whole yet.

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
        """As `next_packet`, or the PUBLISH that was read past."""
        if self._skipped is not None and not self._missing:
            skipped, self._skipped = self._skipped, None
            return skipped
        buffer, start = self._buffer, self._offset
        if start >= len(buffer):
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
            raise PacketTooLargeError(f"a packet of {size} bytes; at most {self._packet_bytes_max} are taken")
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
        """The packet ids of the PUBACK packets at the head that say no more than that."""
        run = _PUBACKS.match(self._buffer, self._offset)
        if run is None:
            return ()
        self._offset = run.end()
        return struct.unpack(f">{len(run[0]) // 2}H", run[0])[1::2]

    def decode_lone(self, data: bytes, client_id: str) -> ReceivedMessage | None:
        """The message, if nothing is buffered and `data` is just one plain PUBLISH on a topic that has come before, as
        a device's reading is. Otherwise `data` is for `append`.
        """
        size = len(data)
        if size < 5 or data[0] | 0x02 != 0x32 or self._missing or self._offset < len(self._buffer):
            return None
        if data[1] < 0x80:
            body, length = 2, data[1]
        elif 0 < data[2] < 0x80:
            body, length = 3, data[1] + (data[2] - 1) * 0x80
        else:
            return None
        at = body + 2 + data[body + 1]
        topic = self.plain_topics.known.get(data[body + 2 : at])
        if topic is None or data[body] or body + length != size or at > size or length > self._packet_bytes_max:
            return None
        qos = packet_id = 0
        if data[0] == 0x32:
            qos, at = 1, at + 2
            if at > size or not (packet_id := data[at - 2] * 256 + data[at - 1]):
                return None
        if self.version is _V5:
            if at == size or data[at]:
                return None
            at += 1
        return ReceivedMessage(client_id, topic, data[at:], qos, False, False, packet_id)

    def take_publishes(  # noqa: C901, PLR0912, PLR0915 - the hot path: a call would cost as much as the rest
        self,
        burst: Burst,
        *,
        messages_max: int,
        bytes_max: int,
        packet_bytes_max: int = VARINT_MAX,
    ) -> int:
        """Append the plain QoS 0 and 1 messages at the head to `burst`; stops at either limit, which the last message
        may pass, and before a packet above `packet_bytes_max`. Returns the bytes taken.
        """
        buffer = self._buffer
        start = offset = self._offset
        size = len(buffer)
        stop = min(size - 4, start + bytes_max)  # the shortest PUBLISH has five bytes
        length_max = min(packet_bytes_max, self._packet_bytes_max)
        plain_topics = self.plain_topics
        known = plain_topics.known
        v5 = self.version is _V5
        topics, payloads, packet_ids = burst.topics, burst.payloads, burst.packet_ids
        while offset < stop and messages_max > 0:
            first_byte = buffer[offset]
            if first_byte != 0x32 and first_byte != 0x30:  # noqa: PLR1714 - faster than a set
                break
            length = buffer[offset + 1]
            if length < 0x80:
                body = offset + 2
            else:
                high = buffer[offset + 2]
                if not 0 < high < 0x80:
                    break
                length += (high << 7) - 0x80
                body = offset + 3
            end = body + length
            if end > size or length > length_max:
                break
            topic_end = body + 2 + (buffer[body] * 256 + buffer[body + 1])
            if first_byte == 0x30:
                payload_start = topic_end
                packet_id = 0
            else:
                payload_start = topic_end + 2
                if payload_start > end:
                    break
                packet_id = buffer[topic_end] * 256 + buffer[topic_end + 1]
                if not packet_id:
                    break
            if v5:  # an empty property section is one zero byte
                payload_start += 1
                if payload_start > end or buffer[payload_start - 1]:
                    break
            if payload_start > end:
                break
            raw_topic = buffer[body + 2 : topic_end]
            topic = known.get(raw_topic)
            if topic is None:
                try:
                    topic = plain_topics.decode(raw_topic)
                except MqttError:
                    break  # next_packet comes to it, in its turn
                if is_the_brokers(topic):
                    break
            topics.append(topic)
            payloads.append(buffer[payload_start:end])
            packet_ids.append(packet_id)
            messages_max -= 1
            stride = end - offset
            if offset == start and packet_id and (count := min(messages_max, (stop + 4 - end) // stride)) >= _ALIKE_MIN:
                head, between = buffer[offset:topic_end], buffer[topic_end + 2 : payload_start]
                ids, alike = _cut_alike(buffer[end : end + count * stride], head, between, stride)
                topics += [topic] * len(ids)
                payloads += alike
                packet_ids += ids
                messages_max -= len(ids)
                end += len(ids) * stride
            offset = end
        self._offset = offset
        return offset - start

    def _check_first_byte(self, first_byte: int) -> None:
        kind = first_byte >> 4
        if self.version is None and kind != PacketType.CONNECT:
            raise ProtocolViolationError("the first packet is not CONNECT")
        if kind == PacketType.PUBLISH:
            if first_byte & 0x06 == 0x06:
                raise MalformedPacketError("a PUBLISH of QoS 3")
            if first_byte & 0x0E == 0x08:
                raise MalformedPacketError("a PUBLISH of QoS 0 with DUP")
        elif kind == 0:
            raise ProtocolViolationError(f"0x{first_byte:02x} begins no packet")
        elif kind == PacketType.AUTH and self.version is ProtocolVersion.V311:
            raise MalformedPacketError("MQTT 3.1.1 has no AUTH")
        elif self._is_v31 and kind in _FLAGS and first_byte & 0x07 == 0x02:
            return  # MQTT 3.1 sets DUP on these too
        elif kind == PacketType.CONNECT and first_byte & 0x06 != 0x06:
            return  # MQTT 3.1 does not mind its DUP, QoS and RETAIN; the level comes later
        elif first_byte & 0x0F != _FLAGS.get(PacketType(kind), 0):
            raise MalformedPacketError(f"the reserved bits of {PacketType(kind).name} are wrong: 0x{first_byte:02x}")

    def _decode(self, first_byte: int, reader: Reader) -> Packet:
        kind = PacketType(first_byte >> 4)
        if kind is PacketType.CONNECT:
            level = decode_protocol_level(reader)
            if first_byte & 0x0F and level & 0x7F != 3:
                raise MalformedPacketError(f"the reserved bits of CONNECT are wrong: 0x{first_byte:02x}")
            if level == _V5:
                self.version = _V5  # known before the rest is: MQTT 5 clients may be told what is wrong with it
            connect = decode_connect(reader, level)
            self.version, self._is_v31 = connect.version, connect.is_v31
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
            dup=bool(first_byte & 0x08),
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
        head = Publish(topic=topic, qos=qos, dup=bool(first_byte & 0x08), packet_id=packet_id, properties=properties)
        return Oversized(head, end - reader.offset, str(excess), reason_code)


def _cut_alike(data: bytes, head: bytes, between: bytes, stride: int) -> tuple[array[int], tuple[bytes, ...]]:
    """Packet ids and payloads, if `data` is all packets of `stride` bytes with these bytes around the id; else none."""
    if data.startswith(head, len(data) - stride):
        count, id_at = len(data) // stride, len(head)
        payload_at = id_at + 2 + len(between)
        words = bytearray(2 * count)
        words[::2], words[1::2] = data[id_at::stride], data[id_at + 1 :: stride]
        ids = decode_words(words)
        heads = cut_evenly(data, id_at, count - 1, id_at, stride - id_at)
        is_alike = data.startswith(head) and b"".join(heads) == head * (count - 1)
        if is_alike and not has_zero(ids) and data[id_at + 2 :: stride].startswith(between * count):
            return ids, cut_evenly(data, 0, count, stride - payload_at, payload_at)
    return array("H"), ()


def _remaining_length(buffer: bytes, offset: int) -> tuple[int, int] | None:
    """Where a packet's body begins, and its size; None where the length is not whole yet."""
    size = 0
    for shift in (0, 7, 14, 21):
        if offset >= len(buffer):
            return None
        byte = buffer[offset]
        offset += 1
        size |= (byte & 0x7F) << shift
        if byte < 0x80:
            if byte == 0 and shift:
                raise MalformedPacketError("the remaining length is longer than it need be")
            return offset, size
    raise MalformedPacketError("the remaining length has more than four bytes")
