"""Prepares published messages once for all the subscribers that receive them in the same form."""

from collections.abc import Sequence

from tidegate_broker.sessions.delivery import Delivery
from tidegate_broker.sessions.session import Session
from tidegate_broker.sessions.subscriptions import Grant
from tidegate_wire.mqtt.encode import publish_head
from tidegate_wire.mqtt.messages import ReceivedMessage
from tidegate_wire.mqtt.packets import ProtocolVersion


class Run:
    """Consecutive messages of one client with the same topic, QoS and expiry, encoded once for all subscribers."""

    __slots__ = ("_deliveries", "_expires_at_s", "_messages", "_now_s", "_packets", "_payloads_bytes", "_share")

    def __init__(self, messages: Sequence[ReceivedMessage], now_s: float, share: str = "") -> None:
        interval_s = messages[0].message_expiry_interval_s
        self._messages = messages
        self._payloads_bytes = [len(message.payload) for message in messages]
        self._now_s = now_s
        self._share = share
        self._expires_at_s = None if interval_s is None else now_s + interval_s
        self._deliveries: dict[tuple[int, bool, tuple[int, ...]], list[Delivery]] = {}
        self._packets: dict[tuple[ProtocolVersion, bool, tuple[int, ...]], list[bytes]] = {}

    def deliver(self, session: Session, grant: Grant) -> None:
        """Send the messages to one subscriber, or queue them."""
        first = self._messages[0]
        qos, retain = min(grant.qos, first.qos), first.retain and grant.retain_as_published
        if qos or session.queues_qos0:
            session.deliver(self._as(qos, retain, grant.identifiers), self._now_s)
        elif session.output is not None:
            version = session.output.version
            key = (version, retain, grant.identifiers)
            packets = self._packets.get(key)
            if packets is None:
                packets = self._packets[key] = self._encode(*key)
            session.deliver_qos0(packets, self._payloads_bytes)

    def _encode(self, version: ProtocolVersion, retain: bool, identifiers: tuple[int, ...]) -> list[bytes]:
        if version is ProtocolVersion.V311:
            return [publish_head(one.topic, 0x30 | retain, len(one.payload)) + one.payload for one in self._messages]
        return [b"".join(one.parts(version, self._now_s)[1:]) for one in self._as(0, retain, identifiers)]

    def _as(self, qos: int, retain: bool, identifiers: tuple[int, ...]) -> list[Delivery]:
        deliveries = self._deliveries.get((qos, retain, identifiers))
        if deliveries is None:
            deliveries = self._deliveries[qos, retain, identifiers] = [
                Delivery(message, qos, retain, identifiers, self._expires_at_s) for message in self._messages
            ]
            if self._share:  # such a run has one message
                deliveries[0].share = self._share
        return deliveries
