"""Publishes the will of a client whose connection ends without DISCONNECT (MQTT 5, section 3.1.2.5).

A will is on disk from CONNECT on. After a restart, its client has one keep-alive timeout to reconnect. So a device that
died in the meantime is reported, and a live one is not. `make_way` handles programs that change their client id.
"""

import math
from collections.abc import Callable, Iterable, Mapping
from dataclasses import replace
from typing import Final, NamedTuple

from tidegate_broker.access import Access, Client
from tidegate_broker.context import Context
from tidegate_broker.sessions.session import Session
from tidegate_broker.storage.journal import Row
from tidegate_wire.mqtt.messages import ReceivedMessage
from tidegate_wire.mqtt.packets import Will

RETURN_S_MIN: Final = 5.0
"""The least time that a client has to reconnect after a restart. Client libraries pause between attempts."""
RETURN_S_WITHOUT_KEEP_ALIVE: Final = 90.0
"""A client without a keep-alive gets the same time as one with the usual keep-alive of a minute."""


class _Pending(NamedTuple):
    message: ReceivedMessage
    client: Client
    rules: str
    due_s: float
    is_due_with_session: bool
    """Whether the session's end publishes it. False if the broker's stop ended the connection, or if it is deferred."""


class Wills:
    """The wills that wait for their delay or for their client. A connected client's will is in its session."""

    def __init__(
        self, context: Context, rules: Mapping[str, Access | None], publish: Callable[[ReceivedMessage, float], None]
    ) -> None:
        self._stats, self._journal = context.stats, context.journal
        self._rules = rules
        self._publish = publish
        self._pending: dict[str, _Pending] = {}
        self._next_due_s = -math.inf
        self._awaited: dict[str, dict[str, _Pending]] = {}
        """The wills of the clients that were connected when the broker stopped, by topic and client id."""

    def restore(self, rows: Iterable[Row], now_s: float) -> None:
        """Load the stored wills."""
        self._next_due_s = -math.inf
        for client_id, username, rules, wait_s, due_ms, retain, interval_s, *columns in rows:
            message, _ = self._journal.message(columns, retain=bool(retain))
            due_s = self._journal.clock.from_stored_ms(due_ms)
            self._pending[client_id] = _Pending(
                replace(message, message_expiry_interval_s=interval_s),
                Client(client_id, username),
                rules if rules in self._rules else "",
                now_s + wait_s if due_s is None else min(due_s, now_s + wait_s),
                is_due_with_session=due_s is not None,
            )
            if due_s is None:
                self._awaited.setdefault(message.topic, {})[client_id] = self._pending[client_id]

    def make_way(self, session: Session, will: Will | None, now_s: float) -> None:
        """Publish the will of a client that has not reconnected, if a new client id has a will on the same topic.

        The new client is probably its successor. If the old will came later, its "offline" would replace the
        successor's "online" permanently.
        """
        if will is None or session.client_id in self._awaited.get(will.topic, ()):
            return
        if will.topic in self._awaited and session.may_publish(will.topic):
            for client_id, pending in self._awaited.pop(will.topic).items():
                if self._pending.get(client_id) is pending:
                    self._execute(client_id, now_s)

    def deposit(self, session: Session, will: Will | None, keep_alive_timeout_s: float) -> None:
        """Store the will of a client that has connected."""
        session.will = will
        if will is not None:
            wait_s = max(RETURN_S_MIN, keep_alive_timeout_s or RETURN_S_WITHOUT_KEEP_ALIVE, _delay_s(session, will))
            self._write(session, will_message(session.client_id, will), wait_s, None)

    def leave(self, session: Session, now_s: float, *, has_failed: bool) -> None:
        """Handle the end of a connection. Its will is published now, published after its delay, or dropped."""
        will, session.will = session.will, None
        if will is None:
            return
        if not has_failed:
            self._erase(session.client_id)
            return
        message, delay_s = will_message(session.client_id, will), _delay_s(session, will)
        self._pending[session.client_id] = _Pending(message, session.client, session.rules, now_s + delay_s, True)
        if delay_s:
            self._next_due_s = min(self._next_due_s, now_s + delay_s)
            self._write(session, message, delay_s, now_s + delay_s)
        else:
            self._execute(session.client_id, now_s)

    def come_back(self, client_id: str) -> None:
        """Cancel the pending will of a client that has reconnected in time."""
        if self._pending.pop(client_id, None) is not None:
            self._erase(client_id)

    def defer_to_tick(self, client_id: str, now_s: float) -> None:
        """Have the next `tick` publish the delayed will of a session that is about to end."""
        if (pending := self._pending.get(client_id)) is not None and pending.is_due_with_session:
            self._pending[client_id] = _Pending(
                pending.message, pending.client, pending.rules, now_s, is_due_with_session=False
            )
            self._next_due_s = min(self._next_due_s, now_s)

    def session_ended(self, client_id: str, now_s: float) -> None:
        """Publish a delayed will now, because its session has ended."""
        if client_id in self._pending and self._pending[client_id].is_due_with_session:
            self._execute(client_id, now_s)

    def tick(self, now_s: float) -> None:
        """Publish the wills that are due."""
        if not self._pending:
            self._awaited.clear()
        if now_s < self._next_due_s:
            return
        for client_id in [client_id for client_id, pending in self._pending.items() if pending.due_s <= now_s]:
            self._execute(client_id, now_s)
        self._next_due_s = min((pending.due_s for pending in self._pending.values()), default=math.inf)

    def _execute(self, client_id: str, now_s: float) -> None:
        pending = self._pending.pop(client_id)
        self._erase(client_id)
        access = self._rules[pending.rules]
        if access is None or access.may_publish(pending.client, pending.message.topic):
            self._publish(replace(pending.message, is_will=True), now_s)
        else:
            self._stats.publishes_refused += 1

    def _write(self, session: Session, message: ReceivedMessage, wait_s: float, due_s: float | None) -> None:
        journal = self._journal
        terms = (wait_s, journal.clock.to_stored_ms(due_s), message.retain, message.message_expiry_interval_s)
        row = (session.client.username, session.rules, *terms, *journal.message_row(message, None))
        journal.put(("wills", session.client_id), row, is_new=due_s is None)

    def _erase(self, client_id: str) -> None:
        self._journal.delete(("wills", client_id))
        self._journal.is_awaited |= self._journal.is_durable


def _delay_s(session: Session, will: Will) -> int:
    return min(will.properties.will_delay_interval_s or 0, session.expiry_interval_s)


def will_message(client_id: str, will: Will) -> ReceivedMessage:
    """Return the message that a will becomes when it is published."""
    properties = will.properties
    return ReceivedMessage(
        client_id=client_id,
        topic=will.topic,
        payload=will.payload,
        qos=will.qos,
        retain=will.retain,
        user_properties=properties.user_properties,
        content_type=properties.content_type,
        response_topic=properties.response_topic,
        correlation_data=properties.correlation_data,
        payload_format_indicator=properties.payload_format_indicator,
        message_expiry_interval_s=properties.message_expiry_interval_s,
    )
