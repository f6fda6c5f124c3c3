"""Decodes an edge's devices only when a screen shows them. It does no I/O.

Devices are most of a status report. Decoding them for 10,000 edges would take most of the monitor's start and memory.
"""

from collections.abc import Iterator
from dataclasses import dataclass
from functools import cached_property

from tidegate_admin.observe.state.model import DeviceView
from tidegate_admin.observe.state.rates import CounterRate
from tidegate_admin.observe.state.reports import decode_devices


@dataclass(frozen=True)
class ReportedDevices:
    """The devices in an edge's newest report, with their rates over the reports before it."""

    edge: str
    is_online: bool
    reports: tuple[tuple[int, bytes], ...]
    """The time and the payload of the edge's last reports, oldest first."""
    rate_window_s: float

    def __iter__(self) -> Iterator[DeviceView]:
        return iter(self._views)

    @cached_property
    def _views(self) -> list[DeviceView]:
        rates: dict[str, CounterRate] = {}
        decoded = [(time_ms, decode_devices(payload)) for time_ms, payload in self.reports]
        for time_ms, devices in decoded:
            rates = {device.name: rates.get(device.name) or CounterRate(self.rate_window_s) for device in devices}
            for device in devices:
                rates[device.name].read(device.events, time_ms / 1000)
        return [
            DeviceView(
                name=device.name,
                edge=self.edge,
                connected=device.connected and self.is_online,
                events=device.events,
                rate_per_s=rates[device.name].per_s if self.is_online else 0.0,
                last_event_time_ms=device.last_event_time_ms,
            )
            for _, devices in decoded[-1:]
            for device in devices
        ]
