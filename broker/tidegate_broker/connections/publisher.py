"""Handles the PUBLISH packets of one connection: checks, delivers, stores and acknowledges them in order.

Subscribers get a message at once, so the site keeps working whatever happens to the backlog. Only the acknowledgement
waits for the disk: for the group that stores the message or, if the message stays local, for the journal.
"""

from __future__ import annotations

import sys
from array import array
from collections import deque
from collections.abc import Sequence
from dataclasses import replace
from functools import partial
from typing import Final, Protocol
from zlib import crc32

from tidegate_broker.budget import with_reserve
from tidegate_broker.connections.ingress import Ingress
from tidegate_broker.connections.intake import Acks, Group
from tidegate_broker.connections.output import Output
from tidegate_broker.connections.retransmissions import WITNESSES, Verdict
from tidegate_broker.context import Context
from tidegate_broker.sessions.session import Qos2, Session
from tidegate_broker.storage.journal import FORBIDDEN, Loss
from tidegate_wire.columns import decode_words, encode_words
from tidegate_wire.mqtt.decode import Decoder
from tidegate_wire.mqtt.encode import encode
from tidegate_wire.mqtt.errors import MqttError, ProtocolViolationError, ReasonCode
from tidegate_wire.mqtt.messages import Arrival, Burst, ReceivedMessage
from tidegate_wire.mqtt.packets import Oversized, ProtocolVersion, Puback, Pubcomp, Publish, Pubrec
from tidegate_wire.mqtt.topics import PermittedTopics, is_the_brokers

_PUBACK: Final = b"\x40\x02"
_PUBREC: Final = b"\x50\x02"
_TOPIC_SHOWN_MAX: Final = 200
"""Characters of a topic in the log and in a loss record."""
_FEW_QOS2: Final = 32
"""A client with fewer unfinished QoS 2 exchanges may use the reserve above `qos2_total_max`."""
_STALLED_MESSAGES_MAX: Final = 100
"""Unacknowledged messages up to which a client is read although others have filled the intake of a full host."""


class PublishingConnection(Protocol):
    """What a publisher needs of its connection."""

    peer: str
    output: Output

    def refuse(self, text: str, *, until_s: float) -> None:
        """Stop reading, and close once the earlier messages are acknowledged."""

    def disconnect(self, reason: ReasonCode, text: str, now_s: float) -> None:
        """Close the connection from the broker's side."""

    def resume(self, now_s: float) -> None:
        """Read from the client again."""


class Publisher:
    """The publishing side of one connection. It outlives the connection until all its messages are stored."""

    def __init__(
        self, context: Context, ingress: Ingress, connection: PublishingConnection, session: Session, decoder: Decoder
    ) -> None:
        self.client_id = session.client_id
        self.groups = 0
        """Groups that owe it an acknowledgement."""
        self._limits, self._stats = context.limits, context.stats
        self._journal, self._warnings = context.journal, context.warnings
        self._ingress, self._host = ingress, ingress.host
        self._intake, self._broker = ingress.intake, ingress.broker
        self._connection = connection
        self._session = session
        self._decoder = decoder
        self._is_v5 = connection.output.version is ProtocolVersion.V5
        self._is_closed = False
        self._unacknowledged = 0
        """QoS 1 messages received and not acknowledged."""
        self._aliases: dict[int, str] = {}
        self._alias_bytes = 0
        self._refused_aliases: dict[int | None, Oversized] = {}
        """Those that stand for a topic above a limit, with the packet that set them."""
        self._window = self._ingress.repeats.open(self.client_id) if self._journal.is_durable else None
        self._unjudged: deque[ReceivedMessage] = deque()
        """What the window holds back, and what came between and must not overtake it."""
        self._overhead_bytes = self._host.event_bytes(ReceivedMessage(self.client_id, "", b""))
        self._permitted: PermittedTopics | None = None
        if session.access is not None:
            self._permitted = PermittedTopics(self._ingress.topics, partial(session.access.may_publish, session.client))
            decoder.plain_topics = self._permitted

    # What the connection tells

    @property
    def held_bytes(self) -> int:
        """The memory of its topic aliases, and of the messages that it holds back as possible duplicates."""
        return self._alias_bytes + (sum(message.content_bytes for message in self._unjudged) if self._unjudged else 0)

    def must_wait(self, qos: int) -> bool:
        """Whether the next PUBLISH is to stay unread until something was appended."""
        if not self._intake.is_full:
            return False
        if self._host.has_room:
            return True
        waiting = self._unacknowledged + self._session.qos2_count
        return qos > 0 and (waiting >= _STALLED_MESSAGES_MAX or self._intake.is_overfull) and self._needs_intake()

    def refused_topic(self, qos: int) -> str:
        """The topic of the next PUBLISH, if that has to stay unread because the host has no room for this topic."""
        if not (qos and self._host.refuses_some) or (topic := self._decoder.peek_topic()) is None:
            return ""
        return next(filter(self._host.refuses, [topic] if topic else self._aliases.values()), "")

    def _needs_intake(self) -> bool:
        """Whether the next PUBLISH may have to be held."""
        topic = self._decoder.peek_topic()
        return not topic or self._host.is_event(topic)

    def take_lone(self, data: bytes, now_s: float) -> bool:
        """Take what was read if it is one plain PUBLISH, which is not worth a `Burst`; returns whether it was."""
        message = self._decoder.decode_lone(data, self.client_id)
        if message is None or self._unjudged or self._host.refuses_some or len(data) > self._limits.payload_bytes_max:
            return False
        is_event = self._host.is_event(message.topic)
        if (is_event or self.groups) and (
            self._intake.is_full or len(data) > self._host.event_bytes_max - self._overhead_bytes
        ):
            return False
        if self._is_v5 and self._allowance() <= 0:
            return False
        self._stats.messages_received += 1
        self._stats.payload_bytes_received += len(message.payload)
        writes, group = self._journal.writes, None
        self._broker.publish_lone(message, data, self._connection.output.version, now_s)
        if is_event:
            group = self._intake.open_group()
            self._append(group, message, len(data), now_s)
        elif self._is_own(message.topic):
            self._give_to_host(message)
        if message.qos:
            self._answer(_PUBACK + message.packet_id.to_bytes(2), group, writes, 1)
        return True

    def take_plain(self, now_s: float) -> bool:
        """Take the plain PUBLISH packets at the decoder's head, all in one go; returns whether there were any."""
        intake, limits = self._intake, self._limits
        if self._unjudged or intake.is_full or self._host.refuses_some:
            return False
        group = intake.open_group()
        messages_max = limits.group_messages_max - group.count
        if not self._host.has_room:
            messages_max = 1  # each has an answer of its own, which may overtake
        burst = Burst(self.client_id, [], [], [])
        packet_bytes = self._decoder.take_publishes(
            burst,
            messages_max=min(messages_max, self._allowance()) if self._is_v5 else messages_max,
            bytes_max=limits.group_bytes_max - group.packet_bytes,
            packet_bytes_max=min(limits.payload_bytes_max, self._host.event_bytes_max - self._overhead_bytes),
        )
        if not packet_bytes:
            return False
        self._stats.messages_received += len(burst.payloads)
        self._stats.payload_bytes_received += len(b"".join(burst.payloads))  # faster than a sum
        writes = self._journal.writes
        if self._stats.subscriptions_now:
            self._broker.publish_plain([*burst], now_s)
        events = burst.on_topics(self._host.is_event)
        if events is not None:
            self._append(group, events, packet_bytes, now_s)
        if events is not burst and (own := burst.on_topics(self._is_own)) is not None:
            for message in own:
                self._give_to_host(message)
        if packet_ids := burst.of_qos_1().packet_ids:
            is_owed = events is not None and any(events.packet_ids)
            self._answer(_pubacks(packet_ids), group if is_owed else None, writes, len(packet_ids))
        return True

    def on_publish(self, packet: Publish, now_s: float) -> None:
        """A PUBLISH that is not plain: sent again, retained, QoS 2, large, with properties, or perhaps forbidden."""
        properties = packet.properties
        if properties.subscription_identifiers:
            raise ProtocolViolationError("a client's PUBLISH has no subscription identifier")
        if packet.retain and self._is_v5 and not self._limits.retain_available:
            raise ProtocolViolationError("retain_available is off", ReasonCode.RETAIN_NOT_SUPPORTED)
        if not packet.topic and (refused := self._refused_aliases.get(properties.topic_alias)) is not None:
            self.on_oversized(replace(refused, head=packet, size_bytes=len(packet.payload)), now_s)
            return
        message = ReceivedMessage(
            self.client_id,
            self._resolve_alias(packet),
            packet.payload,
            packet.qos,
            packet.retain,
            packet.dup,
            packet.packet_id,
            properties.user_properties,
            properties.content_type,
            properties.response_topic,
            properties.correlation_data,
            properties.payload_format_indicator,
            properties.message_expiry_interval_s,
        )
        if packet.qos == 2:
            self._session.forget_stale_qos2(packet.packet_id, _crc(message))
        if packet.qos != 2 or self._session.qos2_state(packet.packet_id) is None:
            if not self._may_publish(message.topic):
                self._refuse_forbidden(packet, message.topic, now_s)
                return
            self._check_quotas(packet.qos)
            if (excess := self._ingress.excess(message)) is not None:
                self.on_oversized(Oversized(packet, len(packet.payload), excess, ReasonCode.QUOTA_EXCEEDED), now_s)
                return
        self._unjudged.append(message)
        self._take_judged(self._window.sift(message) if self._window and self._is_sifted(message) else (), now_s)
        if len(self._unjudged) > 2 * WITNESSES:
            self.stop_waiting(now_s)

    def on_oversized(self, oversized: Oversized, now_s: float) -> None:
        """An MQTT 5 client is told. MQTT 3.1.1 can only close, and its client then sends the message again, first thing
        and for ever: so the second try is acknowledged, and written down as lost.
        """
        packet = oversized.head
        topic = self._resolve_alias(packet)
        if oversized.reason_code is ReasonCode.TOPIC_NAME_INVALID and packet.properties.topic_alias and packet.topic:
            self._refused_aliases[packet.properties.topic_alias] = replace(oversized, head=Publish(topic=""))
        if not self._session.may_publish(topic):
            self._refuse_forbidden(packet, topic, now_s)
            return
        self.stop_waiting(now_s)
        topic = topic[:_TOPIC_SHOWN_MAX]
        self._stats.oversized += 1
        self._warnings.add(
            "mqtt_message_too_large",
            self.client_id,
            now_s,
            topic=topic,
            size_bytes=oversized.size_bytes,
            reason=oversized.reason,
        )
        if packet.qos and self._is_v5:
            self._refuse(packet, oversized.reason_code)
        elif packet.qos and not self._ingress.is_second_try(topic, dup=packet.dup):
            self._connection.refuse("published more than is taken", until_s=now_s)
        else:
            writes = self._journal.writes
            self._journal.lose(Loss(self.client_id, topic, oversized.reason, 1, oversized.size_bytes))
            if packet.qos:
                self._answer(_ack(packet.qos, packet.packet_id), None, writes)

    def on_pubrel(self, packet_id: int) -> None:
        """The packet id is free once PUBCOMP is out, so the disk must not know it as taken by then."""
        session, output = self._session, self._connection.output
        state = session.qos2_state(packet_id)
        if state not in (None, Qos2.STORED):
            raise ProtocolViolationError("PUBREL before PUBREC")
        session.set_qos2(packet_id, None)
        if self._window is not None:
            self._window.released(packet_id)
        if session.is_kept:
            output.wait_for_journal()
        # An unknown id was released before a connection broke: an error code would say that the message failed.
        output.send(encode(Pubcomp(packet_id=packet_id), self._connection.output.version))

    def on_pingreq(self) -> None:
        """The client is at ease: it has had its acknowledgements."""
        if self._window is not None:
            self._window.pinged()

    def on_disconnect(self, now_s: float) -> None:
        """The client says goodbye: from now on all is new, but for what its session still has in flight."""
        self.stop_waiting(now_s)
        if self._window is not None and self._window.entries:
            has_in_flight = self.groups and self._session.is_kept
            self._window.forget(self._window.acknowledged if has_in_flight else self._window.end)
            self._journal.is_awaited = True

    def stop_waiting(self, now_s: float) -> None:
        """Take as new what is held back for proof that it is a repeat."""
        if self._unjudged and self._window is not None:
            self._take_judged(self._window.give_up(), now_s)

    def judge_again(self) -> None:
        """The rules of its `Access` have changed."""
        if self._permitted is not None:
            self._permitted.known.clear()

    def close(self, now_s: float) -> None:
        """The connection is gone; what it sent stays, but for what was held back and will be sent again."""
        for message in self._unjudged:
            if not message.qos:
                self._take(message, now_s, is_repeat=False)
        self._is_closed = True
        self._intake.forget(self)
        if self._window is not None:
            self._ingress.repeats.close(self.client_id, self._window)

    # What the intake tells

    def acknowledge(self, acks: Acks) -> None:
        """Everything in `acks` is safe: PUBACK and PUBREC."""
        session, window = self._session, self._window
        for packet_id in acks.pubrecs:
            session.qos2_appended(packet_id)
        self._unacknowledged -= acks.pubacks
        self.groups -= bool(acks.packets)
        if window is not None:
            window.stored = max(window.stored, acks.position)
        if self._is_closed or not acks.packets:
            return
        if window is not None:
            window.acknowledged = acks.position
        self._connection.output.send(b"".join(acks.packets))
        self._stats.acks_sent += acks.pubacks + len(acks.pubrecs)

    def abandon(self, acks: Acks, now_s: float) -> None:
        """Nothing in `acks` is safe: the client is to send it again, on a new connection."""
        for packet_id in acks.pubrecs:
            if self._session.qos2_state(packet_id) is Qos2.APPENDING:
                self._session.set_qos2(packet_id, Qos2.DELIVERED)
        if self._window is not None:
            self._window.forget(self._window.end)
        self._connection.disconnect(ReasonCode.IMPLEMENTATION_SPECIFIC_ERROR, "append failed", now_s)

    def resume(self, now_s: float) -> None:
        """There may be room in the intake again."""
        self._connection.resume(now_s)

    # Taking

    def _is_sifted(self, message: ReceivedMessage) -> bool:
        return self._window is not None and message.qos > 0 and self._host.is_event(message.topic)

    def _take_judged(self, verdicts: Sequence[Verdict], now_s: float) -> None:
        """Take what waits, up to the first message that the window still holds."""
        held = self._window.held if self._window is not None else ()
        repeats = {id(message) for message, is_repeat in verdicts if is_repeat}
        while self._unjudged and not (held and held[0] is self._unjudged[0]):
            message = self._unjudged.popleft()
            self._take(message, now_s, is_repeat=id(message) in repeats)

    def _take(self, message: ReceivedMessage, now_s: float, *, is_repeat: bool) -> None:
        session = self._session
        qos, packet_id = message.qos, message.packet_id
        state = session.qos2_state(packet_id) if qos == 2 else None
        if state is not None:  # the session knows for certain
            is_repeat = state is not Qos2.DELIVERED
        writes = self._journal.writes
        group = self._intake.open_group() if self._host.is_event(message.topic) else None
        self._stats.messages_received += 1
        self._stats.payload_bytes_received += len(message.payload)
        if is_repeat:  # answered through a group or the journal all the same: the first one may not be safe yet
            self._stats.duplicates_answered += 1
            writes = -1
        else:
            if state is None:
                self._broker.publish(message, now_s)
            if group is not None and not qos and (self._ingress.must_shed or self._host.refuses(message.topic)):
                self._ingress.shed(message, now_s)
            elif group is not None:
                self._append(group, message, message.content_bytes, now_s)
            elif self._is_own(message.topic):
                self._give_to_host(message)
        if qos == 2:
            if state is not Qos2.STORED:
                session.set_qos2(packet_id, Qos2.STORED if group is None else Qos2.APPENDING, _crc(message))
            if group is not None and state is not Qos2.STORED:
                group.acks_for(self).pubrecs.append(packet_id)
                if session.is_kept and state is not Qos2.APPENDING:
                    group.receipts.append(session.qos2_receipt(packet_id))
        if qos:
            self._answer(_ack(qos, packet_id), group, writes, int(qos == 1))

    def _is_own(self, topic: str) -> bool:
        return topic.startswith(self._host.own_topics)

    def _give_to_host(self, message: ReceivedMessage) -> None:
        """It counts as a change on the page that fills, so that its acknowledgement waits for that."""
        self._host.take_own(message)
        self._journal.writes += 1
        self._journal.is_awaited = True

    def _append(self, group: Group, events: Arrival, packet_bytes: int, now_s: float) -> None:
        self._intake.add(group, events, packet_bytes)
        group.acks_for(self)
        window = self._window
        if window is not None and (row := window.add(events, now_s, self._ingress.repeats.length_max)) is not None:
            group.receipts.append((window.key, row))

    def _answer(self, packets: bytes, group: Group | None, writes: int, pubacks: int = 0) -> None:
        """Acknowledge, behind all that is owed: once `group` is safe, and what the journal got since `writes`.

        While the host has no room, what needs no group overtakes: one event would stop a client's commands for weeks.
        """
        if group is None and not (self.groups and self._host.has_room):
            if self._journal.writes != writes:
                self._connection.output.wait_for_journal()
            self._connection.output.send(packets)
            self._stats.acks_sent += pubacks
            return
        if group is None:
            group = self._intake.open_group()
        acks = group.acks_for(self)
        self.groups += not acks.packets
        acks.packets.append(packets)
        acks.pubacks += pubacks
        self._unacknowledged += pubacks
        self._intake.hold(group, len(packets))
        if self._window is not None:
            acks.position = self._window.reached

    # Refusing

    def _allowance(self) -> int:
        """QoS 1 and 2 messages that may still come before something is acknowledged (MQTT 5, section 4.9)."""
        return self._limits.receive_maximum - self._unacknowledged - self._session.qos2_count

    def _check_quotas(self, qos: int) -> None:
        limits = self._limits
        if qos and self._is_v5 and self._allowance() <= 0:
            raise ProtocolViolationError(
                f"more than {limits.receive_maximum} messages without acknowledgement",
                ReasonCode.RECEIVE_MAXIMUM_EXCEEDED,
            )
        if qos == 2 and self._stats.qos2_now >= (
            with_reserve(limits.qos2_total_max) if self._session.qos2_count < _FEW_QOS2 else limits.qos2_total_max
        ):
            raise ProtocolViolationError(
                f"{limits.qos2_total_max} QoS 2 messages of all clients wait for PUBREL", ReasonCode.QUOTA_EXCEEDED
            )

    def _may_publish(self, topic: str) -> bool:
        try:
            if self._permitted is not None:
                self._permitted.decode(topic.encode())
        except MqttError:
            return False
        return not is_the_brokers(topic)

    def _refuse_forbidden(self, packet: Publish, topic: str, now_s: float) -> None:
        """Refuse a message on a forbidden topic. An MQTT 5 client gets a reason code.

        MQTT 3.1.1 can only close the connection, and the client would then resend the message for ever. So, as with an
        oversized message, the second attempt is acknowledged and recorded as lost.
        """
        self.stop_waiting(now_s)
        self._stats.publishes_refused += 1
        self._warnings.add(
            "mqtt_not_authorized",
            self.client_id,
            now_s,
            username=self._session.client.username,
            peer=self._connection.peer,
            reason=f"{topic[:_TOPIC_SHOWN_MAX]!r} is not for this client",
        )
        if packet.qos and self._is_v5:
            self._refuse(packet, ReasonCode.NOT_AUTHORIZED)
        elif packet.qos and is_the_brokers(topic):
            self._answer(_ack(packet.qos, packet.packet_id), None, self._journal.writes)
        elif packet.qos and not self._journal.is_durable:
            self._connection.refuse("published what it may not", until_s=now_s + self._limits.refusal_pause_ms / 1000)
        elif packet.qos and not self._ingress.is_second_try(topic[:_TOPIC_SHOWN_MAX], dup=packet.dup):
            self._connection.refuse("published what it may not", until_s=now_s)
        elif packet.qos:
            writes = self._journal.writes
            self._journal.lose(Loss(self.client_id, topic[:_TOPIC_SHOWN_MAX], FORBIDDEN, 1, len(packet.payload)))
            self._answer(_ack(packet.qos, packet.packet_id), None, writes)

    def _refuse(self, packet: Publish, reason: ReasonCode) -> None:
        answer = (Puback if packet.qos == 1 else Pubrec)(packet_id=packet.packet_id, reason_code=reason)
        self._answer(encode(answer, ProtocolVersion.V5), None, self._journal.writes)

    def _resolve_alias(self, packet: Publish) -> str:
        """The topic of a PUBLISH, by its name or its alias (MQTT 5, section 3.3.2.3.4)."""
        alias = packet.properties.topic_alias
        if alias is None:
            return packet.topic
        if alias > self._limits.topic_alias_maximum:
            raise ProtocolViolationError(
                f"topic alias {alias}; at most {self._limits.topic_alias_maximum} was granted",
                ReasonCode.TOPIC_ALIAS_INVALID,
            )
        if packet.topic:
            self._alias_bytes += sys.getsizeof(packet.topic) - sys.getsizeof(self._aliases.get(alias, ""))
            self._aliases[alias] = packet.topic
            self._refused_aliases.pop(alias, None)
        elif alias not in self._aliases:
            raise ProtocolViolationError(f"topic alias {alias} was never set")
        return self._aliases[alias]


def _ack(qos: int, packet_id: int) -> bytes:
    return (_PUBACK if qos == 1 else _PUBREC) + packet_id.to_bytes(2, "big")


def _pubacks(packet_ids: array[int]) -> bytes:
    words = decode_words(_PUBACK) * (2 * len(packet_ids))
    words[1::2] = packet_ids
    return encode_words(words)


def _crc(message: ReceivedMessage) -> int:
    return crc32(message.payload, crc32(message.topic.encode()))
