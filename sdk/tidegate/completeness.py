"""Provides `CompletenessTracker`, which reports for each edge up to which time all its events have arrived."""

import asyncio
import logging
from collections.abc import Callable, Mapping
from contextlib import AsyncExitStack
from datetime import datetime
from functools import partial
from typing import Self

from tidegate.errors import ConfigError
from tidegate.kafka_settings import ConsumerLimits, ReaderOptions
from tidegate.watermarks.complete_times import CompleteTimes
from tidegate.watermarks.lost_periods import LostPeriod, UnknownPeriod
from tidegate.watermarks.report_follower import ReportFollower, as_datetimes
from tidegate.watermarks.report_requests import PeriodRequests
from tidegate_runtime.kafka_client.login import Login
from tidegate_values.event import StreamPartition
from tidegate_wire.uplink.status_report import StatusReport

_log = logging.getLogger("tidegate.completeness")


class CompletenessTracker:
    """Follows the edges' status reports. Use it with `async with`.

    A program that reads the events itself gets fresher times from `Consumer(..., completeness=True)`.

    Args:
        streams: The streams whose events must all have arrived.
        core: As for `Consumer`.
        login: As for `Consumer`. It needs Read on `tidegate.edges` and Describe on the streams.
        timeout_s: How long a call may wait for the core. The time starts again whenever status reports arrive.
        period_s: An idle edge reports only every few hours. So after each full period, counted from midnight UTC,
            edges that are online and not metered are asked for a report. That needs Write on `tidegate.watches`.
            None never asks.
        passes_unknown: After a restore of the core, an edge may be unable to tell what was lost. Its time then stops
            for good before that period. Set this if you record `unknown_periods` yourself, and the time moves on.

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
        passes_unknown: bool = False,
    ) -> None:
        if not streams or not all(streams):
            raise ConfigError("streams: name one or more")
        if period_s is not None and not period_s > 0:
            raise ConfigError("period_s: must be more than 0, or None")
        options = ReaderOptions(
            streams=streams,
            core=core,
            group=None,
            start="earliest",
            until_end=False,
            timeout_s=timeout_s,
            limits=ConsumerLimits(),
            tls=None,
            login=login,
            client_options={},
        )
        self._times = CompleteTimes(streams, passes_unknown=passes_unknown)
        self._times_of_all = CompleteTimes(None, passes_unknown=passes_unknown)
        self._follower = ReportFollower(options, self._times, partial(PeriodRequests, period_s), [self._times_of_all])
        self._passes_unknown = passes_unknown
        self._lock = asyncio.Lock()
        self._stack = AsyncExitStack()

    @property
    def restarts(self) -> int:
        """How often the tracker has read all reports, which it repeats whenever the core may have been rolled back."""
        return self._follower.restarts

    async def __aenter__(self) -> Self:
        async with AsyncExitStack() as stack:
            await self._follower.open(stack)
            self._stack = stack.pop_all()
        return self

    async def __aexit__(self, *_: object) -> None:
        await self._stack.aclose()

    async def complete_up_to(self, offsets: Mapping[StreamPartition, int] | None = None) -> dict[str, datetime | None]:
        """For each edge, a time before which every event that it received has arrived, or was reported as lost.

        Compare the time with `Event.receive_time`. It is None while nothing is certain yet. It does not advance while
        an edge is offline. If the core loses events, a time that the offsets had not reached yet is withdrawn.

        Args:
            offsets: The next offset of every partition of the streams. Events then count as arrived when they lie
                before these offsets. Without offsets, when they are in the core. With the `next_offsets` of a consumer
                in a group, only the partitions of that member count.
        """
        follower = self._follower
        async with follower.in_time(), self._lock:
            ends = await follower.refresh()
            await follower.find_owners(offsets or {})
            await follower.ask_for_reports()
            self._warn_of_stopped_times()
        if offsets is None:
            return as_datetimes(self._times.in_core())
        may_advance = ends is not None and ends.contains(offsets)
        return as_datetimes(self._times.at(follower.own(offsets), may_advance=may_advance))

    def pass_reports_to(self, listener: Callable[[StatusReport], None]) -> None:
        """Call a function with each status report, before any time depends on it. Old reports may come again."""
        self._follower.listeners.append(listener)

    def note_loss(self, lost: LostPeriod) -> None:
        """Add a loss that the tracker can't see, such as a stream that was recreated before the tracker started."""
        self._times.lose(lost)
        self._times_of_all.lose(lost)

    def lost_periods(self) -> list[LostPeriod]:
        """The restores of the core, and the deletions of streams that the tracker has seen."""
        return list(self._times.lost_periods)

    def unknown_periods(self) -> list[UnknownPeriod]:
        """Those of the `lost_periods` for which an edge can't tell what is missing, as of the last `complete_up_to`."""
        return self._times.unknown_periods()

    def all_streams_in_core(self) -> dict[str, datetime | None]:
        """Like the last `complete_up_to` without offsets, but for all streams of each edge, whatever their names."""
        return as_datetimes(self._times_of_all.in_core())

    def _warn_of_stopped_times(self) -> None:
        if not self._passes_unknown and (stopped := self._follower.newly_doubted()):
            _log.warning(
                "the times of %d edges, such as %s, have stopped, because they can't tell what the core has lost; "
                "to move on, record unknown_periods() and set passes_unknown",
                len(stopped),
                min(stopped),
            )
