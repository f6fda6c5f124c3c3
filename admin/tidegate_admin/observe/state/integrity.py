"""Checks by sequence number that each edge's events arrived once and in order. It does no I/O.

An edge numbers the events of a stream from 1 and never reuses a number. A number that is missing between two others is
therefore a lost event, unless a loss record covers it. Only the range between the first and the last number that was
read is checked, with these allowances:

Partitions and loss records are read independently, so a gap counts only `GAP_SETTLES_S` after later numbers were read.
If an edge spreads a stream over partitions, one partition can stall while others advance, so only the missing numbers
that exceed the edge's backlog count. If reading began in the middle of a stream, only numbers after the first one of
each partition are checked.

A finding is not `compared` while a gap may still close, or while the edge reports more committed events than were
read.

An edge that was restored from a backup may reuse numbers. That shows as an old number on an event with a newer receive
time than all before it. The check of that edge then starts again.

After a loss in the core, an edge resends events that the audit may have read before, or has passed over. As many
duplicates and late events as the edge reports to resend are not counted, nor as many gaps as it has still to fill.
The report can arrive after the events, so duplicates and late events count only after `REPEAT_SETTLES_S`. Until then,
the finding is not `compared`.
"""

import math
from dataclasses import dataclass, field, replace
from typing import Final

from tidegate_admin.observe.state.sequences import SequenceSet
from tidegate_wire.fleet_size import SITES_MAX
from tidegate_wire.uplink.receipts import Resend

GAP_SETTLES_S: Final = 15.0
"""How long a gap may stay open.

A loss record goes with the edge's next batch and arrives within seconds, as do the other partitions.
"""

REPEAT_SETTLES_S: Final = 15.0
"""How long a duplicate or a late event waits for the report of a resend, which the edge sends when it begins one."""

READ_BACK_S: Final = 3.0
"""How long it may take to read back the events that an edge reports as committed."""

RANGES_MAX: Final = 10_000
"""The most ranges of numbers that are kept for one edge and stream.

Beyond it, the lowest gap is judged permanently. Reading a megabyte from each partition in turn needs a few thousand.
"""

RANGES_TOTAL_MAX: Final = 500_000
"""The most ranges of all edges and streams together, besides one for each pair. They take about 40 MB."""

PAIRS_MAX: Final = 5 * SITES_MAX
"""The most pairs of edge and stream that are tracked, which is five streams for each site.

Each takes about a kilobyte.
"""

LOSSES_MAX: Final = 1_000
"""The most loss records that are kept for one edge and stream. Beyond it, neighbouring ones are merged."""


@dataclass(frozen=True, slots=True, kw_only=True)
class AuditResult:
    """Holds the result of the check for one edge and stream."""

    edge: str
    stream: str
    read: int = 0
    """The number of distinct events that were read."""
    read_from: int | None = None
    read_to: int | None = None
    gaps: int = 0
    """Numbers that are missing, without those that loss records account for."""
    doubles: int = 0
    out_of_order: int = 0
    """Events that were first read after a later event of their partition."""
    lost: int = 0
    """Missing numbers that loss records account for."""
    compared: bool = True
    """Whether nothing is pending that may still turn out to be missing."""
    restored: bool = False
    resent: int = 0
    """Events that were sent again from the backlog of a restored backup."""


@dataclass(slots=True)
class _Pair:
    seen: SequenceSet = field(default_factory=SequenceSet)
    highest: dict[int, int] = field(default_factory=dict)
    """By partition, the highest number read."""
    floor: int = 0
    """The highest of the first numbers read in each partition: gaps below it are not judged."""
    live_from: int = 0
    """The highest number read when all partitions had been read to where they ended at the start."""
    jumped: set[int] = field(default_factory=set)
    """The partitions in which reading has jumped to another offset, and has not reached a sequence number yet."""
    losses: SequenceSet = field(default_factory=SequenceSet)
    stored: int = 0
    """The edge's last sequence number, according to its latest report."""
    claim_to: int = 0
    """What `stored` was when `claim_backlog` began to be watched."""
    claim_backlog: int | None = None
    """The smallest backlog that the edge has reported since then."""
    claimed: tuple[int, int] = (0, 0)
    """`claim_to` and `claim_backlog`, once they have been watched for long enough."""
    proven: tuple[int, int] = (0, 0)
    """`claimed` a while later, when all that the core had then has been read.

    Of the numbers up to the first value, all but as many as the second are in the core or lost.
    """
    read: int = 0
    doubles: int = 0
    out_of_order: int = 0
    waiting_repeats: tuple[int, int] = (0, 0)
    """What `doubles` and `out_of_order` were at `waiting_since_s`."""
    waiting_since_s: float = 0.0
    settled_repeats: tuple[int, int] = (0, 0)
    """`waiting_repeats`, once they have waited for long enough."""
    judged_to: int = 0
    """Gaps up to this number were judged permanently, and their ranges were dropped."""
    judged_gaps: int = 0
    judged_lost: int = 0
    settled_to: int = 0
    mark_to: int = 0
    mark_s: float = 0.0
    freed: int | None = None
    """How many events are in the core or lost, according to the edge's latest report."""
    owed: int | None = None
    """An earlier value of `freed`, which is kept until reading has reached it."""
    owed_s: float = -math.inf
    is_read_back: bool = False
    received_ms: int = 0
    """The latest receive time of all that was read."""
    stepped_back: tuple[int, int, int] = (0, 0, 0)
    """The highest number, `doubles` and `out_of_order` when the last run of old numbers began."""
    restored_at_ms: int = 0
    resent: int = 0


@dataclass(slots=True)
class _Resent:
    """How many events one edge has resent in one stream, or is going to."""

    earlier: int = 0
    """The events of repairs that the edge no longer reports."""
    current: Resend | None = None
    recovered: dict[tuple[int, int], int] = field(default_factory=dict)
    """By their range, the withheld events that loss records report as resent."""

    @property
    def events(self) -> int:
        return max(self.earlier + _resendable(self.current), sum(self.recovered.values()))


def _resendable(resend: Resend | None) -> int:
    return resend.missing - resend.lost if resend else 0


class Integrity:
    """Records the sequence numbers that were read, and finds gaps, duplicates and events out of order."""

    def __init__(self) -> None:
        self._pairs: dict[tuple[str, str], _Pair] = {}
        self._resent: dict[tuple[str, str], _Resent] = {}
        self._live: set[str] = set()
        self._ranges = 0

    def read(self, stream: str, partition: int, edge: str, sequence: int, received_ms: int = 0) -> None:
        """Record an event that was read. The events of a partition must come in offset order."""
        pair = self._pairs.get((edge, stream)) or self._new_pair(edge, stream)
        if pair is None:
            return
        if received_ms > pair.received_ms:
            if sequence <= pair.highest.get(partition, 0):
                pair = self._pairs[edge, stream] = self._restored(pair, stream)
            pair.received_ms = received_ms
        elif received_ms <= pair.restored_at_ms and pair.restored_at_ms and partition in pair.jumped:
            pair.resent += 1  # this partition has not come to the new events yet
            return
        seen = pair.seen
        highest = pair.highest.get(partition)
        if highest is not None and seen.lasts and sequence == seen.lasts[-1] + 1 and sequence > highest:
            seen.lasts[-1] = sequence  # the next one, as nearly always
            pair.highest[partition] = sequence
            pair.read += 1
        else:
            self._read_out_of_turn(pair, stream, partition, sequence)

    def _read_out_of_turn(self, pair: _Pair, stream: str, partition: int, sequence: int) -> None:
        seen, highest = pair.seen, pair.highest.get(partition)
        if highest is None:
            self._begin(pair, stream, partition, sequence)
        elif sequence > highest:
            pair.highest[partition] = sequence
        elif seen.lasts and pair.stepped_back[0] != seen.lasts[-1]:
            pair.stepped_back = seen.lasts[-1], pair.doubles, pair.out_of_order
        if sequence <= pair.judged_to:
            return  # too old to be remembered
        before = len(seen.firsts)
        if not seen.add(sequence):
            pair.doubles += 1
            return
        pair.read += 1
        if highest is not None and sequence < highest:
            pair.out_of_order += 1
        self._ranges += len(seen.firsts) - before
        if len(seen.firsts) > RANGES_MAX or (
            len(seen.firsts) > 1 and self._ranges > RANGES_TOTAL_MAX + len(self._pairs)
        ):
            self._judge_lowest(pair)

    def _restored(self, old: _Pair, stream: str) -> _Pair:
        """Restart the check of a restored edge, keeping the totals.

        The final run of old numbers was the backup's backlog.
        """
        if not old.seen.lasts:
            return old
        highest, doubles, out_of_order = old.stepped_back
        if highest != old.seen.lasts[-1]:
            doubles, out_of_order = old.doubles, old.out_of_order
        old.settled_to = old.seen.lasts[-1]
        found = _finding("", stream, old, live=stream in self._live)
        self._ranges -= len(old.seen.firsts)
        return _Pair(
            jumped=set(old.highest),
            losses=old.losses,
            freed=old.freed,
            read=old.read,
            doubles=doubles,
            out_of_order=out_of_order,
            waiting_repeats=(doubles, out_of_order),
            settled_repeats=(doubles, out_of_order),
            judged_gaps=found.gaps,
            judged_lost=found.lost,
            restored_at_ms=old.received_ms,
            resent=old.resent + old.doubles - doubles + old.out_of_order - out_of_order,
        )

    def _begin(self, pair: _Pair, stream: str, partition: int, sequence: int) -> None:
        """Handle the first number read in a partition.

        Earlier events of that partition were not read, or do not exist.
        """
        if not pair.highest or partition in pair.jumped or stream not in self._live:
            pair.floor = max(pair.floor, sequence)
        else:
            pair.floor = max(pair.floor, pair.live_from)
        pair.jumped.discard(partition)
        pair.highest[partition] = sequence

    def _new_pair(self, edge: str, stream: str) -> _Pair | None:
        if len(self._pairs) >= PAIRS_MAX:
            return None
        pair = self._pairs[edge, stream] = _Pair()
        return pair

    def _judge_lowest(self, pair: _Pair) -> None:
        """Give up the lowest gap. With many partitions its events may still arrive, so it is then not judged at all."""
        first, last = pair.seen.merge_lowest()
        self._ranges -= 1
        pair.judged_to = pair.seen.lasts[0]
        first = max(first, pair.floor)
        if first <= last and len(pair.highest) == 1:
            lost = pair.losses.overlap(first, last)
            pair.judged_lost += lost
            pair.judged_gaps += last - first + 1 - lost

    def live(self, stream: str) -> None:
        """All partitions of the stream were read up to where they ended when reading began."""
        self._live.add(stream)
        for (_, name), pair in self._pairs.items():
            if name == stream and pair.seen.lasts:
                pair.live_from = pair.seen.lasts[-1]

    def skipped(self, stream: str, partition: int) -> None:
        """Note that reading has jumped in this partition, because retention deleted unread events.

        What lay between is unknown.
        """
        for (_, name), pair in self._pairs.items():
            if name == stream and pair.highest.pop(partition, None) is not None:
                pair.jumped.add(partition)

    def put_back(self, stream: str, partition: int) -> None:
        """Note that the partition ends before what was read of it, and is being read again.

        Earlier reads no longer prove anything.
        """
        for key, pair in self._pairs.items():
            if key[1] == stream and partition in pair.highest:
                self._ranges -= len(pair.seen.firsts)
                self._pairs[key] = _Pair(jumped=set(pair.highest), losses=pair.losses, freed=pair.freed)

    def forget(self, stream: str) -> None:
        """Forget a deleted stream, so that a new one with the same name starts afresh."""
        self._live.discard(stream)
        self._ranges -= sum(len(pair.seen.firsts) for key, pair in self._pairs.items() if key[1] == stream)
        self._pairs = {key: pair for key, pair in self._pairs.items() if key[1] != stream}

    def lost(self, edge: str, stream: str, first: int, last: int, recovered: int = 0) -> None:
        """Record a loss record, which says that these numbers are missing, or that some of them were `recovered`."""
        if recovered and (resent := self._resent_of(edge, stream)) and len(resent.recovered) < LOSSES_MAX:
            resent.recovered[first, last] = recovered
        pair = self._pairs.get((edge, stream)) or self._new_pair(edge, stream)
        if pair is not None:
            pair.losses.add_range(first, last)
            if len(pair.losses.firsts) > LOSSES_MAX:
                pair.losses.merge_lowest()

    def reported(self, edge: str, stream: str, stored: int, backlog: int) -> None:
        """Record the edge's last sequence number, and how many of its events are neither in the core nor lost yet."""
        pair = self._pairs.get((edge, stream)) or self._new_pair(edge, stream)
        if pair is not None:
            pair.stored, pair.freed = stored, stored - backlog
            pair.claim_backlog = backlog if pair.claim_backlog is None else min(pair.claim_backlog, backlog)

    def resends(self, edge: str, stream: str, resend: Resend | None) -> None:
        """Record what the edge's latest report has about a repair of this stream."""
        if resent := self._resent_of(edge, stream) if resend else self._resent.get((edge, stream)):
            before = resent.current
            if before and (resend is None or resend.missing < before.missing or resend.returned < before.returned):
                resent.earlier += before.returned + before.waiting
            resent.current = resend

    def _resent_of(self, edge: str, stream: str) -> _Resent | None:
        is_full = len(self._resent) >= PAIRS_MAX
        return self._resent.get((edge, stream)) if is_full else self._resent.setdefault((edge, stream), _Resent())

    def settle(self, now_s: float) -> None:
        """Advance the time. Call this at least every few seconds."""
        for pair in self._pairs.values():
            _follow_reports(pair, now_s)
            _settle_repeats(pair, now_s)
            if not pair.seen.lasts or now_s - pair.mark_s < GAP_SETTLES_S:
                continue
            pair.settled_to, pair.mark_to, pair.mark_s = pair.mark_to, pair.seen.lasts[-1], now_s
            if pair.claim_backlog is not None:
                pair.proven, pair.claimed = pair.claimed, (pair.claim_to, pair.claim_backlog)
                pair.claim_to, pair.claim_backlog = pair.stored, None

    def findings(self) -> tuple[AuditResult, ...]:
        """Return the results so far by edge and stream, for the pairs of which something was read."""
        return tuple(
            _without(self._resent.get((edge, stream)), _finding(edge, stream, pair, live=stream in self._live))
            for (edge, stream), pair in sorted(self._pairs.items())
            if pair.seen.lasts
        )


def _without(resent: _Resent | None, found: AuditResult) -> AuditResult:
    """Leave out what a resend explains."""
    if resent is None:
        return found
    waiting = resent.current.waiting if resent.current else 0
    return replace(
        found,
        gaps=max(0, found.gaps - waiting),
        doubles=max(0, found.doubles - resent.events),
        out_of_order=max(0, found.out_of_order - max(0, resent.events - found.doubles)),
        compared=found.compared and not waiting,
    )


def _follow_reports(pair: _Pair, now_s: float) -> None:
    """Check that reading keeps up with what the edge reports as committed. A restored core has less."""
    if pair.freed is None or not pair.seen.lasts:
        return
    read_to = pair.seen.lasts[-1]
    pair.owed = pair.freed if pair.owed is None else min(pair.owed, pair.freed)
    if read_to + pair.losses.overlap(read_to + 1, pair.owed) >= pair.owed:
        pair.owed, pair.owed_s = pair.freed, now_s
    pair.is_read_back = now_s - pair.owed_s < READ_BACK_S


def _settle_repeats(pair: _Pair, now_s: float) -> None:
    if pair.waiting_repeats == pair.settled_repeats:
        pair.waiting_repeats, pair.waiting_since_s = (pair.doubles, pair.out_of_order), now_s
    if now_s - pair.waiting_since_s >= REPEAT_SETTLES_S:
        pair.settled_repeats = pair.waiting_repeats


def _has_open_gap(pair: _Pair, judged_to: int) -> bool:
    """Whether some numbers are missing and not judged yet. That is always so in a stream with several partitions."""
    if len(pair.highest) > 1 and judged_to:
        return False
    beginning = max(pair.floor, judged_to + 1)
    return any(
        last >= beginning and pair.losses.overlap(first, last) <= last - first for first, last in pair.seen.gaps()
    )


def _finding(edge: str, stream: str, pair: _Pair, *, live: bool) -> AuditResult:
    gaps = lost = 0
    spread = len(pair.highest) > 1
    limit = pair.settled_to
    if spread:
        limit = min(limit, pair.proven[0]) if live else 0
    for first, last in pair.seen.gaps():
        first, last = max(first, pair.floor), min(last, limit)  # noqa: PLW2901 # only the part that is judged
        if first <= last:
            explained = pair.losses.overlap(first, last)
            gaps += last - first + 1 - explained
            lost += explained
    if spread:
        gaps = max(0, gaps - pair.proven[1])
    gaps, lost = gaps + pair.judged_gaps, lost + pair.judged_lost
    doubles, out_of_order = pair.settled_repeats
    has_new_repeats = pair.settled_repeats != (pair.doubles, pair.out_of_order)
    return AuditResult(
        edge=edge,
        stream=stream,
        read=pair.read,
        read_from=pair.seen.firsts[0],
        read_to=pair.seen.lasts[-1],
        gaps=gaps,
        doubles=doubles,
        out_of_order=out_of_order,
        lost=lost,
        compared=live and pair.is_read_back and not has_new_repeats and not _has_open_gap(pair, limit),
        restored=bool(pair.restored_at_ms),
        resent=pair.resent,
    )
