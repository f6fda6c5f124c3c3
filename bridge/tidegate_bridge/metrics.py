"""Provides a bridge's Prometheus metrics and its readiness check (docs/reference/metrics.md).

Each scrape reads counters that the bridge keeps anyway.
"""

import asyncio
import time
from collections.abc import Callable
from itertools import chain, islice
from typing import Final, Protocol

from tidegate_bridge.status.edge_roster import EdgeRoster, EdgeState
from tidegate_bridge.uplink.service import UplinkService
from tidegate_runtime.causes import CERTIFICATE_WARNING_MS, causes_in
from tidegate_runtime.observability.metric import Metric, Readiness, Reading, counter, gauge, histogram
from tidegate_wire.errors import TidegateError
from tidegate_wire.uplink.card_life import YEAR_S
from tidegate_wire.uplink.commands import Status
from tidegate_wire.uplink.status_report import StatusReport

EDGES_SHOWN_MAX: Final = 1_000
"""The most edges that get their own time series, about 20 each.

The limit exists because edges choose their names. The edges that joined first are shown, so that a series does not come
and go. As many again are shown while they have a problem.
"""

PROBE_TIMEOUT_S: Final = 3.0
"""How long the readiness check waits for the core. It is enough for three elections."""

BATCHES: Final = counter("tidegate_bridge_batches_total", "Batches received from edges, including retransmissions.")
STORED_BATCHES: Final = counter("tidegate_bridge_stored_batches_total", "Batches that the core has acknowledged.")
STORED_EVENTS: Final = counter(
    "tidegate_bridge_stored_events_total", "Events in the batches that the core has acknowledged."
)
STORED_BYTES: Final = counter(
    "tidegate_bridge_stored_bytes_total", "Bytes of the batches that the core has acknowledged, as sent."
)
REFUSED: Final = counter(
    "tidegate_bridge_refused_batches_total",
    "Batches that failed, by error name. Many are retried, by the edge or by the bridge, and then stored.",
    "reason",
)
UNREADABLE: Final = counter(
    "tidegate_bridge_unreadable_messages_total", "Uplink messages that were malformed or carried another edge's id."
)
PASSED_OVER: Final = counter(
    "tidegate_bridge_passed_over_messages_total",
    "Handshakes, status reports and polls dropped at a limit. Edges send them again.",
)
PRODUCE_SECONDS: Final = histogram(
    "tidegate_bridge_produce_seconds", "Time from a Produce request to the core's response, which includes the commit."
)
IN_FLIGHT_BATCHES: Final = gauge("tidegate_bridge_in_flight_batches", "Batches on their way to the core.")
IN_FLIGHT_BYTES: Final = gauge("tidegate_bridge_in_flight_bytes", "Bytes of the batches in flight.")
WAITING_BATCHES: Final = gauge("tidegate_bridge_waiting_batches", "Batches that wait for room among those in flight.")
WAITING_BYTES: Final = gauge("tidegate_bridge_waiting_bytes", "Memory of the waiting batches.")
WAITING_EDGES: Final = gauge(
    "tidegate_bridge_waiting_edges", "Edges whose batch or handshake has been unanswered for two seconds."
)
BUSY_NOTICES: Final = counter("tidegate_bridge_busy_notices_total", "Requests to an edge to wait.")
CORE_WAIT: Final = gauge(
    "tidegate_bridge_core_wait_seconds",
    "The longest wait of a batch or a handshake for the core, in the last 5 seconds.",
)
LOAD: Final = gauge(
    "tidegate_bridge_load_ratio", "The share of the last 15 seconds in which the bridge had no time to spare."
)
CONNECTIONS: Final = gauge("tidegate_bridge_connections", "Open connections of edges.")
CONNECTIONS_MAX: Final = gauge("tidegate_bridge_connections_max", "The setting connections_max, or 0 behind a broker.")
WAITING_CONNECTIONS: Final = gauge(
    "tidegate_bridge_waiting_connections", "Connections that wait for their TLS handshake."
)
TURNED_AWAY: Final = counter(
    "tidegate_bridge_turned_away_connections_total",
    "Connections that were reset because their TLS handshake could not begin in time. Their edges try again.",
)
TRANSPORT_UP: Final = gauge(
    "tidegate_bridge_transport_up", "1 while the bridge listens for edges or is subscribed at the broker."
)
CORE_CONNECTIONS: Final = gauge("tidegate_bridge_core_connections", "Core nodes that the bridge is connected to.")
EDGES_ONLINE: Final = gauge(
    "tidegate_bridge_edges_online", "Edges that have reported to this bridge that they are online."
)
EDGE_ONLINE: Final = gauge(
    "tidegate_bridge_edge_online", "1 if the edge was online in its last status report, otherwise 0.", "edge"
)
EDGE_LAST_ONLINE: Final = gauge(
    "tidegate_bridge_edge_last_online_timestamp_seconds",
    "When the edge was last known to be online (Unix time).",
    "edge",
)
EDGE_BACKLOG_EVENTS: Final = gauge(
    "tidegate_bridge_edge_backlog_events", "Events in the edge's backlog, from its last status report.", "edge"
)
EDGE_BACKLOG_BYTES: Final = gauge(
    "tidegate_bridge_edge_backlog_bytes", "Bytes in use in the edge's event log, from its last status report.", "edge"
)
EDGE_LOST: Final = counter(
    "tidegate_bridge_edge_lost_events_total",
    "Events in the edge's loss records since its event log was created, from its last status report.",
    "edge",
)
EDGE_REMOVED: Final = gauge("tidegate_bridge_edge_removed", "1 for an edge that was permanently removed.", "edge")
ADMITS_EDGES: Final = gauge("tidegate_bridge_admits_edges", "0 while the bridge refuses every edge, otherwise 1.")
EDGE_REFUSED: Final = gauge(
    "tidegate_bridge_edge_refused", "1 for an edge whose connection or events the bridge refuses at present.", "edge"
)
EDGE_UNREPORTED: Final = gauge(
    "tidegate_bridge_edge_never_reported", "1 for a site that has joined, and has never reported.", "edge"
)
MACHINES_WAITING: Final = gauge(
    "tidegate_bridge_machines_waiting",
    "New machines that wait for the operator, because they need `approval`, their `name` is taken, or their `token` "
    "is used up or has expired.",
    "reason",
)
SITES_DIFFERING: Final = gauge(
    "tidegate_bridge_sites_differing",
    "Sites whose settings, accounts or version differ from the desired ones. One bridge at a time counts them.",
    "state",
)
EDGE_LACKS_ACCOUNTS: Final = gauge(
    "tidegate_bridge_edge_lacks_accounts", "1 if the edge has lost its device accounts, otherwise 0.", "edge"
)
EDGE_UPGRADE_FAILED: Final = gauge(
    "tidegate_bridge_edge_upgrade_failed",
    "1 if the edge's last upgrade failed or was rolled back, otherwise 0.",
    "edge",
)
EDGE_PROBLEM: Final = gauge(
    "tidegate_bridge_edge_problem",
    "1 for each problem that the edge's last status report shows. The cause is its `kind` in `tidegate status --json`.",
    "edge",
    "cause",
)
EDGES_LEFT_OUT: Final = gauge(
    "tidegate_bridge_edges_left_out",
    "Edges of which only the time when they were last online is exported. All series exist for the first "
    f"{EDGES_SHOWN_MAX} edges, and for as many more that have a problem.",
)

EDGE_FIGURES: Final[tuple[tuple[Metric, Callable[[StatusReport], float | None]], ...]] = (
    (
        gauge("tidegate_bridge_edge_backlog_bytes_max", "The size limit of the edge's event log.", "edge"),
        lambda edge: edge.backlog_bytes_max,
    ),
    (
        gauge(
            "tidegate_bridge_edge_full_streams",
            "Streams whose events the edge refuses, for lack of room or a failed disk.",
            "edge",
        ),
        lambda edge: len(edge.refused_streams),
    ),
    (
        gauge(
            "tidegate_bridge_edge_backlog_oldest_timestamp_seconds",
            "Time of the oldest event in the edge's backlog. Absent if the backlog is empty.",
            "edge",
        ),
        lambda edge: _seconds(edge.oldest_event_time_ms),
    ),
    (
        gauge(
            "tidegate_bridge_edge_backlog_oldest_age_seconds",
            "Age of the oldest event in the edge's backlog at its last status report; 0 if the backlog was empty.",
            "edge",
        ),
        lambda edge: max(0, edge.time_ms - (edge.oldest_event_time_ms or edge.time_ms)) / 1000,
    ),
    (
        gauge(
            "tidegate_bridge_edge_devices_connected",
            "Devices that were connected to the edge at its last status report.",
            "edge",
        ),
        lambda edge: edge.devices_connected,
    ),
    (
        gauge(
            "tidegate_bridge_edge_resend_waiting_events",
            "Events that the core has lost, and that the edge will resend by itself. Absent without a recent loss.",
            "edge",
        ),
        lambda edge: sum(one.waiting for one in edge.resends) if edge.resends else None,
    ),
    (
        gauge(
            "tidegate_bridge_edge_resend_withheld_events",
            "Events that the core has lost, and that wait for `tidegate site resend`. Absent without a recent loss.",
            "edge",
        ),
        lambda edge: sum(one.withheld for one in edge.resends) if edge.resends else None,
    ),
    (
        gauge(
            "tidegate_bridge_edge_resend_returned_events",
            "Events that the core had lost, and that the edge has resent. Absent without a recent loss.",
            "edge",
        ),
        lambda edge: sum(one.returned for one in edge.resends) if edge.resends else None,
    ),
    (
        gauge(
            "tidegate_bridge_edge_resend_lost_events",
            "Events that the core has lost, and that the edge no longer has. Absent without a recent loss.",
            "edge",
        ),
        lambda edge: sum(one.lost for one in edge.resends) if edge.resends else None,
    ),
    (
        gauge(
            "tidegate_bridge_edge_unchecked_streams",
            "Streams of which the edge does not know whether the core still has its events. Absent if there is none.",
            "edge",
        ),
        lambda edge: len(edge.checks) or None,
    ),
    (
        gauge("tidegate_bridge_edge_disk_free_bytes", "Free space on the edge's disk.", "edge"),
        lambda edge: edge.disk_free_bytes,
    ),
    (
        gauge("tidegate_bridge_edge_disk_size_bytes", "Size of the edge's disk.", "edge"),
        lambda edge: edge.disk_total_bytes,
    ),
    (
        gauge(
            "tidegate_bridge_edge_disk_written_bytes_per_day",
            "Bytes that the edge's event log writes to disk per day.",
            "edge",
        ),
        lambda edge: edge.disk_written_bytes_day,
    ),
    (
        gauge(
            "tidegate_bridge_edge_disk_write_budget_bytes_per_day",
            "The edge's daily write budget, which limits SD card wear; 0 for none.",
            "edge",
        ),
        lambda edge: None if edge.disk_written_bytes_day is None else edge.disk_write_budget_bytes_day or 0,
    ),
    (
        gauge(
            "tidegate_bridge_edge_card_life_seconds",
            "How long a new SD card lasts at the edge's rate of writes. Absent for other kinds of disk.",
            "edge",
        ),
        lambda edge: edge.card_life_years and edge.card_life_years * YEAR_S,
    ),
    (
        gauge(
            "tidegate_bridge_edge_link_bytes_per_day",
            "Bytes that the edge's uplink sends and receives per day.",
            "edge",
        ),
        lambda edge: edge.link_sent_bytes_day and edge.link_sent_bytes_day + (edge.link_received_bytes_day or 0),
    ),
    (
        gauge(
            "tidegate_bridge_edge_certificate_expiry_timestamp_seconds", "When the edge's certificate expires.", "edge"
        ),
        lambda edge: _seconds(edge.certificate_ends_ms),
    ),
    (
        gauge(
            "tidegate_bridge_edge_clock_offset_seconds", "How far the edge's clock is ahead of its bridge's.", "edge"
        ),
        lambda edge: _seconds(edge.clock_offset_ms),
    ),
    (
        gauge("tidegate_bridge_edge_has_twin", "1 while a second edge uses the same id.", "edge"),
        lambda edge: bool(edge.twin_address),
    ),
)
"""Values from each edge's last status report, for edges that can't be scraped because of a firewall.

A value that the report lacks is absent.
"""

OPEN_COMMANDS: Final = gauge(
    "tidegate_bridge_open_commands", "Commands without a final outcome. Every bridge reports the same number.", "stage"
)
COMMAND_OUTCOMES: Final = counter(
    "tidegate_bridge_command_outcomes_total",
    "Command outcomes, intermediate and final, that this bridge has written.",
    "status",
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
    *(WAITING_BATCHES, WAITING_BYTES, WAITING_EDGES, BUSY_NOTICES, CORE_WAIT, LOAD),
    *(CONNECTIONS, CONNECTIONS_MAX, WAITING_CONNECTIONS, TURNED_AWAY),
    EDGES_ONLINE,
    EDGE_ONLINE,
    EDGE_LAST_ONLINE,
    EDGE_BACKLOG_EVENTS,
    EDGE_BACKLOG_BYTES,
    EDGE_LOST,
    *(metric for metric, _ in EDGE_FIGURES),
    ADMITS_EDGES,
    EDGE_REFUSED,
    EDGE_UNREPORTED,
    MACHINES_WAITING,
    SITES_DIFFERING,
    EDGE_LACKS_ACCOUNTS,
    EDGE_UPGRADE_FAILED,
    EDGE_PROBLEM,
    EDGE_REMOVED,
    EDGES_LEFT_OUT,
)
"""All metrics of a bridge."""


class Transport(Protocol):
    """How edges reach the bridge: directly, or through a broker."""

    @property
    def is_up(self) -> bool:
        """Whether batches of edges can come in."""


class BridgeMetrics:
    """Supplies one bridge's metrics and readiness to the HTTP endpoint."""

    part: Final = "bridge"

    def __init__(self, service: UplinkService, transport: Transport) -> None:
        self._service = service
        self._transport = transport

    async def read(self) -> list[Reading]:
        """All of its metrics."""
        service = self._service
        stats = service.stats
        batches, size_bytes = service.batches.in_flight
        load, (waiting_batches, waiting_bytes) = service.overload.load(), service.batches.waiting
        return [
            BATCHES.of(stats.batches),
            STORED_BATCHES.of(stats.stored),
            STORED_EVENTS.of(stats.stored_events),
            STORED_BYTES.of(stats.stored_bytes),
            REFUSED.by(stats.refused),
            UNREADABLE.of(stats.unreadable),
            PASSED_OVER.of(stats.passed_over),
            PRODUCE_SECONDS.of(service.own_reports.produce_seconds),
            IN_FLIGHT_BATCHES.of(batches),
            IN_FLIGHT_BYTES.of(size_bytes),
            WAITING_BATCHES.of(waiting_batches),
            WAITING_BYTES.of(waiting_bytes),
            WAITING_EDGES.of(load.waiting_edges),
            BUSY_NOTICES.of(stats.busy_notices),
            CORE_WAIT.of(load.core_wait_ms / 1000),
            LOAD.of(load.recent_percent / 100),
            CONNECTIONS.of(load.connections),
            CONNECTIONS_MAX.of(load.connections_max),
            WAITING_CONNECTIONS.of(load.waiting_connections),
            TURNED_AWAY.of(service.overload.connections().turned_away),
            TRANSPORT_UP.of(self._transport.is_up),
            CORE_CONNECTIONS.of(service.core_connections),
            OPEN_COMMANDS.by({stage.name.lower(): count for stage, count in service.downlink.count_open().items()}),
            COMMAND_OUTCOMES.by({status.value: service.downlink.written[status] for status in Status}),
            ADMITS_EDGES.of(not service.sites.closed_because()),
            EDGE_REFUSED.by(dict.fromkeys(islice(service.sites.refused_edges(), EDGES_SHOWN_MAX), 1)),
            EDGE_UNREPORTED.by(dict.fromkeys(service.sites.unreported_sites(), 1)),
            MACHINES_WAITING.by(
                {
                    "approval": len([*service.sites.waiting()]),
                    "name": len([*service.sites.contested()]),
                    "token": len(service.sites.spent_tokens.current(time.monotonic())),
                }
            ),
            SITES_DIFFERING.by(service.convergence.count_differences()),
            *_of_edges(service.roster),
        ]

    async def readiness(self) -> Readiness:
        """Check that edges can reach the bridge, and that the core answers a request now."""
        missing = []
        if not self._transport.is_up:
            missing.append("edges can't reach the bridge: the broker is not connected, or refuses the subscription")
        unreachable = await self._core_failure()
        if unreachable:
            missing.append(f"the core does not answer: {unreachable}")
        batches, _ = self._service.batches.in_flight
        details = {"edges_online": self._service.roster.online, "batches_in_flight": batches}
        return Readiness(missing=tuple(missing), details=details)

    async def _core_failure(self) -> str:
        """Why the core can't be reached; empty if it can."""
        try:
            async with asyncio.timeout(PROBE_TIMEOUT_S):
                await self._service.ask_core()
        except TimeoutError:
            return f"timed out after {PROBE_TIMEOUT_S:g} s"
        except TidegateError as error:
            return str(error)
        return ""


def _of_edges(roster: EdgeRoster) -> list[Reading]:
    edges, now_s = roster.edges, time.time()
    others = islice(edges.items(), EDGES_SHOWN_MAX, None)
    troubled = (
        (name, edge) for name, edge in others if _has_problem(edge, now_s, had_accounts=name in roster.had_accounts)
    )
    shown = dict(chain(islice(edges.items(), EDGES_SHOWN_MAX), islice(troubled, EDGES_SHOWN_MAX)))
    return [
        EDGES_ONLINE.of(roster.online),
        EDGES_LEFT_OUT.of(len(edges) - len(shown)),
        EDGE_REMOVED.by(dict.fromkeys(roster.removed[-EDGES_SHOWN_MAX:], 1)),
        EDGE_ONLINE.by({name: edge.last.online for name, edge in shown.items()}),
        # Every edge gets this one series, because the alert about offline sites rests on it.
        EDGE_LAST_ONLINE.by(_known({name: edge.last_online_s(now_s) for name, edge in edges.items()})),
        EDGE_BACKLOG_EVENTS.by({name: edge.figures.backlog_events for name, edge in shown.items()}),
        EDGE_BACKLOG_BYTES.by({name: edge.figures.backlog_bytes for name, edge in shown.items()}),
        EDGE_LACKS_ACCOUNTS.by(
            {
                name: edge.figures.lacks_accounts(had_accounts=name in roster.had_accounts)
                for name, edge in shown.items()
            }
        ),
        EDGE_UPGRADE_FAILED.by(
            {name: bool(edge.figures.upgrade and edge.figures.upgrade.has_failed) for name, edge in shown.items()}
        ),
        EDGE_PROBLEM.each(
            [
                ((name, cause.kind), 1)
                for name, edge in shown.items()
                for cause in causes_in(edge.figures, is_online=edge.last.online)
            ]
        ),
        EDGE_LOST.by({name: edge.figures.lost_events for name, edge in shown.items()}),
        *(
            metric.by(_known({name: read(edge.figures) for name, edge in shown.items()}))
            for metric, read in EDGE_FIGURES
        ),
    ]


def _has_problem(edge: EdgeState, now_s: float, *, had_accounts: bool) -> bool:
    own = edge.figures
    expires_soon = own.certificate_ends_ms and own.certificate_ends_ms - 1000 * now_s < CERTIFICATE_WARNING_MS
    is_unsure = own.lost_events or own.resends or own.checks or own.lacks_accounts(had_accounts=had_accounts)
    return bool(expires_soon or is_unsure or causes_in(own, is_online=edge.last.online))


def _known(values: dict[str, float | None]) -> dict[str, float]:
    return {name: value for name, value in values.items() if value is not None}


def _seconds(time_ms: int | None) -> float | None:
    return None if time_ms is None else time_ms / 1000
