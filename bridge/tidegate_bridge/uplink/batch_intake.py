"""Takes the edges' batches, passes them through the checks within the in-flight limits, and acknowledges them.

Taking a batch never waits. One that finds the window full goes into the waiting room.
"""

import asyncio
import contextlib
import time
from collections.abc import Callable
from functools import partial
from typing import Final

from tidegate_bridge.kafka.duplicates import Duplicates
from tidegate_bridge.settings import BridgeSettings
from tidegate_bridge.status.refusals import Refusals
from tidegate_bridge.status.uplink_stats import RefusalLog, UplinkStats
from tidegate_bridge.uplink.acknowledgements import MUST_CHECK, acknowledge, is_progress
from tidegate_bridge.uplink.authorization import BatchAuthorizer
from tidegate_bridge.uplink.batch_checks import CheckedBatch, check_form, make_ack, try_parse_header
from tidegate_bridge.uplink.in_flight_window import WINDOWS_PER_EDGE, InFlightWindow
from tidegate_bridge.uplink.latest_values import LatestValues
from tidegate_bridge.uplink.producers import Producers
from tidegate_bridge.uplink.record_pattern import record_pattern
from tidegate_bridge.uplink.rollback_fence import RollbackFence
from tidegate_bridge.uplink.unanswered import Notice, Unanswered, key_of
from tidegate_bridge.uplink.verifier import Verifier
from tidegate_bridge.uplink.waiting_room import HeldBatch, WaitingRoom
from tidegate_wire.errors import TidegateError
from tidegate_wire.kafka.messages import ErrorCode
from tidegate_wire.uplink.busy import NO_ROOM, STILL_WAITING, Busy
from tidegate_wire.uplink.latest import LATEST_PREFIX
from tidegate_wire.uplink.messages import PRIORITY_DEFAULT, Ack, AckError, Batch
from tidegate_wire.uplink.topics import UplinkKind, topic

WINDOW_EXCEEDED: Final = "window_exceeded"
"""The edge has exceeded its in-flight limit, and must send this batch again later."""

SHUTDOWN_MS: Final = 5_000
"""How long a stopping bridge waits for the batches that are in flight to the core."""

LARGE_BYTES: Final = 2_048
"""An edge whose waiting batch is this large probably has a backlog, so it learns its share of the memory at once."""

AGAIN_S: Final = 1.0
"""The pause before the bridge offers a batch to the core again, after `retry_ms` without an answer."""

_NO_ANSWER: Final = frozenset(
    code.name
    for code in (
        ErrorCode.network_exception,
        ErrorCode.request_timed_out,
        ErrorCode.leader_not_available,
        ErrorCode.not_leader_or_follower,
    )
)
_TOO_MANY: Final = AckError(
    code=WINDOW_EXCEEDED, reason="the edge has more batches in flight than the handshake allowed", retriable=True
)
_NO_ROOM: Final = AckError(code=NO_ROOM, reason="the bridge had no memory left for the batch", retriable=True)
_STILL_WAITING: Final = AckError(code=STILL_WAITING, reason="the batch waits at the bridge", retriable=True)

Publish = Callable[[str, bytes], None]
"""Sends a payload to a topic's subscribers with QoS 0: an edge that misses an answer asks again."""

Done = Callable[[], None]


class BridgeStopping(TidegateError):  # noqa: N818  # says what happens
    """The bridge is stopping and accepts no more messages."""


class BatchIntake:
    """Owns the batches from their arrival until their acknowledgement."""

    def __init__(
        self,
        settings: BridgeSettings,
        publish: Publish,
        *,
        verifier: Verifier,
        fence: RollbackFence,
        authorizer: BatchAuthorizer,
        latest: LatestValues,
        producers: Producers,
        duplicates: Duplicates,
        refusals: Refusals,
        refusal_log: RefusalLog,
        stats: UplinkStats,
        unanswered: Unanswered,
    ) -> None:
        self.is_connected: Callable[[str], bool] = lambda _edge: False
        """Whether an edge has a connection to this bridge itself."""
        self._unanswered = unanswered
        self._is_direct = settings.listen is not None
        self._edge_batches_max = settings.window_batches_max * WINDOWS_PER_EDGE
        self._waiting = WaitingRoom(settings.in_flight_bytes_max)
        self._in_flight: set[HeldBatch] = set()
        self._is_core_slow = self._sends_away = False
        self._publish = publish
        self._verifier = verifier
        self._fence = fence
        self._authorizer = authorizer
        self._latest = latest
        self._producers = producers
        self._duplicates = duplicates
        self._refusals = refusals
        self._refusal_log = refusal_log
        self._stats = stats
        self._batch_bytes_max, self._records_bytes_max = settings.batch_bytes_max, settings.records_bytes_max
        record_pattern()  # compiled now, so that it does not delay the first batch
        self._window = InFlightWindow(
            batches_max=settings.in_flight_batches_max,
            bytes_max=settings.in_flight_bytes_max,
            edge_batches_max=settings.window_batches_max,
        )
        self._draining = False

    @property
    def in_flight(self) -> tuple[int, int]:
        """The batches that are on their way to the core, and their bytes."""
        return self._window.batches, self._window.size_bytes

    @property
    def waiting(self) -> tuple[int, int]:
        """The batches in the waiting room, and their memory."""
        return self._waiting.batches, self._waiting.size_bytes

    @property
    def oldest_in_flight_s(self) -> float | None:
        """When the oldest batch in flight arrived. Its time in the waiting room was a wait for the core too."""
        return min((held.arrived_s for held in self._in_flight), default=None)

    @property
    def is_stopping(self) -> bool:
        """Whether the bridge takes no more messages."""
        return self._draining

    @property
    def has_room(self) -> bool:
        """Whether the window has room. A bridge behind a broker leaves further batches at the broker."""
        return not self._draining and self._window.has_room

    async def room(self) -> None:
        """Return when there is room for one more batch.

        Raises:
            BridgeStopping: the bridge is stopping.
        """
        if not self._draining:
            await self._window.room()
        if self._draining:
            raise BridgeStopping("the bridge is stopping")

    async def drain(self) -> None:
        """Stop accepting messages, and wait a limited time for the batches in flight."""
        self._draining = True
        with contextlib.suppress(TimeoutError):
            async with asyncio.timeout(SHUTDOWN_MS / 1000):
                await self._window.empty()

    def receive(self, edge: str, payload: bytes, done: Done) -> None:
        """Take a batch, and call `done` once it is answered.

        Raises:
            UplinkMessageError: the message is malformed. `done` is not called then.
        """
        self._stats.batches += 1
        batch = Batch.decode(payload)
        checked = check_form(edge, batch, self._batch_bytes_max, self._records_bytes_max)
        if isinstance(checked, AckError):
            ack = make_ack(batch.stream, batch.partition, try_parse_header(batch), error=checked)
            self._send_ack(edge, ack)
            done()
            return
        self._fence.arrived(checked)
        checked.message_bytes = len(payload)
        now_s, traits = time.monotonic(), self._unanswered.traits(edge)
        self._waiting.arrived(checked)
        key = key_of(checked)
        if not self._unanswered.add(key, checked, now_s):
            done()
            return
        held = HeldBatch(key, checked, done, traits.priorities.get(checked.stream, PRIORITY_DEFAULT), now_s)
        may_pass = self._window.has_room and not self._waiting.has_batches_of(checked)
        if self._unanswered.count(edge) > self._edge_batches_max:
            self._answer(held, checked.ack(error=_TOO_MANY))
        elif may_pass and self._window.take(edge, checked.message_bytes):
            self._start(held)
        elif not self._waiting.add(held, may_use_reserve=traits.is_metered or held.priority > PRIORITY_DEFAULT):
            self._answer(held, checked.ack(error=_NO_ROOM))
        else:
            if checked.message_bytes >= LARGE_BYTES and (notice := self._unanswered.notice_now(edge, now_s)):
                self._tell(notice)
            self._fill_window()

    def tell_edges(self, *, is_core_slow: bool, sends_away: bool) -> None:
        """Ask edges to wait whose answers are late, and ask again for the batches that could not be kept."""
        now_s, self._is_core_slow, self._sends_away = time.monotonic(), is_core_slow, sends_away
        for held in self._waiting.recall(now_s):
            self._answer(held, held.batch.ack(error=_NO_ROOM))
        for notice in self._unanswered.due(now_s, sends_away=sends_away):
            self._tell(notice)

    def keeps_waiting(self, edge: str) -> bool:
        """Whether an edge relies on the bridge to keep its requests, for as long as the core does not answer."""
        return self._unanswered.traits(edge).takes_notices and self.is_connected(edge) and not self._draining

    def _tell(self, notice: Notice) -> None:
        if not self._is_direct:  # Another bridge at the same broker may have the edge's other batches.
            return
        self._stats.busy_notices += 1
        if notice.batch is not None:
            self._publish(topic(notice.edge, UplinkKind.ACK), notice.batch.ack(error=_STILL_WAITING).encode())
            return
        busy = Busy(
            wait_ms=round(1000 * notice.wait_s),
            is_core_slow=self._is_core_slow,
            flight_bytes_max=self._waiting.share_bytes(self._unanswered.edges),
            try_another=self._sends_away,
        )
        self._publish(topic(notice.edge, UplinkKind.WELCOME), busy.encode())

    def _fill_window(self) -> None:
        while self._waiting.batches and self.has_room and (held := self._waiting.next_batch(self._window.take)):
            self._start(held)

    def _start(self, held: HeldBatch) -> None:
        self._in_flight.add(held)
        self._verifier.verify(held.batch, partial(self._verified, held))

    def _verified(self, held: HeldBatch, result: CheckedBatch | AckError) -> None:
        if isinstance(result, AckError):
            self._settle(held, held.batch, None, result)
        elif result.stream.startswith(LATEST_PREFIX):
            self._latest.write(result, partial(self._settle, held, result))
        elif self._fence.refuses(result):
            self._settle(held, result, None, MUST_CHECK)
        else:
            self._authorizer.admit(result, partial(self._produced, held, result))

    def _produced(self, held: HeldBatch, batch: CheckedBatch, offset: int | None, error: AckError | None) -> None:
        """Keep a batch that the core has not answered, because its edge would only send the same bytes again.

        The metrics count that as the error and the retransmission which it replaces.
        """
        if error is not None and error.code in _NO_ANSWER and self.keeps_waiting(batch.edge):
            self._refusals.refused(batch.edge, batch.stream, error.reason, time.monotonic(), is_temporary=True)
            self._stats.refused[error.code] += 1
            self._stats.batches += 1
            asyncio.get_running_loop().call_later(AGAIN_S, self._produce_again, held, batch, error)
        else:
            self._settle(held, batch, offset, error)

    def _produce_again(self, held: HeldBatch, batch: CheckedBatch, error: AckError) -> None:
        if self.keeps_waiting(batch.edge):
            self._verified(held, batch)
        else:
            self._settle(held, batch, None, error)

    def _settle(self, held: HeldBatch, batch: CheckedBatch, offset: int | None, error: AckError | None) -> None:
        now_s = time.monotonic()
        self._in_flight.remove(held)
        self._window.release(batch.edge, held.batch.message_bytes)
        must_check, may_be_duplicate = self._fence.refuses(batch), self._duplicates.may_be_duplicate(batch)
        ack = acknowledge(batch, offset, error, must_check=must_check, may_be_duplicate=may_be_duplicate)
        if is_progress(ack):
            self._producers.progress.stored(batch, offset, now_s)
        elif ack.error is MUST_CHECK:
            self._fence.edges.told(batch.edge, now_s)
        self._answer(held, ack)
        if self._waiting.batches:
            self._waiting.released(batch.edge)
            self._fill_window()

    def _answer(self, held: HeldBatch, ack: Ack) -> None:
        for _ in range(self._unanswered.answered(held.batch.edge, held.key, time.monotonic())):
            self._send_ack(held.batch.edge, ack)
        held.done()

    def _send_ack(self, edge: str, ack: Ack) -> None:
        if ack.error is None:
            self._refusals.accepted(edge, ack.stream)
        else:
            if not ack.stream.startswith(LATEST_PREFIX):
                is_temporary = ack.error.retriable and ack.error.code != ErrorCode.topic_authorization_failed.name
                self._refusals.refused(edge, ack.stream, ack.error.reason, time.monotonic(), is_temporary=is_temporary)
            self._stats.refused[ack.error.code] += 1
            if not ack.error.retriable:
                self._refusal_log.once("batch_refused", edge, ack.error.code, ack.error.reason)
            elif ack.error.code == ErrorCode.topic_authorization_failed.name:  # an operator has to do something
                self._refusal_log.once("batch_not_allowed", edge, ack.error.code, ack.error.reason)
        self._publish(topic(edge, UplinkKind.ACK), ack.encode())
