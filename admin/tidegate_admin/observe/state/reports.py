"""Decodes the records of `tidegate.edges`, `tidegate.bridges` and `tidegate.losses`, and tracks the bridges.

It does no I/O. An unreadable record is ignored. In a bridge's report, a missing or mistyped field counts as unknown.
"""

from collections.abc import Sequence
from dataclasses import dataclass, field
from operator import attrgetter
from typing import Final, NamedTuple

from tidegate.site_state import BridgeRecord
from tidegate_admin.observe.state.model import BridgeView, Health, LossView
from tidegate_admin.observe.state.rates import CounterRate
from tidegate_runtime.enrolment import closed_code
from tidegate_values.event import Header
from tidegate_wire.uplink.bridge_report import HAD_ACCOUNTS, BridgeProcess, BridgeReport
from tidegate_wire.uplink.json_fields import lenient_fields, number_in, text_in
from tidegate_wire.uplink.status_report import DeviceStatus, StatusReport, UplinkMessageError
from tidegate_wire.uplink.topics import is_edge_id

_NUMBER_MAX: Final = 2**63
_fields_of: Final = attrgetter(*StatusReport.__slots__)


class EdgeReport(NamedTuple):
    """Holds an edge's status report, and the time at which the bridge wrote it to the core."""

    status: StatusReport
    """The report without its devices, which `decode_devices` reads from `payload`."""
    written_ms: int
    payload: bytes
    writer: BridgeProcess | None = None
    had_accounts: bool = False

    @property
    def is_full(self) -> bool:
        """Whether the edge itself wrote the report. A last will has no time."""
        return self.status.time_ms > 0


def decode_edge(payload: bytes, written_ms: int, headers: Sequence[Header] = ()) -> EdgeReport | None:
    """Decode a status report. Return None if it is unreadable, names no edge, or has impossible numbers."""
    try:
        status = StatusReport.decode(payload, with_devices=False)
    except UplinkMessageError:
        return None
    numbers = [status.time_ms, status.backlog_events, status.backlog_bytes, status.lost_events]
    numbers += [number for stream in status.streams for number in (stream.stored, stream.freed)]
    numbers += [n for one in status.resends for n in (one.returned, one.waiting, one.withheld, one.lost)]
    numbers += [abs(value) for value in _fields_of(status) if type(value) is int]
    if not is_edge_id(status.edge) or min(numbers) < 0 or max(numbers) >= _NUMBER_MAX:
        return None
    had_accounts = any((key.encode(), value) == HAD_ACCOUNTS for key, value in headers)
    return EdgeReport(status, written_ms, payload, BridgeProcess.from_headers(headers), had_accounts)


def decode_devices(payload: bytes) -> tuple[DeviceStatus, ...]:
    """Decode the devices of a status report. There are none if one is unreadable or has an impossible number."""
    try:
        devices = StatusReport.decode(payload).devices
    except UplinkMessageError:
        return ()
    return devices if all(device.events >= 0 for device in devices) else ()


def decode_loss(payload: bytes, written_ms: int) -> LossView | None:
    """Decode a loss record, or return None if it is unreadable."""
    fields = lenient_fields(payload)
    edge, stream = text_in(fields, "edge"), text_in(fields, "stream")
    first, last = number_in(fields, "first_sequence", -1), number_in(fields, "last_sequence", -1)
    if not edge or not stream or not (0 < first <= last or first == last == 0):  # 0: it never had a sequence
        return None
    return LossView(
        edge=edge,
        stream=stream,
        first_sequence=first,
        last_sequence=last,
        count=number_in(fields, "count", last - first + 1),
        reason=text_in(fields, "reason"),
        at_ms=number_in(fields, "time_ms", written_ms),
        cause=text_in(fields, "cause"),
        from_ms=number_in(fields, "from_ms"),
        to_ms=number_in(fields, "to_ms"),
        kept=number_in(fields, "kept", 0),
        recovered=number_in(fields, "recovered", 0),
    )


# Bridges, from what they report.

BRIDGES_MAX: Final = 1_000
"""The most bridges that are tracked. A bridge that gets a new name at each start must not fill the memory."""

FORGOTTEN_AFTER_MS: Final = 24 * 3_600_000
"""A bridge of an earlier version is hidden after a day without reports."""

_RATE_WINDOW_S: Final = 12.0


@dataclass(slots=True)
class _Bridge:
    record: BridgeRecord
    rate: CounterRate = field(default_factory=lambda: CounterRate(_RATE_WINDOW_S))


class BridgeTracker:
    """Keeps the last status report and the rate of every bridge."""

    def __init__(self) -> None:
        self._bridges: dict[str, _Bridge] = {}

    def add(self, report: BridgeReport, written_ms: int) -> None:
        """A report that was read; those of a bridge come in the order in which they were written."""
        record, bridge = BridgeRecord(report, written_ms), self._bridges.get(report.bridge)
        if bridge is None:
            if len(self._bridges) >= BRIDGES_MAX:
                oldest = min(self._bridges.values(), key=lambda known: known.record.written_ms)
                del self._bridges[oldest.record.report.bridge]
            bridge = self._bridges[report.bridge] = _Bridge(record)
        bridge.record = record
        bridge.rate.read(report.events, report.time_ms / 1000)

    def remove(self, name: str) -> None:
        """Handle a tombstone."""
        self._bridges.pop(name, None)

    def records(self) -> dict[str, BridgeRecord]:
        """Return the last record of each bridge."""
        return {name: bridge.record for name, bridge in self._bridges.items()}

    def views(self, now_ms: int) -> tuple[BridgeView, ...]:
        """Return the views, ordered by name."""
        return tuple(
            _view(bridge, now_ms)
            for _, bridge in sorted(self._bridges.items())
            if bridge.record.report.through_broker is not None or now_ms - bridge.record.written_ms < FORGOTTEN_AFTER_MS
        )


def _view(bridge: _Bridge, now_ms: int) -> BridgeView:
    report, gone = bridge.record.report, not bridge.record.is_running(now_ms)
    return BridgeView(
        name=report.bridge,
        reported_at_ms=bridge.record.written_ms,
        started_at_ms=report.started_ms,
        edges_online=0 if gone else report.edges_online,
        rate_per_s=0.0 if gone else bridge.rate.per_s,
        events=report.events,
        batches=report.batches,
        batches_in_flight=0 if gone else report.batches_in_flight,
        refused_batches=report.refused_batches,
        site_key_streams=report.site_key_streams,
        warnings=() if gone else report.warnings,
        closed_because="" if gone else report.closed_because,
        closed_code="" if gone else closed_code(report.closed_code, report.closed_because),
        refused_edges=0 if gone else report.refused_edges,
        refusals=() if gone else report.refusals,
        certificates=report.certificates,
        produce_p50_ms=report.produce_p50_ms,
        load=None if gone else report.load,
        software=report.software,
        health=Health.DOWN if gone else Health.OK,
    )
