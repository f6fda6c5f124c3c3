"""Provides the metrics of an edge's event log and disk."""

import asyncio
import shutil
import time
from contextlib import suppress
from typing import Final

from tidegate_edge.errors import EventLogClosed, EventLogFailed
from tidegate_edge.event_log import EventLog, Rows
from tidegate_edge.event_log.clock.corrected_times import Times
from tidegate_edge.event_log.settings import LogSettings
from tidegate_edge.event_log.storage.runs import UNLIMITED
from tidegate_runtime.observability.metric import Reading, counter, gauge, histogram

OLDEST_TIMEOUT_S: Final = 2.0
"""The time limit for finding the oldest event, which shares the reader thread with the uplink.

After it, the metric is left out.
"""

STORED: Final = counter(
    "tidegate_edge_stored_events_total", "Events written to the event log since it was created.", "stream"
)
FREED: Final = counter(
    "tidegate_edge_freed_events_total",
    "Events that left the backlog because the core acknowledged them, since the log was created.",
)
LOST: Final = counter(
    "tidegate_edge_lost_events_total",
    "Events in loss records: backlog_full, expired, rate_limit, refused (by the core or acl_file), too_large, "
    "damaged, crash.",
    "reason",
)
COMMIT_SECONDS: Final = histogram(
    "tidegate_edge_commit_seconds", "Duration of an event log transaction, including the disk sync."
)
COMMIT_EVENTS: Final = histogram("tidegate_edge_commit_events", "Events per commit.")
BACKLOG_EVENTS: Final = gauge(
    "tidegate_edge_backlog_events", "Events in the event log that the core has not acknowledged.", "stream"
)
BACKLOG_BYTES: Final = gauge(
    "tidegate_edge_backlog_bytes",
    "Bytes of the event log that the backlog uses. It is an estimate while delivered events are kept.",
)
BACKLOG_BYTES_MAX: Final = gauge("tidegate_edge_backlog_bytes_max", "The setting backlog_bytes_max.")
BACKLOG_OLDEST_AGE: Final = gauge(
    "tidegate_edge_backlog_oldest_age_seconds", "How long the oldest event has waited in the log; 0 if it is empty."
)
KEPT_EVENTS: Final = gauge(
    "tidegate_edge_kept_events", "Delivered events that are kept, to be resent if the core loses them.", "stream"
)
KEPT_BYTES: Final = gauge("tidegate_edge_kept_bytes", "Bytes of the event log that the kept events use.")
KEPT_OLDEST_AGE: Final = gauge(
    "tidegate_edge_kept_oldest_age_seconds",
    "How long ago the oldest kept event was received; 0 if none is kept.",
    "stream",
)
TAKES_EVENTS: Final = gauge(
    "tidegate_edge_takes_events",
    "0 while devices get no acknowledgements because the event log or the disk is full or has failed.",
)
DISK_FREE: Final = gauge("tidegate_edge_disk_free_bytes", "Free space on the file system of the data directory.")
DISK_SIZE: Final = gauge("tidegate_edge_disk_size_bytes", "Size of the file system of the data directory.")
DISK_WRITTEN: Final = counter("tidegate_edge_disk_written_bytes_total", "Bytes that the edge has written to disk.")
DISK_WRITE_RATE: Final = gauge(
    "tidegate_edge_disk_write_bytes_per_day", "Bytes written to disk in a day, at the rate of the last hour."
)
DISK_WRITE_BUDGET: Final = gauge(
    "tidegate_edge_disk_write_budget_bytes_per_day", "The setting disk_write_budget_gb_day, in bytes; 0 for none."
)
COMMIT_INTERVAL: Final = gauge(
    "tidegate_edge_commit_interval_seconds",
    "How long the last commit was delayed for the write budget. 0 while within the budget.",
)

METRICS: Final = (
    STORED,
    FREED,
    LOST,
    COMMIT_SECONDS,
    COMMIT_EVENTS,
    BACKLOG_EVENTS,
    BACKLOG_BYTES,
    BACKLOG_BYTES_MAX,
    BACKLOG_OLDEST_AGE,
    KEPT_EVENTS,
    KEPT_BYTES,
    KEPT_OLDEST_AGE,
    TAKES_EVENTS,
    DISK_FREE,
    DISK_SIZE,
    DISK_WRITTEN,
    DISK_WRITE_RATE,
    DISK_WRITE_BUDGET,
    COMMIT_INTERVAL,
)

_BLOCKED: Final = {
    "backlog_full": "the event log refuses events: it is at backlog_bytes_max or backlog_events_max",
    "disk_full": "the event log refuses events: the disk has less than disk_free_bytes_min left",
}


async def read(log: EventLog | None, settings: LogSettings) -> list[Reading]:
    """Read all metrics. Before the log is open, only the disk's are available."""
    readings = []
    with suppress(OSError):  # the edge is about to make the directory, or the disk has failed
        disk = await asyncio.to_thread(shutil.disk_usage, settings.data_dir)
        readings += [DISK_FREE.of(disk.free), DISK_SIZE.of(disk.total)]
    if log is not None:
        readings += _of_log(log, await _oldest_age_s(log))
        readings.append(KEPT_OLDEST_AGE.by(await _kept_ages_s(log)))
        readings.append(BACKLOG_BYTES_MAX.of(settings.backlog_bytes_max))
    return readings


def missing(log: EventLog) -> tuple[str, ...]:
    """Why the log takes no events, for `/readyz`."""
    if log.disk_trouble:
        return (f"the event log failed: {log.disk_trouble}",)
    return (_BLOCKED[log.full],) if log.full else ()


async def _oldest_age_s(log: EventLog) -> float | None:
    """Return the age of the oldest event, or None if it can't be determined."""
    if log.stats.events == 0:
        return 0.0
    try:
        async with asyncio.timeout(OLDEST_TIMEOUT_S):
            age_ms = await log.backlog_age_ms()
    except TimeoutError, EventLogFailed, EventLogClosed:
        return None
    return (age_ms or 0) / 1000


async def _kept_ages_s(log: EventLog) -> dict[str, float]:
    """Return the age of each stream's oldest kept event by the wall clock, as far as it can be determined."""

    def age_s(rows: Rows) -> float:
        times = Times(rows.bodies[0])
        return max(0.0, time.time() - (times.clock_ms + times.correction_ms) / 1000)

    ages_s = {}
    with suppress(TimeoutError, EventLogFailed, EventLogClosed):
        async with asyncio.timeout(OLDEST_TIMEOUT_S):
            for name in log.stats.streams:
                ages_s[name] = await log.read_kept(name, 0, UNLIMITED, age_s, rows_max=1, bytes_max=1) or 0.0
    return ages_s


def _of_log(log: EventLog, oldest_age_s: float | None) -> list[Reading]:
    stats, wear = log.stats, log.wear
    streams = stats.streams.values()
    stored = {stream.name: stream.next_sequence - 1 for stream in streams}
    freed = sum(stored.values()) - stats.new_events - stats.lost_events + stats.unstored_events
    return [
        STORED.by(stored),
        FREED.of(max(0, freed)),
        LOST.each(((why,), count) for why, count in stats.losses.items()),
        COMMIT_SECONDS.of(log.commits.seconds.distribution()),
        COMMIT_EVENTS.of(log.commits.events.distribution()),
        BACKLOG_EVENTS.by({stream.name: stream.events for stream in streams}),
        BACKLOG_BYTES.of(stats.used_bytes),
        BACKLOG_OLDEST_AGE.each([] if oldest_age_s is None else [((), oldest_age_s)]),
        KEPT_EVENTS.by({stream.name: stream.kept_events for stream in streams}),
        KEPT_BYTES.of(stats.kept_bytes),
        DISK_WRITTEN.of(wear.written_bytes),
        DISK_WRITE_RATE.of(wear.bytes_per_day),
        DISK_WRITE_BUDGET.of(wear.budget_bytes_per_day),
        COMMIT_INTERVAL.of(wear.commit_interval_ms / 1000),
        TAKES_EVENTS.of(not log.full),
    ]
