"""Holds one client's session: its queued and in-flight messages, and its unfinished QoS 2 exchanges.

A session can outlive its connection (MQTT 5, section 4.1). Messages wait in its queue while the client's window or
socket is full, or the client is offline. The queue is bounded. What does not fit is dropped, logged and counted.

A message gets its number, and with it its packet id, when it is queued. Sending it therefore changes nothing on disk,
and after a restart it is sent with the same packet id.
"""

from collections import OrderedDict, deque
from collections.abc import Callable, Iterable, Sequence
from enum import Enum, auto
from itertools import compress
from typing import Final

from tidegate_broker.access import Access, Client
from tidegate_broker.context import Context
from tidegate_broker.sessions.delivery import Delivery, Receipt, Scan, Unconfirmed
from tidegate_broker.sessions.output import SessionOutput
from tidegate_broker.sessions.queue_room import QueueRoom
from tidegate_broker.sessions.subscriptions import Grant
from tidegate_broker.storage.journal import Row
from tidegate_wire.mqtt.encode import TopicAliases, encode, publish_head
from tidegate_wire.mqtt.errors import ProtocolViolationError, ReasonCode
from tidegate_wire.mqtt.messages import ReceivedMessage
from tidegate_wire.mqtt.packets import PACKET_ID_MAX, ProtocolVersion, Pubrel, Will
from tidegate_wire.mqtt.primitives import PACKET_BYTES_MAX

_GATHERED_BYTES_MAX: Final = 4 * 1024 * 1024
"""Once this much was copied for subscribers in one turn, further copies are written at once."""
_V5: Final = ProtocolVersion.V5
_DUP: Final = 0x08
_RELEASED: Final = (None,) * 9
"""The row of a delivery whose PUBREC has arrived."""


class Qos2(Enum):
    """The state of an incoming QoS 2 message between PUBLISH and PUBREL."""

    DELIVERED = auto()
    """Subscribers have the message, but it was not stored. Its retransmission is stored and not delivered again."""
    APPENDING = auto()
    """The message is not on disk yet, so PUBREC is not sent."""
    STORED = auto()
    """PUBREC is sent. A PUBLISH with this packet id is a duplicate."""


class Session:
    """The broker's state for one client id. `output` is None while the client is offline."""

    # Without slots, CPython reads attributes more slowly once an object has more than 30.
    __slots__ = (
        "_aliases", "_assured_bytes", "_buffers", "_inflight", "_journal", "_limits", "_next_number", "_qos0_queued",
        "_qos2", "_qos2_crcs", "_queue", "_receipts", "_reserved_readers", "_retained_queued", "_room", "_stats",
        "_to_resend", "_warnings", "access", "client", "client_id", "expiry_interval_s", "filter_bytes", "identity",
        "is_kept", "may_hold_shared", "memory_bytes", "number", "output", "queued_bytes", "rules", "scans",
        "subscriptions", "will",
    )  # fmt: skip

    def __init__(
        self, number: int, client: Client, rules: str, access: Access | None, context: Context, *, room: QueueRoom
    ) -> None:
        self.number = number
        """The session's key on disk. The client's next session gets another one."""
        self.client = client
        self.client_id = client.client_id
        self.rules = rules
        self.access = access
        self.subscriptions: dict[str, Grant] = {}
        self.identity = context.budget.identity(client)
        self.memory_bytes = 0
        """What the session itself is charged."""
        self.filter_bytes = 0
        """What its subscriptions are charged."""
        self.scans: OrderedDict[str, Scan] = OrderedDict()
        """By topic filter, the subscriptions that are still owed retained messages."""
        self.may_hold_shared = False
        """Whether a message of a shared subscription may be queued or in flight."""
        self._buffers = context.budget.buffers
        self.expiry_interval_s = 0
        self.is_kept = False
        """Whether the session is stored on disk."""
        self.will: Will | None = None
        self.output: SessionOutput | None = None
        self._limits, self._stats = context.limits, context.stats
        self._journal, self._warnings = context.journal, context.warnings
        self._reserved_readers = context.reserved_readers
        self._aliases: TopicAliases | None = None
        """The topic aliases of the current connection, if the client accepts any."""
        self._qos2: dict[int, Qos2] = {}
        self._qos2_crcs: dict[int, int] = {}
        """The checksums of their topics and payloads."""
        self._queue: deque[tuple[int, Delivery]] = deque()
        """The queued messages with their numbers."""
        self._inflight: dict[int, tuple[int, Delivery | None]] = {}
        """The messages in flight by packet id, in the order sent. The delivery is None between PUBREC and PUBCOMP."""
        self._to_resend: dict[int, None] = {}
        """Packet ids in flight that this connection has not been sent yet."""
        self._receipts: dict[int, Receipt] = {}
        """The callbacks of the messages from `hand`, by number."""
        self._next_number = 0
        self._room = room
        self.queued_bytes = 0
        """The size of the messages that are queued or in flight."""
        self._assured_bytes = min(self._limits.queued_bytes_max, self._limits.outbound_bytes_max)
        """How much the session may hold while it is connected, whatever other sessions hold."""
        self._retained_queued = 0
        self._qos0_queued = 0

    @property
    def queues_qos0(self) -> bool:
        """Whether a QoS 0 message goes into the queue. It must not overtake QoS 0 messages that are queued already."""
        return self._limits.queue_qos0_messages if self.output is None else self._qos0_queued > 0

    @property
    def is_connected(self) -> bool:
        """Whether a message would go out now."""
        return self.output is not None and self.output.writable

    def may_publish(self, topic: str) -> bool:
        """Whether the client may publish on the topic."""
        return self.access is None or self.access.may_publish(self.client, topic)

    def may_hear(self, topic: str) -> bool:
        """Whether the client may receive what is published on the topic."""
        is_hidden = topic.startswith(self._limits.reserved_topics) and not self.may_read_reserved(topic)
        return not is_hidden and self.may_be_handed(topic)

    def may_read_reserved(self, topic: str) -> bool:
        """Whether the host lets the client read a reserved topic, whatever its access rules say."""
        return self._reserved_readers(self.client, self.rules, topic)

    def may_be_handed(self, topic: str) -> bool:
        """Whether the access rules let the client read the topic, even if it is reserved."""
        return self.access is None or self.access.may_hear(self.client, topic)

    # Connecting and disconnecting

    def attach(self, output: SessionOutput, expiry_interval_s: int, aliases_max: int = 0) -> None:
        """Attach a connection. `send_queued` first resends the unacknowledged messages, in order and with DUP."""
        self.output = output
        aliases_max = min(aliases_max, self._limits.topic_alias_maximum)
        self._aliases = TopicAliases(aliases_max, output.packet_bytes_max) if aliases_max else None
        self.expiry_interval_s = expiry_interval_s
        self._to_resend = dict.fromkeys(self._inflight)
        self.is_kept |= self._journal.is_durable and expiry_interval_s > 0
        self._write(None, None)

    def detach(self, ends_at_s: float) -> None:
        """Detach the connection, and keep the session until `ends_at_s`."""
        self.output = self._aliases = None
        self.scans.update([(topic_filter, Scan(scan.start, None)) for topic_filter, scan in self.scans.items()])
        if self._receipts:
            self._withdraw_handed()
        self._write(ends_at_s, max((number for number, _ in self._inflight.values()), default=-1))

    def discard(self) -> int:
        """End the session. Returns how many undelivered messages were dropped with it."""
        dropped = len(self.deliveries()) - len(self._receipts)
        self.output = None
        if self._receipts:
            self._withdraw_handed()
        for packet_id in list(self._qos2):
            self.set_qos2(packet_id, None)
        for number, delivery in (*self._inflight.values(), *self._queue):
            self._drop(number, delivery)
        self._queue.clear()
        self._inflight.clear()
        if self.is_kept:
            self._journal.delete(("sessions", self.number))
        self.is_kept = False
        return dropped

    def deliveries(self) -> list[Delivery]:
        """The messages that are in flight or queued, oldest first."""
        return [delivery for _, delivery in (*self._inflight.values(), *self._queue) if delivery is not None]

    def hand_over(self, is_taken: Callable[[Delivery], bool]) -> None:
        """Offer the messages of shared subscriptions to `is_taken`, and drop those that it takes.

        A QoS 2 message that was already sent must not go to another client [MQTT-4.8.2-5].
        """
        self._room.forget(self)  # `is_taken` must not make room in this queue
        for packet_id, (number, delivery) in list(self._inflight.items()):
            if delivery is not None and delivery.share and delivery.qos == 1 and is_taken(delivery):
                del self._inflight[packet_id]
                self._drop(number, delivery)
        queue, self._queue = self._queue, deque()
        for number, delivery in queue:
            if delivery.share and is_taken(delivery):
                self._drop(number, delivery)
            else:
                self._queue.append((number, delivery))
        self.may_hold_shared = any(delivery.share for delivery in self.deliveries())
        if self.output is None:
            self._room.track(self)

    def drop_newest(self) -> None:
        """Drop the newest message of an offline session, even if it is in flight."""
        if self._queue:
            self._drop(*self._queue.pop())
            return
        for packet_id, (number, delivery) in reversed(self._inflight.items()):
            if delivery is None:
                continue
            if delivery.qos == 2:  # without PUBREL, the client could take a later message with this id for a duplicate
                self._release(packet_id)
            else:
                del self._inflight[packet_id]
                self._drop(number, delivery)
            return

    def set_scan(self, topic_filter: str, scan: Scan | None, *, is_stored: bool = True) -> None:
        """Begin or advance the scan of a subscription, or end it with None."""
        key, is_new = ("retained_scans", self.number, topic_filter), topic_filter not in self.scans
        if scan is not None:
            self.scans[topic_filter] = scan
            if self.is_kept and is_stored:
                self._journal.put(key, (scan.start,), is_new=is_new)
        elif self.scans.pop(topic_filter, None) is not None and self.is_kept:
            self._journal.delete(key)

    def restore_numbering(self, last_sent: int) -> None:
        """Number new messages after `last_sent`, which may have been dropped, so that they do not count as sent."""
        self._next_number = max(self._next_number, last_sent + 1)

    def restore_delivery(self, row: Row, last_sent: int | None) -> None:
        """Load a row of `deliveries`. Without `last_sent`, the client was connected and may have had a full window."""
        _, number, qos, retain, identifiers, *columns = row
        self._next_number = number + 1
        packet_id = number % PACKET_ID_MAX + 1
        if qos is None:
            self._inflight[packet_id] = (number, None)
            return
        message, expires_at_s = self._journal.message(columns, retain=bool(retain))
        delivery = Delivery(message, qos, bool(retain), tuple(map(int, identifiers.split())), expires_at_s)
        self.queued_bytes += delivery.size_bytes
        self._stats.queued_bytes += delivery.size_bytes
        self._stats.queued_now += 1
        self._qos0_queued += not qos
        self._retained_queued += delivery.retain
        was_sent = len(self._inflight) < self._limits.inflight_max if last_sent is None else number <= last_sent
        if message.topic.startswith(self._limits.reserved_topics) and (
            message.client_id or not self.may_read_reserved(message.topic)
        ):  # an earlier version let clients publish there, and let them all read it
            self._drop(number, delivery)
        elif qos and was_sent and not self._queue and packet_id not in self._inflight:
            self._inflight[packet_id] = (number, delivery)
        elif self.may_hear(message.topic):
            self._queue.append((number, delivery))
        else:
            self._drop(number, delivery)

    def _write(self, ends_at_s: float | None, last_sent: int | None) -> None:
        if self.is_kept:
            ends_ms = self._journal.clock.to_stored_ms(ends_at_s)
            row = (*self.client, self.rules, self.expiry_interval_s, ends_ms, last_sent)
            self._journal.put(("sessions", self.number), row)

    # Incoming QoS 2 messages

    @property
    def qos2_count(self) -> int:
        """QoS 2 messages of the client between PUBLISH and PUBREL."""
        return len(self._qos2)

    def qos2_state(self, packet_id: int) -> Qos2 | None:
        """Return the state of the client's QoS 2 message with this packet id, or None if there is none."""
        return self._qos2.get(packet_id)

    def forget_stale_qos2(self, packet_id: int, crc: int) -> None:
        """Free a packet id that arrives with other content, because that is not a retransmission.

        Either the client has lost its half of the session, or the broker's half was restored from a backup.
        """
        if self._qos2_crcs.get(packet_id, crc) != crc:
            self.set_qos2(packet_id, None)

    def set_qos2(self, packet_id: int, state: Qos2 | None, crc: int = 0) -> None:
        """Set the state of a QoS 2 message. The first call gives its `crc`. None frees the packet id."""
        before = self._qos2.pop(packet_id, None)
        self._stats.qos2_now += (state is not None) - (before is not None)
        crc = self._qos2_crcs.pop(packet_id, crc)
        if state is not None:
            self._qos2[packet_id], self._qos2_crcs[packet_id] = state, crc
        if self.is_kept and state is not before:
            key = ("qos2_received", self.number, packet_id)
            if state is None:
                self._journal.delete(key)
            else:
                self._journal.put(key, (state is Qos2.STORED, crc))

    def qos2_receipt(self, packet_id: int) -> tuple[Row, Row]:
        """Return the change to store in the same transaction as the message."""
        return ("qos2_received", self.number, packet_id), (True, self._qos2_crcs[packet_id])

    def qos2_appended(self, packet_id: int) -> None:
        """Note that the message and its receipt are on disk. A session that has ended meanwhile ignores this."""
        if self._qos2.get(packet_id) is Qos2.APPENDING:
            self._qos2[packet_id] = Qos2.STORED

    # Outgoing messages

    @property
    def queued(self) -> int:
        """The number of messages that wait and have not been sent."""
        return len(self._queue)

    @property
    def takes_retained(self) -> bool:
        """Whether a scan may send another message. Scans leave half of the session's room to live messages."""
        output = self.output
        if output is None or not output.writable or self._to_resend or self._room.is_exhausted:
            return False
        waiting = self._retained_queued
        return not waiting or (waiting < output.send_window and self.queued_bytes < self._assured_bytes // 2)

    def deliver_retained(self, delivery: Delivery, now_s: float) -> None:
        """Send a retained message to a new subscription. Check `takes_retained` first."""
        assert self.output is not None
        if delivery.qos:
            self._room.make(self, delivery.size_bytes, delivery.message.topic, now_s, is_online=True)
            self._enqueue([delivery], delivery.size_bytes)
            self.send_queued(now_s)
        else:
            packet = b"".join(delivery.parts(self.output.version, now_s)[1:])
            self.deliver_qos0([packet], [len(delivery.message.payload)])

    def offer(self, delivery: Delivery, now_s: float) -> bool:
        """Like `deliver`, but return False if there is no room for the message."""
        if self._make_room([delivery], delivery.size_bytes, now_s) is not None:
            return False
        self._enqueue([delivery], delivery.size_bytes)
        self.send_queued(now_s)
        return True

    def deliver_qos0(self, packets: Sequence[bytes], payloads_bytes: Sequence[int]) -> None:
        """Send encoded PUBLISH packets if the client's socket takes them, or drop them."""
        output = self.output
        assert output is not None
        if not output.writable:
            self._stats.qos0_dropped += len(packets)
            return
        if output.packet_bytes_max < PACKET_BYTES_MAX:
            fits = [len(packet) <= output.packet_bytes_max for packet in packets]
            packets, payloads_bytes = list(compress(packets, fits)), list(compress(payloads_bytes, fits))
        data = b"".join(packets if self._aliases is None else map(self._aliases.apply, packets))
        output.send(data)
        self._buffers.gathered += len(data)
        if self._buffers.gathered > _GATHERED_BYTES_MAX:
            output.flush()
        self._stats.messages_delivered += len(packets)
        self._stats.payload_bytes_delivered += sum(payloads_bytes)

    def pass_on(self, message: ReceivedMessage, grant: Grant) -> bool:
        """Send a message at once, past the empty queue. Returns False if it needs the queue or has properties."""
        output, stats, payload = self.output, self._stats, message.payload
        if output is None or not output.writable or self._qos0_queued:
            return False
        qos = message.qos if message.qos < grant.qos else grant.qos
        if qos == 2 or message.message_expiry_interval_s is not None or (message.retain and grant.retain_as_published):
            return False
        if output.version is _V5:
            if grant.identifiers or message.has_properties:
                return False
            payload = b"\0" + payload
        head = publish_head(message.topic, 0x30 | qos << 1, len(payload))
        if len(head) + 2 * qos + len(payload) > output.packet_bytes_max:
            return False
        if qos:
            number, inflight = self._next_number, self._inflight
            packet_id = number % PACKET_ID_MAX + 1
            if self._queue or self._to_resend or len(inflight) >= output.send_window or packet_id in inflight:
                return False
            delivery = Delivery(message, 1, False, (), None)
            size = delivery.size_bytes
            if (
                self.queued_bytes + size > self._assured_bytes
                or stats.queued_bytes > self._limits.queued_bytes_total_max
            ):
                return False
            if self.is_kept:
                self._keep(number, delivery)
            inflight[packet_id] = (number, delivery)
            self._next_number += 1
            self.queued_bytes += size
            stats.queued_bytes += size
            stats.queued_now += 1
            head += packet_id.to_bytes(2)
        packet = head + payload
        output.send(packet if self._aliases is None else self._aliases.apply(packet))
        self._buffers.gathered += len(packet)
        if self._buffers.gathered > _GATHERED_BYTES_MAX:
            output.flush()
        stats.messages_delivered += 1
        stats.payload_bytes_delivered += len(message.payload)
        return True

    def deliver(self, deliveries: Sequence[Delivery], now_s: float) -> None:
        """Queue messages, and send as many as possible. Those that exceed a limit are dropped, logged and counted."""
        size = sum([delivery.size_bytes for delivery in deliveries])
        limit = self._make_room(deliveries, size, now_s)
        if limit is None:
            self._enqueue(deliveries, size)
            self.send_queued(now_s)
        elif len(deliveries) > 1:
            for delivery in deliveries:
                self.deliver([delivery], now_s)
        else:
            self._stats.queue_dropped += 1
            self._warnings.add("mqtt_queue_full", self.client_id, now_s, topic=deliveries[0].message.topic, limit=limit)

    def hand(self, delivery: Delivery, receipt: Receipt, now_s: float) -> None:
        """Send a message at QoS 0 or 1 on the current connection only. The host stores it and decides about retries."""
        output = self.output
        assert output is not None
        _, head, tail = delivery.parts(output.version, now_s)
        if len(head) + 2 * delivery.qos + len(tail) > output.packet_bytes_max:
            receipt(ReasonCode.PACKET_TOO_LARGE)
        elif not delivery.qos:
            output.send(head + tail)
            self._stats.messages_delivered += 1
            self._stats.payload_bytes_delivered += len(delivery.message.payload)
            receipt(ReasonCode.SUCCESS)
        else:
            self._enqueue([delivery], delivery.size_bytes)
            number = self._next_number - 1
            if self.is_kept:  # deleted on the same page on which it was added, so it never reaches the disk
                self._journal.delete(("deliveries", self.number, number))
            self._receipts[number] = receipt
            self.send_queued(now_s)

    def _withdraw_handed(self) -> None:
        sent = [entry for entry in self._inflight.values() if entry[0] in self._receipts]
        queued = [entry for entry in self._queue if entry[0] in self._receipts]
        self._inflight = {key: entry for key, entry in self._inflight.items() if entry[0] not in self._receipts}
        self._queue = deque(entry for entry in self._queue if entry[0] not in self._receipts)
        for entry in sent:
            self._drop(*entry)
        for entry in queued:
            self._drop(*entry, Unconfirmed.QUEUED)

    def acknowledge(self, packet_ids: Iterable[int], now_s: float, code: ReasonCode = ReasonCode.SUCCESS) -> None:
        """Handle the client's PUBACKs, and send further queued messages."""
        inflight = self._inflight
        for packet_id in packet_ids:
            number, delivery = inflight.get(packet_id, (0, None))
            if delivery is not None and delivery.qos == 1:
                del inflight[packet_id]
                self._to_resend.pop(packet_id, None)  # it may answer what the connection before this one sent
                self._drop(number, delivery, code)
            elif packet_id in inflight:
                raise ProtocolViolationError(f"PUBACK for packet id {packet_id}, which was sent with QoS 2")
        self.send_queued(now_s)

    def receive(self, packet_id: int, reason: ReasonCode, now_s: float) -> None:
        """Handle the client's PUBREC, which accepts or refuses a QoS 2 message.

        After PUBREL the client would treat a retransmission as a new message. So PUBREL waits until the disk records
        that the message must not be resent.
        """
        output = self.output
        assert output is not None
        _, delivery = self._inflight.get(packet_id, (0, None))
        if delivery is not None:
            if delivery.qos != 2:
                raise ProtocolViolationError(f"PUBREC for packet id {packet_id}, which was sent with QoS 1")
            self._release(packet_id)
            if self.is_kept:
                self._journal.is_awaited |= output.hold_acks()
        if reason.is_error:
            self.complete(packet_id, now_s)
            return
        output.acknowledge(encode(Pubrel(packet_id=packet_id), output.version))

    def _release(self, packet_id: int) -> None:
        number, delivery = self._inflight[packet_id]
        self._drop(number, delivery)
        self._inflight[packet_id] = (number, None)
        if self.is_kept:
            self._journal.put(("deliveries", self.number, number), _RELEASED)

    def complete(self, packet_id: int, now_s: float) -> None:
        """Handle the client's PUBCOMP, and send further queued messages."""
        if packet_id in self._inflight:
            if self._inflight[packet_id][1] is not None:
                raise ProtocolViolationError(f"PUBCOMP for packet id {packet_id}, for which no PUBREL was sent")
            self._drop(*self._inflight.pop(packet_id))
            self._to_resend.pop(packet_id, None)
            self.send_queued(now_s)

    def send_queued(self, now_s: float) -> None:
        """Send queued messages, as far as the client's window and socket allow."""
        output, queue, inflight = self.output, self._queue, self._inflight
        if output is None or not output.writable or not (queue or self._to_resend):
            return
        parts = self._resend(output, now_s) if self._to_resend else []
        room = 0 if self._to_resend else output.send_window - len(inflight)
        version, before = output.version, len(inflight)
        while queue and room > 0:
            number, delivery = entry = queue[0]
            packet_id = number % PACKET_ID_MAX + 1
            if packet_id in inflight:
                break
            queue.popleft()
            _, head, tail = delivery.parts(version, now_s)
            if delivery.expires_at_s is not None and delivery.expires_at_s <= now_s:
                self._stats.queue_expired += 1
                self._drop(number, delivery)
            elif len(head) + (2 if delivery.qos else 0) + len(tail) > output.packet_bytes_max:
                self._drop(number, delivery)  # counts as delivered (MQTT 5, section 3.1.2.11.4)
            elif not delivery.qos:
                parts.append(head + tail)
                self._stats.messages_delivered += 1
                self._stats.payload_bytes_delivered += len(delivery.message.payload)
                self._drop(number, delivery)
            else:
                if delivery.qos == 2 and self.is_kept:  # after a crash it would go out again under another id
                    output.wait_for_journal(delivery.page)
                inflight[packet_id] = entry
                pieces = (head, packet_id.to_bytes(2), tail)
                parts += pieces if self._aliases is None else (self._aliases.apply(b"".join(pieces)),)
                self._stats.payload_bytes_delivered += len(delivery.message.payload)
                room -= 1
        if parts:
            self._stats.messages_delivered += len(inflight) - before
            output.send(b"".join(parts))

    def _resend(self, output: SessionOutput, now_s: float) -> list[bytes]:
        parts: list[bytes] = []
        for packet_id in list(self._to_resend):
            if len(self._inflight) - len(self._to_resend) >= output.send_window:
                break
            del self._to_resend[packet_id]
            _, delivery = self._inflight[packet_id]
            if delivery is None:
                parts.append(encode(Pubrel(packet_id=packet_id), output.version))
                continue
            _, head, tail = delivery.parts(output.version, now_s)
            if len(head) + 2 + len(tail) > output.packet_bytes_max:
                self._drop(*self._inflight.pop(packet_id))
            else:
                parts += (bytes([head[0] | _DUP]), head[1:], packet_id.to_bytes(2), tail)
                self._stats.messages_delivered += 1
                self._stats.payload_bytes_delivered += len(delivery.message.payload)
        return parts

    def _make_room(self, deliveries: Sequence[Delivery], size: int, now_s: float) -> str | None:
        """Return None if there is room, or else the edge's setting that leaves none. Only one message takes others'."""
        limits, room, is_online, count = self._limits, self._room, self.output is not None, len(deliveries)
        if len(self._queue) + count > limits.queued_messages_max:
            return "queue_messages_max"
        if self.queued_bytes + size > limits.queued_bytes_max and (self.queued_bytes or count > 1):
            return "queue_bytes_max"
        if room.fits(self, size, is_online=is_online):
            return None
        has_room = count == 1 and room.make(self, size, deliveries[0].message.topic, now_s, is_online=is_online)
        return None if has_room else "queue_total_bytes_max"

    def _enqueue(self, deliveries: Sequence[Delivery], size: int) -> None:
        stats = self._stats
        self.queued_bytes += size
        stats.queued_bytes += size
        stats.queued_now += len(deliveries)
        number = self._next_number
        for delivery in deliveries:
            while number % PACKET_ID_MAX + 1 in self._inflight:
                number += 1
            self._queue.append((number, delivery))
            self._qos0_queued += not delivery.qos
            self._retained_queued += delivery.retain
            if self.is_kept:
                self._keep(number, delivery)
            number += 1
        self._next_number = number
        if self.output is None:
            self._room.track(self)

    def _keep(self, number: int, delivery: Delivery) -> None:
        journal = self._journal
        delivery.page = journal.page
        grant = (delivery.qos, delivery.retain, " ".join(map(str, delivery.identifiers)))
        row = grant + journal.message_row(delivery.message, delivery.expires_at_s)
        journal.put(("deliveries", self.number, number), row, is_new=True)

    def _drop(self, number: int, delivery: Delivery | None, code: ReasonCode | Unconfirmed = Unconfirmed.SENT) -> None:
        if number in self._receipts:
            self._receipts.pop(number)(code)
        elif self.is_kept:
            self._journal.delete(("deliveries", self.number, number))
        if delivery is not None:
            stats, size = self._stats, delivery.size_bytes
            self.queued_bytes -= size
            stats.queued_bytes -= size
            stats.queued_now -= 1
            self._qos0_queued -= not delivery.qos
            self._retained_queued -= delivery.retain
