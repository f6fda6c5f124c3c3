"""Works out which events the core has lost, from how many records of each producer it has left (ADR 0054). No I/O.

The core counts a producer's records in one partition, but the edge numbers all events of a stream. The two differ as
soon as a stream has several partitions, or has dropped events. A trail (see `receipts`) links them only at its marks.
Between two marks, the edge reads its kept events, and counts those of the trail's partition back from the later mark.

For example, a trail has marks at 10 records (event 20) and at 14 records (event 30), and the core has 12 records left.
Between those marks, the partition got the events 22, 25, 27 and 30. The last two are missing, so the core has the
trail up to event 26. If the events before 28 are no longer kept, the edge only knows that the trail ends between event
20 and event 29. It then reports the wider range as missing, so that no lost event is left out of the loss record.
"""

from collections.abc import Sequence
from itertools import pairwise
from typing import Protocol

from tidegate_edge.event_log.recovery.epochs import STEP_EVENTS_MAX
from tidegate_edge.event_log.resend.receipts import INHERITED, Former, Mark, Receipts, Trail
from tidegate_edge.event_log.resend.repair import Loss
from tidegate_edge.event_log.resend.repair_state import Missing
from tidegate_edge.event_log.state import StreamState
from tidegate_edge.uplink.checks import Finding
from tidegate_wire.uplink.resumption import Delivered


class Events(Protocol):
    """One stream of the event log."""

    def state(self) -> StreamState:
        """Return the stream's present state. Kept events can expire between two calls."""

    async def sequences(self, span: Delivered, earlier: Sequence[Delivered], *, with_backlog: bool) -> list[int]:
        """Return the sorted sequences of the kept events that lie in `span`, and in none of the `earlier` ranges."""


async def find_loss(receipts: Receipts, finding: Finding, events: Events) -> tuple[Loss, int] | None:
    """Return what the core has lost, and about how many of those events are kept.

    The result is None if the core only lacks batches that had not been settled, and that are in the backlog again.
    """
    left: list[Trail] = []
    parts: list[Missing] = []
    kept = 0
    for at, trail in enumerate(receipts.trails):
        held = finding.held.get(trail[:2], trail.records)
        if held >= trail.records:
            left.append(trail)
            continue
        held = max(held, trail.marks[0].records)
        low, high = await _last_held(trail, held, receipts.trails[:at], events, with_backlog=False)
        if (shorter := trail.cut(held, high)) is not None:
            left.append(shorter)
        last, is_own = trail.marks[-1].sequence, trail.device_partitions != INHERITED
        from_ms = trail.around(held)[0].received_ms
        parts.append(Missing(low + 1, last, trail.records - held, from_ms, low + 1 if is_own else last + 1))
        if is_own:
            kept += count_kept(
                [Mark(held, low), *(mark for mark in trail.marks if mark.records > held)], events.state()
            )
    if not parts:
        return None
    missing, lost = _joined(parts), [trail for trail in receipts.trails if trail not in left]
    remaining = receipts.with_trails(tuple(left))._replace(former=receipts.former.adding(receipts.place, lost))
    regained = await find_regained(receipts.former, left, finding, events)
    if receipts.unproven_last and not (left or regained.trails):  # the loss may reach back beyond the receipts
        missing = missing._replace(first=1, from_ms=0, resend_from=1, is_counted=False)
        remaining = remaining._replace(unproven_last=0)
    return Loss(finding.cause, missing, remaining, regained), kept


async def find_regained(former: Former, left: Sequence[Trail], finding: Finding, events: Events) -> Former:
    """Return the former trails of which the core now has more than the receipts say, as far as it has them."""
    known = {trail[:2]: trail.records for trail in left}
    regained: list[Trail] = []
    for trail in former.trails:
        held = min(finding.former_held.get(trail[:2], 0), trail.records)
        if held == trail.records > known.get(trail[:2], 0):
            regained.append(trail)
        elif held > known.get(trail[:2], trail.marks[0].records):
            others = [other for other in (*left, *regained) if other[:2] != trail[:2]]
            low, high = await _last_held(trail, held, others, events, with_backlog=True)
            # The edge skips these events. So if it can't count them, it resends some that the core may have.
            regained += filter(None, [trail.cut(held, high) if low == high else trail.cut(*trail.around(held)[0][:2])])
    return Former(former.place, tuple(regained))


def count_kept(marks: Sequence[Mark], stream: StreamState) -> int:
    """Estimate, without reading them, how many of the records between the marks are kept. 0 is certain."""
    kept = 0
    for start, end in pairwise(marks if stream.kept_events else ()):
        records, span = end.records - start.records, max(1, end.sequence - start.sequence)
        kept += -(-records * min(span, max(0, end.sequence + 1 - stream.first_delivered)) // span)
    return kept


async def _last_held(
    trail: Trail, held: int, earlier: Sequence[Trail], events: Events, *, with_backlog: bool
) -> tuple[int, int]:
    """Return the lowest and highest sequence at which a trail's first `held` records can end.

    The two differ if events between the marks are no longer kept, and so can't be counted. After a rewind, some of
    them may be in the backlog.
    """
    start, end = trail.around(held)
    wanted = end.records - held
    if held == start.records:
        return start.sequence, start.sequence
    if trail.device_partitions == INHERITED:
        return start.sequence, end.sequence
    if end.sequence - start.sequence == end.records - start.records:
        return end.sequence - wanted, end.sequence - wanted
    others = [other.span for other in earlier if other.device_partitions != INHERITED]
    others = [span for span in others if span.last > start.sequence]  # the rest would only cost time
    last = high = end.sequence
    while last > (floor := max(start.sequence, events.state().first_delivered - 1)):
        first = max(floor, last - STEP_EVENTS_MAX) + 1
        found = await events.sequences(trail.span._replace(first=first, last=last), others, with_backlog=with_backlog)
        if len(found) >= wanted:
            return found[-wanted] - 1, found[-wanted] - 1
        wanted, last, high = wanted - len(found), first - 1, found[0] - 1 if found else high
    return start.sequence, high


def _joined(parts: Sequence[Missing]) -> Missing:
    return Missing(
        first=min(part.first for part in parts),
        last=(last := max(part.last for part in parts)),
        events=sum(part.events for part in parts),
        from_ms=min(part.from_ms for part in parts),
        resend_from=min((part.resend_from for part in parts if part.resend_from <= part.last), default=last + 1),
        is_inherited=any(part.resend_from > part.last for part in parts),
    )
