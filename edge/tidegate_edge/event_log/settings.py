"""Defines the edge's settings for its event log."""

from pathlib import Path
from typing import Final

from pydantic import BaseModel, ConfigDict, Field

from tidegate_edge.event_log import LogLimits
from tidegate_edge.event_log.commit_policy import FEW_WRITES, LOW_LATENCY, CommitPolicy
from tidegate_edge.event_log.storage.disk_kind import Disk, detect_disk
from tidegate_edge.stream_policy import StreamPolicy, WhenFull

COMMIT_PAUSE_MS: Final = LogLimits().commit_interval_ms_max
"""The longest that a write budget delays a commit, unless `commit_interval_ms_max` is set."""

IMPLIED_BUDGET_GB_DAY: Final = 4.0
"""Only a budget can use a higher `commit_interval_ms_max`, so that implies one. A 32 GB card then lasts 5.5 years."""


class LogSettings(BaseModel):
    """Where the log is, how large it may get, and how often it is written."""

    model_config = ConfigDict(defer_build=True)

    data_dir: Path = Field(description="The directory that holds the event log")
    backlog_bytes_max: int = Field(
        default=LogLimits().backlog_bytes_max,
        ge=1_048_576,
        description="The most bytes that the event log may use on disk. Each higher priority may add a sixteenth",
    )
    backlog_events_max: int | None = Field(
        default=None, ge=1, description="The most events that the event log may hold. No limit if unset"
    )
    when_full: WhenFull = Field(
        default="refuse",
        description="What happens at a limit: refuse stops acknowledging events, and drop_oldest drops the oldest with "
        "loss records",
    )
    disk_free_bytes_min: int = Field(
        default=LogLimits().disk_free_bytes_min,
        ge=0,
        description="With less free disk space than this, the event log counts as full",
    )
    allow_volatile_storage: bool = Field(
        default=False,
        description="Report no problem if data_dir is in RAM, where a reboot loses acknowledged events. For tests",
    )
    commit_interval_ms: int = Field(
        default=0,
        ge=0,
        le=60_000,
        description="How long events are collected for one commit. A longer time reduces SD card wear",
    )
    disk_write_budget_gb_day: float | None = Field(
        default=None,
        ge=0,
        le=1_000_000,
        description="Above this rate of disk writes, the edge delays commits even if devices then fall behind. No "
        "budget if unset. With a budget, any disk gets the pauses of an SD card. With 0, every event is committed at "
        "once",
    )
    commit_interval_ms_max: int | None = Field(
        default=None,
        ge=0,
        le=60_000,
        description="The longest that an event of any QoS waits for its commit, to save disk writes. If unset, it is "
        "200 (900 for QoS 0) on an SD card, with a write budget, or if the site is metered or has a long linger, and "
        "otherwise 40. An upgrade keeps a site's longer pauses. "
        "A value above 200 implies a budget of 4 GB a day, unless disk_write_budget_gb_day is set",
    )
    sd_card_bytes: int | None = Field(
        default=None,
        ge=0,
        le=2**53,
        description="The size of the SD card or eMMC that holds data_dir, or 0 for another disk, which gets "
        "more frequent commits. Detected if unset. USB and unknown disks then get as few commits as an SD card",
    )

    @property
    def stream_policies(self) -> dict[str, StreamPolicy]:
        """The policies by stream. The subclass that knows the streams provides them."""
        return {}

    @property
    def saves_traffic(self) -> bool:
        """Whether few batches matter more than latency. The subclass that knows the uplink decides."""
        return False

    @property
    def commit_pause_ms(self) -> int:
        """The longest that a device with time to spare waits for a commit."""
        return self.commit_policy(self.disk()).pause_ms

    @property
    def budget_delay_ms_max(self) -> int:
        """The longest that the write budget delays a commit."""
        return COMMIT_PAUSE_MS if self.commit_interval_ms_max is None else self.commit_interval_ms_max

    @property
    def write_budget_gb_day(self) -> float:
        """The write budget that the operator has asked for, or 0 for none."""
        if self.disk_write_budget_gb_day is not None:
            return self.disk_write_budget_gb_day
        return IMPLIED_BUDGET_GB_DAY if self.budget_delay_ms_max > COMMIT_PAUSE_MS else 0.0

    def card_bytes(self) -> int:
        """Return the size of the SD card or eMMC that holds the log, or 0 if it is on another kind of disk."""
        return self.disk().card_bytes

    def disk(self) -> Disk:
        """Return the disk that holds the log, as the operator has declared it or else as the kernel shows it."""
        if self.sd_card_bytes is None:
            return detect_disk(self.data_dir)
        kind = "an SD card or eMMC" if self.sd_card_bytes else "a disk that is no SD card"
        return Disk(f"{kind} (set by sd_card_bytes)", bool(self.sd_card_bytes), self.sd_card_bytes)

    def commit_policy(self, disk: Disk, *, keeps_long_pauses: bool = False) -> CommitPolicy:
        """Return the pauses between commits. Short ones would use up a write budget, which then delays devices."""
        needs_few = keeps_long_pauses or disk.counts_as_card or self.write_budget_gb_day or self.saves_traffic
        policy = FEW_WRITES if needs_few else LOW_LATENCY
        limit_ms = 0 if self.disk_write_budget_gb_day == 0 else self.commit_interval_ms_max
        return policy if limit_ms is None else policy.limited_to(limit_ms)

    def describe_commits(self, disk: Disk, *, keeps_long_pauses: bool = False) -> str:
        """Return the kind of disk and what follows from it, for the log and for doctor."""
        policy = self.commit_policy(disk, keeps_long_pauses=keeps_long_pauses)
        wait_ms, qos0_ms = (max(one, self.commit_interval_ms) for one in (policy.pause_ms, policy.qos0_pause_ms))
        reason = " at a site that saves traffic" if self.saves_traffic else ""
        text = f"on {disk.description}{' with a write budget' if self.write_budget_gb_day else reason}, events "
        text += f"wait up to {wait_ms} ms for a shared commit" if wait_ms else "are committed at once"
        if qos0_ms != wait_ms:
            text += f" ({qos0_ms} ms at QoS 0)"
        if disk.counts_as_card and not disk.card_bytes:
            text += "; the disk counts as an SD card, so set sd_card_bytes = 0 if it is an SSD"
        if keeps_long_pauses:
            text += (
                "; the site keeps these pauses from before its upgrade, so set commit_interval_ms_max = "
                f"{LOW_LATENCY.pause_ms} if latency matters more than traffic"
            )
        return text

    @property
    def log_limits(self) -> LogLimits:
        """The limits with which the event log is opened."""
        return LogLimits(
            backlog_bytes_max=self.backlog_bytes_max,
            backlog_events_max=self.backlog_events_max,
            when_full=self.when_full,
            policies=self.stream_policies,
            disk_free_bytes_min=self.disk_free_bytes_min,
            write_bytes_per_day=round(self.write_budget_gb_day * 1e9),
            commit_interval_ms_max=self.budget_delay_ms_max,
        )
