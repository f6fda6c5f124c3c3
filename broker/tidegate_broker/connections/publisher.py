"""Handles the PUBLISH packets of one connection: checks, delivers, stores and acknowledges them in order.

Subscribers get a message at once, so the site keeps working whatever happens to the backlog. Only the acknowledgement
waits for the disk: for the group that stores the message or, if the message stays local, for the journal.

An event whose stream has no room waits in `WaitingEvents`. The acknowledgements of other topics overtake its own.

Every message takes the same path: `take_messages`, `_take`, `_answer`. The messages of one read form a run. They are
delivered together at its end, so that a subscriber costs one step for each run and not for each message.
"""

import sys
from collections import deque
from collections.abc import Sequence
from dataclasses import replace
from typing import Final, Protocol
from zlib import crc32

from tidegate_broker.budget import with_reserve
from tidegate_broker.connections.ingress import Ingress
from tidegate_broker.connections.intake import Acks
from tidegate_broker.connections.output import Output
from tidegate_broker.connections.pace import WINDOW_MIN
from tidegate_broker.connections.resends import Resends
from tidegate_broker.connections.retransmissions import WITNESSES, Verdict
from tidegate_broker.context import Context
from tidegate_broker.sessions.session import Qos2, Session
from tidegate_broker.storage.journal import FORBIDDEN, Loss, Row
from tidegate_wire.mqtt.decode import Decoder
from tidegate_wire.mqtt.encode import encode
from tidegate_wire.mqtt.errors import MqttError, ProtocolViolationError, ReasonCode
from tidegate_wire.mqtt.messages import ReceivedMessage
from tidegate_wire.mqtt.packets import Oversized, ProtocolVersion, Puback, Pubcomp, Publish, Pubrec
from tidegate_wire.mqtt.properties import PacketType

_ACK_HEADERS: Final = (0, 0x4002_0000, 0x5002_0000)
"""By QoS, the four bytes of PUBACK or PUBREC with a packet id of zero."""
_TOPIC_SHOWN_MAX: Final = 200
"""How many characters of a topic appear in the log and in a loss record."""
_FEW_QOS2: Final = 32
"""A client with fewer unfinished QoS 2 exchanges may use the reserve above `qos2_total_max`."""
_STALLED_MESSAGES_MAX: Final = 100
"""While the host is full and other clients have filled the intake, a client is still read until it has this many
unacknowledged messages.
"""


class PublishingConnection(Protocol):
    """What a publisher needs of its connection."""

    peer: str
    output: Output

    def refuse(self, text: str, *, until_s: float) -> None:
        """Stop reading, and close once the earlier messages are acknowledged."""

    def disconnect(self, reason: ReasonCode, text: str, now_s: float) -> None:
        """Close the connection from the broker's side."""

    def wait_for_intake(self) -> None:
        """Stop reading until `resume`."""

    def resume(self, now_s: float) -> None:
        """Read from the client again."""


class Publisher:
    """The publishing side of one connection. It outlives the connection until all its messages are stored."""

    def __init__(
        self,
        context: Context,
        ingress: Ingress,
        connection: PublishingConnection,
        session: Session,
        decoder: Decoder,
        *,
        now_s: float,
    ) -> None:
        self.client_id = session.client_id
        self.groups = 0
        """The number of groups that owe this client an acknowledgement."""
        self.share = ingress.intake.share_of(session.identity)
        self.held_bytes = 0
        """The memory of its topic aliases, and of the messages that it holds back as possible duplicates."""
        self._limits, self._stats = context.limits, context.stats
        self._journal, self._warnings = context.journal, context.warnings
        self._ingress, self._host = ingress, ingress.host
        self._intake, self._broker = ingress.intake, ingress.broker
        self._waiting, self._commit_rule = ingress.waiting, ingress.commit_rule
        self._pace = ingress.commit_rule.pace(connection.peer.rpartition(":")[0], now_s)
        self._connection, self._output = connection, connection.output
        self._session = session
        self._decoder = decoder
        self._is_v5 = connection.output.version is ProtocolVersion.V5
        self._is_closed = False
        self._lacks_memory = False
        """Whether the client is paused because no more of its events can wait."""
        self._unacknowledged = 0
        """QoS 1 messages that were received and not acknowledged yet."""
        self._aliases: dict[int, str] = {}
        self._alias_bytes = 0
        self._refused_aliases: dict[int | None, Oversized] = {}
        """The aliases of topics that are above a limit, each with the packet that set it."""
        self._window = ingress.repeats.open(self.client_id) if self._journal.is_durable else None
        self._unjudged: deque[ReceivedMessage] = deque()
        """Possible duplicates that the window holds back, and later messages, which must not overtake them."""
        self._resends: Resends | None = None
        """It is set only while a client that may be a bridge catches up."""
        self._topics = ingress.open_topics
        if session.access is not None:
            self._topics = ingress.topics_of(session)
        self._undelivered: list[ReceivedMessage] = []
        self._answers: list[bytes] = []
        """The acknowledgements of this run that do not wait for a group."""
        self._needs_journal = False
        """Whether they confirm a change that must be on disk first."""

    # Calls from the connection

    def take_messages(self, now_s: float) -> bool:
        """Handle the PUBLISH packets at the decoder's head. Returns False if there were none to handle or wait for.

        Raises:
            MqttError: the client broke the protocol.
        """
        decoder, has_taken = self._decoder, False
        try:
            while not decoder.is_drained:
                is_tight = self._stats.held_bytes >= self._intake.share_bytes_max or self._host.refuses_some
                if (is_tight or self._waiting.queues) and self._pause_if_needed():
                    return True
                message = decoder.next_message(self.client_id)
                if message is None:
                    break
                has_taken = True
                size = message.content_bytes
                is_event = self._topics.known.get(message.topic)
                if is_event is None or size > self._ingress.small_bytes or message.qos == 2 or self._is_v5:
                    if not self._admit(message, size, now_s):
                        break
                    if is_event is None:
                        size, is_event = message.content_bytes, self._host.is_event(message.topic)
                if message.dup or self._unjudged:
                    self._sift(message, is_event, now_s)
                else:
                    self._take(message, size, is_event, False, now_s)
        except Exception as error:
            if not isinstance(error, MqttError):
                self._stats.internal_errors += 1
            raise
        finally:
            if self._undelivered or self._answers:
                self._end_run(now_s)
        return has_taken

    def on_oversized(self, oversized: Oversized, now_s: float) -> None:
        """Refuse a message that is above a limit. An MQTT 5 client gets a reason code.

        MQTT 3.1.1 can only close the connection, and the client would then resend the message for ever. So the second
        attempt is acknowledged and recorded as lost.
        """
        packet, alias = oversized.head, oversized.head.properties.topic_alias
        topic = packet.topic if alias is None else self._resolve_alias(alias, packet.topic)
        if oversized.reason_code is ReasonCode.TOPIC_NAME_INVALID and alias and packet.topic:
            self._refused_aliases[alias] = replace(oversized, head=Publish(topic=""))
        head = ReceivedMessage(self.client_id, topic, packet.payload, packet.qos, False, packet.dup, packet.packet_id)
        if self._ingress.is_for_clients(topic) and self._session.may_publish(topic):
            self._refuse_oversized(head, oversized.size_bytes, oversized.reason, oversized.reason_code, now_s)
        else:
            self._refuse_forbidden(head, now_s)
        self._end_run(now_s)

    def on_pubrel(self, packet_id: int, now_s: float) -> None:
        """Release a QoS 2 message. PUBCOMP frees the packet id, so it waits until the disk has the id as free."""
        session, output = self._session, self._connection.output
        state = session.qos2_state(packet_id)
        if state not in (None, Qos2.STORED):
            raise ProtocolViolationError("PUBREL before PUBREC")
        session.set_qos2(packet_id, None)
        if self._window is not None:
            self._window.released(packet_id)
        if session.is_kept:
            self._hold_acks(now_s)
        # An unknown id was released before a connection broke: an error code would say that the message failed.
        output.acknowledge(encode(Pubcomp(packet_id=packet_id), self._connection.output.version))

    def expect_resends(self, topic_filters: Sequence[str], now_s: float) -> None:
        """Note that the client acts like a broker that bridges these topics."""
        if topic_filters:
            self._resends = self._resends or Resends(self._broker.retained, now_s)
            self._resends.expect(topic_filters)

    def on_pingreq(self) -> None:
        """Note a PINGREQ, which shows that the client has received its acknowledgements."""
        if self._window is not None:
            self._window.pinged()

    def on_disconnect(self, now_s: float) -> None:
        """Note a DISCONNECT. The client will resend nothing, except what a persistent session has in flight."""
        self.stop_waiting(now_s)
        if self._window is not None and self._window.entries:
            has_in_flight = self.groups and self._session.is_kept
            self._window.forget(self._window.acknowledged if has_in_flight else self._window.end)
            self._journal.is_awaited = True

    def stop_waiting(self, now_s: float) -> None:
        """Treat the messages that are held back as possible duplicates as new ones."""
        if self._unjudged and self._window is not None:
            self._take_judged(self._window.give_up(), now_s)
            self._end_run(now_s)

    def judge_again(self) -> None:
        """Forget the permitted topics, because the access rules have changed."""
        self._topics.known.clear()

    def close(self, now_s: float) -> None:
        """End with the connection. Possible duplicates that were held back are dropped, because the client resends
        them.
        """
        for message in self._unjudged:
            if not message.qos:
                self._take(message, message.content_bytes, self._host.is_event(message.topic), False, now_s)
        self._unjudged.clear()
        self._end_run(now_s)
        self._is_closed = True
        if self._lacks_memory:  # otherwise its next connection could not be read, and its retransmissions not matched
            self._waiting.drop_unacknowledged(self)
        self._intake.forget(self)
        self._commit_rule.client_left(self._pace)
        if self._window is not None:
            self._ingress.repeats.close(self.client_id, self._window)

    # Calls from the intake

    def receipt(self, acks: Acks) -> tuple[Row, Row] | None:
        """See `Sender`."""
        return None if self._window is None else self._window.receipt(acks.position)

    def acknowledge(self, acks: Acks) -> None:
        """Send PUBACK and PUBREC for messages that are now on disk."""
        window = self._window
        if window is not None and acks.position > window.stored:
            window.stored = acks.position
        if not acks.packets:
            return
        for packet_id in acks.pubrecs:
            self._session.qos2_appended(packet_id)
        self._unacknowledged -= acks.pubacks
        self.groups -= 1
        if not self._is_closed:
            if window is not None:
                window.acknowledged = acks.position
            self._output.acknowledge(b"".join(acks.packets))
            self._stats.acks_sent += acks.pubacks + len(acks.pubrecs)

    def abandon(self, acks: Acks, now_s: float) -> None:
        """Close the connection because its messages were not stored. The client resends them when it reconnects."""
        for packet_id in acks.pubrecs:
            if self._session.qos2_state(packet_id) is Qos2.APPENDING:
                self._session.set_qos2(packet_id, Qos2.DELIVERED)
        if self._window is not None:
            self._window.forget(self._window.end)
        self._connection.disconnect(ReasonCode.IMPLEMENTATION_SPECIFIC_ERROR, "append failed", now_s)

    def resume(self, now_s: float) -> None:
        """Read from the client again, because the intake may have room."""
        self._lacks_memory = False
        self._connection.resume(now_s)

    def store_waiting(self, message: ReceivedMessage, now_s: float) -> None:
        """Store an event that has waited for room in its stream.

        If the client has left, it gets no acknowledgement. With a stored session it must send the event again.
        Without one it may do so, so the event is stored and its retransmission is recognised.
        """
        if not self._is_closed:
            if message.qos and self._window is not None:
                self._window.reorders()
            acks = self._store(message, message.content_bytes, now_s)
            if message.qos == 2:
                self._begin_qos2(message, self._session.qos2_state(message.packet_id), acks)
            if message.qos:
                self._answer(_ack_of(message), acks, 0, now_s, message.qos & 1)
        elif not (message.qos and self._session.is_kept):
            acks = self._intake.add(self, message, message.content_bytes, now_s)
            if message.qos and self._window is not None:
                self._window = self._ingress.repeats.add_late(message)
                acks.position = self._window.end

    # Backpressure

    def _pause_if_needed(self) -> bool:
        """Leave the next PUBLISH unread if there is no room for it. Returns whether the client now waits."""
        first_byte = self._decoder.first_byte
        if first_byte >> 4 != PacketType.PUBLISH:
            return False
        qos = first_byte >> 1 & 3
        refused_topic = (
            "" if not qos or self._waiting.has_memory(self._session.identity, qos) else self._refused_topic()
        )
        if not (refused_topic or self._must_wait(qos)):
            return False
        self._stats.read_pauses += 1
        self._lacks_memory = bool(refused_topic)
        self._intake.pause(self, refused_topic)
        self._connection.wait_for_intake()
        return True

    def _refused_topic(self) -> str:
        """Return the topic of the next PUBLISH if its event would have to wait."""
        if (topic := self._decoder.peek_topic()) is None:
            return ""
        return next(filter(self._waiting.holds_back, [topic] if topic else self._aliases.values()), "")

    def _must_wait(self, qos: int) -> bool:
        """While the host has no room, a client is read for as long as possible, because it may send commands too."""
        intake = self._intake
        if intake.has_room_for(self.share):
            return False
        if self._host.has_room:
            return True
        holds_much = (
            self._unacknowledged + self._session.qos2_count >= _STALLED_MESSAGES_MAX
            or self.share.held_bytes >= intake.share_bytes_max + intake.share_bytes_max // 8
        )
        if not (qos and (holds_much or intake.is_overfull)):
            return False
        topic = self._decoder.peek_topic()
        return not topic or self._host.is_event(topic)

    def _must_shed(self) -> bool:
        """Whether there is no room for a QoS 0 event, and none is to be expected soon."""
        intake = self._intake
        is_full = intake.is_full or self.share.held_bytes >= intake.share_bytes_max
        return is_full and not self._host.has_room

    # The path of a message

    def _admit(self, message: ReceivedMessage, content_bytes: int, now_s: float) -> bool:
        """Resolve the topic alias, and check rights and limits. Returns False if the message was refused."""
        limits, qos = self._limits, message.qos
        if message.retain and self._is_v5 and not limits.retain_available:
            raise ProtocolViolationError("retain_available is off", ReasonCode.RETAIN_NOT_SUPPORTED)
        if message.topic_alias is not None:
            if not message.topic and (refused := self._refused_aliases.get(message.topic_alias)) is not None:
                message.topic = self._aliases[message.topic_alias]
                self._refuse_oversized(message, len(message.payload), refused.reason, refused.reason_code, now_s)
                return False
            message.topic = self._resolve_alias(message.topic_alias, message.topic)
            content_bytes = message.content_bytes
        if qos == 2:
            self._session.forget_stale_qos2(message.packet_id, _crc(message))
            if self._session.qos2_state(message.packet_id) is not None:  # it was admitted the first time
                return True
        if not self._topics.permits(message.topic):
            self._refuse_forbidden(message, now_s)
            return False
        if qos:
            self._check_quotas(qos, now_s)
        if content_bytes > self._ingress.small_bytes and (excess := self._ingress.excess(message)) is not None:
            self._refuse_oversized(message, len(message.payload), excess, ReasonCode.QUOTA_EXCEEDED, now_s)
            return False
        return True

    def _sift(self, message: ReceivedMessage, is_event: bool, now_s: float) -> None:
        """Handle a message that may be a duplicate, or that follows one."""
        self._unjudged.append(message)
        window = self._window
        self._take_judged(window.sift(message) if window is not None and message.qos and is_event else (), now_s)
        if len(self._unjudged) > 2 * WITNESSES:
            self.stop_waiting(now_s)

    def _take_judged(self, verdicts: Sequence[Verdict], now_s: float) -> None:
        """Take the waiting messages, up to the first one that the window still holds back."""
        held = self._window.held if self._window is not None else ()
        duplicates = {id(message) for message, is_duplicate in verdicts if is_duplicate}
        while self._unjudged and not (held and held[0] is self._unjudged[0]):
            message = self._unjudged.popleft()
            is_event = self._host.is_event(message.topic)
            self._take(message, message.content_bytes, is_event, id(message) in duplicates, now_s)
        self._count_held()

    def _count_held(self) -> None:
        self.held_bytes = self._alias_bytes + sum(message.content_bytes for message in self._unjudged)

    def _take(
        self, message: ReceivedMessage, content_bytes: int, is_event: bool, is_duplicate: bool, now_s: float
    ) -> None:
        """Deliver, store and acknowledge a message that was admitted."""
        stats, qos, writes = self._stats, message.qos, self._journal.writes
        stats.messages_received += 1
        stats.payload_bytes_received += len(message.payload)
        state = self._session.qos2_state(message.packet_id) if qos == 2 else None
        if (message.dup or state is not None) and self._waiting.takes_retransmission(message, self):
            stats.duplicates_answered += 1
            return
        if state is not None:  # the session knows for certain
            is_duplicate = state is not Qos2.DELIVERED
        elif not is_duplicate:
            if message.retain or self._resends is not None:
                self._retain(message, now_s)
            if stats.subscriptions_now:
                self._undelivered.append(message)
        acks = None
        if is_duplicate:  # its acknowledgement waits for the disk too, because the original may not be there yet
            stats.duplicates_answered += 1
            writes, acks = -1, self._intake.hold(self) if is_event else None
        elif not is_event:
            self._host.note_local(message.topic)
            self._give_to_host(message)
        elif (self._waiting.queues or self._host.refuses_some) and self._waiting.holds_back(message.topic):
            self._wait_for_room(message, now_s)
            return
        elif qos or not self._must_shed():
            acks = self._store(message, content_bytes, now_s)
        else:
            self._ingress.shed(message, now_s)
        if qos == 2 and state is not Qos2.STORED:
            self._begin_qos2(message, state, acks)
        if qos:
            self._answer(_ack_of(message), acks, writes, now_s, qos & 1)

    def _retain(self, message: ReceivedMessage, now_s: float) -> None:
        """While a bridge catches up, its other messages come here too, because they show its pace."""
        if self._resends is not None and not self._resends.mark(message, now_s):
            self._resends = None
        if message.retain:
            self._broker.retained.update(message, self._session.identity, now_s)

    def _store(self, message: ReceivedMessage, content_bytes: int, now_s: float) -> Acks:
        if message.qos and self._window is not None:
            self._window.add(message, now_s)
        return self._intake.add(self, message, content_bytes, now_s)

    def _wait_for_room(self, message: ReceivedMessage, now_s: float) -> None:
        if not (message.qos or self._waiting.has_memory(self._session.identity, 0)):
            self._ingress.shed(message, now_s)
            return
        if message.qos == 2:
            self._session.set_qos2(message.packet_id, Qos2.DELIVERED, _crc(message))
        self._waiting.add(message, self, self._session.identity)

    def _begin_qos2(self, message: ReceivedMessage, state: Qos2 | None, acks: Acks | None) -> None:
        session, packet_id = self._session, message.packet_id
        session.set_qos2(packet_id, Qos2.STORED if acks is None else Qos2.APPENDING, _crc(message))
        if acks is not None:
            acks.pubrecs.append(packet_id)
            if session.is_kept and state is not Qos2.APPENDING:
                self._intake.add_receipt(session.qos2_receipt(packet_id))

    def _give_to_host(self, message: ReceivedMessage) -> None:
        """A message on one of the host's own topics counts as a change, so its acknowledgement waits for the page."""
        if message.topic.startswith(self._host.own_topics):
            self._host.take_own(message)
            self._journal.writes += 1
            self._journal.is_awaited = True

    def _answer(self, packet: bytes, acks: Acks | None, writes: int, now_s: float, pubacks: int = 0) -> None:
        """Acknowledge in order, once the group of `acks` and the journal's changes since `writes` are on disk.

        While the host has no room, an acknowledgement that needs no group overtakes the others. Otherwise one event
        could hold up a client's commands for weeks.
        """
        if acks is None:
            if not (self.groups and self._host.has_room):
                self._answers.append(packet)
                self._needs_journal |= self._journal.writes != writes
                self._stats.acks_sent += pubacks
                return
            acks = self._intake.hold(self)
        if not acks.packets:
            self.groups += 1
            self._commit_rule.client_waits(self._pace, now_s)
        elif len(acks.packets) == WINDOW_MIN - 1:
            self._commit_rule.hurry()
        acks.packets.append(packet)
        acks.pubacks += pubacks
        self._unacknowledged += pubacks
        if self._window is not None:
            acks.position = self._window.reached

    def _end_run(self, now_s: float) -> None:
        """Deliver the run's messages. Its acknowledgements then wait for what that has added to stored queues."""
        writes = self._journal.writes
        if self._undelivered:
            messages, self._undelivered = self._undelivered, []
            self._broker.deliver(messages, now_s)
        if self._answers:
            if self._needs_journal or self._journal.writes != writes:
                self._hold_acks(now_s)
            self._output.acknowledge(b"".join(self._answers))
            self._answers, self._needs_journal = [], False

    def _hold_acks(self, now_s: float) -> None:
        if self._output.hold_acks():
            self._commit_rule.client_waits(self._pace, now_s, for_changes=True)

    # Refusals

    def _check_quotas(self, qos: int, now_s: float) -> None:
        limits = self._limits
        if self._is_v5 and self._unacknowledged + self._session.qos2_count >= limits.receive_maximum:
            raise ProtocolViolationError(
                f"more than {limits.receive_maximum} messages without acknowledgement",
                ReasonCode.RECEIVE_MAXIMUM_EXCEEDED,
            )
        if qos == 2 and not self._broker.make_room_for_qos2(
            with_reserve(limits.qos2_total_max) if self._session.qos2_count < _FEW_QOS2 else limits.qos2_total_max,
            now_s,
        ):
            raise ProtocolViolationError(
                f"{limits.qos2_total_max} QoS 2 messages of all clients wait for PUBREL", ReasonCode.QUOTA_EXCEEDED
            )

    def _refuse_oversized(
        self, message: ReceivedMessage, size_bytes: int, reason: str, reason_code: ReasonCode, now_s: float
    ) -> None:
        self.stop_waiting(now_s)
        topic = message.topic[:_TOPIC_SHOWN_MAX]
        self._stats.oversized += 1
        self._warnings.add(
            "mqtt_message_too_large", self.client_id, now_s, topic=topic, size_bytes=size_bytes, reason=reason
        )
        if message.qos and self._is_v5:
            self._refuse(message, reason_code, now_s)
        elif message.qos and not self._ingress.is_second_try(topic, dup=message.dup):
            self._connection.refuse("published a message above the size limit", until_s=now_s)
        else:
            self._drop(message, Loss(self.client_id, topic, reason, 1, size_bytes), now_s)

    def _refuse_forbidden(self, message: ReceivedMessage, now_s: float) -> None:
        """Refuse a message on a forbidden topic, in the same way as an oversized one."""
        self.stop_waiting(now_s)
        topic = message.topic[:_TOPIC_SHOWN_MAX]
        self._stats.publishes_refused += 1
        self._warnings.add(
            "mqtt_not_authorized",
            self.client_id,
            now_s,
            username=self._session.client.username,
            peer=self._connection.peer,
            reason=f"this client may not publish to {topic!r}",
        )
        if not message.qos:
            return
        if self._is_v5:
            self._refuse(message, ReasonCode.NOT_AUTHORIZED, now_s)
        elif not self._ingress.is_for_clients(message.topic):
            self._drop(message, None, now_s)
        elif not self._journal.is_durable:
            self._connection.refuse(
                "published to a forbidden topic", until_s=now_s + self._limits.refusal_pause_ms / 1000
            )
        elif not self._ingress.is_second_try(topic, dup=message.dup):
            self._connection.refuse("published to a forbidden topic", until_s=now_s)
        else:
            self._drop(message, Loss(self.client_id, topic, FORBIDDEN, 1, len(message.payload)), now_s)

    def _drop(self, message: ReceivedMessage, loss: Loss | None, now_s: float) -> None:
        """Acknowledge a message that is not stored, once its loss record is on disk."""
        writes = self._journal.writes
        if loss is not None:
            self._journal.lose(loss)
        if message.qos:
            self._answer(_ack_of(message), None, writes, now_s)

    def _refuse(self, message: ReceivedMessage, reason: ReasonCode, now_s: float) -> None:
        answer = (Puback if message.qos == 1 else Pubrec)(packet_id=message.packet_id, reason_code=reason)
        self._answer(encode(answer, ProtocolVersion.V5), None, self._journal.writes, now_s)

    def _resolve_alias(self, alias: int, topic: str) -> str:
        """Set the alias if a topic came with it, and return the alias's topic (MQTT 5, section 3.3.2.3.4)."""
        if alias > self._limits.topic_alias_maximum:
            raise ProtocolViolationError(
                f"topic alias {alias} is above the Topic Alias Maximum of {self._limits.topic_alias_maximum}",
                ReasonCode.TOPIC_ALIAS_INVALID,
            )
        if topic:
            self._alias_bytes += sys.getsizeof(topic) - sys.getsizeof(self._aliases.get(alias, ""))
            self._aliases[alias] = topic
            self._refused_aliases.pop(alias, None)
            self._count_held()
        elif alias not in self._aliases:
            raise ProtocolViolationError(f"topic alias {alias} was never set")
        return self._aliases[alias]


def _ack_of(message: ReceivedMessage) -> bytes:
    return (_ACK_HEADERS[message.qos] | message.packet_id).to_bytes(4)


def _crc(message: ReceivedMessage) -> int:
    return crc32(message.payload, crc32(message.topic.encode()))
