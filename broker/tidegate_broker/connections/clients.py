"""Keeps the table of connected clients, and decides whether there is room for another one."""

from collections.abc import Callable, Mapping
from dataclasses import dataclass, field
from typing import Final, Protocol

import structlog

from tidegate_broker.access import Access, Login
from tidegate_broker.context import Context
from tidegate_wire.mqtt.errors import ProtocolViolationError, ReasonCode

_CONFLICT_S: Final = 120.0
"""If a client id is taken over twice within this time, two clients are probably using it."""
_REMEMBERED_MAX: Final = 4_096
"""How many takeovers are remembered."""

log = structlog.get_logger()


class Connection(Protocol):
    """What the table needs of a connection."""

    client_id: str
    peer: str

    def disconnect(self, reason: ReasonCode, text: str, now_s: float) -> None:
        """Close the connection from the broker's side."""


@dataclass(slots=True)
class Clients[C: Connection]:
    """The connected clients, and the callbacks through which the listener takes part in their logins."""

    _context: Context
    rules: Mapping[str, Access | None]
    """The access rules of the listeners, by name."""
    judge_login: Callable[[C, Login], None]
    """Asks the listener's `Access` to check a login, and then calls the connection's `admit` or `turn_away`."""
    make_client_id: Callable[[], str]
    on_connect: Callable[[str], None] | None
    on_disconnect: Callable[[str, str], None] | None
    on_subscribe: Callable[[str], None] | None
    offers: Callable[[], tuple[tuple[str, str], ...]]
    """Returns the user properties of an MQTT 5 CONNACK."""
    connections: dict[str, C] = field(default_factory=dict)
    """The connections whose CONNECT was accepted, by client id."""
    yielded: dict[C, None] = field(default_factory=dict)
    """The connections that have more work than one turn allows, in the order in which they continue."""
    _taken_over_at_s: dict[str, float] = field(default_factory=dict)

    def make_room(self, connection: C, now_s: float) -> None:
        """Close the existing connection that has this connection's client id (session takeover).

        Raises:
            ProtocolViolationError: there is no such connection, and `connections_max` is reached.
        """
        client_id = connection.client_id
        predecessor = self.connections.get(client_id)
        if predecessor is None:
            if len(self.connections) >= self._context.limits.connections_max:
                raise ProtocolViolationError(
                    f"server busy: connections_max is {self._context.limits.connections_max}", ReasonCode.SERVER_BUSY
                )
            return
        self._context.stats.takeovers += 1
        before_s = self._taken_over_at_s.get(client_id)
        if before_s is not None and now_s - before_s < _CONFLICT_S:
            self._context.stats.client_id_conflicts += 1
            self._context.warnings.add(
                "mqtt_client_id_used_twice",
                client_id,
                now_s,
                peer=connection.peer,
                other_peer=predecessor.peer,
                hint="two clients with the same client id keep disconnecting each other: give each an id of its own, "
                "and an account of its own unless theirs is --shared",
            )
        else:
            log.info("mqtt_session_taken_over", client_id=client_id, peer=connection.peer, other_peer=predecessor.peer)
        if len(self._taken_over_at_s) >= _REMEMBERED_MAX:
            self._taken_over_at_s.clear()
        self._taken_over_at_s[client_id] = now_s
        predecessor.disconnect(ReasonCode.SESSION_TAKEN_OVER, "session taken over", now_s)
