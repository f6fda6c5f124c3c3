"""Works out which events the core has lost, decides whether to resend them now, and has the event log do it."""

from __future__ import annotations

import time
from collections import deque
from collections.abc import Iterable, Sequence
from functools import partial
from itertools import pairwise
from typing import Final

import structlog

from tidegate_edge.event_log import EventLog, Rows
from tidegate_edge.event_log.recovery.epochs import STEP_EVENTS_MAX, covered
from tidegate_edge.event_log.resend.receipts import INHERITED, NO_RECEIPTS, Former, Mark, Receipts, Trail
from tidegate_edge.event_log.resend.repair import (
    ForgetReceipts,
    Loss,
    Release,
    Resend,
    ResendWithheld,
    SkipHeld,
    SkipRegained,
    Withhold,
)
from tidegate_edge.event_log.resend.repair_state import Missing
from tidegate_edge.uplink.checks import Finding
from tidegate_wire.errors import RefusedError
from tidegate_wire.uplink.commands import Command
from tidegate_wire.uplink.json_fields import UplinkMessageError, from_json, get, strings, to_json
from tidegate_wire.uplink.receipts import Shortfall
from tidegate_wire.uplink.resumption import Delivered

DAY_S: Final = 86_400.0
RESENDS_A_DAY_MAX: Final = 20
"""How often a stream is resent in a day without a command. A faulty bridge could otherwise keep the link busy."""

_SAMPLE_EVENTS: Final = 256
_READ_BYTES_MAX: Final = 4 * 1024 * 1024

log = structlog.get_logger()


class Repairs:
    """Repairs the streams of one event log. Its coroutines raise `EventLogFailed` if the log has failed."""

    def __init__(self, event_log: EventLog, bytes_max: int | None) -> None:
        self._log = event_log
        self._bytes_max = bytes_max
        self._resends: deque[tuple[float, str, int]] = deque()
        """The time, stream and size of the last day's resends."""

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
            regained = await self._regained(name, receipts.former, receipts.trails, finding)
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
        left: list[Trail] = []
        parts: list[tuple[Missing, int]] = []
        for at, trail in enumerate(receipts.trails):
            held = finding.held.get((trail.producer_id, trail.partition), trail.records)
            if held >= trail.records:
                left.append(trail)
                continue
            held = max(held, trail.marks[0].records)
            start, end = trail.around(held)
            low, high = await self._last_held(name, receipts.trails[: at + 1], start, end, held)
            if (shorter := trail.cut(held, high)) is not None:
                left.append(shorter)
            last = trail.marks[-1].sequence
            is_own = trail.device_partitions != INHERITED
            missing = Missing(low + 1, last, trail.records - held, start.received_ms, low + 1 if is_own else last + 1)
            marks = [Mark(held, low), *(one for one in trail.marks if one.records > held)]
            parts.append((missing, self._kept(name, marks) if is_own else 0))
        if not parts:  # only batches that had not been settled, and that are in the backlog again
            return
        missing, kept = _joined([one for one, _ in parts]), sum(count for _, count in parts)
        lost = [trail for trail in receipts.trails if trail not in left]
        remaining = receipts.with_trails(tuple(left))
        remaining = remaining._replace(former=receipts.former.adding(receipts.place, lost))
        regained = await self._regained(name, receipts.former, left, finding)
        if receipts.unproven_last and not (left or regained.trails):
            missing = missing._replace(first=1, from_ms=0, resend_from=1, is_counted=False)
            remaining = remaining._replace(unproven_last=0)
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
        loss = Loss(finding.cause, missing, remaining, regained)
        await self._log.change(Withhold(name, loss, kept, reason) if reason else Resend(name, loss, rewinds=kept > 0))

    async def _regained(self, name: str, former: Former, left: Sequence[Trail], finding: Finding) -> Former:
        """Return the former trails of which the core now has more than the receipts say, as far as it has them."""
        known = {trail[:2]: trail.records for trail in left}
        regained: list[Trail] = []
        for trail in former.trails:
            held = finding.former_held.get(trail[:2], 0)
            if held >= trail.records > known.get(trail[:2], 0):
                regained.append(trail)
            elif trail.records > held > known.get(trail[:2], trail.marks[0].records):
                others = [one for one in (*left, *regained) if one[:2] != trail[:2]]
                start, end = trail.around(held)
                low, high = await self._last_held(name, [*others, trail], start, end, held, is_rewound=True)
                # The edge skips these events. So if it can't count them, it resends some that the core may have.
                regained += filter(None, [trail.cut(held, high) if low == high else trail.cut(*start[:2])])
        return Former(former.place, tuple(regained))

    async def _last_held(
        self, name: str, trails: Sequence[Trail], start: Mark, end: Mark, held: int, *, is_rewound: bool = False
    ) -> tuple[int, int]:
        """Return the lowest and highest sequence at which the last trail's first `held` records can end.

        The two differ if events between the marks are no longer kept, and so can't be counted. With `is_rewound`,
        some of them may be in the backlog.
        """
        wanted, trail = end.records - held, trails[-1]
        if held == start.records:
            return start.sequence, start.sequence
        if trail.device_partitions == INHERITED:
            return start.sequence, end.sequence
        if end.sequence - start.sequence == end.records - start.records:
            return end.sequence - wanted, end.sequence - wanted
        others = [one.span for one in trails[:-1] if one.device_partitions != INHERITED]
        own = partial(_own_sequences, trail.span, [one for one in others if one.last > start.sequence])
        last = high = end.sequence
        while last > (floor := max(start.sequence, self._log.stats.streams[name].first_delivered - 1)):
            first = max(floor, last - STEP_EVENTS_MAX) + 1
            found: list[int] = []
            for read in (self._log.read_kept, self._log.read)[: 1 + is_rewound]:
                following = first
                while following <= last and (
                    part := await read(name, following, last, own, rows_max=STEP_EVENTS_MAX, bytes_max=_READ_BYTES_MAX)
                ):
                    found, following = sorted(found + part[0]), part[1] + 1
            if len(found) >= wanted:
                return found[-wanted] - 1, found[-wanted] - 1
            wanted, last, high = wanted - len(found), first - 1, found[0] - 1 if found else high
        return start.sequence, high

    def _kept(self, name: str, marks: Sequence[Mark]) -> int:
        """Estimate, without reading them, how many of the records between the marks are kept. 0 is certain."""
        stream = self._log.stats.streams[name]
        kept = 0
        for start, end in pairwise(marks if stream.kept_events else ()):
            records, span = end.records - start.records, max(1, end.sequence - start.sequence)
            kept += -(-records * min(span, max(0, end.sequence + 1 - stream.first_delivered)) // span)
        return kept

    async def _reason_to_withhold(self, name: str, cause: str, missing: Missing, kept: int) -> str:
        stream, now_s = self._log.stats.streams[name], time.monotonic()
        if cause not in (Shortfall.ROLLED_BACK, Shortfall.OTHER_CLUSTER):
            return "the stream was deleted"
        withheld = stream.current_repair.withheld
        if any(one.last >= missing.resend_from for one in withheld):
            return stream.repair.withheld_reason
        while self._resends and now_s - self._resends[0][0] >= DAY_S:
            self._resends.popleft()
        if sum(resent == name for _, resent, _ in self._resends) >= RESENDS_A_DAY_MAX:
            return f"the stream was resent {RESENDS_A_DAY_MAX} times within a day"
        event_bytes = await self._log.read_kept(
            name, missing.resend_from, missing.last, _mean_bytes, rows_max=_SAMPLE_EVENTS, bytes_max=_READ_BYTES_MAX
        )
        size_bytes = kept * (event_bytes or 0)
        if self._bytes_max is not None and size_bytes + sum(size for *_, size in self._resends) > self._bytes_max:
            return f"about {size_bytes:,} bytes would exceed the site's resend_bytes_max of {self._bytes_max:,} a day"
        self._resends.append((now_s, name, size_bytes))
        return ""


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


def _joined(parts: Sequence[Missing]) -> Missing:
    return Missing(
        first=min(one.first for one in parts),
        last=(last := max(one.last for one in parts)),
        events=sum(one.events for one in parts),
        from_ms=min(one.from_ms for one in parts),
        resend_from=min((one.resend_from for one in parts if one.resend_from <= one.last), default=last + 1),
        is_inherited=any(one.resend_from > one.last for one in parts),
    )


def _own_sequences(span: Delivered, earlier: Sequence[Delivered], rows: Rows) -> tuple[list[int], int]:
    """Return the sequences of the rows that belong to a trail, and the last sequence of all rows."""
    return sorted(covered(rows, [span]) - covered(rows, earlier)), rows.sequences[-1]


def _mean_bytes(rows: Rows) -> int:
    return rows.size_bytes // len(rows)
