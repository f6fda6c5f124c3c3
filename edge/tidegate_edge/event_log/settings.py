"""Defines the edge's settings for its event log."""

from __future__ import annotations

from pathlib import Path
from typing import Final

from pydantic import BaseModel, ConfigDict, Field

from tidegate_edge.event_log import LogLimits
from tidegate_edge.stream_policy import StreamPolicy, WhenFull

COMMIT_PAUSE_MS: Final = 80
"""At 40 events a second, this more than halves the commits and batches, and delays the median event by about 10 ms."""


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
    commit_interval_ms: int = Field(
        default=0,
        ge=0,
        le=60_000,
        description="How long events are collected for one commit. A longer time reduces SD card wear",
    )
    disk_write_budget_gb_day: float = Field(
        default=LogLimits().write_bytes_per_day / 1e9,
        ge=0,
        le=1_000_000,
        description="Above this rate of disk writes, the edge delays commits to write less. With 0, it delays none",
    )
    commit_interval_ms_max: int = Field(
        default=LogLimits().commit_interval_ms_max,
        ge=0,
        le=60_000,
        description="The longest that a commit is delayed to save disk writes (see disk_write_budget_gb_day)",
    )

    @property
    def stream_policies(self) -> dict[str, StreamPolicy]:
        """The policies by stream. The subclass that knows the streams provides them."""
        return {}

    @property
    def commit_pause_ms(self) -> int:
        """The pause after a commit in which the events of other devices are batched. It is part of the write budget."""
        return min(COMMIT_PAUSE_MS, self.commit_interval_ms_max) if self.disk_write_budget_gb_day else 0

    @property
    def log_limits(self) -> LogLimits:
        """The limits with which the event log is opened."""
        return LogLimits(
            backlog_bytes_max=self.backlog_bytes_max,
            backlog_events_max=self.backlog_events_max,
            when_full=self.when_full,
            policies=self.stream_policies,
            disk_free_bytes_min=self.disk_free_bytes_min,
            write_bytes_per_day=round(self.disk_write_budget_gb_day * 1e9),
            commit_interval_ms_max=self.commit_interval_ms_max,
        )
