"""Decodes the records of `tidegate.edges`, `tidegate.bridges` and `tidegate.losses`, and tracks the bridges.

It does no I/O. An unreadable record is ignored. In a bridge's report, a missing or mistyped field counts as unknown.
"""

from __future__ import annotations

import json
from collections.abc import Mapping
from dataclasses import dataclass, field
from typing import Any, Final, NamedTuple

from tidegate_tui.feed.rates import CounterRate
from tidegate_tui.model import BridgeView, Health, LossView
from tidegate_wire.uplink.status_report import DeviceStatus, StatusReport, UplinkMessageError
from tidegate_wire.uplink.topics import is_edge_id

NAME_MAX: Final = 256
"""The most characters that are kept of a name. It is shown in a table, and comes from an untrusted source."""

_NUMBER_MAX: Final = 2**63


class EdgeReport(NamedTuple):
    """Holds an edge's status report, and the time at which the bridge wrote it to the core."""

    status: StatusReport
    """The report without its devices, which `decode_devices` reads from `payload`."""
    written_ms: int
    payload: bytes

    @property
    def is_full(self) -> bool:
        """Whether the edge itself wrote the report. A last will has no time."""
        return self.status.time_ms > 0


@dataclass(frozen=True, slots=True, kw_only=True)
class BridgeReport:
    """Holds a bridge's status report. None means unknown."""

    bridge: str
    online: bool
    time_ms: int
    written_ms: int
    interval_ms: int | None
    software: str
    edges_online: int
    batches: int
    events: int
    refused_batches: int
    batches_in_flight: int
    produce_p50_ms: float | None
    warnings: tuple[str, ...] = ()


def decode_edge(payload: bytes, written_ms: int) -> EdgeReport | None:
    """Decode a status report. Return None if it is unreadable, names no edge, or has impossible numbers."""
    try:
        status = StatusReport.decode(payload, with_devices=False)
    except UplinkMessageError:
        return None
    numbers = [status.time_ms, status.backlog_events, status.backlog_bytes, status.lost_events]
    numbers += [number for stream in status.streams for number in (stream.stored, stream.freed)]
    numbers += [abs(value) for name in StatusReport.__slots__ if isinstance(value := getattr(status, name), int)]
    if not is_edge_id(status.edge) or min(numbers) < 0 or max(numbers) >= _NUMBER_MAX:
        return None
    return EdgeReport(status, written_ms, payload)


def decode_devices(payload: bytes) -> tuple[DeviceStatus, ...]:
    """Decode the devices of a status report. There are none if one is unreadable or has an impossible number."""
    try:
        devices = StatusReport.decode(payload).devices
    except UplinkMessageError:
        return ()
    return devices if all(device.events >= 0 for device in devices) else ()


def decode_bridge(key: str, payload: bytes, written_ms: int) -> BridgeReport | None:
    """Decode a bridge's report, or return None if it is unreadable."""
    fields = _fields(payload)
    bridge = _text(fields, "bridge") or key[:NAME_MAX]
    if not fields or not bridge:
        return None
    return BridgeReport(
        bridge=bridge,
        online=fields.get("online") is not False,
        time_ms=_number(fields, "time_ms", written_ms),
        written_ms=written_ms,
        interval_ms=_number(fields, "interval_ms"),
        software=_text(fields, "software"),
        edges_online=_number(fields, "edges_online", 0),
        batches=_number(fields, "batches", 0),
        events=_number(fields, "events", 0),
        refused_batches=_number(fields, "refused_batches", 0),
        warnings=_warnings(fields.get("warnings")),
        batches_in_flight=_number(fields, "batches_in_flight", 0),
        produce_p50_ms=_float(fields, "produce_p50_ms"),
    )


def decode_loss(payload: bytes, written_ms: int) -> LossView | None:
    """Decode a loss record, or return None if it is unreadable."""
    fields = _fields(payload)
    edge, stream = _text(fields, "edge"), _text(fields, "stream")
    first, last = _number(fields, "first_sequence", -1), _number(fields, "last_sequence", -1)
    if not edge or not stream or not (0 < first <= last or first == last == 0):  # 0: it never had a sequence
        return None
    return LossView(
        edge=edge,
        stream=stream,
        first_sequence=first,
        last_sequence=last,
        count=_number(fields, "count", last - first + 1),
        reason=_text(fields, "reason"),
        at_ms=_number(fields, "time_ms", written_ms),
    )


def _fields(payload: bytes) -> Mapping[str, Any]:
    try:
        fields = json.loads(payload)
    except (ValueError, RecursionError):
        return {}
    return fields if isinstance(fields, dict) else {}


def _text(fields: Mapping[str, Any], key: str) -> str:
    value = fields.get(key)
    return value[:NAME_MAX] if isinstance(value, str) else ""


def _warnings(texts: object) -> tuple[str, ...]:
    listed = texts[:WARNINGS_MAX] if isinstance(texts, list) else []
    return tuple(text[:WARNING_LENGTH_MAX] for text in listed if isinstance(text, str))


def _number(fields: Mapping[str, Any], key: str, default: Any = None) -> Any:
    """Return a non-negative integer, or the default. JSON's true does not count as a number."""
    value = fields.get(key)
    return value if type(value) is int and 0 <= value < _NUMBER_MAX else default


def _float(fields: Mapping[str, Any], key: str) -> float | None:
    value = fields.get(key)
    if isinstance(value, bool) or not isinstance(value, int | float):
        return None
    return float(value) if 0 <= value < 1e12 else None


# Bridges, from what they report.

WARNINGS_MAX: Final = 5
WARNING_LENGTH_MAX: Final = 1_500

BRIDGES_MAX: Final = 1_000
"""The most bridges that are tracked. A bridge that gets a new name at each start must not fill the memory."""

FORGOTTEN_AFTER_MS: Final = 24 * 3_600_000
"""After a day without reports a bridge is hidden, because a replaced one stays in the compacted stream for ever."""

INTERVAL_MS: Final = 5_000
"""The report interval that is assumed for a bridge that states none."""

MISSED_REPORTS: Final = 3
_RATE_WINDOW_S: Final = 12.0


@dataclass(slots=True)
class _Bridge:
    report: BridgeReport
    rate: CounterRate = field(default_factory=lambda: CounterRate(_RATE_WINDOW_S))


class BridgeTracker:
    """Keeps the last status report and the rate of every bridge."""

    def __init__(self) -> None:
        self._bridges: dict[str, _Bridge] = {}

    def add(self, report: BridgeReport) -> None:
        """A report that was read; those of a bridge come in the order in which they were written."""
        bridge = self._bridges.get(report.bridge)
        if bridge is None:
            if len(self._bridges) >= BRIDGES_MAX:
                oldest = min(self._bridges.values(), key=lambda known: known.report.written_ms)
                del self._bridges[oldest.report.bridge]
            bridge = self._bridges[report.bridge] = _Bridge(report)
        bridge.report = report
        bridge.rate.read(report.events, report.time_ms / 1000)

    def remove(self, name: str) -> None:
        """Handle a tombstone."""
        self._bridges.pop(name, None)

    def views(self, now_ms: int) -> tuple[BridgeView, ...]:
        """Return the views, ordered by name, without the bridges that have been gone for a day."""
        return tuple(
            _view(bridge, now_ms)
            for _, bridge in sorted(self._bridges.items())
            if now_ms - bridge.report.written_ms < FORGOTTEN_AFTER_MS
        )


def _view(bridge: _Bridge, now_ms: int) -> BridgeView:
    report = bridge.report
    silent = now_ms - report.written_ms > MISSED_REPORTS * (report.interval_ms or INTERVAL_MS)
    gone = silent or not report.online
    return BridgeView(
        name=report.bridge,
        reported_at_ms=report.written_ms,
        edges_online=0 if gone else report.edges_online,
        rate_per_s=0.0 if gone else bridge.rate.per_s,
        events=report.events,
        batches=report.batches,
        batches_in_flight=0 if gone else report.batches_in_flight,
        refused_batches=report.refused_batches,
        warnings=() if gone else report.warnings,
        produce_p50_ms=report.produce_p50_ms,
        software=report.software,
        health=Health.DOWN if gone else Health.OK,
    )
