"""Tracks how many events each device has sent, and when it sent the last one."""

from collections.abc import Container, Iterable, Mapping, Sequence
from itertools import islice
from operator import itemgetter
from typing import Final

from tidegate_broker.storage.journal import Row
from tidegate_edge.event_log.event import Event, Incoming
from tidegate_wire.uplink.status_report import DeviceStatus

DEVICES_MAX: Final = 10_000
"""The most devices that are remembered, at about 200 bytes each.

The one that has been silent longest is forgotten first.
"""

KEPT_INTERVAL_MS: Final = 600_000
"""How far a device's last-seen time on disk may lag."""

Heard = Mapping[str, tuple[int, int]]
"""For each device, the number of its events in a group, and the time of the last."""


class DeviceTable:
    """Counts the stored events of each device.

    The names survive a restart, so that a device that does not reconnect is shown as offline.
    """

    def __init__(self) -> None:
        self._counts: dict[str, int] = {}
        """The counts, ordered so that the most recently seen device comes last."""
        self._last_ms: dict[str, int] = {}
        self._kept_ms: dict[str, int] = {}
        """When each was last written to the table `devices`."""
        self._forgotten: list[str] = []
        self._clients: dict[str, str] = {}
        """The client id of each device whose name came from a topic."""

    def restore(self, rows: Iterable[Row]) -> None:
        """Load the rows of the table `devices`."""
        self.note({device: (0, time_ms) for device, time_ms in sorted(rows, key=itemgetter(1))})

    @staticmethod
    def heard_in(events: Sequence[Incoming]) -> Heard:
        """Count the events of each device in a group."""
        heard: dict[str, tuple[int, int]] = {}
        for one in events:
            device, count = one.device, 1 if type(one) is Event else len(one.packet_ids)
            heard[device] = (heard[device][0] + count if device in heard else count, one.event_time_ms)
        return heard

    def changes(self, heard: Heard, now_ms: int) -> list[tuple[Row, Row | None]]:
        """Return the table changes to store together with the group."""
        changes: list[tuple[Row, Row | None]] = [(("devices", device), None) for device in self._forgotten]
        self._forgotten.clear()
        for device, (_, time_ms) in heard.items():
            if device not in self._kept_ms or abs(now_ms - self._kept_ms[device]) >= KEPT_INTERVAL_MS:
                self._kept_ms[device] = now_ms
                changes.append((("devices", device), (time_ms,)))
        return changes

    def note(self, heard: Heard, clients: Mapping[str, str] | None = None) -> None:
        """The group was stored. `clients` has the client id of each device whose name came from a topic."""
        self._clients.update(clients or ())
        counts, last_ms = self._counts, self._last_ms
        for device, (count, time_ms) in heard.items():
            counts[device] = counts.pop(device, 0) + count
            last_ms[device] = time_ms
        for device in list(islice(counts, max(0, len(counts) - DEVICES_MAX))):
            del counts[device], last_ms[device]
            self._kept_ms.pop(device, None)
            self._clients.pop(device, None)
            self._forgotten.append(device)

    def __len__(self) -> int:
        return len(self._counts)

    def latest(self, count_max: int, connected: Container[str]) -> tuple[DeviceStatus, ...]:
        """Return the most recently seen devices, the latest first."""
        return tuple(
            DeviceStatus(
                name=device,
                connected=self._clients.get(device, device) in connected,
                events=self._counts[device],
                last_event_time_ms=self._last_ms[device],
            )
            for device in islice(reversed(self._counts), count_max)
        )
