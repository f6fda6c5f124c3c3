"""What an edge shows of its uplink."""

from __future__ import annotations

from typing import Final

from tidegate_edge.uplink import Uplink
from tidegate_wire.observability.metric import Reading, counter, gauge

UPLINK_UP: Final = gauge("tidegate_edge_uplink_up", "1 while the uplink is connected and a bridge has answered on it.")
UPLINK_CONNECTS: Final = counter("tidegate_edge_uplink_connects_total", "Connections that the uplink made.")
IN_FLIGHT_BATCHES: Final = gauge(
    "tidegate_edge_uplink_in_flight_batches", "Batches that were cut and have no final answer yet."
)
IN_FLIGHT_BYTES: Final = gauge("tidegate_edge_uplink_in_flight_bytes", "Bytes of those batches.")
RTT: Final = gauge(
    "tidegate_edge_uplink_rtt_seconds",
    "From a batch's PUBACK to the core's acknowledgement, smoothed; absent before.",
)

METRICS: Final = (
    UPLINK_UP,
    UPLINK_CONNECTS,
    IN_FLIGHT_BATCHES,
    IN_FLIGHT_BYTES,
    RTT,
)


def read(uplink: Uplink) -> list[Reading]:
    """All of them."""
    batches, size_bytes = uplink.in_flight
    rtt_ms = uplink.round_trip_ms
    return [
        UPLINK_UP.of(uplink.is_up),
        UPLINK_CONNECTS.of(uplink.connects),
        IN_FLIGHT_BATCHES.of(batches),
        IN_FLIGHT_BYTES.of(size_bytes),
        RTT.each([] if rtt_ms is None else [((), rtt_ms / 1000)]),
    ]


def details(uplink: Uplink) -> dict[str, object]:
    """For `/readyz`."""
    return {"uplink_up": uplink.is_up}
