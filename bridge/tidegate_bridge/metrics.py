"""What a bridge shows of itself: metrics for Prometheus, and whether it can carry events (docs/reference/metrics.md).

Everything is read from where it is kept anyway, when somebody asks.
"""

from __future__ import annotations

import asyncio
import time
from collections.abc import Callable
from itertools import islice
from typing import Final, Protocol

from tidegate_bridge.status.edge_roster import EdgeRoster
from tidegate_bridge.uplink.service import UplinkService
from tidegate_runtime.observability.metric import Metric, Readiness, Reading, counter, gauge, histogram
from tidegate_wire.errors import TidegateError
from tidegate_wire.uplink.commands import Status
from tidegate_wire.uplink.status_report import StatusReport

EDGES_SHOWN_MAX: Final = 1_000
"""Edges with time series of their own, 15 each: a Prometheus server takes millions, but the names come from outside.
Those that joined first are shown, so that a series does not come and go."""

PROBE_TIMEOUT_S: Final = 3.0
"""How long the core may take to say that it is there: three elections."""

BATCHES: Final = counter("tidegate_bridge_batches_total", "Batches that edges sent, repeats included.")
STORED_BATCHES: Final = counter("tidegate_bridge_stored_batches_total", "Batches that the core has, by its own answer.")
STORED_EVENTS: Final = counter("tidegate_bridge_stored_events_total", "Events of those batches.")
STORED_BYTES: Final = counter("tidegate_bridge_stored_bytes_total", "Bytes of those batches, as they were sent.")
REFUSED: Final = counter(
    "tidegate_bridge_refused_batches_total",
    "Batches answered with an error, by its name; many are sent again and stored then.",
    "reason",
)
UNREADABLE: Final = counter(
    "tidegate_bridge_unreadable_messages_total", "Messages that are none of the uplink's, or in another edge's name."
)
PASSED_OVER: Final = counter(
    "tidegate_bridge_passed_over_messages_total", "Hellos and presences beyond a limit; edges send them again."
)
PRODUCE_SECONDS: Final = histogram(
    "tidegate_bridge_produce_seconds", "From a Produce request to the core's answer, which comes after its commit."
)
IN_FLIGHT_BATCHES: Final = gauge("tidegate_bridge_in_flight_batches", "Batches taken and not answered yet.")
IN_FLIGHT_BYTES: Final = gauge("tidegate_bridge_in_flight_bytes", "Bytes of those batches.")
TRANSPORT_UP: Final = gauge(
    "tidegate_bridge_transport_up", "1 while it listens for edges, or is subscribed at the broker."
)
CORE_CONNECTIONS: Final = gauge("tidegate_bridge_core_connections", "Core nodes to which there is a connection.")
EDGES_ONLINE: Final = gauge("tidegate_bridge_edges_online", "Edges that said they are online, to this bridge.")
EDGE_ONLINE: Final = gauge(
    "tidegate_bridge_edge_online", "1 if the edge's last presence said online, 0 if not.", "edge"
)
EDGE_LAST_ONLINE: Final = gauge(
    "tidegate_bridge_edge_last_online_timestamp_seconds",
    "When the edge was last known to be online (Unix time).",
    "edge",
)
EDGE_BACKLOG_EVENTS: Final = gauge(
    "tidegate_bridge_edge_backlog_events", "Events in the edge's log, by its last own presence.", "edge"
)
EDGE_BACKLOG_BYTES: Final = gauge(
    "tidegate_bridge_edge_backlog_bytes", "Bytes of the edge's log in use, by its last own presence.", "edge"
)
EDGE_LOST: Final = counter(
    "tidegate_bridge_edge_lost_events_total",
    "Events that the edge's loss records account for since its log was made, by its last own presence.",
    "edge",
)
EDGE_REMOVED: Final = gauge("tidegate_bridge_edge_removed", "1 for an edge that was taken away for good.", "edge")
EDGES_LEFT_OUT: Final = gauge(
    "tidegate_bridge_edges_left_out", f"Edges beyond the {EDGES_SHOWN_MAX} that are shown one by one."
)

EDGE_FIGURES: Final[tuple[tuple[Metric, Callable[[StatusReport], float | None]], ...]] = (
    (
        gauge("tidegate_bridge_edge_backlog_bytes_max", "Where the edge's log is full.", "edge"),
        lambda edge: edge.backlog_bytes_max,
    ),
    (
        gauge(
            "tidegate_bridge_edge_backlog_oldest_timestamp_seconds",
            "Time of the oldest event in the edge's log, if any.",
            "edge",
        ),
        lambda edge: _seconds(edge.oldest_event_time_ms),
    ),
    (
        gauge("tidegate_bridge_edge_disk_free_bytes", "Free on the edge's disk.", "edge"),
        lambda edge: edge.disk_free_bytes,
    ),
    (
        gauge("tidegate_bridge_edge_disk_size_bytes", "Size of the edge's disk.", "edge"),
        lambda edge: edge.disk_total_bytes,
    ),
    (
        gauge("tidegate_bridge_edge_disk_written_bytes_per_day", "What the edge's log writes to its disk.", "edge"),
        lambda edge: edge.disk_written_bytes_day,
    ),
    (
        gauge(
            "tidegate_bridge_edge_disk_write_budget_bytes_per_day", "What it may write, for the card to last.", "edge"
        ),
        lambda edge: edge.disk_write_budget_bytes_day,
    ),
    (
        gauge("tidegate_bridge_edge_link_bytes_per_day", "What the edge's uplink sends and receives.", "edge"),
        lambda edge: edge.link_sent_bytes_day and edge.link_sent_bytes_day + (edge.link_received_bytes_day or 0),
    ),
    (
        gauge("tidegate_bridge_edge_certificate_expiry_timestamp_seconds", "When the edge's certificate ends.", "edge"),
        lambda edge: _seconds(edge.certificate_ends_ms),
    ),
    (
        gauge(
            "tidegate_bridge_edge_clock_offset_seconds", "How far the edge's clock is ahead of its bridge's.", "edge"
        ),
        lambda edge: _seconds(edge.clock_offset_ms),
    ),
    (
        gauge("tidegate_bridge_edge_has_twin", "1 while another edge has this id.", "edge"),
        lambda edge: bool(edge.twin_address),
    ),
)
"""For edges behind firewalls, which nobody can scrape: by their last own presence, absent where that does not say."""

OPEN_COMMANDS: Final = gauge(
    "tidegate_bridge_open_commands", "Commands that have not ended; the same at every bridge.", "stage"
)
COMMAND_OUTCOMES: Final = counter(
    "tidegate_bridge_command_outcomes_total", "Steps and ends of commands that this bridge wrote down.", "status"
)

METRICS: Final = (
    BATCHES,
    STORED_BATCHES,
    STORED_EVENTS,
    STORED_BYTES,
    REFUSED,
    UNREADABLE,
    PASSED_OVER,
    PRODUCE_SECONDS,
    IN_FLIGHT_BATCHES,
    IN_FLIGHT_BYTES,
    TRANSPORT_UP,
    CORE_CONNECTIONS,
    OPEN_COMMANDS,
    COMMAND_OUTCOMES,
    EDGES_ONLINE,
    EDGE_ONLINE,
    EDGE_LAST_ONLINE,
    EDGE_BACKLOG_EVENTS,
    EDGE_BACKLOG_BYTES,
    EDGE_LOST,
    *(metric for metric, _ in EDGE_FIGURES),
    EDGE_REMOVED,
    EDGES_LEFT_OUT,
)
"""All of them."""


class Transport(Protocol):
    """Either way in."""

    @property
    def is_up(self) -> bool:
        """Whether batches of edges can come in."""


class BridgeMetrics:
    """One bridge, as the endpoint sees it."""

    part: Final = "bridge"

    def __init__(self, service: UplinkService, transport: Transport) -> None:
        self._service = service
        self._transport = transport

    async def read(self) -> list[Reading]:
        """All of its metrics."""
        service = self._service
        stats = service.stats
        batches, size_bytes = service.in_flight
        return [
            BATCHES.of(stats.batches),
            STORED_BATCHES.of(stats.stored),
            STORED_EVENTS.of(stats.stored_events),
            STORED_BYTES.of(stats.stored_bytes),
            REFUSED.by(stats.refused),
            UNREADABLE.of(stats.unreadable),
            PASSED_OVER.of(stats.passed_over),
            PRODUCE_SECONDS.of(service.produce_seconds),
            IN_FLIGHT_BATCHES.of(batches),
            IN_FLIGHT_BYTES.of(size_bytes),
            TRANSPORT_UP.of(self._transport.is_up),
            CORE_CONNECTIONS.of(service.core_connections),
            OPEN_COMMANDS.by({stage.name.lower(): count for stage, count in service.downlink.count_open().items()}),
            COMMAND_OUTCOMES.by({status.value: service.downlink.written[status] for status in Status}),
            *_of_edges(service.roster),
        ]

    async def readiness(self) -> Readiness:
        """Whether edges are served and the core answers: it is asked now."""
        missing = []
        if not self._transport.is_up:
            missing.append("no way in for edges: the broker is not connected, or does not take the subscription")
        unreachable = await self._core_failure()
        if unreachable:
            missing.append(f"the core does not answer: {unreachable}")
        batches, _ = self._service.in_flight
        details = {"edges_online": self._service.roster.online, "batches_in_flight": batches}
        return Readiness(missing=tuple(missing), details=details)

    async def _core_failure(self) -> str:
        """Why the core can't be reached; empty if it can."""
        try:
            async with asyncio.timeout(PROBE_TIMEOUT_S):
                await self._service.ask_core()
        except TimeoutError:
            return f"nothing came within {PROBE_TIMEOUT_S:g} s"
        except TidegateError as error:
            return str(error)
        return ""


def _of_edges(roster: EdgeRoster) -> list[Reading]:
    shown = dict(islice(roster.edges.items(), EDGES_SHOWN_MAX))
    now_s = time.time()
    return [
        EDGES_ONLINE.of(roster.online),
        EDGES_LEFT_OUT.of(len(roster.edges) - len(shown)),
        EDGE_REMOVED.by(dict.fromkeys(roster.removed[-EDGES_SHOWN_MAX:], 1)),
        EDGE_ONLINE.by({name: edge.last.online for name, edge in shown.items()}),
        EDGE_LAST_ONLINE.by(_known({name: edge.last_online_s(now_s) for name, edge in shown.items()})),
        EDGE_BACKLOG_EVENTS.by({name: edge.figures.backlog_events for name, edge in shown.items()}),
        EDGE_BACKLOG_BYTES.by({name: edge.figures.backlog_bytes for name, edge in shown.items()}),
        EDGE_LOST.by({name: edge.figures.lost_events for name, edge in shown.items()}),
        *(
            metric.by(_known({name: read(edge.figures) for name, edge in shown.items()}))
            for metric, read in EDGE_FIGURES
        ),
    ]


def _known(values: dict[str, float | None]) -> dict[str, float]:
    return {name: value for name, value in values.items() if value is not None}


def _seconds(time_ms: int | None) -> float | None:
    return None if time_ms is None else time_ms / 1000
