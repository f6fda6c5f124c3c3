"""Performs the uplink's work on the event log: catches up with the core, and builds and settles batches."""

import asyncio
from collections.abc import Mapping, Set
from dataclasses import replace
from functools import partial
from typing import Final, NamedTuple

import structlog

from tidegate_edge.errors import BatchSetConflict
from tidegate_edge.event_log import (
    AddBatchSet,
    EventLog,
    RecordedBatch,
    Refusal,
    RefuseEvent,
    SettleBatchSet,
    StreamState,
)
from tidegate_edge.event_log import TakeProducer as RememberProducer
from tidegate_edge.event_log.recovery.duplicates import PossibleDuplicates
from tidegate_edge.event_log.recovery.epochs import DropDelivered, Renumber
from tidegate_edge.event_log.resend.receipts import NOWHERE, Place
from tidegate_edge.event_log.resend.repair import Inherit
from tidegate_edge.uplink.encoder import BatchEncoder, EncodedBatchSet, TooLarge
from tidegate_edge.uplink.outputs import (
    BuildBatchSet,
    Settle,
    TakeProducer,
)
from tidegate_edge.uplink.oversized import SizeLimit
from tidegate_runtime.tasks import spawn_awaited
from tidegate_wire.identifiers import BatchSequence, EventSequence
from tidegate_wire.records import SEQUENCE_MAX
from tidegate_wire.uplink.messages import Welcome
from tidegate_wire.uplink.resumption import EPOCHS_MAX, Behind, StreamLog

BATCH_SET_ROWS_MAX: Final = 20_000
"""The most rows read for one batch set. Only events under 50 bytes reach this limit before a batch is full."""

ROWS_PER_PARTITION_SHARE: Final = 4
"""When partitioning by device, read up to this many batches' worth of rows, since they go to several partitions."""


log = structlog.get_logger()


class _EncodedAhead(NamedTuple):
    """A batch set that is encoded before the window asks for it."""

    requested: BuildBatchSet
    read_from: int
    encoding: asyncio.Task[EncodedBatchSet | TooLarge | None]

    def fits(self, requested: BuildBatchSet, first_unbatched: int) -> bool:
        """Whether this batch set matches the request. `rows_max` is ignored, because it is only an estimate."""
        return self.read_from == first_unbatched and self.requested == replace(
            requested, rows_max=self.requested.rows_max
        )


class Backlog:
    """Executes the window's requests on the event log. Each method raises `EventLogFailed` if the log has failed."""

    def __init__(self, event_log: EventLog, edge: str) -> None:
        self.batches = {batch.number: batch for batch in event_log.batches if batch.stream not in event_log.halted}
        """The batches that are built and not settled."""
        self.streams_sent: set[str] = set()
        """The streams of which this process has built a batch."""
        self._log = event_log
        self._received_ms: dict[int, int] = {}
        """By batch set, when its first event was received."""
        self._encoder = BatchEncoder(edge)
        self._encoded: dict[int, bytes] = {}
        self._ahead: dict[str, _EncodedAhead] = {}

    async def cut(self, requested: BuildBatchSet, limit: SizeLimit) -> tuple[tuple[RecordedBatch, ...], int] | None:
        """Build and record a batch set.

        Return its batches and uncompressed size, or None if there is nothing to send.
        """
        if not await self._log.drop_expired(requested.stream):
            return None
        ahead = self._ahead.pop(requested.stream, None)
        last = await self._log.correct_times(requested.stream, requested.target_bytes, requested.batch_bytes_max)
        async with self._log.cutting(requested.stream):
            state = self._log.stats.streams[requested.stream]
            if ahead is not None and last is None and ahead.fits(requested, state.first_unbatched):
                encoded = await ahead.encoding
            else:
                encoded = await self._encode(requested, state.first_unbatched, last)
        try:
            if isinstance(encoded, EncodedBatchSet):
                if last is None and _is_followed(requested, encoded, state.unbatched):
                    self._encode_ahead(requested, encoded)
                return await self._write_batch_set(requested, state.first_unbatched, encoded), encoded.encoded_bytes
            if isinstance(encoded, TooLarge):
                await self._refuse_event(requested, state.first_unbatched, encoded, limit)
        except BatchSetConflict as conflict:
            log.info("uplink.cut_again", reason=str(conflict))
        return None

    async def record_batch(self, batch: RecordedBatch) -> bytes:
        """Return a batch's bytes, which are the same every time."""
        if batch.number not in self._encoded:
            self._encoded[batch.number] = await self._encode_again(batch)
        return self._encoded[batch.number]

    async def probe(self, batch: RecordedBatch) -> bytes:
        """Return a batch with only the first record of the given one."""
        return await self._encode_again(batch, 1)

    async def refusals(self, settle: Settle) -> dict[int, Refusal]:
        """Return what is kept of the refused batches."""
        return {
            number: Refusal(reason=reason, record_batch=await self.record_batch(self.batches[number]))
            for number, reason in settle.refused.items()
        }

    async def settle(self, settle: Settle, refused: Mapping[int, Refusal], place: Place = NOWHERE) -> None:
        """Free the rows of a batch set, or return them to be batched again."""
        numbers = [number for number, batch in self.batches.items() if batch.cut == settle.cut]
        await self._log.change(
            SettleBatchSet(
                cut=settle.cut,
                returned=settle.returned,
                refused=refused,
                stored_records=settle.stored_records,
                place=place,
                offsets=settle.offsets,
                received_ms=self._received_ms.pop(settle.cut, 0),
            )
        )
        for number in numbers:
            del self.batches[number]
            self._encoded.pop(number, None)

    async def take_producer(self, take: TakeProducer) -> None:
        """Record a producer id in the log."""
        await self._log.change(
            RememberProducer(producer_id=take.producer_id, producer_epoch=take.producer_epoch, cluster=take.cluster)
        )
        log.info("uplink.producer_taken", producer_id=take.producer_id, producer_epoch=take.producer_epoch)

    async def _encode(
        self, requested: BuildBatchSet, first: int, last: int | None = None
    ) -> EncodedBatchSet | TooLarge | None:
        share = ROWS_PER_PARTITION_SHARE if requested.by_device and requested.partitions > 1 else 1
        return await self._log.read(
            requested.stream,
            first,
            2**62 if last is None else last,
            partial(self._encoder.cut, requested),
            rows_max=min(requested.rows_max, BATCH_SET_ROWS_MAX) * share,
            bytes_max=requested.target_bytes * share,
        )

    def _encode_ahead(self, requested: BuildBatchSet, cut: EncodedBatchSet) -> None:
        """Encode the next batch set while the current one is synced and sent."""
        bases = {
            one.partition: BatchSequence((one.base_sequence + one.record_count) & SEQUENCE_MAX) for one in cut.batches
        }
        following, first = (
            replace(requested, base_sequences={**requested.base_sequences, **bases}),
            cut.last_sequence + 1,
        )
        encoding = spawn_awaited(self._encode(following, first))
        self._ahead[requested.stream] = _EncodedAhead(following, first, encoding)

    async def _encode_again(self, batch: RecordedBatch, records_max: int | None = None) -> bytes:
        record_batch = await self._log.read(
            batch.stream,
            batch.first_sequence,
            batch.last_sequence,
            partial(self._encoder.again, batch, records_max=records_max),
            rows_max=batch.last_sequence - batch.first_sequence + 1,
            bytes_max=2**62,
        )
        assert record_batch is not None, batch
        return record_batch

    async def _write_batch_set(
        self, requested: BuildBatchSet, read_from: EventSequence, encoded: EncodedBatchSet
    ) -> tuple[RecordedBatch, ...]:
        batches = await self._log.change(
            AddBatchSet(
                stream=requested.stream,
                read_from=read_from,
                first_sequence=encoded.first_sequence,
                last_sequence=encoded.last_sequence,
                device_partitions=requested.partitions if requested.by_device else 0,
                producer_id=requested.producer_id,
                producer_epoch=requested.producer_epoch,
                batches=encoded.batches,
                target_bytes=requested.target_bytes,
            )
        )
        self.streams_sent.add(requested.stream)
        self._received_ms[batches[0].cut] = encoded.received_ms
        for batch, made in zip(batches, encoded.batches, strict=True):
            self.batches[batch.number] = batch
            self._encoded[batch.number] = made.record_batch
        return batches

    async def _refuse_event(
        self, requested: BuildBatchSet, read_from: EventSequence, event: TooLarge, limit: SizeLimit
    ) -> None:
        reason = f"an event of {limit.exceeded_by(len(event.record_batch))}"
        log.warning("uplink.event_too_large", stream=requested.stream, sequence=event.sequence, reason=reason)
        await self._log.change(
            RefuseEvent(
                stream=requested.stream,
                read_from=read_from,
                sequence=event.sequence,
                partition=event.partition,
                refusal=Refusal(reason=f"too large: {reason}", record_batch=event.record_batch),
            )
        )


def _is_followed(requested: BuildBatchSet, cut: EncodedBatchSet, unbatched_rows: int) -> bool:
    """Whether a batch set of the same size will follow, because enough rows wait and batches have their
    maximum size.
    """
    is_largest = requested.target_bytes >= requested.batch_bytes_max
    return is_largest and unbatched_rows >= 2 * sum(batch.record_count for batch in cut.batches)


def _first_to_ask(stream: StreamState) -> int:
    """A stream that was delivered without receipts asks about its last event too, and so inherits some."""
    receipts = stream.receipts
    if receipts.unproven_last and not receipts.trails:
        return min(stream.first_unbatched, receipts.unproven_last)
    return stream.first_unbatched


class Resumption:
    """Before a stream's first producer id, asks whether the log was restored from a backup, and catches up if so."""

    def __init__(
        self, event_log: EventLog, by_device: Mapping[str, bool], duplicates: PossibleDuplicates | None = None
    ) -> None:
        self.is_busy = False
        """Whether events are being renumbered, so that no handshake may mention their sequences."""
        self._log = event_log
        self._by_device = by_device
        self._first_unsent = {name: _first_to_ask(stream) for name, stream in event_log.stats.streams.items()}
        self._duplicates = duplicates or PossibleDuplicates()
        self._is_rolled_back = self._duplicates.is_rolled_back and not event_log.failure
        self._has_had_uplink = event_log.stats.producer is not None
        self._old_ends = {name: one.next_sequence for name, one in event_log.stats.streams.items() if one.events}
        """For each stream that began with a backlog and is not checked yet, the sequence after that backlog."""
        self._uncounted = 0

    @property
    def has_uncounted(self) -> bool:
        """Whether `count_duplicates` has work to do."""
        return bool(self._uncounted) or (self._is_rolled_back and not self._old_ends)

    async def count_duplicates(self) -> None:
        """Save the possible duplicates that the checks have found."""
        events, self._uncounted = self._uncounted, 0
        if ends_rollback := self._is_rolled_back and not self._old_ends:
            self._is_rolled_back = False
        await self._duplicates.add(events, ends_rollback=ends_rollback)

    def _checked(self, name: str, *, is_rolled_back: bool) -> None:
        """The bridge's record of deliveries may lag, so the core may have whatever is left of a rolled-back backlog."""
        stream, end = self._log.stats.streams[name], self._old_ends.pop(name, None)
        if end is not None and is_rolled_back and (events := stream.events - (stream.next_sequence - end)) > 0:
            self._uncounted += events
            reason = "the event log was restored, salvaged or forwarded from a failed disk"
            log.warning("uplink.may_store_twice", stream=name, events=events, reason=reason)

    def logs(self, streams: Set[str]) -> dict[str, StreamLog]:
        """Describe the streams for which a `Hello` requests a producer id.

        That id can't account for events that left the log earlier.
        """
        stats = self._log.stats
        return {
            name: StreamLog(
                min(self._first_unsent.get(name, 0), stats.streams[name].first_unbatched),  # batches may have returned
                self._by_device.get(name, False),
                tuple(one._replace(first=max(one.first, first)) for one in epochs if one.last >= first),
            )
            for name, epochs in list(stats.epochs.items())[:EPOCHS_MAX]
            if name in streams and (first := stats.streams[name].first_kept)
        }

    def rewound(self, name: str) -> None:
        """Ask again about a stream that was rewound before its first batch. A later copy may have done the resend."""
        self._first_unsent[name] = self._log.stats.streams[name].first_unbatched

    def welcomed(self, welcome: Welcome, streams: Set[str]) -> dict[str, Behind]:
        """Return what must be passed to `catch_up` before the next handshake. It is nearly always empty."""
        asked = self._first_unsent.keys() & streams
        if welcome.producer_id is not None:  # the bridge has not checked the streams that it refuses
            for name in asked & {info.name for info in welcome.streams}:
                del self._first_unsent[name]
                self._checked(name, is_rolled_back=self._is_rolled_back)
            return {}
        behind = {name: how_far for name, how_far in welcome.behind.items() if name in asked}
        self.is_busy = bool(behind)
        return behind

    async def catch_up(self, streams: Mapping[str, Behind], welcome: Welcome | None = None) -> None:
        """Remove the events that the core has, and renumber the rest to follow them.

        The receipts for those events are taken from `welcome`.

        Raises:
            EventLogFailed: the log can't be written.
        """
        for name, behind in streams.items():
            if welcome is not None and (inherited := welcome.inherited.get(name)) is not None:
                place = Place(welcome.cluster, inherited.topic_id)
                await self._log.change(Inherit(name, place, inherited.receipts, behind.reached))
            is_news = behind.reached > max(behind.shared, self._log.stats.streams[name].delivered_last)
            dropped = renumbered = 0
            first: int | None = 0
            while first is not None:
                count, first = await self._log.change(
                    DropDelivered(stream=name, delivered=behind.delivered, first=first)
                )
                dropped += count
            is_copy = bool(dropped) or (is_news and self._has_had_uplink)  # and not a new SD card
            self._checked(name, is_rolled_back=self._is_rolled_back or is_copy)
            await self.count_duplicates()
            while count := await self._log.change(Renumber(stream=name, behind=behind)):
                renumbered += count
            del self._first_unsent[name]
            if dropped or is_news:
                log.warning(
                    "uplink.resumed",
                    stream=name,
                    behind_sequence=behind.reached,
                    already_delivered=dropped,
                    renumbered=renumbered,
                    reason="the core has later events from this edge id than this log: a backup was restored, the "
                    "SD card is new or a copy, or the edge forwarded them while its disk had failed",
                )
        self.is_busy = False
