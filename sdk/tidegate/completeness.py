"""Provides `CompletenessTracker`, which reports for each edge up to which time all its events have arrived."""

from __future__ import annotations

import asyncio
import logging
import time
from collections.abc import Mapping
from contextlib import AsyncExitStack, suppress
from datetime import UTC, datetime
from functools import partial
from typing import Final, Self

from tidegate.complete_times import CompleteTimes, Times
from tidegate.consumer import Consumer
from tidegate.errors import ConfigError, UnreachableError
from tidegate.event import Event, StreamPartition
from tidegate.kafka_admin import EARLIEST, LATEST, KafkaAdmin
from tidegate.watches import write_watch
from tidegate_runtime.kafka_client.login import Login
from tidegate_wire.uplink.event import EDGES_STREAM
from tidegate_wire.uplink.status_report import StatusReport, UplinkMessageError, Watch

_REPORTS_AT_ONCE: Final = 1000
_ASK_DELAY_S: Final = 15.0
"""How long after the end of a period edges are asked for a report.

By then they have normally delivered its last events.
"""
_ASK_AGAIN_S: Final = 300.0
_WATCH_MS: Final = 3000
"""How long a request for reports lasts.

It is long enough for each bridge to see it, and shorter than the interval between a watched edge's reports.
"""

_log = logging.getLogger("tidegate.completeness")


class CompletenessTracker:
    """Follows the edges' status reports. Use it with `async with`.

    Args:
        streams: The streams whose events must all have arrived.
        core: As for `Consumer`.
        login: As for `Consumer`. It needs Read on `tidegate.edges` and Describe on the streams.
        timeout_s: How long the core may take to answer.
        period_s: An idle edge reports only every few hours. So after each full period, counted from midnight UTC,
            edges that are online and not metered are asked for a report. That needs Write on `tidegate.watches`.
            None never asks.

    Raises:
        ConfigError: an argument is wrong.
        UnreachableError: the core did not answer in time.
        RefusedError: the login lacks a right.
    """

    def __init__(
        self,
        *streams: str,
        core: str,
        login: Login | None = None,
        timeout_s: float = 10.0,
        period_s: float | None = 3600.0,
    ) -> None:
        if not streams or not all(streams):
            raise ConfigError("streams: name one or more")
        if period_s is not None and not period_s > 0:
            raise ConfigError("period_s: must be more than 0, or None")
        self._streams = streams
        self._period_s = period_s
        self._new_consumer = partial(
            Consumer, EDGES_STREAM, core=core, login=login, timeout_s=timeout_s, wait_for_streams=True
        )
        self._new_admin = partial(KafkaAdmin, core, login=login, request_timeout_ms=round(1000 * timeout_s))
        self._times = CompleteTimes(streams)
        self._times_of_all = CompleteTimes(None)
        self._askable: set[str] = set()
        self._asked = (0.0, 0.0)  # the end of the period, and when edges were last asked about it
        self._logged_problem = ""
        self._lock = asyncio.Lock()
        self._stack = AsyncExitStack()
        self._reports: Consumer
        self._admin: KafkaAdmin

    async def __aenter__(self) -> Self:
        async with self._new_consumer(until_end=True) as history:
            async for event in history:
                self._note(event)
            start = {partition.partition: offset for partition, offset in history.positions.items()}
        async with AsyncExitStack() as stack:
            self._reports = await stack.enter_async_context(self._new_consumer(start=start))
            self._admin = await stack.enter_async_context(self._new_admin())
            await self._checkpoint()
            self._stack = stack.pop_all()
        return self

    async def __aexit__(self, *_: object) -> None:
        await self._stack.aclose()

    async def complete_up_to(self, offsets: Mapping[StreamPartition, int] | None = None) -> dict[str, datetime | None]:
        """For each edge, a time before which every event that it received has arrived, or was reported as lost.

        Compare the time with `Event.receive_time`. It is None while nothing is certain yet. It does not advance while
        an edge is offline.

        Args:
            offsets: The next offset of every partition of the streams, such as `Consumer.next_offsets`. Events then
                count as arrived when they lie before these offsets. Without offsets, when they are in the core.
        """
        async with self._lock:
            async for events in self._reports.batches(_REPORTS_AT_ONCE, yield_empty=True):
                for event in events:
                    self._note(event)
                if len(events) < _REPORTS_AT_ONCE:
                    break
            await self._checkpoint()
            await self._ask_for_reports()
        return _as_datetimes(self._times.in_core() if offsets is None else self._times.at(offsets))

    def all_streams_in_core(self) -> dict[str, datetime | None]:
        """Like the last `complete_up_to` without offsets, but for all streams of each edge, whatever their names."""
        return _as_datetimes(self._times_of_all.in_core())

    def _note(self, event: Event) -> None:
        self._askable.discard(event.device)
        if event.deleted:
            self._times.remove(event.device)
            self._times_of_all.remove(event.device)
            return
        try:
            report = StatusReport.decode(event.payload, with_devices=False)
        except UplinkMessageError as error:
            _log.warning("skipped offset %d of %s, which is not a status report: %s", event.offset, event.stream, error)
            return
        if report.edge == event.device:
            written_ms = min(event.event_time_ms, time.time_ns() // 1_000_000)
            self._times.note(report, written_ms)
            self._times_of_all.note(report, written_ms)
            if report.online and not report.metered:
                self._askable.add(report.edge)

    async def _checkpoint(self) -> None:
        topics = (await self._admin.describe_cluster()).topics
        if self._times.delivered_streams - topics.keys():
            return  # a stream that has events is not visible now, so its end is not known
        partitions = [
            StreamPartition(s, part.partition) for s in self._streams if s in topics for part in topics[s].partitions
        ]
        firsts, ends = await self._offsets(partitions, EARLIEST), await self._offsets(partitions, LATEST)
        if (
            len(firsts) == len(ends) == len(partitions)
        ):  # else a partition has no leader now, and the next call tries again
            self._times.checkpoint({partition: end for partition, end in ends.items() if end > firsts[partition]})

    async def _offsets(self, partitions: list[StreamPartition], which: int) -> dict[StreamPartition, int]:
        found = await self._admin.list_offsets(partitions, which)
        return {partition: one.offset for partition, one in found.items() if not one.error_code}

    async def _ask_for_reports(self) -> None:
        if self._period_s is None:
            return
        now_s = time.time()
        period_end_s = (now_s - _ASK_DELAY_S) // self._period_s * self._period_s
        if period_end_s == self._asked[0] and 0 <= now_s - self._asked[1] < _ASK_AGAIN_S:
            return
        self._asked = period_end_s, now_s
        times = self._times.in_core()
        late = sorted(edge for edge in self._askable if (times[edge] or 0) < 1000 * period_end_s)
        with suppress(UnreachableError):
            for first in range(0, len(late), _REPORTS_AT_ONCE):
                watch = Watch(edges=tuple(late[first : first + _REPORTS_AT_ONCE]), for_ms=_WATCH_MS)
                problem = await write_watch(self._admin, watch, "tracker")
                if problem and problem != self._logged_problem:
                    _log.warning("idle edges can't be asked for reports, so their times lag by hours: %s", problem)
                self._logged_problem = problem


def _as_datetimes(times: Times) -> dict[str, datetime | None]:
    return {edge: None if ms is None else datetime.fromtimestamp(ms / 1000, UTC) for edge, ms in times.items()}
