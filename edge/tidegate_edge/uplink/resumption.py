"""Before an edge takes its first producer id it asks whether its log is an older copy, and catches up if it is."""

from __future__ import annotations

from collections.abc import Mapping

import structlog

from tidegate_edge.event_log import EventLog
from tidegate_edge.event_log.epochs import DropDelivered, Renumber
from tidegate_wire.uplink.messages import Welcome
from tidegate_wire.uplink.resumption import EPOCHS_MAX, Behind, StreamLog

log = structlog.get_logger()


class Resumption:
    """One log, since it was opened."""

    def __init__(self, event_log: EventLog, by_device: Mapping[str, bool]) -> None:
        self.is_busy = False
        """Sequences are changing, so that no hello may speak of them."""
        self._log = event_log
        self._by_device = by_device
        self._first_unsent = {name: stream.first_uncut for name, stream in event_log.stats.streams.items()}

    def logs(self) -> dict[str, StreamLog]:
        """For a hello that wants a producer id, which can vouch for no event that has left the log before."""
        stats = self._log.stats
        return {
            name: StreamLog(
                0 if stats.streams[name].batches else self._first_unsent.get(name, 0),
                self._by_device.get(name, False),
                tuple(one._replace(first=max(one.first, stats.streams[name].first_kept)) for one in epochs),
            )
            for name, epochs in list(stats.epochs.items())[:EPOCHS_MAX]
        }

    def welcomed(self, welcome: Welcome) -> dict[str, Behind]:
        """What is to be given to `catch_up` before the next hello; nearly always nothing."""
        asked = {name for name in self._first_unsent if not self._log.stats.streams[name].batches}
        if welcome.producer_id is not None:  # of a stream that it refuses, a bridge has looked at nothing
            for name in asked & {info.name for info in welcome.streams}:
                del self._first_unsent[name]
            return {}
        behind = {name: how_far for name, how_far in welcome.behind.items() if name in asked}
        self.is_busy = bool(behind)
        return behind

    async def catch_up(self, streams: Mapping[str, Behind]) -> None:
        """Take out what the core has, and number the rest behind it.

        Raises:
            EventLogFailed: the log can't be written.
        """
        for name, behind in streams.items():
            dropped = renumbered = 0
            first: int | None = 0
            while first is not None:
                count, first = await self._log.change(
                    DropDelivered(stream=name, delivered=behind.delivered, first=first)
                )
                dropped += count
            while count := await self._log.change(Renumber(stream=name, behind=behind)):
                renumbered += count
            del self._first_unsent[name]
            if dropped or behind.shared < behind.reached:
                log.warning(
                    "uplink.resumed",
                    stream=name,
                    behind_sequence=behind.reached,
                    already_delivered=dropped,
                    renumbered=renumbered,
                    reason="this id had got further than this log: a backup was put back, or the card is new or a copy",
                )
        self.is_busy = False
