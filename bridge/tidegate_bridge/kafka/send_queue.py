"""Keeps one producer's batches for one partition in order, despite pipelining, reconnects and retries. No I/O.

Up to five batches are in flight at once. A Kafka log remembers that many for each producer, so it can recognise a
duplicate of any of them. When a batch fails with a retriable error, nothing more is sent until all others are answered.
After a backoff, they are all resent in the order of their sequences. When the retry time is over, the whole queue is
returned to the edge, which resends from its own disk.

    add ----> waiting (by sequence) --take--> in flight --settle--> stored | refused
                 ^                                           |
                 +----- all of them, once none is left ------+ to be tried again
"""

from collections.abc import Callable
from dataclasses import dataclass, field
from enum import Enum
from typing import Final

from tidegate_bridge.errors import Chance
from tidegate_bridge.uplink.batch_checks import CheckedBatch
from tidegate_runtime.backoff import Backoff
from tidegate_wire.kafka.messages import ErrorCode
from tidegate_wire.records import SEQUENCE_MAX
from tidegate_wire.uplink.messages import AckError


class BatchAction(Enum):
    """What to do with a batch after an answer."""

    STORED = "stored"
    REFUSED = "refused"
    """The batch will never be accepted."""
    RETRY = "retry"
    RETRY_IN_ORDER = "retry in order"
    """An earlier batch, perhaps the producer's first, is missing.

    It may arrive through another bridge at any moment.
    """


_REFUSED: Final = frozenset(
    {
        ErrorCode.message_too_large,
        ErrorCode.record_list_too_large,
        ErrorCode.invalid_record,
        ErrorCode.invalid_timestamp,
        ErrorCode.invalid_topic_exception,
        ErrorCode.unsupported_compression_type,
        ErrorCode.unsupported_for_message_format,
        ErrorCode.invalid_txn_state,
        ErrorCode.invalid_producer_epoch,
        ErrorCode.producer_fenced,
        ErrorCode.unknown_producer_id,
    }
)
"""Errors in the batch itself.

All others, even missing authorization, count as temporary, so that no event is dropped for a fault that an operator can
repair.
"""

_BEFORE_IS_MISSING: Final = frozenset({ErrorCode.out_of_order_sequence_number, ErrorCode.not_enough_replicas})
"""The errors which mean that an earlier batch is missing.

The built-in core answers NOT_ENOUGH_REPLICAS at first. Apache Kafka means something else by that code, but retrying
sooner and returning the batch earlier does no harm there.
"""

_NOT_THE_LEADER: Final = frozenset(
    {
        ErrorCode.not_leader_or_follower,
        ErrorCode.leader_not_available,
        ErrorCode.unknown_topic_or_partition,
        ErrorCode.fenced_leader_epoch,
        ErrorCode.unknown_leader_epoch,
        ErrorCode.kafka_storage_error,
        ErrorCode.replica_not_available,
        ErrorCode.request_timed_out,
    }
)


def verdict_of(code: ErrorCode, base_sequence: int) -> BatchAction:
    """The meaning of an error code in a Produce response to a batch that begins with that sequence."""
    if code in (ErrorCode.none, ErrorCode.duplicate_sequence_number):
        return BatchAction.STORED
    if code in _BEFORE_IS_MISSING or (code is ErrorCode.unknown_producer_id and base_sequence > 0):
        return BatchAction.RETRY_IN_ORDER
    return BatchAction.REFUSED if code in _REFUSED else BatchAction.RETRY


def is_refused_after_retries(code: ErrorCode) -> bool:
    """Whether an error that lasted through all retries is caused by the batch or its producer after all."""
    return code in (ErrorCode.corrupt_message, ErrorCode.unknown_producer_id)


def tells_of_another_leader(code: ErrorCode) -> bool:
    """Whether to look up the partition's leader again."""
    return code in _NOT_THE_LEADER


IN_FLIGHT_MAX: Final = 5
"""Batches of a producer that a Kafka log remembers (ProducerStateEntry.NUM_BATCHES_TO_RETAIN)."""

STORAGE_RETRY_MS: Final = 2_000
"""A node that is stopping reports a storage error for a moment, and one with a full disk for long. If batches waited
here for that, the edge would conclude that no bridge answers."""

OUT_OF_ORDER_MS: Final = 3_000
"""How long a batch waits for the one before it to come through another bridge, before the edge is asked to rewind."""

RETRY_MS: Final = Backoff(first=50, longest=2_000)
RETRY_IN_ORDER_MS: Final = Backoff(first=4, longest=200)
"""The backoff while another bridge has the missing batch, which is a few milliseconds."""

Settled = Callable[[int | None, AckError | None], None]
"""Called once with a batch's result: its offset (None if the core does not report it), or an error."""


@dataclass(slots=True, eq=False)
class QueuedBatch:
    """A batch in a send queue."""

    batch: CheckedBatch
    added_ms: int
    waiters: list[Settled] = field(default_factory=list)
    """The callbacks for the result. There are several if an edge resent the batch while it was queued."""
    may_be_duplicate: bool = False
    """Whether it was sent although the cluster may have stored it before, and forgotten its producer since."""
    may_be_rewritten: bool = True
    """False once the batch is known to need neither padding nor another codec, or to be too large with them."""

    @property
    def key(self) -> tuple[int, int]:
        """A key that is equal for a batch and its retransmissions."""
        return self.batch.header.base_sequence, self.batch.header.crc

    def settle(self, offset: int | None, error: AckError | None) -> None:
        """Pass the result to all waiters."""
        for waiter in self.waiters:
            waiter(offset, error)


@dataclass(slots=True, kw_only=True)  # a frozen one takes several times as long to make
class Answer:
    """The result of one attempt to produce a batch."""

    verdict: BatchAction
    offset: int | None = None
    error: AckError | None = None
    """The error, unless the batch is stored. `retriable` is what the edge is told when no retries are left."""


class SendQueue:
    """One producer's batches for one partition. The caller sends what `take` gives and reports each to `settle`."""

    def __init__(self, *, retry_ms: int, chance: Chance) -> None:
        self._retry_ms = retry_ms
        self._chance = chance
        self._waiting: list[QueuedBatch] = []
        self._in_flight: list[QueuedBatch] = []
        self._returned: list[QueuedBatch] = []
        self._known: dict[tuple[int, int], QueuedBatch] = {}
        self._storage_failed_ms: int | None = None
        self._failures = 0
        self._hold_until_ms = 0
        self._last_answer: Answer | None = None

    @property
    def is_empty(self) -> bool:
        """Whether there is nothing left to do."""
        return not self._known

    @property
    def hold_until_ms(self) -> int | None:
        """When to call `take` again, if the queue is only waiting for its backoff."""
        return self._hold_until_ms if self._waiting and not self._in_flight else None

    def add(self, batch: CheckedBatch, settled: Settled, now_ms: int) -> None:
        """Queue a batch. One that is already queued is not sent twice, but is answered twice."""
        entry = QueuedBatch(batch, now_ms, [settled])
        known = self._known.get(entry.key)
        if known is not None:
            known.waiters.append(settled)
            return
        self._known[entry.key] = entry
        self._waiting.append(entry)
        if len(self._waiting) > 1 and _comes_before(entry, self._waiting[-2]):
            self._sort_waiting()

    def peek(self, now_ms: int) -> QueuedBatch | None:
        """The batch that `take` would give now."""
        blocked = self._returned or len(self._in_flight) >= IN_FLIGHT_MAX or now_ms < self._hold_until_ms
        return self._waiting[0] if self._waiting and not blocked else None

    def take(self, now_ms: int) -> QueuedBatch | None:
        """The next batch to send now, if any."""
        if (entry := self.peek(now_ms)) is not None:
            self._in_flight.append(self._waiting.pop(0))
        return entry

    def settle(self, entry: QueuedBatch, answer: Answer, now_ms: int) -> None:
        """Report what became of a batch that `take` gave."""
        self._in_flight.remove(entry)
        if answer.verdict is BatchAction.STORED:
            self._failures, self._storage_failed_ms = 0, None
            self._finish(entry, answer.offset, None)
        elif answer.verdict is BatchAction.REFUSED:
            self._finish(entry, None, answer.error)
        else:
            if not self._returned:
                self._last_answer = answer
            self._returned.append(entry)
        if self._returned and not self._in_flight:
            self._waiting = self._returned + self._waiting
            self._returned = []
            self._sort_waiting()
            assert self._last_answer is not None
            self._wait_or_give_up(self._last_answer, now_ms)

    def unreachable(self, answer: Answer, now_ms: int) -> None:
        """Handle an unreachable leader: back off, or return all batches to the edge."""
        if self._in_flight:
            self._hold_until_ms = now_ms + RETRY_MS.jittered(1, self._chance)
        elif self._waiting:
            self._wait_or_give_up(answer, now_ms)

    def _wait_or_give_up(self, answer: Answer, now_ms: int) -> None:
        in_order = answer.verdict is BatchAction.RETRY_IN_ORDER
        longest_ms = min(OUT_OF_ORDER_MS, self._retry_ms) if in_order else self._retry_ms
        self._failures += 1
        oldest_ms = min(entry.added_ms for entry in self._waiting)
        if self._storage_keeps_failing(answer, now_ms) or now_ms - oldest_ms >= longest_ms:
            given_up, self._waiting = self._waiting, []
            self._failures = 0
            for index, entry in enumerate(given_up):
                self._finish(entry, None, answer.error if index == 0 else _with_the_first(answer.error))
            return
        backoff_ms = RETRY_IN_ORDER_MS if in_order else RETRY_MS
        self._hold_until_ms = now_ms + backoff_ms.jittered(self._failures, self._chance)

    def _storage_keeps_failing(self, answer: Answer, now_ms: int) -> bool:
        if answer.error is None or answer.error.code != ErrorCode.kafka_storage_error.name:
            self._storage_failed_ms = None
            return False
        if self._storage_failed_ms is None:
            self._storage_failed_ms = now_ms
        return now_ms - self._storage_failed_ms >= STORAGE_RETRY_MS

    def _finish(self, entry: QueuedBatch, offset: int | None, error: AckError | None) -> None:
        del self._known[entry.key]
        entry.settle(offset, error)

    def _sort_waiting(self) -> None:
        first = self._waiting[0]
        for entry in self._waiting:
            if _comes_before(entry, first):
                first = entry
        origin = first.batch.header.base_sequence
        self._waiting.sort(key=lambda entry: (entry.batch.header.base_sequence - origin) & SEQUENCE_MAX)


def _comes_before(one: QueuedBatch, other: QueuedBatch) -> bool:
    """Whether one sequence precedes another. Sequences wrap around, so the shorter distance decides."""
    ahead = (other.batch.header.base_sequence - one.batch.header.base_sequence) & SEQUENCE_MAX
    return 0 < ahead <= SEQUENCE_MAX // 2


def _with_the_first(error: AckError | None) -> AckError | None:
    """Return the error for the batches after a failed one. They are retriable even if that batch was refused."""
    if error is None or error.retriable:
        return error
    return AckError(code=error.code, reason=f"an earlier batch failed: {error.reason}", retriable=True)
