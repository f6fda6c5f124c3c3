"""Provides an edge's Prometheus metrics and its readiness check (docs/reference/metrics.md).

Each scrape reads counters that the edge keeps anyway. No metric has a device label, because there may be thousands of
devices, and they choose their own names.
"""

import time
from typing import Final

from tidegate_broker import EndpointStats
from tidegate_edge.agent import Agent
from tidegate_edge.devices.screening import Screening
from tidegate_edge.event_log import metrics as log_metrics
from tidegate_edge.settings import EdgeSettings
from tidegate_edge.uplink import Uplink
from tidegate_runtime.address import MqttUrl
from tidegate_runtime.observability.metric import Readiness, Reading, counter, gauge
from tidegate_wire.uplink.commands import Status

RECEIVED: Final = counter("tidegate_edge_received_messages_total", "PUBLISH packets that devices sent.")
RECEIVED_BYTES: Final = counter("tidegate_edge_received_bytes_total", "Bytes of the PUBLISH packets that devices sent.")
ACKED: Final = counter("tidegate_edge_device_acks_total", "PUBACK and PUBREC packets sent to devices, after a commit.")
REPEATS: Final = counter(
    "tidegate_edge_repeats_total",
    "Retransmissions of messages that were already stored. They are acknowledged, and not stored again.",
)
CONNECTIONS: Final = gauge("tidegate_edge_connections", "MQTT clients that are connected.")
CONNECTIONS_ACCEPTED: Final = counter("tidegate_edge_connections_accepted_total", "MQTT connections accepted.")
CONNECTIONS_REFUSED: Final = counter(
    "tidegate_edge_connections_refused_total", "Connections refused at the limit or with a CONNACK error."
)
CONNECTIONS_CLOSED: Final = counter(
    "tidegate_edge_connections_closed_total", "Connections that the edge closed, by reason.", "reason"
)
LOGINS_REFUSED: Final = counter(
    "tidegate_edge_refused_logins_total",
    "Logins refused because of a wrong password, or a missing or unknown user name.",
)
MESSAGES_REFUSED: Final = counter(
    "tidegate_edge_refused_messages_total",
    "Messages, including wills, that acl_file did not allow.",
)
HELD_BYTES: Final = gauge("tidegate_edge_held_bytes", "Bytes received from devices and not committed yet.")
READ_PAUSES: Final = counter(
    "tidegate_edge_read_pauses_total",
    "Times that the edge paused reading a connection because too many bytes awaited a commit (backpressure).",
)
DELIVERED: Final = counter("tidegate_edge_delivered_messages_total", "PUBLISH packets sent to local subscribers.")
DELIVERY_DROPS: Final = counter(
    "tidegate_edge_undelivered_messages_total",
    "Messages dropped for a local subscriber: it did not read, its queue was full, they expired, its session ended, "
    "or it was offline and another subscriber needed the room.",
    "reason",
)
OVERSIZED: Final = counter(
    "tidegate_edge_oversized_messages_total", "Messages over a size limit. They were refused or recorded as lost."
)
SHED: Final = counter(
    "tidegate_edge_shed_messages_total",
    "QoS 0 messages and wills that went only to local subscribers, because the backlog was full.",
)
FILTERED: Final = counter("tidegate_edge_filtered_events_total", "Events that report by exception left out.", "stream")
RATE_LIMITED: Final = counter(
    "tidegate_edge_rate_limited_events_total", "Events dropped because their device was over its rate limit.", "stream"
)
UNUSABLE_TIMES: Final = counter(
    "tidegate_edge_unusable_times_total", "Events whose time_field was missing or implausible.", "stream"
)
ID_CONFLICTS: Final = counter(
    "tidegate_edge_client_id_conflicts_total", "Times that two clients with the same client id disconnected each other."
)
SESSIONS: Final = gauge("tidegate_edge_sessions", "MQTT sessions, connected or not.")
SESSIONS_DROPPED: Final = counter(
    "tidegate_edge_dropped_sessions_total",
    "Offline sessions dropped with their queues, at the limit of sessions, subscriptions or QoS 2 exchanges.",
)
QUEUED: Final = gauge(
    "tidegate_edge_queued_messages", "QoS 1 and 2 messages that local subscribers have not acknowledged."
)
RETAINED: Final = gauge("tidegate_edge_retained_messages", "Topics with a retained message.")
NOT_RETAINED: Final = counter(
    "tidegate_edge_not_retained_messages_total", "Messages with the retain flag that were accepted but not retained."
)
COMMANDS_WAITING: Final = gauge(
    "tidegate_edge_waiting_commands", "Commands stored at the edge that have no final outcome yet."
)
COMMAND_OUTCOMES: Final = counter(
    "tidegate_edge_command_outcomes_total", "Command outcomes, intermediate and final.", "status"
)
UPLINK_UP: Final = gauge("tidegate_edge_uplink_up", "1 while the uplink is connected and a bridge answers on it.")
UPLINK_CONNECTS: Final = counter("tidegate_edge_uplink_connects_total", "Connections that the uplink made.")
IN_FLIGHT_BATCHES: Final = gauge(
    "tidegate_edge_uplink_in_flight_batches", "Batches that were built and have no final acknowledgement yet."
)
IN_FLIGHT_BYTES: Final = gauge("tidegate_edge_uplink_in_flight_bytes", "Bytes of the batches in flight.")
BACKLOG_DRAIN: Final = gauge(
    "tidegate_edge_backlog_drain_seconds",
    "Estimated time until the backlog has drained; +Inf if it does not shrink, absent before the first measurement.",
)
RTT: Final = gauge(
    "tidegate_edge_uplink_rtt_seconds",
    "Smoothed time from a batch's PUBACK to the core's acknowledgement. A bridge sends both together if the core "
    "stores a small batch within 200 ms. Absent before the first batch.",
)
NO_BRIDGE: Final = gauge(
    "tidegate_edge_uplink_hears_no_bridge",
    "1 while the uplink is connected, but no bridge answers handshakes or batches.",
)
UPLINK_SENT: Final = counter(
    "tidegate_edge_uplink_sent_bytes_total", "Bytes that the uplink sent, TLS and TCP/IP included."
)
UPLINK_RECEIVED: Final = counter(
    "tidegate_edge_uplink_received_bytes_total", "Bytes that the uplink received, TLS and TCP/IP included."
)
SENT_PER_DAY: Final = gauge(
    "tidegate_edge_uplink_sent_bytes_per_day", "Bytes sent per day, based on the last 24 hours."
)
RECEIVED_PER_DAY: Final = gauge(
    "tidegate_edge_uplink_received_bytes_per_day", "Bytes received per day, based on the last 24 hours."
)
HAS_DUPLICATE_ID: Final = gauge("tidegate_edge_has_twin", "1 while a second edge uses the same id.")
CLOCK_OFFSET: Final = gauge(
    "tidegate_edge_clock_offset_seconds",
    "How far the edge's clock is ahead of the bridge's. Absent before the first handshake.",
)

METRICS: Final = (
    RECEIVED,
    RECEIVED_BYTES,
    ACKED,
    REPEATS,
    CONNECTIONS,
    CONNECTIONS_ACCEPTED,
    CONNECTIONS_REFUSED,
    CONNECTIONS_CLOSED,
    LOGINS_REFUSED,
    MESSAGES_REFUSED,
    HELD_BYTES,
    READ_PAUSES,
    DELIVERED,
    DELIVERY_DROPS,
    OVERSIZED,
    SHED,
    FILTERED,
    RATE_LIMITED,
    UNUSABLE_TIMES,
    ID_CONFLICTS,
    SESSIONS,
    SESSIONS_DROPPED,
    QUEUED,
    RETAINED,
    NOT_RETAINED,
    COMMANDS_WAITING,
    COMMAND_OUTCOMES,
    *log_metrics.METRICS,
    UPLINK_UP,
    UPLINK_CONNECTS,
    IN_FLIGHT_BATCHES,
    IN_FLIGHT_BYTES,
    BACKLOG_DRAIN,
    RTT,
    NO_BRIDGE,
    UPLINK_SENT,
    UPLINK_RECEIVED,
    SENT_PER_DAY,
    RECEIVED_PER_DAY,
    HAS_DUPLICATE_ID,
    CLOCK_OFFSET,
)
"""All metrics of an edge."""


class EdgeMetrics:
    """Supplies one edge's metrics and readiness to the HTTP endpoint, even before the event log is open."""

    part: Final = "edge"

    def __init__(self, agent: Agent, settings: EdgeSettings) -> None:
        self._agent = agent
        self._settings = settings

    async def read(self) -> list[Reading]:
        """Read all metrics. Before the event log is open, only the disk's are available."""
        running = self._agent.running
        if running is None:
            return await log_metrics.read(None, self._settings)
        running.uplink.fast_pings.asked(time.monotonic())
        mailbox = running.downlink.mailbox
        return [
            *await log_metrics.read(running.log, self._settings),
            *_of_endpoint(running.endpoint.stats),
            *_of_screening(running.store.screening),
            COMMANDS_WAITING.of(mailbox.waiting),
            COMMAND_OUTCOMES.by({one.value: mailbox.counts[one] for one in Status if one is not Status.SENT}),
            *_of_uplink(running.uplink),
        ]

    async def readiness(self) -> Readiness:
        """Whether devices are served: it listens, and the event log takes events. The uplink need not be up."""
        running = self._agent.running
        if running is None:
            return Readiness(missing=("the edge is starting: its event log is being opened",))
        running.uplink.fast_pings.asked(time.monotonic())
        log = running.log
        details = {
            "edge": self._settings.id,
            "uplink": str(MqttUrl.parse(self._settings.uplink)),
            **uplink_details(running.uplink),
            "backlog_events": log.stats.events,
            "backlog_bytes": log.stats.used_bytes,
            "lost_events": log.stats.all_lost_events,
        }
        return Readiness(missing=log_metrics.missing(log), details=details)


def _of_endpoint(stats: EndpointStats) -> list[Reading]:
    closed = {
        "protocol_error": stats.protocol_errors,
        "keep_alive_timeout": stats.keep_alive_timeouts,
        "connect_timeout": stats.connect_timeouts,
        "takeover": stats.takeovers,
        "write_stall": stats.write_stalls,
        "buffers_full": stats.buffer_evictions,
    }
    drops = {
        "not_read": stats.qos0_dropped,
        "queue_full": stats.queue_dropped,
        "evicted": stats.queue_evicted,
        "expired": stats.queue_expired,
        "session_ended": stats.queue_discarded,
    }
    return [
        RECEIVED.of(stats.messages_received),
        RECEIVED_BYTES.of(stats.bytes_received),
        ACKED.of(stats.acks_sent),
        CONNECTIONS.of(stats.connections_now),
        CONNECTIONS_ACCEPTED.of(stats.connections_accepted),
        CONNECTIONS_REFUSED.of(stats.connections_refused),
        CONNECTIONS_CLOSED.by(closed),
        LOGINS_REFUSED.of(stats.logins_refused),
        MESSAGES_REFUSED.of(stats.publishes_refused),
        HELD_BYTES.of(stats.held_bytes),
        READ_PAUSES.of(stats.read_pauses),
        DELIVERED.of(stats.messages_delivered),
        DELIVERY_DROPS.by(drops),
        REPEATS.of(stats.duplicates_answered),
        OVERSIZED.of(stats.oversized),
        SHED.of(stats.messages_shed),
        ID_CONFLICTS.of(stats.client_id_conflicts),
        SESSIONS.of(stats.sessions_now),
        SESSIONS_DROPPED.of(stats.sessions_evicted),
        QUEUED.of(stats.queued_now),
        RETAINED.of(stats.retained_now),
        NOT_RETAINED.of(stats.retained_dropped),
    ]


def _of_screening(screening: Screening) -> list[Reading]:
    counts = (
        (FILTERED, screening.filtered),
        (RATE_LIMITED, screening.withheld.over_rate),
        (UNUSABLE_TIMES, screening.unusable_times),
    )
    return [metric.by({stream: count[stream] for stream in screening.policies}) for metric, count in counts]


def _of_uplink(uplink: Uplink) -> list[Reading]:
    batches, size_bytes = uplink.forwarder.in_flight
    rtt_ms, drain_s = uplink.forwarder.round_trip_ms, uplink.forwarder.drain_s
    condition = uplink.condition
    sent, received = condition.bytes_per_day
    offset_ms = condition.clock_offset_ms
    return [
        UPLINK_UP.of(uplink.is_up),
        UPLINK_CONNECTS.of(condition.connects),
        IN_FLIGHT_BATCHES.of(batches),
        IN_FLIGHT_BYTES.of(size_bytes),
        BACKLOG_DRAIN.each([] if drain_s is None else [((), drain_s)]),
        RTT.each([] if rtt_ms is None else [((), rtt_ms / 1000)]),
        NO_BRIDGE.of(uplink.hears_no_bridge),
        UPLINK_SENT.of(condition.sent.total_bytes),
        UPLINK_RECEIVED.of(condition.received.total_bytes),
        SENT_PER_DAY.of(sent),
        RECEIVED_PER_DAY.of(received),
        HAS_DUPLICATE_ID.of(bool(condition.twin_address)),
        CLOCK_OFFSET.each([] if offset_ms is None else [((), offset_ms / 1000)]),
    ]


def uplink_details(uplink: Uplink) -> dict[str, object]:
    """Return the uplink's details for `/readyz`."""
    condition = uplink.condition
    sent, received = condition.bytes_per_day
    return {
        "link_sent_bytes_day": sent,
        "link_received_bytes_day": received,
        "clock_offset_ms": condition.clock_offset_ms,
        "twin_address": condition.twin_address,
        "uplink_trouble": condition.trouble,
        "problems": [one.kind for one in uplink.report_schedule.problems if uplink.is_up or one.lasts_offline],
        "uplink_up": uplink.is_up,
    }
