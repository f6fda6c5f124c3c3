"""Decides what a journal gets back from this machine's copy (local_copy.py). It does no I/O.

A restore takes the journal and the outboxes back to the backup, while the recipients keep what they were sent. The copy
may be out of date too, because another instance may have been active since. Nobody needs to know which of the two is
newer: an alarm only moves from unknown to open to cleared, so for each alarm the side that is further along is right.

Once the journal has an alarm again, it is cleared like any other. If the resent events give it another id, or don't
raise it at all, reconciliation.py closes it.
"""

from collections.abc import Iterable

from tidegate.alarms import Alarm
from tidegate_alarms.delivery.outbox import Entry
from tidegate_alarms.ledger import Ledger


def lost_entries(ledger: Ledger, stored: Iterable[Entry], copied: Iterable[Entry]) -> list[Entry]:
    """Return the copy's entries that a recipient's stored outbox lacks, or has from before they were sent."""
    known = {one.id: one for one in stored}
    return [
        one
        for one in copied
        if one.id not in ledger.cleared and (one.id not in known or (one.sent_ms and not known[one.id].sent_ms))
    ]


def lost_records(ledger: Ledger, copied: Iterable[Alarm], entries: Iterable[Entry]) -> list[Alarm]:
    """Return what to publish, given the copy's records and the `lost_entries`. The journal skips what it has.

    An alarm that has begun and ended since the backup is left to the resent events, because some recipient may not have
    had it yet. But if it was closed without an end, those events must not open it again under the same id.
    """
    records = [*(one.cleared or one.raised for one in entries), *copied]
    raises = {one.id: one for one in records if one.state == "raised"}
    clears = [one for one in records if one.state == "cleared"]
    return [*raises.values(), *(one for one in clears if one.id in ledger.open or one.id in raises or not one.ended_ms)]
