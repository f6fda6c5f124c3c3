"""Holds the broker's counters, and logs its warnings at a limited rate."""

from dataclasses import dataclass, field
from typing import Final

import structlog

PERIOD_S: Final = 60.0
LINES_MAX: Final = 20
"""The most warnings of one kind in a period. Each client gets at most one of them."""

log = structlog.get_logger()


@dataclass(slots=True)
class EndpointStats:
    """The broker's metrics. Fields named `*_now`, `held_bytes`, `queued_bytes` and `retained_bytes` are gauges."""

    connections_now: int = 0
    connections_accepted: int = 0
    clients_admitted: int = 0
    connections_refused: int = 0
    """Connections over `connections_max`, without a trusted certificate, or refused in CONNACK."""
    logins_refused: int = 0
    """The refused connections whose login `access` rejected."""
    publishes_refused: int = 0
    """Messages and wills on a topic that their client may not publish on."""
    protocol_errors: int = 0
    """Connections closed because of what their client sent."""
    internal_errors: int = 0
    """Messages on which a bug in the broker or its host raised an exception. Each closed its connection."""
    keep_alive_timeouts: int = 0
    connect_timeouts: int = 0
    takeovers: int = 0
    client_id_conflicts: int = 0
    """Takeovers that followed each other so quickly that two clients probably share the client id."""
    oversized: int = 0
    """Messages above a size limit. They were refused, or recorded as lost."""
    messages_shed: int = 0
    """QoS 0 messages and wills that were delivered locally but recorded as lost, because there was no room for them."""
    write_stalls: int = 0
    """Connections closed because their client did not read."""
    sessions_now: int = 0
    subscriptions_now: int = 0
    queued_now: int = 0
    """QoS 1 and 2 messages that subscribers have not acknowledged, sent or not."""
    queued_bytes: int = 0
    sessions_expired: int = 0
    sessions_evicted: int = 0
    """Sessions dropped with their queues, for `sessions_max` or because others needed what they held."""
    messages_received: int = 0
    bytes_received: int = 0
    bytes_sent: int = 0
    messages_appended: int = 0
    append_failures: int = 0
    """Groups for which `append` raised."""
    messages_unappended: int = 0
    """The messages of those groups, and later ones of the same clients. None of them was acknowledged."""
    acks_sent: int = 0
    """PUBACK and PUBREC."""
    duplicates_answered: int = 0
    """Retransmitted PUBLISH packets that were acknowledged without being stored again."""
    qos2_now: int = 0
    """QoS 2 messages between PUBLISH and PUBREL."""
    held_bytes: int = 0
    """The memory of messages that were received and are not stored yet."""
    read_pauses: int = 0
    """Times a connection was not read because `held_bytes_max` was reached."""
    messages_delivered: int = 0
    """PUBLISH packets sent to subscribers."""
    payload_bytes_received: int = 0
    payload_bytes_delivered: int = 0
    shared_subscriptions_now: int = 0
    """The shared subscriptions among `subscriptions_now`."""
    qos0_dropped: int = 0
    """QoS 0 messages not sent to a subscriber that does not read."""
    queue_dropped: int = 0
    """QoS 1 and 2 messages not queued for a session whose queue is full."""
    queue_discarded: int = 0
    """Messages that were queued or in flight when their session ended, and that no other subscriber took over."""
    buffer_evictions: int = 0
    """Connections closed because of `buffered_bytes_max`."""
    queue_expired: int = 0
    """QoS 1 and 2 messages whose expiry passed while they waited."""
    retained_now: int = 0
    retained_bytes: int = 0
    retained_dropped: int = 0
    """Messages that were delivered but not retained, because a limit was reached."""
    queue_evicted: int = 0
    """Messages dropped from the queue of an offline session, to make room for another session."""


@dataclass(slots=True)
class _Period:
    ends_s: float = 0.0
    logged: set[str] = field(default_factory=set)
    left_out: int = 0


class Warnings:
    """Logs warnings about clients. The rate is limited, so a device that retries for ever can't flood the log."""

    def __init__(self) -> None:
        self._periods: dict[str, _Period] = {}

    def add(self, event: str, client_id: str, now_s: float, **fields: object) -> None:
        """Log a warning unless the rate limit suppresses it. The line says how many were suppressed before it."""
        period = self._periods.get(event) or self._periods.setdefault(event, _Period())
        if now_s >= period.ends_s:
            period.ends_s = now_s + PERIOD_S
            period.logged.clear()
        if client_id in period.logged or len(period.logged) >= LINES_MAX:
            period.left_out += 1
            return
        period.logged.add(client_id)
        log.warning(event, client_id=client_id, **fields, left_out_before=period.left_out)
        period.left_out = 0
