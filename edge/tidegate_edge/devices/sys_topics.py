"""Provides the broker's statistics under `$SYS/broker/`, with the topic names that mosquitto's dashboards read."""

import asyncio
import math
import re
from pathlib import Path
from typing import Final, NoReturn

from tidegate_broker import EndpointStats, MqttEndpoint

_LOAD_MINUTES: Final = (1, 5, 15)


class SysTopics:
    """Computes the value of each topic below `$SYS/broker/`. Callers pass in the time."""

    def __init__(self, software: str, now_s: float) -> None:
        self._software = software
        self._started_s = self._last_s = now_s
        self._clients_max = 0
        self._counts: dict[str, int] = {}
        self._loads: dict[str, float] = {}

    def read(self, stats: EndpointStats, connected: int, now_s: float) -> dict[str, str]:
        """Return the current value of every topic."""
        self._clients_max = max(self._clients_max, connected)
        dropped = stats.qos0_dropped + stats.queue_dropped
        traffic = {
            "bytes/received": stats.bytes_received,
            "bytes/sent": stats.bytes_sent,
            "messages/received": stats.messages_received,
            "messages/sent": stats.messages_delivered,
        }
        counts = {
            **traffic,
            "publish/received": stats.messages_received,
            "publish/sent": stats.messages_delivered,
            "publish/dropped": dropped,
            "sockets": stats.connections_accepted,
            "connections": stats.clients_admitted,
        }
        figures = {
            "version": self._software,
            "uptime": f"{now_s - self._started_s:.0f} seconds",
            "clients/total": stats.sessions_now,
            "clients/maximum": self._clients_max,
            "clients/expired": stats.sessions_expired,
            **dict.fromkeys(("clients/connected", "clients/active"), connected),
            **dict.fromkeys(("clients/disconnected", "clients/inactive"), stats.sessions_now - connected),
            **dict.fromkeys(("messages/stored", "store/messages/count"), stats.retained_now + stats.queued_now),
            "subscriptions/count": stats.subscriptions_now,
            "shared_subscriptions/count": stats.shared_subscriptions_now,
            "store/messages/bytes": stats.retained_bytes + stats.queued_bytes,
            "publish/bytes/received": stats.payload_bytes_received,
            "publish/bytes/sent": stats.payload_bytes_delivered,
            "retained messages/count": stats.retained_now,
            "publish/messages/received": stats.messages_received,
            "publish/messages/sent": stats.messages_delivered,
            "publish/messages/dropped": dropped,
            **traffic,
            **self._average(counts, now_s),
        }
        return {name: str(value) for name, value in figures.items()}

    def _average(self, counts: dict[str, int], now_s: float) -> dict[str, str]:
        """Update the per-minute rates, which are averaged like a Unix load."""
        passed_minutes = (now_s - self._last_s) / 60
        for name, count in counts.items():
            rate = (count - self._counts.get(name, count)) / passed_minutes if passed_minutes else 0.0
            for minutes in _LOAD_MINUTES:
                topic = f"load/{name}/{minutes}min"
                self._loads[topic] = rate + (self._loads.get(topic, 0.0) - rate) * math.exp(-passed_minutes / minutes)
        self._counts, self._last_s = counts, now_s
        return {topic: f"{load:.2f}" for topic, load in self._loads.items()}


def _memory() -> dict[str, str]:
    """Return the current and the peak resident bytes, under mosquitto's names for its heap."""
    try:
        status = Path("/proc/self/status").read_bytes()
    except OSError:
        return {}
    names = {b"RSS": "heap/current", b"HWM": "heap/maximum"}
    return {names[kind]: str(1024 * int(kib)) for kind, kib in re.findall(rb"Vm(RSS|HWM):\s+(\d+)", status)}


async def publish_sys_topics(endpoint: MqttEndpoint, software: str, interval_s: float) -> NoReturn:
    """Publish, retained, each figure that has changed."""
    loop = asyncio.get_running_loop()
    topics = SysTopics(software, loop.time())
    before: dict[str, str] = {}
    while True:
        figures = topics.read(endpoint.stats, len(endpoint.connected), loop.time()) | _memory()
        for name, text in figures.items():
            if before.get(name) != text:
                endpoint.publish(f"$SYS/broker/{name}", text.encode(), retain=True)
        before = figures
        await asyncio.sleep(interval_s)
