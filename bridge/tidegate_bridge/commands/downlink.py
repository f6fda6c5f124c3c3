"""Runs the bridge's side of the downlink: reads the command streams, notifies edges, and answers their polls.

Any bridge can answer any poll. It first reads `tidegate.outcomes` to the end, and replies only after the core has
stored the outcomes that the reply depends on. Waiting polls are answered together. A failure here never stops events.
"""

import asyncio
import math
import sqlite3
import time
from collections import Counter
from collections.abc import AsyncIterator, Callable, Iterator, Sequence
from contextlib import AsyncExitStack, suppress
from typing import Final

import structlog

from tidegate_bridge.commands.clock import CommandClock
from tidegate_bridge.commands.ledger import CommandLedger, Stage
from tidegate_bridge.commands.notifications import PAUSE_MS, Notifications
from tidegate_bridge.commands.outcome_shares import OutcomeShares
from tidegate_bridge.errors import CoreRefused, CoreUnreachable, refused
from tidegate_bridge.kafka.client import KafkaClient
from tidegate_bridge.kafka.internal_streams import SkipLog
from tidegate_bridge.status.edge_roster import EDGES_MAX, put_bounded
from tidegate_runtime.boot_clock import BootClock
from tidegate_runtime.kafka_client.fetch import Fetched, fetch_request, read_fetched
from tidegate_runtime.kafka_client.follower import StreamFollower
from tidegate_runtime.kafka_client.position import Position, RolledBackError
from tidegate_wire.errors import TidegateError
from tidegate_wire.identifiers import Offset
from tidegate_wire.internal_streams import COMMANDS_KEPT_MS
from tidegate_wire.kafka.messages import ErrorCode
from tidegate_wire.records import Record, RecordBatchBuilder
from tidegate_wire.records.fetched import FetchedRecords
from tidegate_wire.uplink.commands import OUTCOMES_STREAM, RING, Outcome, Poll, Status, commands_stream
from tidegate_wire.uplink.json_fields import UplinkMessageError

REQUEST_TIMEOUT_MS: Final = 8_000
FETCH_WAIT_MS: Final = 3_000
BATCH_BYTES: Final = 32 * 1024
"""The most bytes to read or write at once, because events wait for the event loop meanwhile."""
POLLS_BYTES_MAX: Final = 32 * 1024 * 1024
"""The most bytes of waiting polls. Further polls are dropped, and their edges send them again."""

TICK_S: Final = 0.5
REFUSED_PAUSE_S: Final = 10.0
FORGET_INTERVAL_MS: Final = 6 * 3_600_000
FRESH_MS: Final = FETCH_WAIT_MS + 1_000
"""A record is fresh if the reader was at the stream's end less than this long ago."""

_STEADY: Final = BootClock()

_log = structlog.get_logger()


class _Cursor:
    """Follows a partition with small Fetches that may wait. A rollback raises, because it voids the whole ledger."""

    def __init__(self, client: KafkaClient, stream: str, partition: int, wait_ms: int = 0) -> None:
        self.stream = stream
        self.follower = StreamFollower(stream, self._rolled_back)
        self.restored_ms = 0
        """The latest time of a restore from backup that a leader has reported."""
        self.skips = SkipLog(stream)
        self.earliest_offset = client.earliest_offset
        self._client, self._partition, self._wait_ms = client, partition, wait_ms

    @property
    def position(self) -> Position:
        return self.follower.positions[self._partition]

    async def read_on(self) -> AsyncIterator[FetchedRecords]:
        try:
            async for read in self.follower.read_on(self, [self._partition]):
                self.skips.batches(read.skipped)
                yield read
        except TidegateError:
            self._client.forget_leader(self.stream, self._partition)
            raise

    async def reach_leader(self, stream: str, partition: int) -> object:
        await self._client.check_readable(stream, partition)
        self._connection = await self._client.leader(stream, partition)
        tenure = self._connection, self._client.tenure(stream, partition)
        if stream == OUTCOMES_STREAM and tenure != self.position.tenure:
            self.restored_ms = max(self.restored_ms, await self._client.restored_ms(self._connection))
        return tenure

    async def fetch(self, stream: str, partition: int, offset: Offset) -> Fetched:
        request = fetch_request(stream, partition, offset, BATCH_BYTES, wait_ms=self._wait_ms)
        fetched = read_fetched(await self._connection.call(request))
        if fetched.error_code not in (ErrorCode.none, ErrorCode.offset_out_of_range):
            raise refused(f"topic {stream}", fetched.error_code)
        return fetched

    def _rolled_back(self) -> None:
        raise RolledBackError(self.stream)


class Downlink:
    """Delivers commands to edges, and writes their outcomes to the core.

    `send(edge, payload)` publishes to an edge. `connect()` creates a Kafka client, because a waiting Fetch needs its
    own. `on_outcome` gets the records of `tidegate.outcomes`, including those that other bridges have written.
    A bridge notifies only the edges that have had a handshake with it, unless it `is_behind_broker`.
    """

    def __init__(
        self,
        client: KafkaClient,
        connect: Callable[[], KafkaClient],
        channels: Sequence[str],
        send: Callable[[str, bytes], None],
        on_outcome: Callable[[Outcome], None] = lambda _outcome: None,
        *,
        is_behind_broker: bool = True,
    ) -> None:
        self.written: Counter[Status] = Counter()
        """The number of outcomes written since the start."""
        self._client = client
        self._connect = connect
        self._streams = [commands_stream(channel) for channel in dict.fromkeys(("", *channels))]
        self._send, self._on_outcome = send, on_outcome
        self._ledger: CommandLedger | None = None
        self._polls: dict[str, Poll] = {}
        self._poll_bytes: dict[str, int] = {}
        self._polls_bytes = 0
        self._clock = CommandClock()
        self._read_s = 0.0
        self._notifications = Notifications()
        self._shares = OutcomeShares()
        self._over_share: set[str] = set()
        self._is_behind_broker = is_behind_broker
        self._greeted: dict[str, None] = {}
        self._troubles: dict[str, str] = {}
        self._wake = asyncio.Event()

    def count_open(self) -> dict[Stage, int]:
        """Count the commands without a final outcome, at any bridge."""
        return {} if self._ledger is None else self._ledger.count_open()

    def greeted(self, edge: str) -> None:
        """Note that an edge has completed a handshake."""
        put_bounded(self._greeted, edge, None)
        with suppress(sqlite3.Error):  # `run` logs that, and starts again
            if self._ledger is not None and self._ledger.expected_by_ms(edge) is not None:
                self._notifications.add(edge)
                self._wake.set()

    def put(self, edge: str, payload: bytes) -> bool:
        """Take a poll, which replaces the same edge's waiting one. Return False if too many polls wait.

        Raises:
            UplinkMessageError: it is not a valid poll, or names another edge.
        """
        poll = Poll.decode(payload)
        if any(outcome.edge != edge for outcome in poll.outcomes):
            raise UplinkMessageError("poll: it names another edge than its topic does")
        if self._polls_bytes >= POLLS_BYTES_MAX:
            return False
        self._polls_bytes += len(payload) - self._poll_bytes.get(edge, 0)
        self._poll_bytes[edge] = len(payload)
        self._polls[edge] = poll
        self._wake.set()
        return True

    async def run(self) -> None:
        """Deliver commands and answer polls, until cancelled."""
        while True:
            try:
                await self._run_with_new_ledger()
            except* RolledBackError as errors:
                _log.warning("commands_read_anew", reason=f"{errors.exceptions[0]} was restored or recreated")
                await asyncio.sleep(TICK_S)
            except* sqlite3.Error as errors:
                _log.warning("commands_not_carried", reason=str(errors.exceptions[0]), hint="is there room in TMPDIR?")
                await asyncio.sleep(REFUSED_PAUSE_S)
            except* Exception:
                _log.exception("commands_not_carried")
                await asyncio.sleep(REFUSED_PAUSE_S)

    async def _run_with_new_ledger(self) -> None:
        async with AsyncExitStack() as stack:
            self._ledger = ledger = CommandLedger()
            stack.callback(ledger.close)
            stack.callback(setattr, self, "_ledger", None)

            def connect() -> KafkaClient:
                client = self._connect()
                stack.push_async_callback(client.close)
                return client

            async def follow(stream: str) -> None:
                for partition in range(await self._find(stream)):
                    tasks.create_task(self._follow(ledger, _Cursor(connect(), stream, partition, FETCH_WAIT_MS)))

            async with asyncio.TaskGroup() as tasks:
                await self._find(OUTCOMES_STREAM)
                for stream in self._streams:
                    tasks.create_task(follow(stream))
                await self._serve(ledger, connect())

    async def _find(self, stream: str) -> int:
        """Wait until the stream exists, and return its partitions."""
        while True:
            try:
                return await self._client.ensure_internal(stream)
            except TidegateError as error:
                await self._pause(stream, error)

    async def _pause(self, stream: str, error: TidegateError) -> None:
        """Wait before a retry. An unreachable core is not logged here, because the uplink logs it."""
        is_refusal = isinstance(error, CoreRefused) and not error.code.retriable
        if is_refusal and self._troubles.get(stream) != str(error):
            self._troubles[stream] = str(error)
            _log.warning("commands_not_carried", reason=str(error), hint="events are still forwarded")
        await asyncio.sleep(REFUSED_PAUSE_S if is_refusal else TICK_S)

    async def _failed(self, stream: str, error: TidegateError) -> None:
        if isinstance(error, CoreRefused) and error.code is ErrorCode.unknown_topic_or_partition:
            raise RolledBackError(stream) from error
        await self._pause(stream, error)

    async def _follow(self, ledger: CommandLedger, cursor: _Cursor) -> None:
        fresh_until_ms = -math.inf
        while True:
            try:
                async for read in cursor.read_on():
                    if read.records and read.append_time_ms is not None and _STEADY.now_ms() < fresh_until_ms:
                        self._clock.appended(read.append_time_ms, FRESH_MS)
                    fresh_until_ms = -math.inf
                    # Under a capped retention, a command can outlive its outcome by a segment, and would look new.
                    kept_ms = min(self._client.limits.retentions_ms.get(cursor.stream, math.inf), COMMANDS_KEPT_MS)
                    for record in read.records:
                        if record.value is not None and record.timestamp_ms > self._clock.now_ms() - kept_ms:
                            edge = ledger.add_command(cursor.stream, record)
                            if self._is_behind_broker or edge in self._greeted:
                                self._notifications.add(edge)
                            self._wake.set()
                fresh_until_ms = _STEADY.now_ms() + FRESH_MS
            except TidegateError as error:
                fresh_until_ms = -math.inf
                await self._failed(cursor.stream, error)

    async def _serve(self, ledger: CommandLedger, client: KafkaClient) -> None:
        cursor = _Cursor(client, OUTCOMES_STREAM, 0)
        cursor.restored_ms = self._client.inherited_restored_ms
        forgot_ms = _STEADY.now_ms()
        while True:
            with suppress(TimeoutError):
                async with asyncio.timeout(TICK_S if self._notifications or ledger.has_open() else None):
                    await self._wake.wait()
            self._wake.clear()
            try:
                await self._round(ledger, client, cursor)
            except TidegateError as error:
                await self._failed(OUTCOMES_STREAM, error)
            if _STEADY.now_ms() - forgot_ms > FORGET_INTERVAL_MS:
                forgot_ms = _STEADY.now_ms()
                ledger.forget_old(self._clock.now_ms())
                self._over_share.clear()

    async def _round(self, ledger: CommandLedger, client: KafkaClient, cursor: _Cursor) -> None:
        if cursor.position.is_at_end:  # a needless notification costs little
            self._ring(ledger)
        now_ms = self._clock.now_ms()  # before the read: what was sent by this time is known after it
        if cursor.position.is_at_end and not self._polls and time.monotonic() < self._read_s + TICK_S:
            return  # stay free for the poll that follows the notification
        await self._catch_up(ledger, cursor)
        self._read_s = time.monotonic()
        polls, self._polls, self._poll_bytes, self._polls_bytes = self._polls, {}, {}, 0
        polls = {edge: poll for edge, poll in polls.items() if self._is_within_share(ledger, edge, poll)}
        prepared = {edge: ledger.prepare(edge, poll, now_ms) for edge, poll in polls.items()}
        outcomes = [outcome for own, _ in prepared.values() for outcome in own] + ledger.overdue(now_ms)
        if outcomes:
            for batch in _batches(outcomes, now_ms):
                offset = await client.produce(OUTCOMES_STREAM, 0, batch)
                self._note(ledger, cursor, cursor.follower.pass_over(0, batch, offset))
            self.written.update(outcome.status for outcome in outcomes)
            if cursor.position.next_offset <= offset:
                await self._catch_up(ledger, cursor)
            if cursor.position.next_offset <= offset:
                raise CoreUnreachable(f"{OUTCOMES_STREAM} does not show yet what was written")
        for edge, (_, commands) in prepared.items():
            self._send(edge, ledger.reply(edge, polls[edge], commands, self._clock.now_ms()).encode())
        self._ring(ledger)

    def _is_within_share(self, ledger: CommandLedger, edge: str, poll: Poll) -> bool:
        """A poll that is over its edge's share gets no reply, so the edge keeps its outcomes and sends them again."""
        if self._shares.admit(edge, ledger.news_in(poll), ledger.device_of, _STEADY.now_ms() / 1000):
            return True
        if edge not in self._over_share and len(self._over_share) < EDGES_MAX:
            self._over_share.add(edge)
            _log.warning(
                "command_outcomes_delayed",
                edge=edge,
                reason="the edge has reported more outcomes than the commands that were sent to it explain",
                hint="its commands are slow until that stops; unless the core was restored, consider revoking the site",
            )
        return False

    def _ring(self, ledger: CommandLedger) -> None:
        """Notify each edge with open commands once, and again for as long as its poll is overdue."""
        for edge, is_first in self._notifications.due(_STEADY.now_ms()):
            expected_ms = ledger.expected_by_ms(edge)
            if expected_ms is None:
                self._notifications.remove(edge)
            elif is_first or expected_ms + PAUSE_MS.longest < self._clock.now_ms():
                self._send(edge, RING)

    async def _catch_up(self, ledger: CommandLedger, cursor: _Cursor) -> None:
        async for read in cursor.read_on():
            self._note(ledger, cursor, read.records)
            ledger.restored_ms = cursor.restored_ms

    def _note(self, ledger: CommandLedger, cursor: _Cursor, records: Sequence[Record]) -> None:
        for record in records:
            try:
                outcome = Outcome.decode(record.value or b"")
            except UplinkMessageError as error:
                cursor.skips.record(record, str(error))
            else:
                ledger.add_outcome(outcome, record.timestamp_ms)
                self._on_outcome(outcome)


def _batches(outcomes: Sequence[Outcome], now_ms: int) -> Iterator[bytes]:
    builder = RecordBatchBuilder()
    for outcome in outcomes:
        if builder.size_bytes > BATCH_BYTES:
            yield builder.build()
            builder = RecordBatchBuilder()
        builder.append(now_ms, outcome.edge.encode(), outcome.encode())
    yield builder.build()
