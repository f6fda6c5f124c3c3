"""Has the event log resend what the core has lost (`missing_events`), as far as `resend_budget` allows."""

import time
from collections.abc import Iterable, Sequence
from dataclasses import dataclass
from typing import Final

import structlog

from tidegate_edge.event_log import EventLog, Rows
from tidegate_edge.event_log.recovery.epochs import STEP_EVENTS_MAX, covered
from tidegate_edge.event_log.resend.receipts import NO_RECEIPTS, Receipts
from tidegate_edge.event_log.resend.repair import (
    ForgetReceipts,
    Release,
    Resend,
    ResendWithheld,
    SkipHeld,
    SkipRegained,
    Withhold,
)
from tidegate_edge.event_log.resend.repair_state import Missing
from tidegate_edge.event_log.state import StreamState
from tidegate_edge.uplink.checks import Finding
from tidegate_edge.uplink.missing_events import find_loss, find_regained
from tidegate_edge.uplink.resend_budget import ResendBudget
from tidegate_wire.errors import RefusedError
from tidegate_wire.uplink.commands import Command
from tidegate_wire.uplink.json_fields import UplinkMessageError, from_json, get, strings, to_json
from tidegate_wire.uplink.receipts import Shortfall
from tidegate_wire.uplink.resumption import Delivered

_SAMPLE_EVENTS: Final = 256
_READ_BYTES_MAX: Final = 4 * 1024 * 1024

log = structlog.get_logger()


@dataclass(frozen=True, slots=True)
class _Events:
    """The `missing_events.Events` of one stream."""

    event_log: EventLog
    name: str

    def state(self) -> StreamState:
        return self.event_log.stats.streams[self.name]

    async def sequences(self, span: Delivered, earlier: Sequence[Delivered], *, with_backlog: bool) -> list[int]:
        def own(rows: Rows) -> tuple[set[int], int]:
            return covered(rows, [span]) - covered(rows, earlier), rows.sequences[-1]

        found: list[int] = []
        for read in (self.event_log.read_kept, self.event_log.read)[: 1 + with_backlog]:
            first = span.first
            while first <= span.last and (
                part := await read(
                    self.name, first, span.last, own, rows_max=STEP_EVENTS_MAX, bytes_max=_READ_BYTES_MAX
                )
            ):
                found += part[0]
                first = part[1] + 1
        return sorted(found)


class Repairs:
    """Repairs the streams of one event log. Its coroutines raise `EventLogFailed` if the log has failed."""

    def __init__(self, event_log: EventLog, bytes_max: int | None) -> None:
        self._log = event_log
        self._budget = ResendBudget(bytes_max)

    def receipts(self, name: str) -> Receipts:
        """Return the receipts to check. A failed disk can't rewind, so its backlog is forwarded unchecked."""
        return NO_RECEIPTS if self._log.failure else self._log.stats.streams[name].receipts

    def owes(self, name: str) -> bool:
        """Whether a stream has events that wait for their resend."""
        repair = self._log.stats.streams[name].current_repair
        return bool(repair.waiting or repair.withheld)

    def interrupted(self, names: Iterable[str]) -> list[str]:
        """Return the streams whose rewind an earlier process did not finish."""
        return [name for name in names if self._log.stats.streams[name].repair.has_steps and not self._log.failure]

    async def run(self, name: str, finding: Finding) -> bool:
        """Repair a stream that has no batches. Return whether events are to be resent."""
        repair = self._log.stats.streams[name].repair
        if finding.cause == Shortfall.MOVED:
            await self._log.change(ForgetReceipts(name))
            return False
        if finding.cause:
            await self._take_loss(name, finding)
        elif not repair.has_steps:
            receipts = self.receipts(name)
            regained = await find_regained(receipts.former, receipts.trails, finding, _Events(self._log, name))
            await self._log.change(ResendWithheld(name, regained))
        is_rewound = self._log.stats.streams[name].repair.rewinding is not None
        while self._log.stats.streams[name].repair.rewinding is not None:
            await self._log.change(SkipHeld(name))
        while self._log.stats.streams[name].repair.regained:
            await self._log.change(SkipRegained(name))
        if is_rewound and (waiting := self._log.stats.streams[name].repair.waiting):
            log.info("uplink.resending", stream=name, events=waiting)
        return is_rewound

    async def _take_loss(self, name: str, finding: Finding) -> None:
        receipts = self._log.stats.streams[name].receipts
        if (found := await find_loss(receipts, finding, _Events(self._log, name))) is None:
            return
        loss, kept = found
        missing = loss.missing
        reason = await self._reason_to_withhold(name, finding.cause, missing, kept) if kept else ""
        log.warning(
            "uplink.core_lost_events",
            stream=name,
            cause=finding.cause,
            events=missing.events,
            first_sequence=missing.first,
            last_sequence=missing.last,
            **({"withheld": reason, "hint": "`tidegate site resend` sends them"} if reason else {}),
        )
        # Operators' alerts may match this released name of the same event.
        log.warning(
            "uplink.sequence_lost", stream=name, producer_id=receipts.trails[-1].producer_id, reason=finding.cause
        )
        await self._log.change(Withhold(name, loss, kept, reason) if reason else Resend(name, loss, rewinds=kept > 0))

    async def _reason_to_withhold(self, name: str, cause: str, missing: Missing, kept: int) -> str:
        repair, now_s = self._log.stats.streams[name].current_repair, time.monotonic()
        if (reason := self._budget.obstacle(now_s, name, cause, missing, repair)) is not None:
            return reason
        event_bytes = await self._log.read_kept(
            name, missing.resend_from, missing.last, _mean_bytes, rows_max=_SAMPLE_EVENTS, bytes_max=_READ_BYTES_MAX
        )
        return self._budget.spend(now_s, name, kept * (event_bytes or 0))


async def release_resends(event_log: EventLog, command: Command) -> bytes:
    """Carry out the command `resend`, and return how many events each stream will send, or still withholds.

    Raises:
        RefusedError: the command can't be read, or the disk has failed.
    """
    try:
        fields = from_json(command.payload or b"{}", "resend")
        names, left_out = (strings(get(fields, key, list, []), key) for key in ("streams", "except"))
    except UplinkMessageError as error:
        raise RefusedError(str(error)) from error
    if event_log.out_of_space:
        raise RefusedError("the site's disk is full or has failed, so it can't resend events")
    streams = event_log.stats.streams
    chosen = [name for name, stream in streams.items() if stream.repair.withheld and (not names or name in names)]
    counts = {name: await event_log.change(Release(name)) for name in chosen if name not in left_out}
    withheld = {
        name: sum(one.events for one in streams[name].current_repair.withheld) for name in chosen if name in left_out
    }
    return to_json({"events": {name: count for name, count in counts.items() if count}, "withheld": withheld})


def _mean_bytes(rows: Rows) -> int:
    return rows.size_bytes // len(rows)
