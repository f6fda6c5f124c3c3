"""The event log keeps events on the edge's disk until the core has acknowledged them."""

from tidegate_edge.event_log.batches import EncodedBatch, RecordedBatch, Refusal
from tidegate_edge.event_log.changes import AddBatchSet, Change, LoseMessage, RefuseEvent, SettleBatchSet, TakeProducer
from tidegate_edge.event_log.event import Event, Rows
from tidegate_edge.event_log.log import EventLog
from tidegate_edge.event_log.state import LogLimits, LogStats, StreamState
from tidegate_edge.stream_policy import WhenFull
from tidegate_runtime.moved_modules import keep_flat_paths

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

keep_flat_paths(__name__, ("clock", "recovery", "resend", "storage"))
