"""Tracks the uplink's health for metrics, `/readyz`, the log and status reports."""

import asyncio
import os
import time
from collections.abc import Callable, Mapping
from contextlib import suppress
from dataclasses import replace
from pathlib import Path
from typing import Final, Protocol

import structlog

from tidegate_edge.event_log.batches import RecordedBatch
from tidegate_edge.event_log.clock.clock_repair import TrueTime
from tidegate_edge.event_log.recovery.duplicates import PossibleDuplicates
from tidegate_edge.stream_policy import DEFAULT_POLICY
from tidegate_edge.uplink.broker_client import BrokerClient, in_words
from tidegate_edge.uplink.checks import Checks
from tidegate_edge.uplink.clock_trust import TIME_S_MAX, TIME_S_MIN, OwnClock, lacks_hardware_clock, takes_bridge_time
from tidegate_edge.uplink.connector import UplinkOptions
from tidegate_edge.uplink.link import FlowLimit, Meter
from tidegate_edge.uplink.reports import ReportSchedule
from tidegate_runtime.address import Address
from tidegate_runtime.boot_clock import suspended_ms
from tidegate_runtime.hints import set_clock
from tidegate_runtime.kernel_clock import is_clock_synchronized, read_kernel_clock
from tidegate_wire.mqtt.errors import ReasonCode
from tidegate_wire.uplink.event import CLOCK_OFFSET_MS_MAX, CLOCK_UNSET
from tidegate_wire.uplink.messages import DUPLICATE_ID_MS, Welcome
from tidegate_wire.uplink.status_report import STATUS_REPORT_BYTES_MAX, Call, StatusReport, StuckBatch
from tidegate_wire.uplink.topics import UplinkKind, topic

TIME_SYNCHRONIZED: Final = Path("/run/systemd/timesync/synchronized")
"""systemd-timesyncd has the folder while it runs, and makes the file once it has set the clock."""
NTP_SERVICES: Final = (Path("/run/chrony"), Path("/run/ntpd.pid"))
"""One of these exists while chrony or ntpd runs."""
DRAIN_S_MAX: Final = 3_650 * 86_400
"""A longer estimate means that the backlog does not shrink."""
REASONS_MAX: Final = 100
"""The most failure reasons that are remembered as already logged."""

NO_BRIDGE: Final = (
    "connected, but no bridge answers: check that a bridge runs, reaches the core, and is allowed by the broker's ACL"
)
WAITS_FOR_CORE: Final = "the bridge keeps the edge waiting, because the core does not answer it"
WAITS_FOR_BRIDGE: Final = "the bridge keeps the edge waiting, because it is busy"
UNANSWERED: Final = (NO_BRIDGE, WAITS_FOR_CORE, WAITS_FOR_BRIDGE)
BRIDGE_TOO_OLD: Final = "the bridge is too old for this edge, which keeps its events; upgrade Tidegate on the servers"
STALLED: Final = "the link seems to be down: sent data is not acknowledged"

log = structlog.get_logger()


class Condition:
    """The health and traffic of the uplink since the edge started. `earliest_time_s` is for `OwnClock.earliest_s`."""

    def __init__(self, address: Address, earliest_time_s: Callable[[], float] = float) -> None:
        self.trouble = "not connected yet"
        """Why events do not reach the core, or an empty string while they do."""
        self.connects = 0
        self.duplicates = PossibleDuplicates()
        self.address = ""
        """Where the uplink comes from, as the bridge sees it."""
        self.sent = Meter(time.monotonic())
        self.received = Meter(time.monotonic())
        self.bridge = address
        """Where the uplink is connected, or is connecting."""
        self._logged: set[tuple[str, str, Address]] = set()
        self._duplicate_id = ""
        self._duplicate_until_s = 0.0
        self._bridge_clock_ms: tuple[float, float] | None = None
        """How far the bridge's clock is ahead of the boot clock here, at least and at most."""
        self._is_bridge_synchronized = self._is_clock_off = False
        self._earliest_time_s, self._lacks_hardware_clock = earliest_time_s, lacks_hardware_clock()
        self._awaits_time = TIME_SYNCHRONIZED.parent.is_dir()
        self._awaits_ntp = any(map(os.path.exists, NTP_SERVICES)) and read_kernel_clock() is not None

    @property
    def twin_address(self) -> str:
        """The address of another edge with this id, or an empty string if none has connected recently."""
        return self._duplicate_id if time.monotonic() < self._duplicate_until_s else ""

    @property
    def clock_offset_ms(self) -> int | None:
        """How far this machine's clock is certainly ahead of the bridge's; None before a bridge told the time."""
        if self._bridge_clock_ms is None:
            return None
        least, most = self._bridge_clock_ms
        own = 1000 * (time.time() - time.monotonic()) - suspended_ms()
        return round(own - min(max(own, least), most))

    @property
    def bytes_per_day(self) -> tuple[int, int]:
        """The bytes sent and the bytes received per day."""
        now_s = time.monotonic()
        return self.sent.per_day(now_s), self.received.per_day(now_s)

    def carried(self, sent_bytes: int, received_bytes: int) -> None:
        """Count the bytes that the link has carried."""
        now_s = time.monotonic()
        self.sent.add(now_s, sent_bytes)
        self.received.add(now_s, received_bytes)

    def fails(self, event: str, reason: str) -> None:
        """Record why events do not reach the core."""
        self.trouble = reason
        self.warn(event, reason)

    def warn(self, event: str, reason: str) -> None:
        """Log a failure. Each reason is logged only once until the uplink has recovered."""
        if (event, reason, self.bridge) not in self._logged:
            if len(self._logged) >= REASONS_MAX:
                self._logged.clear()
            self._logged.add((event, reason, self.bridge))
            log.warning(event, address=str(self.bridge), reason=reason)

    def published(self, name: str, code: ReasonCode) -> None:
        """Handle the broker's PUBACK for a message on this topic."""
        if code.is_error:
            self.warn("uplink.publish_refused", f"the broker refuses {name}: {in_words(code)}")

    def works(self) -> None:
        """Record that a bridge answers."""
        if self.trouble in (*UNANSWERED, STALLED):
            log.info("uplink.answered_again", address=str(self.bridge))
        if self.trouble:
            self.trouble = ""
            self._logged.clear()

    def welcomed(self, welcome: Welcome, asked_ms: float, answered_ms: float) -> None:
        """Record what a bridge's `Welcome` reports about this edge.

        The bridge sent it between the two monotonic times.
        """
        self.address = welcome.address or self.address
        self.note_duplicate_id(welcome.twin_address)
        if welcome.time_ms is not None:
            bridge_ms = welcome.time_ms - suspended_ms()
            self._bridge_clock_ms = (bridge_ms - answered_ms, bridge_ms + 1 - asked_ms)
            self._is_bridge_synchronized = welcome.is_time_synchronized

    def note_duplicate_id(self, twin_address: str) -> None:
        """Record the address of another edge with this id, as reported by a bridge. It is empty if there is none."""
        if not twin_address:
            return
        if not self.twin_address:
            log.error(
                "uplink.twin",
                reason="another edge has this id",
                address=self.address,
                twin_address=twin_address,
                hint="if an SD card was copied, give one of the two edges another id and an empty data directory",
            )
        self._duplicate_id, self._duplicate_until_s = twin_address, time.monotonic() + DUPLICATE_ID_MS / 1000

    def clock_header(self) -> str:
        """Return the header `edge-clock` for an event that arrives now. It is empty while the clock seems right."""
        offset_ms = self.clock_offset_ms
        if offset_ms is not None:
            return str(offset_ms) if abs(offset_ms) > CLOCK_OFFSET_MS_MAX else ""
        self._awaits_ntp = self._awaits_ntp and not is_clock_synchronized()
        return CLOCK_UNSET if self._awaits_ntp or self._is_clock_unset() else ""

    def true_time(self) -> TrueTime | None:
        """Return the best knowledge of the time; None if neither this clock nor the bridge's can be trusted."""
        if is_clock_synchronized():
            return TrueTime(0, is_confirmed=True)
        offset_ms, now_s = self.clock_offset_ms, time.time()
        if self._bridge_clock_ms is None or offset_ms is None:
            is_usable = not self._is_clock_unset() and now_s < TIME_S_MAX
            return TrueTime(0, is_confirmed=TIME_SYNCHRONIZED.exists()) if is_usable else None
        bridge_s = time.monotonic() + (suspended_ms() + self._bridge_clock_ms[0]) / 1000
        if not TIME_S_MIN <= bridge_s < TIME_S_MAX:
            return None
        if abs(offset_ms) <= CLOCK_OFFSET_MS_MAX:
            return TrueTime(0, is_confirmed=True)
        is_unset = self._lacks_hardware_clock and not TIME_SYNCHRONIZED.exists()
        own = OwnClock(now_s, is_unset=is_unset, earliest_s=self._earliest_time_s())
        if takes_bridge_time(own, bridge_s, is_bridge_synchronized=self._is_bridge_synchronized):
            return TrueTime(round(1000 * (bridge_s - now_s)), is_confirmed=True)
        return None

    def _is_clock_unset(self) -> bool:
        self._awaits_time = self._awaits_time and not (TIME_SYNCHRONIZED.exists() or is_clock_synchronized())
        return self._awaits_time or time.time() < TIME_S_MIN

    def check_clock(self) -> None:
        """Log when the clock has become wrong, or right again."""
        offset_ms = self.clock_offset_ms or 0
        was_off, self._is_clock_off = self._is_clock_off, abs(offset_ms) > CLOCK_OFFSET_MS_MAX
        if self._is_clock_off and not was_off:
            way = "ahead of" if offset_ms > 0 else "behind"
            log.warning(
                "uplink.clock_off",
                offset_ms=offset_ms,
                reason=f"this clock is {abs(offset_ms) / 1000:.0f} s {way} the bridge's, so event times may be wrong",
                hint="check the bridge's clock"
                if is_clock_synchronized()
                else set_clock(packages="timedatectl set-ntp true"),
            )
        elif was_off and not self._is_clock_off:
            log.info("uplink.clock_right", offset_ms=offset_ms)


class StatusSource(Protocol):
    """Provides the contents of the edge's status report."""

    async def online(self, session: str) -> StatusReport:
        """Return the current status, without the fields that the uplink adds.

        Raises:
            EventLogFailed: the log can't be read.
        """

    def offline(self, session: str) -> StatusReport:
        """Return the last status report of an edge that is stopping."""

    def will(self, session: str) -> StatusReport:
        """Return the last will, which the broker publishes if the edge disconnects unexpectedly."""


class Reporter:
    """Sends status reports according to `schedule`. `has_batches()` returns whether batches are in flight."""

    def __init__(
        self,
        status: StatusSource,
        options: UplinkOptions,
        condition: Condition,
        flow: FlowLimit,
        *,
        has_batches: Callable[[], bool],
        drain_s: Callable[[], float | None],
        stuck: Callable[[], Mapping[str, RecordedBatch]],
        checks: Checks,
    ) -> None:
        self._checks = checks
        self.schedule = ReportSchedule(options.presence_interval_s, metered=options.metered)
        self._status = status
        self._options = options
        self._condition = condition
        self._flow = flow
        self._has_batches = has_batches
        self._drain_s = drain_s
        self._stuck = stuck
        self._topic = topic(options.edge, UplinkKind.STATUS_REPORT)
        self._report_now = asyncio.Event()

    def begin(self) -> None:
        """A bridge has answered on a new connection."""
        self.schedule.begin()
        self._report_now.set()

    def look(self) -> None:
        """Check now whether a report is due."""
        self._report_now.set()

    def called(self, call: Call) -> None:
        """A bridge asks for reports."""
        if call.brief:
            self.schedule.ask_brief(time.monotonic())
            self._report_now.set()
        elif self.schedule.called(time.monotonic(), call.watched_for_ms / 1000):
            self._condition.note_duplicate_id(call.twin_address)
            self._report_now.set()

    async def run(self, client: BrokerClient, session: str, broker_bytes_max: int | None) -> None:
        """Check the edge's status periodically, and send a report when one is due."""
        self._report_now.clear()
        while True:
            with suppress(TimeoutError):
                async with asyncio.timeout(self.schedule.look_interval_s):
                    await self._report_now.wait()
            self._report_now.clear()
            self._condition.check_clock()
            unproven = self._checks.unproven  # a repair may end while the status is being read
            report = self._with_checks(self._with_uplink(await self._status.online(session)), unproven)
            slow_bytes_per_s = self._flow.slow_bytes_per_s if self._has_batches() else None
            if self.schedule.is_due(time.monotonic(), report, self._condition.sent.total_bytes, slow_bytes_per_s):
                await self._say(client, report, slow_bytes_per_s, broker_bytes_max)
            elif self.schedule.is_brief_due(time.monotonic(), slow_bytes_per_s):
                await self._say(client, replace(report, devices=(), brief=True), slow_bytes_per_s, broker_bytes_max)

    def offline(self, session: str) -> StatusReport:
        """Return the last status report of an edge that is stopping."""
        report = self._with_checks(self._status.offline(session), {})
        return replace(report, complete_ms=0) if report.checks else report

    def _with_checks(self, report: StatusReport, unproven_before: Mapping[str, str]) -> StatusReport:
        checks = {**unproven_before, **self._checks.unproven}
        return replace(
            report,
            has_receipts=True,
            checks=checks,
            check_trouble=self._checks.trouble,
            streams=tuple(replace(one, complete_ms=0) if one.name in checks else one for one in report.streams),
        )

    def _with_uplink(self, report: StatusReport) -> StatusReport:
        options, condition = self._options, self._condition
        watched = self.schedule.watched(time.monotonic())
        sent, received = condition.bytes_per_day
        drain_s = self._drain_s()
        lingers_ms = (policy.linger_ms(options.gather_ms) for policy in (DEFAULT_POLICY, *options.policies.values()))
        return replace(
            report,
            backlog_drain_ms=None if drain_s is None or drain_s > DRAIN_S_MAX else round(1000 * drain_s),
            connects=condition.connects,
            possible_duplicates=condition.duplicates.events,
            watched=watched,
            metered=options.metered,
            linger_ms=round(max(lingers_ms)),
            hears_bridge=condition.trouble != NO_BRIDGE,
            stuck_batches=tuple(
                StuckBatch(stream=name, first_sequence=batch.first_sequence, size_bytes=batch.size_bytes)
                for name, batch in self._stuck().items()
            ),
            link_sent_bytes_day=sent,
            link_received_bytes_day=received,
            clock_offset_ms=condition.clock_offset_ms,
            address=condition.address,
            twin_address=condition.twin_address,
            devices=() if options.metered and watched is False else report.devices,
        )

    async def _say(
        self, client: BrokerClient, report: StatusReport, slow_bytes_per_s: float | None, broker_bytes_max: int | None
    ) -> None:
        """Send a report and wait until the broker has it, so that reports do not queue up on a slow link."""
        now_s = time.monotonic()
        bytes_max = min(
            STATUS_REPORT_BYTES_MAX if broker_bytes_max is None else broker_bytes_max,
            STATUS_REPORT_BYTES_MAX if slow_bytes_per_s is None else int(2 * slow_bytes_per_s),
            self._flow.ceiling.size_bytes(1000 * now_s),
            # An alarm can't overtake a report.
            self._flow.batch_bytes if self._flow.has_priorities and report.backlog_events else STATUS_REPORT_BYTES_MAX,
            STATUS_REPORT_BYTES_MAX,
        )
        size_bytes = len(report.encode(bytes_max))
        interval_ms = round(1000 * self.schedule.interval_s(now_s, size_bytes, slow_bytes_per_s))
        self.schedule.sent(now_s, report, size_bytes, self._condition.sent.total_bytes)
        answers: asyncio.Queue[ReasonCode] = asyncio.Queue()
        payload = replace(report, interval_ms=interval_ms).encode(bytes_max)
        self._flow.cap.spend(1000 * now_s, len(payload))
        client.publish(self._topic, payload, answers.put_nowait, retain=True)
        self._condition.published(self._topic, await answers.get())
