"""Takes the edges' batches within the in-flight limits, passes them through the checks, and acknowledges them."""

from __future__ import annotations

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
from tidegate_bridge.uplink.in_flight_window import InFlightWindow
from tidegate_bridge.uplink.latest_values import LatestValues
from tidegate_bridge.uplink.producers import Producers
from tidegate_bridge.uplink.record_pattern import record_pattern
from tidegate_bridge.uplink.rollback_fence import RollbackFence
from tidegate_bridge.uplink.verifier import Verifier
from tidegate_runtime.tasks import closing_timeout
from tidegate_wire.errors import TidegateError
from tidegate_wire.kafka.messages import ErrorCode
from tidegate_wire.uplink.latest import LATEST_PREFIX
from tidegate_wire.uplink.messages import Ack, AckError, Batch
from tidegate_wire.uplink.topics import UplinkKind, topic

WINDOW_EXCEEDED: Final = "window_exceeded"
"""The edge has exceeded its in-flight limit, and must send this batch again later."""

SHUTDOWN_MS: Final = 5_000
"""How long a stopping bridge waits for the batches that are in flight to the core."""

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
    ) -> None:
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
        """Batches taken and not yet answered, and their bytes."""
        return self._window.batches, self._window.size_bytes

    @property
    def has_room(self) -> bool:
        """Whether one more batch may be handed to `receive` at once."""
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
            async with closing_timeout(SHUTDOWN_MS / 1000):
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
        if not self._window.take(edge, checked.message_bytes):
            error = AckError(
                code=WINDOW_EXCEEDED,
                reason="the edge has more batches in flight than the handshake allowed",
                retriable=True,
            )
            self._send_ack(edge, checked.ack(error=error))
            done()
            return

        def verified(result: CheckedBatch | AckError) -> None:
            if isinstance(result, AckError):
                self._settle(checked, done, None, result)
            elif result.stream.startswith(LATEST_PREFIX):
                self._latest.write(result, partial(self._settle, result, done))
            elif self._fence.refuses(result):
                self._settle(result, done, None, MUST_CHECK)
            else:
                self._authorizer.admit(result, partial(self._settle, result, done))

        self._verifier.verify(checked, verified)

    def _settle(self, batch: CheckedBatch, done: Done, offset: int | None, error: AckError | None) -> None:
        self._window.release(batch.edge, batch.message_bytes)
        must_check, may_be_duplicate = self._fence.refuses(batch), self._duplicates.may_be_duplicate(batch)
        ack = acknowledge(batch, offset, error, must_check=must_check, may_be_duplicate=may_be_duplicate)
        if is_progress(ack):
            self._producers.progress.stored(batch, offset, time.monotonic())
        elif ack.error is MUST_CHECK:
            self._fence.edges.told(batch.edge, time.monotonic())
        self._send_ack(batch.edge, ack)
        done()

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
