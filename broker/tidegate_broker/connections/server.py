"""All of an endpoint but its sockets: the broker, the intake and the connections, sans-IO.

Everything happens in turns. A turn begins with what a socket, the clock or `append` brings, and ends with `flush`: each
connection then writes once, whatever was sent to it meanwhile.
"""

from __future__ import annotations

from collections.abc import Callable, Mapping, Set
from typing import Final

import structlog

from tidegate_broker.access import Access, Login
from tidegate_broker.connections.connection import ServerConnection
from tidegate_broker.connections.intake import Group, Intake
from tidegate_broker.connections.output import Link, Output
from tidegate_broker.connections.retransmissions import Retransmissions
from tidegate_broker.limits import EndpointLimits
from tidegate_broker.sessions.broker import Broker
from tidegate_broker.sessions.session import Shared
from tidegate_broker.stats import EndpointStats, Warnings
from tidegate_broker.storage.host import Host
from tidegate_broker.storage.journal import NO_ROOM, Journal, Kept, Loss, Losses
from tidegate_runtime.tls.certificates import Certificate
from tidegate_wire.mqtt.errors import ProtocolViolationError, ReasonCode
from tidegate_wire.mqtt.messages import ReceivedMessage
from tidegate_wire.mqtt.topics import TopicNames, check_topic_name, is_the_brokers

_CONFLICT_S: Final = 120.0
"""A client id that is taken over twice within this time is used by two clients: libraries come back sooner."""
_SHED_INTERVAL_S: Final = 600.0
"""How often what was shed is written down while the host has no room: loss records take room too."""
_REMEMBERED_MAX: Final = 4_096
"""Client ids that were taken over, and topics on which too much came; then each memory begins anew."""

log = structlog.get_logger()


class Server:
    """Whoever runs it takes pages from `journal` and groups from `intake`, gives them to the host, the page first, and
    says what came of it with `kept`, and with `appended`, `refused` or `failed`, in order.

    `make_client_id` is asked for an id for each client that brings none; `rules` and the callbacks are
    `MqttEndpoint`'s. `judge_login` is given each client whose rules are an `Access`, has that look at it, and calls
    the connection's `admit` or `turn_away`.
    """

    def __init__(
        self,
        limits: EndpointLimits,
        stats: EndpointStats,
        host: Host,
        *,
        rules: Mapping[str, Access | None],
        judge_login: Callable[[ServerConnection, Login], None],
        make_client_id: Callable[[], str],
        on_connect: Callable[[str], None] | None = None,
        on_disconnect: Callable[[str, str], None] | None = None,
        on_subscribe: Callable[[str], None] | None = None,
    ) -> None:
        self.limits = limits
        self.stats = stats
        self.host = host
        self.rules = rules
        self.judge_login = judge_login
        self.make_client_id = make_client_id
        self.on_connect = on_connect
        self.on_disconnect = on_disconnect
        self.on_subscribe = on_subscribe
        self.warnings = Warnings()
        self.journal = Journal(is_durable=host.is_durable)
        self.repeats = Retransmissions(self.journal)
        self.intake = Intake(limits, stats)
        self.broker = Broker(Shared(limits, stats, self.journal, self.warnings), rules, self._take_will)
        self.topics = TopicNames(
            bytes_max=limits.topic_bytes_max,
            levels_max=limits.topic_levels_max,
            allow_control_characters=limits.allow_control_characters,
        )
        self.connections: dict[str, ServerConnection] = {}
        """By client id, those that CONNECT was accepted from."""
        self.unflushed: list[Output] = []
        """Those with something to write when the turn ends."""
        self.waiting: set[Output] = set()
        """Those that wait for a page of the journal."""
        self._had_room = True
        self._shed = Losses()
        self._shed_due_s = 0.0
        self._taken_over_at_s: dict[str, float] = {}
        self._oversized_topics: set[str] = set()

    # What whoever runs it tells

    def restore(self, kept: Kept, now_s: float) -> None:
        """Begin with what the host has kept of the pages and receipts of a server before this one."""
        self.repeats.restore(kept["repeats"])
        self.broker.restore(kept, now_s)

    def accept(
        self, link: Link, *, peer: str, now_s: float, certificate: Certificate | None = None, rules: str = ""
    ) -> ServerConnection:
        """The connection for a new socket; `certificate` is the one that the client showed in TLS."""
        return ServerConnection(self, link, peer=peer, certificate=certificate, rules=rules, now_s=now_s)

    def tick(self, now_s: float) -> None:
        """Do what is due, and go on without a host that has run out of room."""
        self.broker.tick(now_s)
        has_room = self.host.has_room
        if self._had_room and not has_room:
            self.intake.resume_paused(now_s, is_stalled=True)
        self._had_room = has_room
        if not self.host.can_keep:
            self._release(self.journal.page, now_s)
        if self._shed and (has_room or now_s >= self._shed_due_s):
            self._shed_due_s = now_s + _SHED_INTERVAL_S
            self.write_down_shed()

    def shed_waiting(self, now_s: float) -> None:
        """The server ends before there was room: nobody will send wills and messages of QoS 0 again."""
        for message in self.intake.messages:
            if not message.packet_id:
                self.shed(message, now_s)

    def write_down_shed(self) -> None:
        """Put into the journal what was shed since the last time."""
        for loss in self._shed.take():
            self.journal.lose(loss)

    def kept(self, page: int, now_s: float) -> None:
        """A page of the journal is on disk: send what waited for it."""
        self.journal.kept = page
        self._release(page, now_s)

    def publish(self, message: ReceivedMessage, now_s: float) -> None:
        """Deliver a message of the host program.

        Raises:
            ProtocolViolationError: its topic is not a topic name.
        """
        check_topic_name(message.topic)
        self.broker.publish(message, now_s)

    def appended(self, group: Group, now_s: float) -> None:
        """`group` is safe: acknowledge its messages."""
        self.intake.appended(group)
        self.intake.resume_paused(now_s)

    def failed(self, group: Group, now_s: float) -> None:
        """`group` is not safe: close its connections."""
        self.intake.failed(group, now_s)
        self.intake.resume_paused(now_s)

    def refused(self, group: Group, client_ids: Set[str], now_s: float) -> None:
        """`group` is safe but for what some clients sent in it: close those, acknowledge the rest."""
        self.intake.refused(group, client_ids, now_s)
        self.appended(group, now_s)

    def judge_again(self, revoked: Set[str], now_s: float, rules: str = "") -> None:
        """Some rules have changed; users in `revoked` would not be let in any more, and are closed."""
        self.broker.judge_again()
        for connection in list(self.connections.values()):
            if connection.rules == rules:
                connection.judge_again(revoked, now_s)

    def flush(self) -> None:
        """End a turn: every connection writes what it gathered, once."""
        for output in self.unflushed:
            output.flush()
        self.unflushed.clear()

    # What connections ask

    def make_room(self, connection: ServerConnection, now_s: float) -> None:
        """Close the connection that has the client id of one that is let in.

        Raises:
            ProtocolViolationError: there is none, and as many are connected as may be.
        """
        client_id = connection.client_id
        predecessor = self.connections.get(client_id)
        if predecessor is None:
            if len(self.connections) >= self.limits.connections_max:
                raise ProtocolViolationError(
                    f"server busy: connections_max is {self.limits.connections_max}", ReasonCode.SERVER_BUSY
                )
            return
        self.stats.takeovers += 1
        before_s = self._taken_over_at_s.get(client_id)
        if before_s is not None and now_s - before_s < _CONFLICT_S:
            self.stats.client_id_conflicts += 1
            self.warnings.add(
                "mqtt_client_id_used_twice",
                client_id,
                now_s,
                peer=connection.peer,
                other_peer=predecessor.peer,
                hint="two clients with one client id throw each other out: give each an id of its own",
            )
        else:
            log.info("mqtt_session_taken_over", client_id=client_id, peer=connection.peer, other_peer=predecessor.peer)
        if len(self._taken_over_at_s) >= _REMEMBERED_MAX:
            self._taken_over_at_s.clear()
        self._taken_over_at_s[client_id] = now_s
        predecessor.disconnect(ReasonCode.SESSION_TAKEN_OVER, "session taken over", now_s)

    def excess(self, message: ReceivedMessage) -> str | None:
        """Why a message is too large; None if it is not."""
        host = self.host
        if len(message.payload) > self.limits.payload_bytes_max:
            return "larger than message_bytes_max"
        if host.event_bytes(message) > host.event_bytes_max and host.is_event(message.topic):
            return f"too large for the uplink, which takes {host.event_bytes_max} bytes (the bridge's batch_bytes_max)"
        return None

    def is_second_try(self, topic: str, *, dup: bool) -> bool:
        """Whether too much has come on this topic before. Not every client sets DUP, or keeps its client id."""
        is_known = topic in self._oversized_topics
        if len(self._oversized_topics) >= _REMEMBERED_MAX:
            self._oversized_topics.clear()
        self._oversized_topics.add(topic)
        return dup or is_known

    @property
    def must_shed(self) -> bool:
        """Whether there is no room anywhere for a message whose client can't be made to wait."""
        return self.intake.is_full and not self.host.has_room

    def shed(self, message: ReceivedMessage, now_s: float) -> None:
        """Count as lost a message that subscribers have had."""
        self.stats.messages_shed += 1
        self.warnings.add("mqtt_message_not_stored", message.client_id, now_s, topic=message.topic, reason=NO_ROOM)
        self._shed.add(Loss(message.client_id, message.topic, NO_ROOM, 1, len(message.payload)))

    def _release(self, page: int, now_s: float) -> None:
        for output in list(self.waiting):
            output.release(page, now_s)

    def _take_will(self, message: ReceivedMessage, now_s: float) -> None:
        if is_the_brokers(message.topic):
            return
        self.stats.messages_received += 1
        self.broker.publish(message, now_s)
        if not self.host.is_event(message.topic):
            return
        if self.must_shed and self.intake.is_overfull:
            self.shed(message, now_s)
        else:
            self.intake.add(self.intake.open_group(), message, message.content_bytes)
