"""Deletes kept events (see `kept`) when their time is over, and when anything else needs the space.

`keeping_time` and `kept_space` decide that. The log's maintenance deletes the events in steps between commits.
"""

from typing import Final

from tidegate_edge.event_log.clock.backlog_clock import BacklogClock
from tidegate_edge.event_log.resend import kept, kept_space
from tidegate_edge.event_log.resend.keeping_time import MARKS, KeepingTime
from tidegate_edge.event_log.state import LogLimits, LogState, StreamState
from tidegate_edge.event_log.storage import runs
from tidegate_edge.event_log.transaction import Transaction

_MIB: Final = 1024 * 1024

STEP_BYTES: Final = 2 * _MIB
"""The bytes of kept events that one step deletes. It matches a vacuum step, which is slow if many pages are free."""

KEPT_CHECK_S_MIN: Final = 1.0
KEPT_CHECK_S_MAX: Final = 10.0
"""How often an idle edge checks the disk's free space and the kept events' age. The check does not touch the disk."""

_RETURNED_BYTES: Final = 6 * _MIB
"""The log keeps fewer bytes of free pages than this for its next events."""
_SAVE_INTERVAL_MS: Final = 3_600_000
"""How often an idle edge with kept events saves the steady clock. A power cut keeps them up to this much longer."""


class KeptLimits:
    """The limits of one log's kept events."""

    def __init__(self, limits: LogLimits, clock: BacklogClock) -> None:
        self._limits = limits
        self._clock = clock
        self._opened_ms = clock.now_ms()
        self._disk_share_bytes = limits.backlog_bytes_max
        """How much of the disk the kept events may use."""
        self._confirmed_ms: dict[str, int] = {}
        """Each stream's last confirmation. It is saved with the stream's next mark."""
        self._is_time_due = self._is_postponed = False
        self._owes_space = False
        """Whether kept events gave way for the disk's sake, so that their pages must return to the file system."""
        shortest_ms = min(filter(None, (one.keep_delivered_ms for one in limits.policies.values())), default=2**62)
        self.check_interval_s = min(max(shortest_ms / 1000 / MARKS, KEPT_CHECK_S_MIN), KEPT_CHECK_S_MAX)

    def confirm(self, name: str) -> None:
        """Note that the core has all delivered events of a stream. Any thread may call it."""
        self._confirmed_ms[name] = self._clock.now_ms()

    def needs_confirmation(self, stream: StreamState) -> bool:
        """Whether a stream has kept events, and no recent confirmation. Any thread may call it."""
        return stream.kept_events > 0 and self._time(stream).needs_confirmation(self._clock.now_ms())

    def note_disk(self, state: LogState, free_bytes: int, disk_bytes: int) -> None:
        """Note the free space and the size of the log's file system."""
        kept_bytes = state.kept_bytes
        self._disk_share_bytes = kept_space.disk_share_bytes(state, self._limits, free_bytes, disk_bytes)
        if kept_bytes > self._disk_share_bytes:
            self._owes_space = True
        elif kept_bytes + state.free_bytes <= self._disk_share_bytes or state.free_bytes < _RETURNED_BYTES:
            self._owes_space = False

    def note_time(self, state: LogState) -> None:
        """Check whether events have expired, or the progress of delivery or the clock has to be saved."""
        now_ms = self._clock.now_ms()
        streams = [one for one in state.streams.values() if one.kept_events]
        is_unsaved = now_ms - (state.clock_saved_ms or self._opened_ms) >= _SAVE_INTERVAL_MS
        self._is_postponed = False
        self._is_time_due = any(
            is_unsaved or self._time_to_save(one, now_ms) or self._expired_before(one) > one.first_delivered
            for one in streams
        )

    def must_vacuum(self, state: LogState) -> bool:
        """Whether pages that kept events have left must go back to the file system now."""
        return self._owes_space and state.free_bytes >= _RETURNED_BYTES

    def has_work(self, state: LogState) -> bool:
        """Whether `step` has something to do."""
        return not self._is_postponed and (self._is_time_due or self._excess_bytes(state) > 0)

    def step(self, transaction: Transaction) -> bool:
        """Delete some of the events that are beyond a limit. Returns whether no expired ones are left."""
        state, now_ms = transaction.state, self._clock.now_ms()
        transaction.free(at_once=True)
        if (excess_bytes := self._excess_bytes(state)) > 0:
            # Deleting more than the excess saves a step after every commit.
            extra_bytes = min(state.kept_bytes // MARKS, STEP_BYTES)
            over_bytes = max(0, state.log_bytes - kept_space.log_bytes_max(self._limits))
            step_bytes = STEP_BYTES + min(over_bytes, kept_space.MARGIN_BYTES_MAX)
            give_way(transaction, min(excess_bytes + extra_bytes, step_bytes))
            return False
        left_bytes = STEP_BYTES
        for name in [name for name, one in state.streams.items() if one.kept_events]:
            stream = transaction.stream(name)
            if left_bytes > 0:
                left_bytes -= kept.forget(transaction.connection, stream, self._expired_before(stream), left_bytes)
            if time := self._time_to_save(stream, now_ms):
                stream.confirmed_ms = time.confirmed_ms
                transaction.set_delivery_marks(stream, time.marks)
        self._clock.save(state)
        return left_bytes > 0

    def stepped(self, *, is_done: bool) -> None:
        """Note that a step is committed, and what it returned."""
        self._is_time_due &= not is_done

    def postpone(self) -> None:
        """Take no step before the next `note_time`, because the log is locked or the disk is full."""
        self._is_postponed = True

    def _excess_bytes(self, state: LogState) -> int:
        return kept_space.excess_bytes(state, self._limits, self._disk_share_bytes)

    def _time(self, stream: StreamState) -> KeepingTime:
        saved = KeepingTime(self._keep_ms(stream), stream.delivery_marks, stream.confirmed_ms)
        return saved.confirmed(self._confirmed_ms.get(stream.name, 0))

    def _time_to_save(self, stream: StreamState, now_ms: int) -> KeepingTime | None:
        time = self._time(stream)
        if time.needs_mark(now_ms, stream.first_delivered, stream.first_kept):
            return time.marked(now_ms, stream.first_kept)
        return time if time.is_far_ahead_of(stream.confirmed_ms) else None

    def _expired_before(self, stream: StreamState) -> int:
        return self._time(stream).expired_before() if self._keep_ms(stream) else runs.UNLIMITED

    def _keep_ms(self, stream: StreamState) -> int:
        return self._limits.policy(stream.name).keep_delivered_ms


def give_way(transaction: Transaction, size_bytes: int) -> None:
    """Delete about this many bytes of kept events."""
    transaction.free(at_once=True)
    for name in kept_space.giving_way(transaction.state, transaction.limits):
        stream = transaction.stream(name)
        size_bytes -= kept.forget(transaction.connection, stream, runs.UNLIMITED, size_bytes)
        if size_bytes <= 0:
            break
    transaction.free(at_once=True)
