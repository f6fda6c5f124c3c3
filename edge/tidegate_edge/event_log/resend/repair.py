"""Defines the changes that repair a stream after the core has lost some of its events (ADR 0054).

`Resend` rewinds the stream to the first missing event. `SkipHeld` then takes out, step by step, the later events that
the core still has. Its last step knows how many missing events were kept, and writes a loss record for the others.
A restart continues with those steps before the stream sends anything. All of this needs a stream without batches.
"""

from collections.abc import Sequence
from dataclasses import dataclass
from typing import Final, NamedTuple

from tidegate_edge.event_log.changes import Change
from tidegate_edge.event_log.clock.corrected_times import received_ms
from tidegate_edge.event_log.recovery.epochs import DropDelivered
from tidegate_edge.event_log.resend.acknowledged import store_receipts, store_repair
from tidegate_edge.event_log.resend.receipts import INHERITED, Former, Place, Receipts
from tidegate_edge.event_log.resend.repair_state import Missing, Repair, Rewinding, Withheld
from tidegate_edge.event_log.state import StreamState
from tidegate_edge.event_log.storage import runs
from tidegate_edge.event_log.transaction import Transaction
from tidegate_wire.uplink.receipts import Receipt, Shortfall
from tidegate_wire.uplink.resumption import Delivered

WITHHELD_MAX: Final = 32
"""The most withheld resends of a stream. Beyond that, the oldest counts as lost."""

_CAUSES: Final[dict[str, str]] = {
    Shortfall.ROLLED_BACK: "it was restored from a backup, or has lost its data",
    Shortfall.OTHER_CLUSTER: "another cluster has taken its place",
    Shortfall.DELETED: "the stream was deleted",
}


@dataclass(frozen=True, slots=True)
class Inherit(Change[None]):
    """Adds receipts for what a later copy of this log, or an earlier version, has delivered up to `reached`."""

    stream: str
    place: Place
    receipts: Sequence[Receipt]
    reached: int

    def apply(self, transaction: Transaction) -> None:
        """Store them."""
        stream = transaction.stream(self.stream)
        first = stream.first_kept if stream.receipts.trails or not stream.receipts.unproven_last else 1
        receipts = stream.receipts.at(self.place).inheriting(self.receipts, first, self.reached)
        store_receipts(transaction, stream, receipts)


@dataclass(frozen=True, slots=True)
class ForgetReceipts(Change[None]):
    """Forgets the receipts of a cluster that the gateway has left, and the resends that were meant for it."""

    stream: str

    def apply(self, transaction: Transaction) -> None:
        """Store empty ones."""
        stream = transaction.stream(self.stream)
        store_receipts(transaction, stream, Receipts())
        store_repair(transaction, stream, stream.repair.as_of(runs.UNLIMITED, stream.first_kept))


class Loss(NamedTuple):
    """What a check has found in a stream."""

    cause: str
    missing: Missing
    left: Receipts
    """The receipts without the missing events."""
    regained: Former
    """Events of an earlier loss that the core has again. They are among the missing ones if they were resent."""


@dataclass(frozen=True, slots=True)
class Resend(Change[None]):
    """Rewinds the stream. `rewinds` is False if no missing event is kept."""

    stream: str
    loss: Loss
    rewinds: bool

    def apply(self, transaction: Transaction) -> None:
        """`SkipHeld` must follow."""
        stream, missing = transaction.stream(self.stream), self.loss.missing
        repair = _noticing(transaction, stream, self.loss)
        has_no_gap = 0 < stream.kept_events == stream.first_kept - stream.first_delivered and not stream.aside_last
        is_prefix = has_no_gap and missing.first < stream.first_delivered and not missing.is_inherited
        gone_last = min(missing.last, stream.first_delivered - 1) if is_prefix else missing.last
        rewinding = Rewinding((), 0, 0, None)
        if self.rewinds:
            rewinding = _rewind(transaction, stream, self.loss.left, missing.resend_from, missing.last)
        rewinding = rewinding._replace(missing=missing, gone_last=gone_last)
        store_repair(transaction, stream, repair._replace(last=max(repair.last, missing.last), rewinding=rewinding))


@dataclass(frozen=True, slots=True)
class Withhold(Change[None]):
    """Holds back missing events, about `kept` of which can be resent later.

    Those after the backlog's first event join the backlog all the same. A receipt covers a range of sequences, so the
    next one would otherwise claim that the core has them.
    """

    stream: str
    loss: Loss
    kept: int
    reason: str

    def apply(self, transaction: Transaction) -> None:
        """`SkipHeld` must follow."""
        stream, missing = transaction.stream(self.stream), self.loss.missing
        repair = _noticing(transaction, stream, self.loss)
        rewinding = Rewinding((), 0, 0, None)
        if backlog := transaction.read(stream, stream.first_kept, missing.last, 1):
            rewinding = _rewind(transaction, stream, self.loss.left, backlog.sequences[0], missing.last)
            rewinding = rewinding._replace(held=(*rewinding.held, Delivered(0, backlog.sequences[0] - 1)))
            repair = repair._replace(last=max(repair.last, missing.last))
        rewinding = rewinding._replace(missing=missing, gone_last=missing.last, withheld=self.kept)
        store_repair(transaction, stream, repair._replace(withheld_reason=self.reason, rewinding=rewinding))


@dataclass(frozen=True, slots=True)
class Release(Change[int]):
    """Asks the uplink for the withheld resends of a stream."""

    stream: str

    def apply(self, transaction: Transaction) -> int:
        """Return about how many events that is."""
        known = transaction.state.streams[self.stream]
        repair = known.current_repair
        if repair.withheld:
            store_repair(transaction, transaction.stream(self.stream), repair._replace(is_released=True))
        return sum(one.events for one in repair.withheld)


@dataclass(frozen=True, slots=True)
class ResendWithheld(Change[None]):
    """Notes what the core has `regained`. If the withheld events are released, rewinds the stream to the first."""

    stream: str
    regained: Former

    def apply(self, transaction: Transaction) -> None:
        """`SkipHeld` must follow."""
        stream = transaction.stream(self.stream)
        is_released = stream.repair.is_released
        repair = _regaining(transaction, stream, stream.receipts, self.regained)._replace(is_released=False)
        if is_released and (withheld := repair.withheld):
            last = max(one.last for one in withheld)
            first = min(one.resend_from for one in withheld)
            rewinding = _rewind(transaction, stream, stream.receipts, first, last)
            repair = repair._replace(last=max(repair.last, last), rewinding=rewinding)
        store_repair(transaction, stream, repair)


@dataclass(frozen=True, slots=True)
class SkipHeld(Change[None]):
    """Takes one step of `Repair.rewinding`."""

    stream: str

    def apply(self, transaction: Transaction) -> None:
        """The last step sets `rewinding` to None."""
        stream = transaction.stream(self.stream)
        repair = stream.repair
        assert repair.rewinding is not None
        held, first, events, missing, gone_last, withheld = repair.rewinding
        step = DropDelivered(stream=self.stream, delivered=held, first=first, keeps=True)
        skipped, following = step.apply(transaction)
        if following is not None:
            rewinding = repair.rewinding._replace(next_sequence=following, events=events - skipped)
            store_repair(transaction, stream, repair._replace(rewinding=rewinding))
            return
        repair = repair._replace(rewinding=None, waiting=repair.waiting + events, changed_ms=transaction.now_ms)
        if missing is None:
            lost = max(0, repair.lost + sum(one.events for one in repair.withheld) - events)
            recovering = (*repair.recovering, *_shared_out(repair.withheld, events))[-WITHHELD_MAX:]
            store_repair(transaction, stream, repair._replace(lost=lost, withheld=(), recovering=recovering))
            return
        lost = max(0, missing.events - events)
        if withheld > events:
            _withhold(transaction, stream, repair, missing._replace(events=lost), withheld - events)
            return
        store_repair(transaction, stream, repair._replace(lost=repair.lost + lost))
        if lost or (not missing.is_counted and events <= missing.last - missing.first):
            gone = missing._replace(last=gone_last, events=lost)
            _record_loss(transaction, stream, gone, "the site no longer has them")


@dataclass(frozen=True, slots=True)
class SkipRegained(Change[None]):
    """Takes some of `Repair.regained` out of the backlog."""

    stream: str

    def apply(self, transaction: Transaction) -> None:
        """The last step empties `regained`."""
        stream = transaction.stream(self.stream)
        repair = stream.repair
        first = min(one.first for one in repair.regained)
        step = DropDelivered(stream=self.stream, delivered=repair.regained, first=first, keeps=True)
        skipped, following = step.apply(transaction)
        count = min(skipped, repair.waiting)
        left = [one._replace(first=max(one.first, following)) for one in repair.regained if following]
        repair = repair._replace(waiting=repair.waiting - count, returned=repair.returned + count)
        store_repair(transaction, stream, repair._replace(regained=tuple(one for one in left if one.first <= one.last)))


def _noticing(transaction: Transaction, stream: StreamState, loss: Loss) -> Repair:
    """Store the receipts after a loss, and return its repair. It continues one that has not ended."""
    held_ms, lost_ms = loss.left.newest_ms, stream.receipts.newest_ms
    repair = _regaining(transaction, stream, loss.left, loss.regained)
    if repair.waiting:  # what had returned is missing again
        repair = repair._replace(returned=max(0, repair.returned - loss.missing.events))
    elif not repair.withheld:
        repair = Repair(given_up=repair.given_up, regained=repair.regained)
    now_ms = transaction.now_ms
    return repair._replace(cause=loss.cause, noticed_ms=now_ms, changed_ms=now_ms, held_ms=held_ms, lost_ms=lost_ms)


def _regaining(transaction: Transaction, stream: StreamState, receipts: Receipts, regained: Former) -> Repair:
    """Store the receipts with what the core has again, and correct the loss records of withheld events among that."""
    store_receipts(transaction, stream, receipts.regaining(*regained) if regained.trails else receipts)
    repair, known = stream.current_repair, {trail[:2]: trail.records for trail in receipts.trails}
    staying = []
    for one in repair.withheld:
        own = [trail for trail in regained.trails if one.first <= trail.marks[-1].sequence <= one.last]
        count = min(one.missing, sum(trail.records - known.get(trail[:2], trail.marks[0].records) for trail in own))
        events = min(one.events, one.missing - count)
        if count:
            reason = "recovered: a restore has brought back events that were lost in the core"
            transaction.add_loss(stream.name, one.first, one.last, 0, why="core", reason=reason, recovered=count)
            lost = max(0, repair.lost - count + one.events - events)
            repair = repair._replace(returned=repair.returned + count, lost=lost, changed_ms=transaction.now_ms)
        if events:
            staying.append(one._replace(events=events, missing=one.missing - count))
    return repair._replace(withheld=tuple(staying), regained=tuple(trail.span for trail in regained.trails))


def _rewind(transaction: Transaction, stream: StreamState, receipts: Receipts, first: int, last: int) -> Rewinding:
    """Rewind for the missing events from `first` to `last`. The receipts say which others the core has."""
    events = transaction.rewind(stream, first)
    held = [trail.span for trail in receipts.trails if trail.device_partitions != INHERITED]
    held.append(Delivered(last + 1, receipts.unproven_last))
    first = stream.first_kept
    return Rewinding(tuple(one for one in held if one.last >= max(first, one.first)), first, events, None)


def _withhold(transaction: Transaction, stream: StreamState, repair: Repair, missing: Missing, kept: int) -> None:
    """Write a loss record for the missing events, and remember that an operator can release `kept` of them."""
    withheld = (*repair.withheld, Withheld(missing.first, missing.last, missing.resend_from, kept, missing.events))
    lost = max(0, missing.events - kept) + sum(one.events for one in withheld[:-WITHHELD_MAX])
    store_repair(transaction, stream, repair._replace(withheld=withheld[-WITHHELD_MAX:], lost=repair.lost + lost))
    advice = f"`tidegate site resend` sends the {kept:,} that the site still has"
    _record_loss(transaction, stream, missing, advice, kept=kept)


def _shared_out(withheld: Sequence[Withheld], events: int) -> list[Withheld]:
    """Replace the estimated counts by shares of the exact one. The oldest events are deleted first."""
    shares: list[Withheld] = []
    for one in reversed(withheld):
        count = events if one is withheld[0] else min(events, one.events)
        shares.insert(0, one._replace(events=count))
        events -= count
    return shares


def _record_loss(transaction: Transaction, stream: StreamState, gone: Missing, advice: str, kept: int = 0) -> None:
    cause = stream.repair.cause
    after = transaction.read_kept(stream, gone.last + 1, runs.UNLIMITED, 1)
    after = after or transaction.read(stream, gone.last + 1, runs.UNLIMITED, 1)
    facts = {"cause": cause, "to_ms": received_ms(after) if after else transaction.now_ms}
    if gone.from_ms:
        facts["from_ms"] = gone.from_ms
    reason = f"lost in the core: {_CAUSES.get(cause, 'it lacks events that it had acknowledged')}; {advice}"
    count = gone.events if gone.is_counted else 0
    transaction.add_loss(stream.name, gone.first, gone.last, count, why="core", reason=reason, kept=kept, **facts)
