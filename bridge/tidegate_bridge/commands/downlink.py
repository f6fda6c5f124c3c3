"""Runs the bridge's side of the downlink: reads the command streams, notifies edges, and answers their polls.

Any bridge can answer any poll. It first reads `tidegate.outcomes` to the end, and replies only after the core has
stored the outcomes that the reply depends on. Waiting polls are answered together. A failure here never stops events.
"""

from __future__ import annotations

import asyncio
import sqlite3
import time
from collections import Counter
from collections.abc import Callable, Iterator, Sequence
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
from tidegate_bridge.status.edge_roster import EDGES_MAX
from tidegate_runtime.boot_clock import BootClock
from tidegate_runtime.kafka_client.fetch import fetch_request, read_fetched
from tidegate_wire.errors import TidegateError
from tidegate_wire.identifiers import Offset
from tidegate_wire.internal_streams import COMMANDS_KEPT_MS
from tidegate_wire.kafka.messages import ErrorCode
from tidegate_wire.records import Record, RecordBatchBuilder, read_fetched_records, read_records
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


class _RewoundError(Exception):
    """A stream no longer has records that were read from it, because it was restored or recreated."""


class _Cursor:
    """A read position in a partition. On each new connection it checks that the last record read is unchanged."""

    def __init__(self, client: KafkaClient, stream: str, partition: int) -> None:
        self.stream = stream
        self.position = Offset(0)
        self.is_at_end = False
        self.restored_ms = 0
        """The latest time of a restore from backup that a leader has reported."""
        self.appended_ms: int | None = None
        """The core's timestamp of the last read's records, if the core has appended them just now."""
        self.skips = SkipLog(stream)
        self._at_end_ms: int | None = None
        self._client = client
        self._partition = partition
        self._last: Record | None = None
        self._checked_on: object = None

    async def read(self, wait_ms: int = 0) -> list[Record]:
        try:
            return await self._read(wait_ms)
        except TidegateError:
            self._checked_on = self._at_end_ms = None
            self._client.forget_leader(self.stream, self._partition)
            raise

    def pass_over(self, batch: bytes, offset: Offset) -> list[Record]:
        """Advance past a batch that this bridge has just written, if it is the next one, and return its records.

        That saves a Fetch.
        """
        if offset != self.position:
            return []
        records = list(read_records(offset.to_bytes(8) + batch[8:]))  # a batch begins with its offset
        self._last, self.position = records[-1], Offset(offset + len(records))
        return records

    async def _read(self, wait_ms: int) -> list[Record]:
        was_at_end_ms, self._at_end_ms, self.appended_ms = self._at_end_ms, None, None
        await self._client.check_readable(self.stream, self._partition)
        connection = await self._client.leader(self.stream, self._partition)
        last = None
        if connection is not self._checked_on:
            last = self._last
            if self.stream == OUTCOMES_STREAM:
                self.restored_ms = max(self.restored_ms, await self._client.restored_ms(connection))
        start = self.position if last is None else Offset(last.offset)
        request = fetch_request(self.stream, self._partition, start, BATCH_BYTES, wait_ms=wait_ms)
        fetched = read_fetched(await connection.call(request))
        if fetched.error_code is ErrorCode.offset_out_of_range:
            earliest = await self._client.earliest_offset(self.stream, self._partition)
            if earliest <= start:
                raise _RewoundError(self.stream)
            self.position, self._last, self.is_at_end = earliest, None, False
            return []
        if fetched.error_code is not ErrorCode.none:
            raise refused(f"topic {self.stream}", fetched.error_code)
        read = read_fetched_records(fetched.records, start)
        if last is not None and last not in read.records:
            raise _RewoundError(self.stream)
        self.skips.batches(one for one in read.skipped if one.last_offset >= self.position)
        records = [record for record in read.records if record.offset >= self.position]
        self._checked_on, self._last = connection, records[-1] if records else self._last
        self.position = max(self.position, read.next_offset)
        self.is_at_end = read.next_offset == start or self.position >= fetched.high_watermark
        self._at_end_ms = _STEADY.now_ms() if self.is_at_end else None
        if records and was_at_end_ms is not None and _STEADY.now_ms() - was_at_end_ms < FRESH_MS:
            self.appended_ms = read.append_time_ms
        return records


class Downlink:
    """Delivers commands to edges, and writes their outcomes to the core.

    `send(edge, payload)` publishes to an edge. `connect()` creates a Kafka client, because a waiting Fetch needs its
    own. `on_outcome` gets the records of `tidegate.outcomes`, including those that other bridges have written.
    """

    def __init__(
        self,
        client: KafkaClient,
        connect: Callable[[], KafkaClient],
        channels: Sequence[str],
        send: Callable[[str, bytes], None],
        on_outcome: Callable[[Outcome], None] = lambda _outcome: None,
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
        self._deaf: set[str] = set()
        """Edges whose version does not support commands."""
        self._troubles: dict[str, str] = {}
        self._wake = asyncio.Event()

    def count_open(self) -> dict[Stage, int]:
        """Count the commands without a final outcome, at any bridge."""
        return {} if self._ledger is None else self._ledger.count_open()

    def greeted(self, edge: str, *, knows_commands: bool) -> None:
        """Note that an edge has completed a handshake."""
        if knows_commands:
            self._deaf.discard(edge)
            if edge in self._notifications:
                self._notifications.add(edge)
                self._wake.set()
        elif len(self._deaf) < EDGES_MAX:
            self._deaf.add(edge)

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
            except* _RewoundError as errors:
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
                    tasks.create_task(self._follow(ledger, _Cursor(connect(), stream, partition)))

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
            raise _RewoundError(stream) from error
        await self._pause(stream, error)

    async def _follow(self, ledger: CommandLedger, cursor: _Cursor) -> None:
        while True:
            try:
                records = await cursor.read(FETCH_WAIT_MS)
            except TidegateError as error:
                await self._failed(cursor.stream, error)
                continue
            if cursor.appended_ms is not None:
                self._clock.appended(cursor.appended_ms, FRESH_MS)
            for record in records:
                if record.value is not None and record.timestamp_ms > self._clock.now_ms() - COMMANDS_KEPT_MS:
                    self._notifications.add(ledger.add_command(cursor.stream, record))
                    self._wake.set()

    async def _serve(self, ledger: CommandLedger, client: KafkaClient) -> None:
        cursor = _Cursor(client, OUTCOMES_STREAM, 0)
        cursor.restored_ms = self._client.inherited_restored_ms
        forgot_ms = _STEADY.now_ms()
        while True:
            with suppress(TimeoutError):
                async with asyncio.timeout(TICK_S if self._notifications else None):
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
        if cursor.is_at_end:  # a needless notification costs little
            self._ring(ledger)
        now_ms = self._clock.now_ms()  # before the read: what was sent by this time is known after it
        if cursor.is_at_end and not self._polls and time.monotonic() < self._read_s + TICK_S:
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
                self._note(ledger, cursor, cursor.pass_over(batch, offset))
            self.written.update(outcome.status for outcome in outcomes)
            if cursor.position <= offset:
                await self._catch_up(ledger, cursor)
            if cursor.position <= offset:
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
            elif edge not in self._deaf and (is_first or expected_ms + PAUSE_MS.longest < self._clock.now_ms()):
                self._send(edge, RING)

    async def _catch_up(self, ledger: CommandLedger, cursor: _Cursor) -> None:
        while True:
            self._note(ledger, cursor, await cursor.read())
            ledger.restored_ms = cursor.restored_ms
            if cursor.is_at_end:
                return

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
