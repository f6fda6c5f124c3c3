"""Loads and stores a stream's receipts and repair, and updates both when the core has acknowledged batches."""

import sqlite3
from collections.abc import Sequence
from typing import NamedTuple

from tidegate_edge.event_log.batches import RecordedBatch
from tidegate_edge.event_log.resend.receipts import Acknowledgement, Place, Receipts
from tidegate_edge.event_log.resend.repair_state import Repair
from tidegate_edge.event_log.state import StreamState, stored_meta
from tidegate_edge.event_log.transaction import Transaction


class Stored(NamedTuple):
    """The first records of a batch, or all of them, which the core has acknowledged."""

    batch: RecordedBatch
    ack: Acknowledgement
    records: int
    last_sequence: int


def load(connection: sqlite3.Connection, stream: StreamState) -> None:
    """Complete a stream's state from `meta`.

    A version without receipts leaves their newest marks out whenever it changes the stream. They are then discarded.
    """
    stored = stored_meta(connection, f"receipts {stream.name}") if stream.loaded_marks is not None else []
    if not stored:
        stream.receipts = Receipts(unproven_last=stream.delivered_last)
        return
    stream.receipts = Receipts.decode(stored, stream.loaded_marks or ())
    if repair := stored_meta(connection, f"repair {stream.name}"):
        stream.repair = Repair.decode(repair)


def store_receipts(transaction: Transaction, stream: StreamState, receipts: Receipts) -> None:
    """Replace the receipts of a stream that comes from `Transaction.stream`."""
    if not receipts.is_stored:
        if not stream.receipts.is_stored:  # replaces what was left before a downgrade
            store_repair(transaction, stream, stream.repair)
        transaction.state.store_meta(f"receipts {stream.name}", receipts.stored)
        receipts = receipts._replace(fresh=(), is_stored=True)
    stream.receipts = receipts


def store_repair(transaction: Transaction, stream: StreamState, repair: Repair) -> None:
    """Replace the repair of a stream that comes from `Transaction.stream`."""
    stream.repair = repair
    transaction.state.store_meta(f"repair {stream.name}", repair if repair.noticed_ms else ())


def note_stored(transaction: Transaction, stream: StreamState, place: Place, stored: Sequence[Stored]) -> None:
    """Record the stored batches of a set that has just been settled.

    It changes no table unless the repair is `recovering`.
    """
    if not stored:
        return
    receipts = stream.receipts.at(place)
    for one in stored:
        receipts = receipts.after(*one)
    store_receipts(transaction, stream, receipts)
    if (repair := stream.repair).waiting or repair.recovering:
        count = min(repair.waiting, sum(one.records for one in stored if one.batch.first_sequence <= repair.last))
        repair = repair._replace(
            returned=repair.returned + count, waiting=repair.waiting - count, changed_ms=transaction.now_ms
        )
        first = stream.first_kept if stream.events else stream.next_sequence  # the core may have the events in between
        if first > repair.last:
            _record_recovery(transaction, stream.name, repair)
            repair = repair.as_of(stream.first_delivered, first)._replace(recovering=())
        store_repair(transaction, stream, repair)


def _record_recovery(transaction: Transaction, name: str, repair: Repair) -> None:
    """Correct the loss records of released events. Those that still wait were dropped, and the oldest go first."""
    dropped = repair.waiting
    for one in repair.recovering:
        count, dropped = one.events - dropped, max(0, dropped - one.events)
        if count > 0:
            reason = "recovered: the site has resent events that were lost in the core"
            transaction.add_loss(name, one.first, one.last, 0, why="core", reason=reason, recovered=count)
