"""Owns all sessions and routes messages to their subscriptions. It does no I/O.

The state is in memory. What must survive a restart is also written to the journal, and `restore` reads it back.
"""

import math
from collections.abc import Callable, Iterable, Iterator, Mapping, Sequence
from functools import partial
from itertools import groupby
from operator import attrgetter

from tidegate_broker.access import Access, Client
from tidegate_broker.budget import Pool, filter_memory_bytes, session_memory_bytes
from tidegate_broker.context import Context
from tidegate_broker.sessions.delivery import Delivery, Scan
from tidegate_broker.sessions.fan_out import Run
from tidegate_broker.sessions.offline_holders import OfflineHolders
from tidegate_broker.sessions.queue_room import QueueRoom
from tidegate_broker.sessions.retained import RetainedMessages
from tidegate_broker.sessions.session import Qos2, Session
from tidegate_broker.sessions.subscriptions import Grant, Subscriptions
from tidegate_broker.sessions.wills import Wills
from tidegate_broker.storage.journal import Kept, Row
from tidegate_wire.mqtt.errors import ProtocolViolationError, ReasonCode
from tidegate_wire.mqtt.messages import ReceivedMessage
from tidegate_wire.mqtt.packets import Subscribe
from tidegate_wire.mqtt.topics import SHARE_PREFIX, split_shared

_run_key = attrgetter("topic", "qos", "retain", "message_expiry_interval_s")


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
        self._budget = context.budget
        self._rules = rules
        self._of_users: dict[str, dict[Session, None]] = {}
        """The sessions of each user name, oldest first. Kept only if `user_connections_max` is set."""
        self._sessions: dict[str, Session] = {}
        self._last_number = 0
        self._away: dict[Session, float] = {}
        """The offline sessions with their expiry times. The one that has been offline longest comes first."""
        self._empty: dict[Session, None] = {}
        """Those of them that have no subscription, message or QoS 2 exchange, in the same order."""
        self._next_end_s = math.inf
        self._subscriptions: Subscriptions[Session] = Subscriptions()
        self._queue_room = QueueRoom(context, self._crowd)
        self._holders = {pool: OfflineHolders() for pool in (self._budget.subscriptions, self._budget.topic_memory)}
        self._qos2_holders = OfflineHolders()
        self.retained = RetainedMessages(context, partial(self._reclaim, self._budget.topic_memory))

    def restore(self, kept: Kept, now_s: float) -> None:
        """Load the stored state. A session whose listener no longer exists gets the first listener's access rules."""
        self.retained.restore(kept["retained"])
        self.wills.restore(kept["wills"], now_s)
        sessions: dict[int, Session] = {}
        last_sent: dict[int, int | None] = {}
        renewed: set[int] = set()
        absences: list[tuple[float, int, float]] = []
        for number, client_id, username, name, interval_s, ends_ms, sent in kept["sessions"]:
            rules = name if name in self._rules else ""
            sessions[number] = session = self._begin(number, Client(client_id, username), rules)
            last_sent[number] = sent
            self._charge(session, session_memory_bytes(session.client, 0))
            session.is_kept = True
            session.expiry_interval_s = min(interval_s, self._limits.session_expiry_max_s)
            ends_at_s = self._journal.clock.from_stored_ms(ends_ms) or math.inf
            left_at_s = ends_at_s - interval_s
            if ends_at_s <= now_s and not self._journal.clock.was_saved:
                # An earlier version's Unix time has passed while no client could connect, or the wall clock is wrong.
                ends_at_s = math.inf
                renewed.add(number)
            absences.append((left_at_s, number, min(ends_at_s, now_s + session.expiry_interval_s)))
        for number, topic_filter, qos, no_local, as_published, identifier in self._of(sessions, kept, "subscriptions"):
            grant = Grant(qos, bool(no_local), bool(as_published), (identifier,) if identifier else ())
            self._grant(sessions[number], topic_filter, grant)
        for row in self._of(sessions, kept, "deliveries"):
            sessions[row[0]].restore_delivery(row, last_sent[row[0]])
        for number, packet_id, is_stored, crc in self._of(sessions, kept, "qos2_received"):
            sessions[number].set_qos2(packet_id, Qos2.STORED if is_stored else Qos2.DELIVERED, crc)
        for number, topic_filter, start in self._of(sessions, kept, "retained_scans"):
            if topic_filter in sessions[number].subscriptions:
                sessions[number].scans[topic_filter] = Scan(start, None)
        for _, number, ends_at_s in sorted(absences):
            session = sessions[number]
            self._restore_shares(session)
            if (sent := last_sent[number]) is not None:  # None means that it was connected
                session.restore_numbering(sent)
            if sent is None or number in renewed:
                session.detach(ends_at_s)  # its expiry counts from this start, and not from a later one
            self._put_away(session, ends_at_s)
        self.tick(now_s)

    def _restore_shares(self, session: Session) -> None:
        """Work out which restored messages came through a shared subscription, which the disk does not record.

        A message did if no other subscription matches.
        """
        if not any(topic_filter.startswith(SHARE_PREFIX) for topic_filter in session.subscriptions):
            return
        for delivery in session.deliveries():
            route = self._subscriptions.route(delivery.message.topic)
            if all(target.subscriber is not session for target in route.targets):
                delivery.share = next((group.name for group, _ in route.groups if session in group.members), "")
                session.may_hold_shared = True

    def _of(self, sessions: Mapping[int, Session], kept: Kept, table: str) -> Iterator[Row]:
        """Yield the rows whose session exists, and delete the others. A receipt may outlive its session."""
        for row in kept[table]:
            if row[0] in sessions:
                yield row
            else:
                self._journal.delete((table, *row[:2]))

    @property
    def sessions(self) -> Mapping[str, Session]:
        """All sessions by client id, connected or not."""
        return self._sessions

    def session(self, client_id: str) -> Session | None:
        """The session that a client has, connected or not."""
        return self._sessions.get(client_id)

    def open_session(
        self, client: Client, rules: str, now_s: float, *, clean_start: bool, will_bytes: int
    ) -> tuple[Session, bool]:
        """Return the session for a connecting client, and whether it existed before.

        A session belongs to the user and the access rules that began it. Anyone else with its client id gets a new one.

        Raises:
            ProtocolViolationError: there is no room for the session, or its user has too many connections.
        """
        self._check_user_connections(client)
        session = self._sessions.get(client.client_id)
        if session is not None and (clean_start or (session.client, session.rules) != (client, rules)):
            self._end(session, now_s, "the client began a new session")
            session = None
        self.wills.come_back(client.client_id)
        is_present, size = session is not None, session_memory_bytes(client, will_bytes)
        if session is None:
            self._make_room(client, size, now_s)
            session = self._begin(self._last_number + 1, client, rules)
        else:
            self._end_absence(session)  # a client that takes over has closed the previous connection
        self._charge(session, size)
        while self._away and self._budget.session_memory.used > self._budget.session_memory.capacity:
            self._evict(self._most_abandoned(), self._budget.session_memory.name, now_s)
        return session, is_present

    def _check_user_connections(self, client: Client) -> None:
        limit = self._limits.user_connections_max
        if limit is not None and sum(one not in self._away for one in self._sessions_of_user(client)) >= limit:
            raise ProtocolViolationError(f"this user already has {limit} connections", ReasonCode.SERVER_BUSY)

    def _sessions_of_user(self, client: Client) -> Mapping[Session, None]:
        return self._of_users.get(client.username or "", {})

    def _make_room(self, client: Client, size: int, now_s: float) -> None:
        """Drop an offline session if a new one would pass a limit. A user at its own limit loses one of its own."""
        own, limit = self._sessions_of_user(client), self._limits.user_connections_max
        if limit is not None and len(own) >= 2 * limit:
            self._evict(next(one for one in own if one in self._away), "user_connections_max", now_s)
        is_full = len(self._sessions) >= self._limits.sessions_max
        if not self._away and (is_full or self._budget.session_memory.refusal(client.client_id, size)):
            raise ProtocolViolationError(
                f"{len(self._sessions)} sessions are connected, which is the limit", ReasonCode.QUOTA_EXCEEDED
            )
        if is_full:
            self._evict(self._most_abandoned(), "sessions_max", now_s)

    def _most_abandoned(self) -> Session:
        """A script with random client ids leaves empty sessions. If most are such, the oldest of them makes room."""
        return next(iter(self._empty if 2 * len(self._empty) > len(self._away) else self._away))

    def _crowd(self, client_id: str, topic: str) -> int:
        return self._subscriptions.crowd(self._sessions[client_id], topic)

    def _reclaim(self, pool: Pool, identity: str, amount: int, now_s: float) -> str | None:
        """Drop offline sessions until an identity may take `amount` of a pool. Returns the refusal, if one remains."""
        while (refusal := pool.refusal(identity, amount)) is not None:
            if pool.exceeds_share(identity, amount):
                victim = self._holders[pool].victim(pool.share_capacity, identity)
            else:
                victim = self._holders[pool].victim(pool.capacity)
            if victim is None:
                break
            self._evict_within_packet(victim, pool.name, now_s)
        return refusal

    def make_room_for_qos2(self, exchanges_max: int, now_s: float) -> bool:
        """Drop offline sessions until fewer QoS 2 exchanges than this are unfinished. Returns whether that worked."""
        while self._stats.qos2_now >= exchanges_max:
            if (victim := self._qos2_holders.victim(self._limits.qos2_total_max)) is None:
                return False
            self._evict_within_packet(victim, "the limit of QoS 2 exchanges", now_s)
        return True

    def _evict_within_packet(self, session: Session, limit: str, now_s: float) -> None:
        """Drop a session while another client's packet is half handled, which is no time to publish a will."""
        self.wills.defer_to_tick(session.client_id, now_s)
        self._evict(session, limit, now_s)

    def _evict(self, session: Session, limit: str, now_s: float) -> None:
        self._stats.sessions_evicted += 1
        self._warnings.add("mqtt_session_dropped", session.client_id, now_s, queued=session.queued, limit=limit)
        self._end(session, now_s, f"the session was dropped for {limit}")

    def _charge(self, session: Session, size: int) -> None:
        self._budget.session_memory.charge(session.client_id, size - session.memory_bytes)
        session.memory_bytes = size

    def adopt_shared(self, topic_filters: Iterable[str], now_s: float) -> None:
        """A member of these subscriptions is online: pass on the messages that wait for offline members."""
        for topic_filter in topic_filters:
            if (group := self._subscriptions.group(topic_filter)) is not None:
                for member in group.members:
                    if member.may_hold_shared and member.output is None:
                        member.hand_over(partial(self._give_to_member, now_s, True))

    def _give_to_member(self, now_s: float, must_be_online: bool, delivery: Delivery) -> bool:
        """Give a message to another member of its shared subscription. Returns False if none can take it."""
        for group, listeners in self._subscriptions.route(delivery.message.topic).groups:
            for _ in listeners if group.name == delivery.share else ():
                member, grant = group.next(listeners)
                if must_be_online and member.output is None:
                    break
                message = delivery.message
                qos, retain = min(grant.qos, message.qos), message.retain and grant.retain_as_published
                copy = Delivery(message, qos, retain, grant.identifiers, delivery.expires_at_s)
                copy.share = group.name
                if member.offer(copy, now_s):
                    member.may_hold_shared = True
                    return True
        return False

    def leave(self, session: Session, *, publish_will: bool, now_s: float) -> None:
        """Handle the end of a client's connection. Its will is published now, published after its delay, or dropped."""
        self._journal.is_awaited |= session.is_kept
        if session.expiry_interval_s:
            session.detach(now_s + session.expiry_interval_s)
            if session.may_hold_shared:
                session.hand_over(partial(self._give_to_member, now_s, True))
            self._put_away(session, now_s + session.expiry_interval_s)
        else:
            self._end(session, now_s, "the session ended with its connection")
        self.wills.leave(session, now_s, has_failed=publish_will)

    def tick(self, now_s: float) -> None:
        """End the sessions and retained messages, and publish the wills, that are due."""
        if now_s >= self._next_end_s:
            for session in [session for session, ends_at_s in self._away.items() if ends_at_s <= now_s]:
                if session in self._away:  # the retained will of an earlier one may have needed its memory
                    self._stats.sessions_expired += 1
                    self._end(session, now_s, "the session expired")
            self._next_end_s = min(self._away.values(), default=math.inf)
        self.retained.expire(now_s)
        self.wills.tick(now_s)

    def subscribe(self, session: Session, packet: Subscribe, now_s: float) -> list[ReasonCode]:
        """Grant or refuse each subscription, and return the reason codes. `retained.feed` sends the retained messages.

        Raises:
            ProtocolViolationError: No Local on a shared subscription.
        """
        answers: list[ReasonCode] = []
        identifiers = packet.properties.subscription_identifiers
        for subscription in packet.subscriptions:
            topic_filter = subscription.topic_filter
            is_shared = split_shared(topic_filter) is not None
            if is_shared and subscription.no_local:
                raise ProtocolViolationError("No Local on a shared subscription")
            refusal = self._refusal(session, topic_filter, now_s)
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
                self.retained.begin_scan(session, topic_filter)
        return answers

    def unsubscribe(self, session: Session, topic_filters: tuple[str, ...]) -> list[ReasonCode]:
        """Remove subscriptions, and return a reason code for each."""
        answers = []
        for topic_filter in topic_filters:
            existed = session.subscriptions.pop(topic_filter, None) is not None
            if existed:
                self._subscriptions.remove(session, topic_filter)
                self._charge_filter(session, topic_filter, -1)
                session.set_scan(topic_filter, None)
                if session.is_kept:
                    self._journal.delete(("subscriptions", session.number, topic_filter))
            answers.append(ReasonCode.SUCCESS if existed else ReasonCode.NO_SUBSCRIPTION_EXISTED)
        return answers

    def judge_again(self) -> None:
        """Forget the cached routes, because the access rules have changed."""
        self._subscriptions.forget_routes()

    def publish(self, message: ReceivedMessage, now_s: float) -> None:
        """Retain the message if it asks for it, and give it to every subscriber."""
        if message.retain:
            session = self._sessions.get(message.client_id)
            self.retained.update(message, message.client_id if session is None else session.identity, now_s)
        if self._subscriptions:
            self._fan_out([message], now_s)

    def deliver(self, messages: Sequence[ReceivedMessage], now_s: float) -> None:
        """Give consecutive messages of one client to every subscriber."""
        if len(messages) == 1:
            self._fan_out(messages, now_s)
            return
        for _, alike in groupby(messages, _run_key):
            self._fan_out(list(alike), now_s)

    def _fan_out(self, messages: Sequence[ReceivedMessage], now_s: float) -> None:
        first, run = messages[0], None
        route = self._subscriptions.route(first.topic)
        for target in route.targets:
            session = target.subscriber
            grant = target.grant if session.client_id != first.client_id else target.own_grant
            if grant is not None and not (len(messages) == 1 and session.pass_on(first, grant)):
                run = run or Run(messages, now_s)
                run.deliver(session, grant)
        for group, listeners in route.groups:
            for message in messages:
                member, grant = group.next(listeners)
                member.may_hold_shared = True
                Run([message], now_s, group.name).deliver(member, grant)

    def _refusal(self, session: Session, topic_filter: str, now_s: float) -> ReasonCode | None:
        limits, budget = self._limits, self._budget
        if len(topic_filter.encode()) > limits.topic_bytes_max or topic_filter.count("/") >= limits.topic_levels_max:
            return ReasonCode.TOPIC_FILTER_INVALID
        if topic_filter in session.subscriptions:
            return None
        size = filter_memory_bytes(topic_filter)
        reason: str | None
        if (
            len(session.subscriptions) >= limits.subscriptions_per_session_max
            or session.filter_bytes + size > budget.topic_memory.capacity // 2
        ):
            reason = "the session has reached its limit of subscriptions"
        else:
            reason = self._reclaim(budget.subscriptions, session.identity, 1, now_s)
            reason = reason or self._reclaim(budget.topic_memory, session.identity, size, now_s)
        if reason is None:
            return None
        self._warnings.add("mqtt_subscription_refused", session.client_id, now_s, reason=reason)
        return ReasonCode.QUOTA_EXCEEDED

    def _charge_filter(self, session: Session, topic_filter: str, sign: int) -> None:
        size = sign * filter_memory_bytes(topic_filter)
        session.filter_bytes += size
        self._budget.topic_memory.charge(session.identity, size)
        self._budget.subscriptions.charge(session.identity, sign)
        self._stats.subscriptions_now += sign
        if topic_filter.startswith(SHARE_PREFIX):
            self._stats.shared_subscriptions_now += sign

    def _grant(self, session: Session, topic_filter: str, grant: Grant) -> bool:
        is_new = self._subscriptions.add(session, topic_filter, grant)
        session.subscriptions[topic_filter] = grant
        if is_new:
            self._charge_filter(session, topic_filter, 1)
        return is_new

    def _begin(self, number: int, client: Client, rules: str) -> Session:
        self._last_number = number
        session = Session(number, client, rules, self._rules[rules], self._context, room=self._queue_room)
        self._sessions[client.client_id] = session
        self._stats.sessions_now = len(self._sessions)
        if client.username and self._limits.user_connections_max is not None:
            self._of_users.setdefault(client.username, {})[session] = None
        return session

    def _put_away(self, session: Session, ends_at_s: float) -> None:
        self._away[session] = ends_at_s
        self._next_end_s = min(self._next_end_s, ends_at_s)
        if not (session.subscriptions or session.queued_bytes or session.qos2_count):
            self._empty[session] = None
        self._queue_room.track(session)
        self._holders[self._budget.subscriptions].add(session, len(session.subscriptions))
        self._holders[self._budget.topic_memory].add(session, session.filter_bytes)
        self._qos2_holders.add(session, session.qos2_count)

    def _end_absence(self, session: Session) -> None:
        self._away.pop(session, None)
        self._empty.pop(session, None)
        self._queue_room.forget(session)
        for holders in (*self._holders.values(), self._qos2_holders):
            holders.remove(session)

    def _end(self, session: Session, now_s: float, reason: str) -> None:
        self.unsubscribe(session, tuple(session.subscriptions))
        if session.may_hold_shared:
            session.hand_over(partial(self._give_to_member, now_s, False))
        if dropped := session.discard():
            self._stats.queue_discarded += dropped
            self._warnings.add("mqtt_queue_dropped", session.client_id, now_s, messages=dropped, reason=reason)
        self._charge(session, 0)
        if (username := session.client.username) in self._of_users:
            del self._of_users[username][session]
            if not self._of_users[username]:
                del self._of_users[username]
        self._end_absence(session)
        del self._sessions[session.client_id]
        self._stats.sessions_now = len(self._sessions)
        self.wills.session_ended(session.client_id, now_s)
