"""What an edge shows of its uplink."""

from __future__ import annotations

from typing import Final

from tidegate_edge.uplink import Uplink
from tidegate_wire.observability.metric import Reading, counter, gauge

UPLINK_UP: Final = gauge("tidegate_edge_uplink_up", "1 while the uplink is connected and a bridge answers on it.")
UPLINK_CONNECTS: Final = counter("tidegate_edge_uplink_connects_total", "Connections that the uplink made.")
IN_FLIGHT_BATCHES: Final = gauge(
    "tidegate_edge_uplink_in_flight_batches", "Batches that were cut and have no final answer yet."
)
IN_FLIGHT_BYTES: Final = gauge("tidegate_edge_uplink_in_flight_bytes", "Bytes of those batches.")
RTT: Final = gauge(
    "tidegate_edge_uplink_rtt_seconds",
    "From a batch's PUBACK to the core's acknowledgement, smoothed; absent before.",
)
NO_BRIDGE: Final = gauge(
    "tidegate_edge_uplink_hears_no_bridge", "1 while the uplink is connected, and hellos or batches get no answer."
)
SENT: Final = counter("tidegate_edge_uplink_sent_bytes_total", "Bytes that the uplink sent, TLS and TCP/IP included.")
RECEIVED: Final = counter("tidegate_edge_uplink_received_bytes_total", "Bytes that the uplink received, likewise.")
SENT_PER_DAY: Final = gauge("tidegate_edge_uplink_sent_bytes_per_day", "Bytes sent a day, by the last 24 hours.")
RECEIVED_PER_DAY: Final = gauge(
    "tidegate_edge_uplink_received_bytes_per_day", "Bytes received a day, by the last 24 hours."
)
HAS_TWIN: Final = gauge("tidegate_edge_has_twin", "1 while another edge has this id.")
CLOCK_OFFSET: Final = gauge(
    "tidegate_edge_clock_offset_seconds", "How far this clock is ahead of the bridge's; absent before a welcome."
)

METRICS: Final = (
    UPLINK_UP,
    UPLINK_CONNECTS,
    IN_FLIGHT_BATCHES,
    IN_FLIGHT_BYTES,
    RTT,
    NO_BRIDGE,
    SENT,
    RECEIVED,
    SENT_PER_DAY,
    RECEIVED_PER_DAY,
    HAS_TWIN,
    CLOCK_OFFSET,
)


def read(uplink: Uplink) -> list[Reading]:
    """All of them."""
    batches, size_bytes = uplink.in_flight
    rtt_ms = uplink.round_trip_ms
    condition = uplink.condition
    sent, received = condition.bytes_per_day
    offset_ms = condition.clock_offset_ms
    return [
        UPLINK_UP.of(uplink.is_up),
        UPLINK_CONNECTS.of(condition.connects),
        IN_FLIGHT_BATCHES.of(batches),
        IN_FLIGHT_BYTES.of(size_bytes),
        RTT.each([] if rtt_ms is None else [((), rtt_ms / 1000)]),
        NO_BRIDGE.of(uplink.hears_no_bridge),
        SENT.of(condition.sent.total_bytes),
        RECEIVED.of(condition.received.total_bytes),
        SENT_PER_DAY.of(sent),
        RECEIVED_PER_DAY.of(received),
        HAS_TWIN.of(bool(condition.twin_address)),
        CLOCK_OFFSET.each([] if offset_ms is None else [((), offset_ms / 1000)]),
    ]


def details(uplink: Uplink) -> dict[str, object]:
    """For `/readyz`."""
    condition = uplink.condition
    sent, received = condition.bytes_per_day
    return {
        "link_sent_bytes_day": sent,
        "link_received_bytes_day": received,
        "clock_offset_ms": condition.clock_offset_ms,
        "twin_address": condition.twin_address,
        "uplink_trouble": condition.trouble,
        "uplink_up": uplink.is_up,
    }
