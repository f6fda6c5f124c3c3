"""The event log keeps events on the edge's disk until the core has acknowledged them.

Its interface is at the top, and the rest is grouped by subject:

- `storage/` has the SQLite database, and `recovery/` handles damage, failed disks and backups.
- `clock/clock_repair.py` corrects the times of unsent events once the edge knows the true time.
- `resend/receipts.py` records what the core has acknowledged. `resend/kept.py` keeps those events for some days, which
  pass only while the core confirms them. If the core loses events, `resend/repair.py` makes them backlog again, or
  writes a loss record.

When the log is full, `room.py` decides which streams still have room. The events of the other streams wait in the
broker, unacknowledged. `drop_rule.py` decides how many old events are dropped, and `retention.py` drops them.
"""

from tidegate_edge.event_log.batches import EncodedBatch, RecordedBatch, Refusal
from tidegate_edge.event_log.changes import AddBatchSet, Change, LoseMessage, RefuseEvent, SettleBatchSet, TakeProducer
from tidegate_edge.event_log.event import Event, Rows
from tidegate_edge.event_log.log import EventLog
from tidegate_edge.event_log.state import LogLimits, LogStats, StreamState
from tidegate_edge.stream_policy import WhenFull

__all__ = [
    "AddBatchSet",
    "Change",
    "EncodedBatch",
    "Event",
    "EventLog",
    "LogLimits",
    "LogStats",
    "LoseMessage",
    "RecordedBatch",
    "Refusal",
    "RefuseEvent",
    "Rows",
    "SettleBatchSet",
    "StreamState",
    "TakeProducer",
    "WhenFull",
]
