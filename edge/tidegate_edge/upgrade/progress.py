"""Decides an upgrade's next step at the edge, and what to report. No I/O: callers pass in the time in seconds.

The edge knows what the operator wants and whether the uplink works. The installer, which is root, does the work.
"""

import math
from collections.abc import Iterator
from dataclasses import dataclass, field, replace
from typing import Final

from tidegate_edge.trial.flow import Baseline
from tidegate_edge.trial.rules import EdgeHealth, Expected, Lack, Terms, Trial
from tidegate_edge.upgrade.installer import Phase, State
from tidegate_runtime.backoff import Backoff
from tidegate_wire.uplink.upgrade import UpgradeReport, UpgradeRequest, UpgradeState

STEADY_S: Final = 10.0
"""How long the uplink must have worked before an installation. A site that returns gets a cancellation in that time."""
START_S_MAX: Final = 10.0
"""A download that has not started after this long is reported as waiting. A trial reports no obstacle before then."""
HOLD_S_MAX: Final = 60.0
"""How long a new version must work without a break. It is at most a fifth of the trial."""
RECONNECT_S: Final = 60.0
"""How long the previous version may take to connect after a rollback. If it takes longer, the link is down."""
INSTALLS_MAX: Final = 3
"""How often a version is installed, if power cuts, outages or sleeping devices keep its trial from showing anything."""
ROOM_BYTES: Final = 250_000_000
"""An upgrade with new libraries takes up to this much disk space while it runs."""
RETRIES_MAX: Final = 100
"""Attempts that fail because the clock is behind don't count. They succeed once it has reached the signature's date."""
RETRY_S: Final = Backoff(first=10.0, longest=3_600.0)

_REPORTED: Final[dict[str, UpgradeState]] = {
    Phase.INSTALLING: UpgradeState.INSTALLING,
    Phase.TRIAL: UpgradeState.ON_TRIAL,
    Phase.FINISHING: UpgradeState.ON_TRIAL,
    Phase.ROLLING_BACK: UpgradeState.ROLLING_BACK,
    Phase.ROLLED_BACK: UpgradeState.ROLLING_BACK,
    Phase.WAITING: UpgradeState.WAITING,
}


@dataclass(frozen=True, slots=True, kw_only=True)
class Record:
    """What the edge keeps on disk. The previous and the next version read it too, so fields may only be added."""

    rollout: str = ""
    version: str = ""
    asked: str = ""
    """The last step that the installer was asked for."""
    installs: int = 0
    is_cancelled: bool = False
    """A cancellation came too late for an installation, but still prevents the next one."""
    outcome: str = ""
    """The final `UpgradeState`, or empty while the upgrade goes on."""
    reason: str = ""
    ended_on: str = ""
    """The version that the edge ran when the upgrade got its outcome."""
    had_devices: bool = False
    faults: list[str] = field(default_factory=list)
    formats: dict[str, int] = field(default_factory=dict)
    flow: Baseline = field(default_factory=dict)
    never_refused: list[str] = field(default_factory=list)
    """These five describe the previous version, as of the installation. Release 0.3.0 leaves the last two empty."""
    obstacle: str = ""
    """What kept the new version from passing its trial."""
    is_link_obstacle: bool = False
    is_device_obstacle: bool = False
    is_flow_obstacle: bool = False

    @property
    def is_active(self) -> bool:
        """Whether an upgrade is wanted, and has no outcome yet."""
        return bool(self.version) and not self.outcome


@dataclass(frozen=True, slots=True, kw_only=True)
class _Comparison:
    """Whether something that the new version lacked works on the previous version, after the rollback."""

    works: bool
    wait_s: float
    if_it_works: str
    if_it_fails: str


class UpgradeProgress:
    """One edge's upgrade. The caller saves `record` before it passes a step on to the installer."""

    def __init__(self, own_version: str, formats: dict[str, int], record: Record) -> None:
        self.record = record
        self.trial = Trial()
        """The caller replaces it with that of each agent."""
        self._own, self._formats = own_version, formats
        self._is_holding = False
        self._rolled_back_s = self._retry_at_s = math.inf
        self._retries = self._clock_retries = 0
        self._requested_s, self._is_late = math.inf, False

    def request(self, request: UpgradeRequest, *, is_installing: bool) -> None:
        """Take an operator's request. While `is_installing`, that is a cancellation or the same version again."""
        record = self.record
        if not request.version and is_installing:
            self.record = replace(record, is_cancelled=True)
        elif not request.version:
            is_settled = not record.version or record.outcome == UpgradeState.UPGRADED
            self.record = record if is_settled else replace(record, outcome=UpgradeState.CANCELLED, reason="")
        elif request.version == record.version and (record.is_active or request.rollout == record.rollout):
            self.record = replace(record, rollout=request.rollout, is_cancelled=False)
        else:
            self.record = Record(rollout=request.rollout, version=request.version)
        self._retries, self._clock_retries, self._retry_at_s = 0, 0, math.inf
        self._requested_s, self._is_late = math.inf, False

    def step(self, now_s: float, installer: State, health: EdgeHealth, *, is_pending: bool) -> str:
        """Return the step to ask the installer for, if any. `is_pending` means that it has not taken the last one."""
        if self.trial.note(now_s, health) and self._retry_at_s < math.inf:  # the outage explains the failed download
            self._retries, self._clock_retries, self._retry_at_s = 0, 0, now_s
        self._requested_s = min(self._requested_s, now_s)
        self._is_late = now_s - self._requested_s >= START_S_MAX
        if installer.phase != Phase.ROLLED_BACK:
            self._rolled_back_s = math.inf
        if is_pending:
            return ""
        if installer.is_open:
            is_on_trial = installer.phase == Phase.TRIAL and installer.version == self._own
            return "keep" if is_on_trial and self._has_passed(installer) else ""
        if self.record.version == self._own:
            # With `had_devices`, the trial has required a device, and the edge may have restarted since.
            has_served = health.serves_devices or self.record.had_devices
            is_untested = self.record.is_active and self.record.installs > 0 and not has_served
            if self.record.outcome != UpgradeState.UPGRADED:
                self._end(UpgradeState.UPGRADED, "no device has connected to it yet" if is_untested else "")
        elif self.record.is_active and self.record.is_cancelled and installer.phase != Phase.ROLLED_BACK:
            self._end(UpgradeState.CANCELLED, "")
        elif self.report(installer).has_failed and self.record.ended_on not in ("", self._own):
            self._end(UpgradeState.CANCELLED, f"{self._own} was installed at the site instead")
        if not self.record.is_active:
            return "cancel" if installer.phase == Phase.DOWNLOADING else ""
        step = self._advance(now_s, installer, health)
        self.record = replace(self.record, asked=step or self.record.asked)
        return step

    def report(self, installer: State) -> UpgradeReport:
        """Return the upgrade's part of the status report."""
        record = self.record
        state, reason = record.outcome, record.reason
        if record.is_active and record.asked and installer.version == record.version:
            state = _REPORTED.get(installer.phase, UpgradeState.DOWNLOADING)
            if record.asked == "install" and installer.phase in (Phase.DOWNLOADED, Phase.UPGRADED):
                state = UpgradeState.INSTALLING if installer.phase == Phase.DOWNLOADED else UpgradeState.ON_TRIAL
            is_held_up = installer.phase == Phase.TRIAL and not self._is_holding and self._is_late
            reason = installer.reason or (record.obstacle if is_held_up else "")
        elif record.is_active:
            if not reason and self._is_late:
                reason = "tidegate-upgrade.service has not started the download yet"
            state = UpgradeState.WAITING if reason else UpgradeState.DOWNLOADING
        return UpgradeReport(
            state=state or UpgradeState.IDLE, version=record.version, reason=reason, rollout=record.rollout
        )

    def _advance(self, now_s: float, installer: State, health: EdgeHealth) -> str:
        record, is_steady = self.record, self.trial.linked_s >= STEADY_S
        is_new = not record.asked or installer.version != record.version
        room_bytes = ROOM_BYTES if health.room_bytes is None else health.room_bytes
        if (is_new or installer.phase == Phase.DOWNLOADED) and room_bytes < ROOM_BYTES:
            room = f"{max(0, room_bytes) // 10**6} MB free above disk_free_bytes_min"
            self._end(UpgradeState.FAILED, f"the disk has {room}, and an upgrade needs {ROOM_BYTES // 10**6} MB")
            return ""
        if is_new:
            self._retry_at_s = math.inf
            return "" if health.link_trouble else "download"
        if installer.phase == Phase.DOWNLOADED and is_steady and not health.is_busy:
            self.record = replace(
                record,
                installs=record.installs + 1,
                had_devices=health.has_devices,
                faults=list(health.faults),
                formats=self._formats,
                flow=self.trial.flow.baseline(),
                never_refused=health.never_refused("logins", "readings"),
                obstacle="",
                is_link_obstacle=False,
                is_device_obstacle=False,
                is_flow_obstacle=False,
            )
            return "install"
        if installer.phase == Phase.WAITING:
            return self._retry(now_s, installer, is_steady=is_steady)
        if installer.phase == Phase.FAILED:
            self._end(UpgradeState.FAILED, installer.reason)
        elif installer.phase == Phase.UPGRADED:
            self._end(UpgradeState.FAILED, f"it was installed, but the edge runs {self._own}")
        elif installer.phase == Phase.ROLLED_BACK:
            self._judge_rollback(now_s, installer, health)
        return ""

    def _retry(self, now_s: float, installer: State, *, is_steady: bool) -> str:
        if self._retries >= RETRIES_MAX:
            self._end(UpgradeState.FAILED, f"the site gave up after {RETRIES_MAX} attempts: {installer.reason}")
        elif self._retry_at_s == math.inf:
            self._retry_at_s = now_s + RETRY_S.delay(self._retries + self._clock_retries)
            if self.record.asked == "install":  # nothing was installed
                self.record = replace(self.record, asked="download", installs=self.record.installs - 1)
        elif is_steady and now_s >= self._retry_at_s:
            if installer.cause == "clock":
                self._clock_retries += 1
            else:
                self._retries += 1
            self._retry_at_s = math.inf
            return "download"
        return ""

    def _has_passed(self, installer: State) -> bool:
        obstacle = self.trial.obstacle(self._terms(installer))
        self._is_holding = obstacle is None or obstacle.lack is Lack.TIME
        if obstacle is not None:
            self.record = replace(
                self.record,
                obstacle=obstacle.text,
                is_link_obstacle=obstacle.lack in (Lack.LINK, Lack.TIME),
                is_device_obstacle=obstacle.lack is Lack.DEVICES,
                is_flow_obstacle=obstacle.lack is Lack.FLOW,
            )
        return obstacle is None

    def _terms(self, installer: State) -> Terms:
        record = self.record
        expected = Expected(
            had_devices=record.had_devices, faults=record.faults, flow=record.flow, never_refused=record.never_refused
        )
        return Terms(expected, _hold_s(installer), installer.trial_s)

    def _judge_rollback(self, now_s: float, installer: State, health: EdgeHealth) -> None:
        """A version that lacked the core, devices or readings is blamed only if the previous version has them now."""
        record, reason, is_unproven = self.record, installer.reason, installer.cause == "interrupted"
        self._rolled_back_s = min(self._rolled_back_s, now_s)
        if installer.cause == "timeout" and record.obstacle:
            reason = f"{reason}: {record.obstacle}"
            for comparison in self._comparisons(now_s, installer, health):
                if comparison.works:
                    reason += f"; {comparison.if_it_works}, so the new version is the likely cause"
                elif now_s - self._rolled_back_s >= comparison.wait_s:
                    reason += f"; {comparison.if_it_fails}"
                    is_unproven = True
                else:
                    return
        if is_unproven and record.installs < INSTALLS_MAX and not record.is_cancelled:
            self.record = replace(record, asked="", reason=f"trying again, because {reason}")
        else:
            self._end(UpgradeState.ROLLED_BACK, reason)

    def _comparisons(self, now_s: float, installer: State, health: EdgeHealth) -> Iterator[_Comparison]:
        hold_s = _hold_s(installer)
        if self.record.is_link_obstacle:
            yield _Comparison(
                works=self.trial.linked_s >= hold_s,
                wait_s=RECONNECT_S + hold_s,
                if_it_works=f"{self._own} connected right afterwards",
                if_it_fails=f"{self._own} could not connect either, so the new version may be fine",
            )
        if self.record.is_device_obstacle:
            yield _Comparison(
                works=health.serves_devices,
                wait_s=max(RECONNECT_S, installer.trial_s / 2),
                if_it_works=f"a device connected to {self._own} afterwards",
                if_it_fails=f"none connected to {self._own} either, so they may be asleep",
            )
        if self.record.is_flow_obstacle:
            yield _Comparison(
                works=now_s - self._rolled_back_s >= hold_s and not self.trial.shortfall(self._terms(installer)),
                wait_s=installer.trial_s,
                if_it_works=f"readings flowed again on {self._own}",
                if_it_fails=f"{self._own} did no better afterwards, so the devices may have changed",
            )

    def _end(self, outcome: UpgradeState, reason: str) -> None:
        self.record = replace(self.record, outcome=outcome, reason=reason, ended_on=self._own)


def _hold_s(installer: State) -> float:
    return min(HOLD_S_MAX, installer.trial_s / 5)
