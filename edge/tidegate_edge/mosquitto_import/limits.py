"""Converts mosquitto's limits, its defaults included, and reports the limits that only an edge has."""

import re
from collections.abc import Sequence
from typing import Any, Final

from tidegate_edge.mosquitto_import.conf_file import Line, Version
from tidegate_edge.mosquitto_import.report import Report
from tidegate_edge.mosquitto_import.structure import Listener
from tidegate_edge.settings import EdgeSettings

_MIB: Final = 1024 * 1024
_NEVER_S: Final = 0xFFFF_FFFF
_UNITS_S: Final = {"s": 1, "h": 3_600, "d": 86_400, "w": 604_800, "m": 2_592_000, "y": 31_536_000}
_GREATEST: Final = {
    "connections_max": 100_000,
    "device_keepalive_s_max": 65_535,
    "in_flight_messages_max": 10_000,
    "message_bytes_max": 64 * _MIB,
    "sys_interval_s": 86_400,
}
_UNLIMITED_QUEUE_MESSAGES: Final = 1_000_000
"""So many that a queue always reaches its limit in bytes first."""
_QUEUED_MESSAGE_BYTES: Final = 4_096
"""The room that is planned for each queued message where mosquitto limited only their number."""


def convert_limits(
    lines: Sequence[Line], listeners: Sequence[Listener], version: Version, report: Report
) -> dict[str, Any]:
    """The settings for all limits and global switches."""
    limits = _Limits(lines, version, report)
    limits.switches()
    limits.connections(listeners)
    limits.sessions()
    limits.queues()
    limits.message_size()
    limits.report_remaining()
    return limits.settings


class _Limits:
    def __init__(self, lines: Sequence[Line], version: Version, report: Report) -> None:
        self._lines = lines
        self._version: Version = version
        self._report = report
        self.settings: dict[str, Any] = {"allow_control_characters": False}

    def switches(self) -> None:
        for name in ("retain_available", "queue_qos0_messages"):
            if line := self._last(name):
                self.settings[name] = line.flag()
        if line := self._last("clientid_prefixes"):
            self.settings["client_id_prefix"] = line.text()
            if len(line.value.split()) > 1:
                self._report.add("warning", line, f"as in mosquitto, the prefix is all of {line.value[:60]!r}")
        if line := self._last("sys_interval"):
            self._set("sys_interval_s", max(line.integer(self._version), 0), line)

    def connections(self, listeners: Sequence[Listener]) -> None:
        own = [line for listener in listeners if (line := listener.options.get("max_connections"))]
        limited = [(number, line) for line in own if (number := line.integer(self._version)) > 0]
        total = sum(number for number, _ in limited)
        if len(limited) < len(listeners):
            total += self._value("connections_max")
        if limited:
            self._set("connections_max", total, limited[-1][1])
        if found := self._limit("global_max_connections"):
            number, line = found
            self._set("connections_max", min(number, total) if len(limited) == len(listeners) else number, line)
        if len(listeners) > 1:
            for _, line in limited:
                self._report.add("warning", line, "an edge has one limit for all listeners together, connections_max")
        if found := self._limit("global_max_clients"):
            number, line = found
            self._set("sessions_max", number, line)
            self._set("connections_max", min(number, self.settings.get("connections_max", number)), line)
            self._report.add("warning", line, "at sessions_max an edge drops the oldest offline session for a new one")

    def sessions(self) -> None:
        self.settings |= {"session_expiry_s_max": _NEVER_S, "device_keepalive_s_max": 65_535}
        if line := self._last("persistent_client_expiration"):
            if (duration := re.fullmatch(r"([0-9]{1,9})([shdwmy])", line.words()[0])) is None or not int(duration[1]):
                raise line.error("a duration such as 14d")
            self.settings["session_expiry_s_max"] = min(int(duration[1]) * _UNITS_S[duration[2]], _NEVER_S)
        if found := self._limit("max_keepalive"):
            self._set("device_keepalive_s_max", *found)
            if found[0] < 65_535:
                self._report.add("warning", found[1], "an edge lets MQTT 3.1.1 clients keep a longer keep-alive")

    def queues(self) -> None:
        self.settings["in_flight_messages_max"] = 20
        if line := self._last("max_inflight_messages"):
            number = line.integer(self._version)
            self._set("in_flight_messages_max", number if number > 0 else _GREATEST["in_flight_messages_max"], line)
        total_bytes = self._value("queue_total_bytes_max")
        if line := self._last("max_queued_messages"):
            number = line.integer(self._version)
            self.settings["queue_messages_max"] = number = number if number > 0 else _UNLIMITED_QUEUE_MESSAGES
            planned_bytes = min(number * _QUEUED_MESSAGE_BYTES, total_bytes // 2)  # half stays for the other sessions
            self.settings["queue_bytes_max"] = max(planned_bytes, self._value("queue_bytes_max"))
        if found := self._limit("max_queued_bytes"):
            self.settings["queue_bytes_max"] = found[0]
            if found[0] > total_bytes:
                self.settings["queue_total_bytes_max"] = found[0]
            self._report.add("warning", found[1], "queue_bytes_max also counts each message's topic and 300 bytes")
        elif line:
            text = (
                f"a queue is also limited by queue_bytes_max = {self.settings['queue_bytes_max']}; raise it if needed"
            )
            self._report.add("warning", line, text)

    def message_size(self) -> None:
        sizes = [found for name in ("message_size_limit", "max_packet_size") if (found := self._limit(name))]
        if sizes:
            number, line = min(sizes, key=lambda found: found[0])
            if number > self._value("message_bytes_max"):
                self._report.add("warning", line, "to forward messages this large, raise the bridge's batch_bytes_max")
            self._set("message_bytes_max", number, line)

    def report_remaining(self) -> None:
        """Report each limit that the edge has although the configuration did not ask for it."""
        largest = "2,000,000 bytes" if self._version == "2.1" else "256 MB"
        for setting, what in (
            ("connections_max", "connections, where mosquitto had no limit"),
            ("message_bytes_max", f"bytes of a payload, where mosquitto allowed {largest}"),
            ("queue_bytes_max", "bytes queued for one session, where mosquitto had no limit"),
            ("queue_total_bytes_max", "bytes queued for all sessions, where mosquitto had no limit"),
            ("sessions_max", "sessions, where mosquitto had no limit"),
            ("retained_messages_max", "retained messages, where mosquitto had no limit"),
            ("retained_bytes_max", "bytes of retained messages, where mosquitto had no limit"),
        ):
            if setting not in self.settings:
                self._report.add("note", setting, f"the edge allows {self._value(setting):,} {what}")
        fixed = EdgeSettings.model_construct().endpoint_limits
        self._report.add(
            "note",
            "fixed limits",
            f"topics of {fixed.topic_bytes_max:,} bytes and {fixed.topic_levels_max} levels, client ids of "
            f"{fixed.client_id_bytes_max} bytes, wills of {fixed.will_bytes_max:,} bytes, "
            f"{fixed.subscriptions_per_session_max:,} filters a session and {fixed.subscriptions_max:,} in all",
        )

    def _last(self, name: str) -> Line | None:
        """The line that counts: a later one overrides an earlier one."""
        found = [line for line in self._lines if line.name == name]
        for line in found[:-1]:
            line.is_handled = True
            self._report.add("note", line, f"{found[-1].file}:{found[-1].number} overrides it")
        return found[-1] if found else None

    def _limit(self, name: str) -> tuple[int, Line] | None:
        """None where the directive is absent, or means no limit."""
        line = self._last(name)
        return (number, line) if line and (number := line.integer(self._version)) > 0 else None

    def _set(self, setting: str, number: int, line: Line) -> None:
        self.settings[setting] = min(number, _GREATEST.get(setting, number))
        if self.settings[setting] < number:
            self._report.add("warning", line, f"lowered to {self.settings[setting]:,}, the greatest {setting}")

    def _value(self, setting: str) -> int:
        return int(self.settings.get(setting, EdgeSettings.model_fields[setting].default))
