"""Assembles the edge's status report from the counters that its components keep."""

import asyncio
import math
import shutil
import time
from collections.abc import Callable
from dataclasses import replace
from importlib.metadata import version
from typing import Final

import structlog

from tidegate_broker import MqttEndpoint
from tidegate_edge.devices.policy_check import PolicyReport
from tidegate_edge.devices.table import DeviceTable
from tidegate_edge.event_log import EventLog
from tidegate_edge.settings import EdgeSettings
from tidegate_runtime.boot_clock import BootClock
from tidegate_runtime.causes import VOLATILE_STORAGE
from tidegate_runtime.volatile_storage import why_writes_vanish
from tidegate_wire.errors import ConfigError
from tidegate_wire.uplink.event import LOSS_STREAM
from tidegate_wire.uplink.receipts import Resend
from tidegate_wire.uplink.status_report import DEVICES_MAX, StatusReport, StreamStatus
from tidegate_wire.uplink.upgrade import UpgradeReport

SOFTWARE: Final = f"tidegate-edge {version('tidegate')}"
TROUBLE_LENGTH_MAX: Final = 500
EVICTIONS_REPORTED_S: Final = 3_600
_ROUNDING_MS: Final = 2
"""A receive time comes from two clocks, and can be this much too early."""

_log = structlog.get_logger()


class EdgeStatus:
    """The status of one edge since its start. `desired()` returns the desired configuration's version and problem."""

    def __init__(
        self,
        settings: EdgeSettings,
        log: EventLog,
        endpoint: MqttEndpoint,
        devices: DeviceTable,
        desired: Callable[[], tuple[int, str]] = lambda: (0, ""),
        *,
        filtered: Callable[[str], int] = lambda _stream: 0,
        held: Callable[[], int] = lambda: 0,
        policy_report: Callable[[], PolicyReport] = PolicyReport,
        accounts: Callable[[], tuple[str, str]] = lambda: ("", ""),
        upgrade: Callable[[], UpgradeReport | None] = lambda: None,
        readings_trouble: Callable[[], str] = lambda: "",
        stopped_topics: Callable[[], str] = lambda: "",
        overridden: Callable[[], tuple[str, ...]] = tuple,
        open_listeners: str = "",
    ) -> None:
        self._open_listeners = open_listeners
        self._readings_trouble = readings_trouble
        self._stopped_topics = stopped_topics
        self._overridden = overridden
        self._upgrade = upgrade
        self._accounts = accounts
        self._filtered = filtered
        self._held = held
        self._policy_report = policy_report
        self._desired = desired
        self._settings = settings
        self._deadbands_ms = {
            stream.name: math.ceil(1000 * (stream.interval_s_max or 0)) or -1
            for stream in settings.streams
            if (rule := stream.intake_policy.exception) and rule.compares_fields
        }
        self.log = log
        """The log that the uplink reads. The agent replaces it when the disk fails."""
        self.is_retired = False
        """See `StatusReport.is_retired`."""
        self._card_bytes = settings.card_bytes()
        self._volatile_storage = _volatile_storage(settings)
        self._endpoint = endpoint
        self._devices = devices
        self._started_ms, self._boot = _now_ms(), BootClock()
        self._booted_ms = self._started_ms - self._boot.now_ms()
        self._evicted, self._evicted_s = (0, 0), -math.inf

    async def online(self, session: str) -> StatusReport:
        """Return the current status, without the fields that the uplink adds.

        Raises:
            EventLogFailed: the log can't be read.
        """
        (free_bytes, total_bytes), certificate_ends_ms = await asyncio.to_thread(
            lambda: (self._disk_bytes(), self._certificate_ends_ms())
        )
        unstored_ms = _now_ms() - math.ceil(1000 * self._endpoint.unstored_for_s) - _ROUNDING_MS
        complete_ms, oldest_ms = await self.log.complete_times_ms()
        age_ms = await self.log.backlog_age_ms()  # the last await, so that the age fits the counts below
        report, wear = self.offline(session), self.log.wear
        accounts, accounts_digest = self._accounts()
        policy = self._policy_report()
        evicted_messages, evicted_sessions = self._recent_evictions()
        refused = self.log.stats.streams.keys() - {LOSS_STREAM} if self.log.blocked else self.log.refusing
        return replace(
            report,
            online=True,
            clock_step_ms=round(_now_ms() - self._boot.now_ms() - self._booted_ms, -3),
            oldest_event_time_ms=None if age_ms is None else report.time_ms - age_ms,
            complete_ms=0 if self.log.failure else min(complete_ms, unstored_ms),
            streams=tuple(replace(stream, complete_ms=oldest_ms.get(stream.name)) for stream in report.streams),
            disk_free_bytes=free_bytes,
            disk_total_bytes=total_bytes,
            disk_trouble=self._disk_trouble(),
            evicted_messages=evicted_messages,
            evicted_sessions=evicted_sessions,
            card_bytes=self._card_bytes,
            budget_delay_ms=self._settings.budget_delay_ms_max if wear.delays_devices else 0,
            disk_written_bytes_day=round(wear.bytes_per_day),
            disk_write_budget_bytes_day=round(wear.budget_bytes_per_day) or None,
            certificate_ends_ms=certificate_ends_ms,
            settings_trouble=self._desired()[1][:TROUBLE_LENGTH_MAX],
            policy_trouble="; ".join(policy.troubles)[:TROUBLE_LENGTH_MAX],
            policy_note="; ".join(policy.notes)[:TROUBLE_LENGTH_MAX],
            readings_trouble=self._readings_trouble()[:TROUBLE_LENGTH_MAX],
            stopped_topics=self._stopped_topics(),
            open_listeners=self._open_listeners[:TROUBLE_LENGTH_MAX],
            refused_streams=tuple(sorted(refused)),
            accounts=accounts,
            accounts_digest=accounts_digest,
            devices_connected=len(self._endpoint.connected),
            devices=self._devices.latest(DEVICES_MAX, self._endpoint.connected),
        )

    def offline(self, session: str) -> StatusReport:
        """Return the last status report of an edge that is stopping."""
        stats = self.log.stats
        return StatusReport(
            edge=self._settings.id,
            online=False,
            session=session,
            time_ms=_now_ms(),
            backlog_events=stats.events,
            backlog_bytes=stats.used_bytes,
            lost_events=stats.all_lost_events,
            started_ms=self._started_ms,
            software=SOFTWARE,
            received_events=self._endpoint.stats.messages_received,
            repeats=self._endpoint.stats.duplicates_answered,
            backlog_bytes_max=self._settings.backlog_bytes_max,
            volatile_storage=self._volatile_storage,
            devices_known=len(self._devices),
            settings_version=self._desired()[0],
            overridden_settings=self._overridden(),
            tries_readings=True,
            is_retired=self.is_retired,
            upgrade=self._upgrade(),
            complete_ms=0 if self.log.failure else None,
            resends=self._resends(),
            streams=self._streams() if self.log.is_readable else (),
        )

    def will(self, session: str) -> StatusReport:
        """Return the last will, which the broker publishes if the edge disconnects unexpectedly."""
        return StatusReport(edge=self._settings.id, online=False, session=session, software=SOFTWARE)

    def _disk_trouble(self) -> str:
        """Held events are not in the backlog, so an operator would otherwise discard them with the disk."""
        held = self._held() if self.log.failure else 0
        stuck = f"; held events that can't be forwarded: {held:,}" if held else ""
        return self.log.disk_trouble[: TROUBLE_LENGTH_MAX - len(stuck)] + stuck

    def _recent_evictions(self) -> tuple[int, int]:
        """The evicted messages and sessions since the start, or zeros if there were none lately."""
        stats, now_s = self._endpoint.stats, time.monotonic()
        if (evicted := (stats.queue_evicted, stats.sessions_evicted)) != self._evicted:
            self._evicted, self._evicted_s = evicted, now_s
        return evicted if now_s - self._evicted_s < EVICTIONS_REPORTED_S else (0, 0)

    def _disk_bytes(self) -> tuple[int, int] | tuple[None, None]:
        try:
            disk = shutil.disk_usage(self._settings.data_dir)
        except OSError:
            return None, None
        return min(disk.total, disk.free + self.log.stats.kept_bytes), disk.total  # kept events give way

    def _certificate_ends_ms(self) -> int | None:
        identity = self._settings.tls_identity
        try:
            return None if identity is None else round(1000 * identity.validity().ends.timestamp())
        except ConfigError:  # the next code that uses the file reports the error
            return None

    def _resends(self) -> tuple[Resend, ...]:
        reports = (stream.current_repair.report(name, _now_ms()) for name, stream in self.log.stats.streams.items())
        return tuple(filter(None, reports))

    def _streams(self) -> tuple[StreamStatus, ...]:
        return tuple(
            StreamStatus(
                name=stream.name,
                stored=stream.next_sequence - 1,
                freed=stream.next_sequence - 1 - stream.events,
                filtered=self._filtered(stream.name),
                deadband_ms=self._deadbands_ms.get(stream.name, 0),
            )
            for stream in self.log.stats.streams.values()
        )


def _volatile_storage(settings: EdgeSettings) -> str:
    """Log and return why the event log will not survive a reboot. The edge runs anyway, because devices need it."""
    if settings.allow_volatile_storage or not (reason := why_writes_vanish(settings.data_dir)):
        return ""
    _log.error(
        "edge.storage_volatile", reason=f"the edge {VOLATILE_STORAGE.summary}: {reason}", hint=VOLATILE_STORAGE.remedy
    )
    return reason[:TROUBLE_LENGTH_MAX]


def _now_ms() -> int:
    return time.time_ns() // 1_000_000
