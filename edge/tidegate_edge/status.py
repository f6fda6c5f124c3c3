"""What an edge says of itself: puts its presence together from where the numbers are kept anyway."""

from __future__ import annotations

import asyncio
import shutil
import time
from importlib.metadata import version
from typing import Final

from tidegate_edge.devices import DeviceTable
from tidegate_edge.event_log import EventLog
from tidegate_edge.settings import EdgeSettings
from tidegate_wire.mqtt import MqttEndpoint
from tidegate_wire.uplink.presence import DEVICES_MAX, Presence, StreamPresence

SOFTWARE: Final = f"tidegate-edge {version('tidegate')}"


class EdgeStatus:
    """One edge, since it started."""

    def __init__(self, settings: EdgeSettings, log: EventLog, endpoint: MqttEndpoint, devices: DeviceTable) -> None:
        self._settings = settings
        self._log = log
        self._endpoint = endpoint
        self._devices = devices
        self._started_ms = _now_ms()

    async def online(self, session: str, connects: int) -> Presence:
        """How it does now.

        Raises:
            EventLogFailed: the log can't be read.
        """
        oldest_ms = await self._log.oldest_event_time_ms()
        disk = await asyncio.to_thread(shutil.disk_usage, self._settings.data_dir)
        stats = self._log.stats
        return Presence(
            edge=self._settings.id,
            online=True,
            session=session,
            time_ms=_now_ms(),
            backlog_events=stats.events,
            backlog_bytes=stats.used_bytes,
            oldest_event_time_ms=oldest_ms,
            lost_events=stats.lost_events,
            started_ms=self._started_ms,
            interval_ms=round(self._settings.presence_interval_s * 1000),
            software=SOFTWARE,
            received_events=self._endpoint.stats.messages_received,
            repeats=self._endpoint.stats.duplicates_answered,
            connects=connects,
            backlog_bytes_max=self._settings.backlog_bytes_max,
            disk_free_bytes=disk.free,
            disk_total_bytes=disk.total,
            devices_connected=len(self._endpoint.connected),
            devices_known=len(self._devices),
            streams=self._streams(),
            devices=self._devices.latest(DEVICES_MAX, self._endpoint.connected),
        )

    def offline(self, session: str) -> Presence:
        """The last word of an edge that stops."""
        stats = self._log.stats
        return Presence(
            edge=self._settings.id,
            online=False,
            session=session,
            time_ms=_now_ms(),
            backlog_events=stats.events,
            backlog_bytes=stats.used_bytes,
            lost_events=stats.lost_events,
            started_ms=self._started_ms,
            software=SOFTWARE,
            received_events=self._endpoint.stats.messages_received,
            repeats=self._endpoint.stats.duplicates_answered,
            backlog_bytes_max=self._settings.backlog_bytes_max,
            devices_known=len(self._devices),
            streams=self._streams(),
        )

    def will(self, session: str) -> Presence:
        """What the broker says for an edge that is gone without a word."""
        return Presence(edge=self._settings.id, online=False, session=session)

    def _streams(self) -> tuple[StreamPresence, ...]:
        return tuple(
            StreamPresence(
                name=stream.name, stored=stream.next_sequence - 1, freed=stream.next_sequence - 1 - stream.events
            )
            for stream in self._log.stats.streams.values()
        )


def _now_ms() -> int:
    return time.time_ns() // 1_000_000
