"""Owns all sessions and routes messages to their subscriptions. It does no I/O.

The state is in memory. What must survive a restart is also written to the journal, and `restore` reads it back.
"""

from __future__ import annotations

import math
from collections.abc import Callable, Iterator, Mapping, Sequence
from itertools import groupby
from operator import attrgetter

from tidegate_broker.access import Access, Client
from tidegate_broker.context import Context
from tidegate_broker.sessions.retained import RetainedMessages
from tidegate_broker.sessions.session import Delivery, Qos2, Session
from tidegate_broker.sessions.subscriptions import Grant, Subscriptions
from tidegate_broker.sessions.wills import Wills
from tidegate_broker.storage.journal import Kept, Row
from tidegate_wire.mqtt.encode import publish_head
from tidegate_wire.mqtt.errors import ProtocolViolationError, ReasonCode
from tidegate_wire.mqtt.messages import ReceivedMessage
from tidegate_wire.mqtt.packets import ProtocolVersion, Subscribe, Subscription
from tidegate_wire.mqtt.topics import SHARE_PREFIX, split_shared

_topic_and_qos = attrgetter("topic", "qos")


class _Run:
    """Consecutive messages of one client with the same topic, QoS and expiry, encoded once for all subscribers."""

    __slots__ = ("_deliveries", "_expires_at_s", "_messages", "_now_s", "_packets", "_payloads_bytes")

    def __init__(self, messages: Sequence[ReceivedMessage], now_s: float) -> None:
        interval_s = messages[0].message_expiry_interval_s
        self._messages = messages
        self._payloads_bytes = [len(message.payload) for message in messages]
        self._now_s = now_s
        self._expires_at_s = None if interval_s is None else now_s + interval_s
        self._deliveries: dict[tuple[int, bool, tuple[int, ...]], list[Delivery]] = {}
        self._packets: dict[tuple[ProtocolVersion, bool, tuple[int, ...]], list[bytes]] = {}

    def deliver(self, session: Session, grant: Grant) -> None:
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
        return deliveries


class Broker:
    """All sessions of one broker. `rules` decide who may receive what. `publish_will` is called when a will is due."""

    def __init__(
        self,
        context: Context,
        rules: Mapping[str, Access | None],
        publish_will: Callable[[ReceivedMessage, float], None],
    ) -> None:
        self.wills = Wills(context, rules, publish_will)
        self._context = context
        self._limits, self._stats = context.limits, context.stats
        self._journal, self._warnings = context.journal, context.warnings
        self._rules = rules
        self._sessions: dict[str, Session] = {}
        self._last_number = 0
        self._away: dict[Session, float] = {}
        """Sessions without a connection, the one left longest ago first, and when each ends."""
        self._next_end_s = math.inf
        self._subscriptions: Subscriptions[Session] = Subscriptions()
        self._retained = RetainedMessages(context)

    def restore(self, kept: Kept, now_s: float) -> None:
        """Begin with what was kept. A session whose listener is gone is held to the first listener's rules."""
        self._retained.restore(kept["retained"])
        self.wills.restore(kept["wills"], now_s)
        sessions: dict[int, Session] = {}
        last_sent: dict[int, int | None] = {}
        for number, client_id, username, name, interval_s, ends_ms, sent in kept["sessions"]:
            rules = name if name in self._rules else ""
            sessions[number] = session = self._begin(number, Client(client_id, username), rules)
            last_sent[number] = sent
            session.is_kept = True
            session.expiry_interval_s = min(interval_s, self._limits.session_expiry_max_s)
            ends_at_s = self._journal.time_s(ends_ms) or math.inf
            self._put_away(session, min(ends_at_s, now_s + session.expiry_interval_s))  # the clock may have gone back
        for number, topic_filter, qos, no_local, as_published, identifier in self._of(sessions, kept, "subscriptions"):
            grant = Grant(qos, bool(no_local), bool(as_published), (identifier,) if identifier else ())
            self._grant(sessions[number], topic_filter, grant)
        for row in self._of(sessions, kept, "deliveries"):
            sessions[row[0]].restore_delivery(row, last_sent[row[0]])
        for number, packet_id, is_stored, crc in self._of(sessions, kept, "qos2_received"):
            sessions[number].set_qos2(packet_id, Qos2.STORED if is_stored else Qos2.DELIVERED, crc)
        for number, session in sessions.items():
            if last_sent[number] is None:  # it was connected: its time runs from this start, not from each
                session.detach(self._away[session])
        self.tick(now_s)

    def _of(self, sessions: Mapping[int, Session], kept: Kept, table: str) -> Iterator[Row]:
        """The rows that have their session. A receipt may have reached the disk after its session's end."""
        for row in kept[table]:
            if row[0] in sessions:
                yield row
            else:
                self._journal.delete((table, *row[:2]))

    @property
    def sessions(self) -> Mapping[str, Session]:
        """By client id, connected or not."""
        return self._sessions

    def session(self, client_id: str) -> Session | None:
        """The session that a client has, connected or not."""
        return self._sessions.get(client_id)

    def open_session(self, client: Client, rules: str, now_s: float, *, clean_start: bool) -> tuple[Session, bool]:
        """The session for a client that connects, without a connection yet, and whether it was there before. It belongs
        to the user who began it, under the same rules: another one with the same client id begins anew.

        Raises:
            ProtocolViolationError: as many sessions are connected as may be kept.
        """
        session = self._sessions.get(client.client_id)
        if session is not None and (clean_start or (session.client, session.rules) != (client, rules)):
            self._end(session, now_s)
            session = None
        self.wills.come_back(client.client_id)
        if session is not None:
            del self._away[session]  # a client that takes over has closed the connection before it
            return session, True
        if len(self._sessions) >= self._limits.sessions_max:
            if not self._away:
                raise ProtocolViolationError(
                    f"{len(self._sessions)} sessions are connected; no more are kept", ReasonCode.QUOTA_EXCEEDED
                )
            oldest = next(iter(self._away))
            self._stats.sessions_evicted += 1
            self._warnings.add(
                "mqtt_session_dropped", oldest.client_id, now_s, queued=oldest.queued, limit="sessions_max"
            )
            self._end(oldest, now_s)
        return self._begin(self._last_number + 1, client, rules), False

    def leave(self, session: Session, *, publish_will: bool, now_s: float) -> None:
        """The client's connection is gone; its will is published, now or after its delay, or dropped."""
        self._journal.is_awaited |= session.is_kept
        if session.expiry_interval_s:
            session.detach(now_s + session.expiry_interval_s)
            self._put_away(session, now_s + session.expiry_interval_s)
        else:
            self._end(session, now_s)
        self.wills.leave(session, now_s, has_failed=publish_will)

    def tick(self, now_s: float) -> None:
        """End the sessions and retained messages, and publish the wills, that are due."""
        if now_s >= self._next_end_s:
            for session in [session for session, ends_at_s in self._away.items() if ends_at_s <= now_s]:
                self._stats.sessions_expired += 1
                self._end(session, now_s)
            self._next_end_s = min(self._away.values(), default=math.inf)
        self._retained.expire(now_s)
        self.wills.tick(now_s)

    def subscribe(self, session: Session, packet: Subscribe) -> tuple[list[ReasonCode], list[Subscription]]:
        """Grant or refuse each subscription; returns the answers, and the ones that are due retained messages.

        Raises:
            ProtocolViolationError: No Local on a shared subscription.
        """
        answers: list[ReasonCode] = []
        due: list[Subscription] = []
        identifiers = packet.properties.subscription_identifiers
        for subscription in packet.subscriptions:
            topic_filter = subscription.topic_filter
            is_shared = split_shared(topic_filter) is not None
            if is_shared and subscription.no_local:
                raise ProtocolViolationError("No Local on a shared subscription")
            refusal = self._refusal(session, topic_filter)
            if refusal is not None:
                answers.append(refusal)
                continue
            grant = Grant.of(subscription, identifiers)
            is_new = self._grant(session, topic_filter, grant)
            if session.is_kept:
                row = (grant.qos, grant.no_local, grant.retain_as_published, identifiers[0] if identifiers else None)
                self._journal.put(("subscriptions", session.number, topic_filter), row, is_new=is_new)
            answers.append(ReasonCode(grant.qos))
            if not is_shared and (subscription.retain_handling == 0 or (subscription.retain_handling == 1 and is_new)):
                due.append(subscription)
        return answers, due

    def deliver_retained(self, session: Session, subscription: Subscription, now_s: float) -> None:
        """Give a new subscription the retained messages it matches."""
        grant = session.subscriptions[subscription.topic_filter]
        output = session.output
        assert output is not None
        # QoS 0 goes straight to the socket: one SUBSCRIBE with many filters must not pile it all up many times
        has_room = output.waiting_bytes <= self._limits.retained_bytes_max
        for message, expires_at_s in self._retained.matched_by(subscription.topic_filter, now_s):
            if (grant.no_local and message.client_id == session.client_id) or not session.may_hear(message.topic):
                continue
            delivery = Delivery(message, min(grant.qos, message.qos), True, grant.identifiers, expires_at_s)
            delivery.size_bytes = 0
            if delivery.qos:
                session.deliver([delivery], now_s)
            elif has_room:
                packet = b"".join(delivery.parts(output.version, now_s)[1:])
                session.deliver_qos0([packet], [len(message.payload)], is_retained=True)
            else:
                self._stats.qos0_dropped += 1

    def unsubscribe(self, session: Session, topic_filters: tuple[str, ...]) -> list[ReasonCode]:
        """Remove subscriptions; a reason code for each."""
        answers = []
        for topic_filter in topic_filters:
            existed = session.subscriptions.pop(topic_filter, None) is not None
            if existed:
                self._subscriptions.remove(session, topic_filter)
                self._stats.subscriptions_now -= 1
                self._stats.shared_subscriptions_now -= topic_filter.startswith(SHARE_PREFIX)
                if session.is_kept:
                    self._journal.delete(("subscriptions", session.number, topic_filter))
            answers.append(ReasonCode.SUCCESS if existed else ReasonCode.NO_SUBSCRIPTION_EXISTED)
        return answers

    def judge_again(self) -> None:
        """`access` has other rules than before."""
        self._subscriptions.forget_routes()

    def publish(self, message: ReceivedMessage, now_s: float) -> None:
        """Retain the message if it asks for it, and give it to every subscriber."""
        if message.retain:
            self._retained.update(message, now_s)
        if self._subscriptions:
            self._fan_out([message], now_s)

    def publish_plain(self, messages: Sequence[ReceivedMessage], now_s: float) -> None:
        """Give messages of one client, neither retained nor with properties, to every subscriber."""
        if not self._stats.subscriptions_now:
            return
        for _, alike in groupby(messages, _topic_and_qos):
            self._fan_out(list(alike), now_s)

    def publish_lone(self, message: ReceivedMessage, packet: bytes, version: ProtocolVersion, now_s: float) -> None:
        """As `publish_plain`, with the PUBLISH that the one message came in: most often it can go on as it is."""
        if not self._stats.subscriptions_now:
            return
        route = self._subscriptions.route(message.topic)
        if route.groups:
            self._fan_out([message], now_s)
            return
        run = None
        for target in route.targets:
            session = target.subscriber
            grant = target.grant if session.client_id != message.client_id else target.own_grant
            if grant is not None and (
                grant.identifiers or grant.qos < message.qos or not session.pass_on(message, packet, version)
            ):
                run = run or _Run([message], now_s)
                run.deliver(session, grant)

    def _fan_out(self, messages: Sequence[ReceivedMessage], now_s: float) -> None:
        client_id = messages[0].client_id
        route = self._subscriptions.route(messages[0].topic)
        if route.targets:
            run = _Run(messages, now_s)
            for target in route.targets:
                grant = target.grant if target.subscriber.client_id != client_id else target.own_grant
                if grant is not None:
                    run.deliver(target.subscriber, grant)
        for group, listeners in route.groups:
            for message in messages:
                _Run([message], now_s).deliver(*group.next(listeners))

    def _refusal(self, session: Session, topic_filter: str) -> ReasonCode | None:
        limits = self._limits
        if len(topic_filter.encode()) > limits.topic_bytes_max or topic_filter.count("/") >= limits.topic_levels_max:
            return ReasonCode.TOPIC_FILTER_INVALID
        if (
            len(session.subscriptions) >= limits.subscriptions_per_session_max
            or len(self._subscriptions) >= limits.subscriptions_max
        ) and topic_filter not in session.subscriptions:
            return ReasonCode.QUOTA_EXCEEDED
        return None

    def _grant(self, session: Session, topic_filter: str, grant: Grant) -> bool:
        is_new = self._subscriptions.add(session, topic_filter, grant)
        session.subscriptions[topic_filter] = grant
        self._stats.subscriptions_now += is_new
        self._stats.shared_subscriptions_now += is_new and topic_filter.startswith(SHARE_PREFIX)
        return is_new

    def _begin(self, number: int, client: Client, rules: str) -> Session:
        self._last_number = number
        session = self._sessions[client.client_id] = Session(number, client, rules, self._rules[rules], self._context)
        self._stats.sessions_now = len(self._sessions)
        return session

    def _put_away(self, session: Session, ends_at_s: float) -> None:
        self._away[session] = ends_at_s
        self._next_end_s = min(self._next_end_s, ends_at_s)

    def _end(self, session: Session, now_s: float) -> None:
        self.unsubscribe(session, tuple(session.subscriptions))
        session.discard()
        self._away.pop(session, None)
        del self._sessions[session.client_id]
        self._stats.sessions_now = len(self._sessions)
        self.wills.session_ended(session.client_id, now_s)
