"""Stores what is known to be missing: the edges' loss records, and offsets that the core could not deliver."""

import math
import time
from collections.abc import Mapping
from dataclasses import replace
from typing import Final

import structlog

from tidegate import Consumer, Event, StreamPartition
from tidegate.errors import RefusedError, UnreachableError
from tidegate.gap import Gap
from tidegate.kafka_admin import LATEST, KafkaAdmin
from tidegate_admin.cluster.stream_selection import StreamSelection
from tidegate_admin.observe.state.model import LossView
from tidegate_admin.observe.state.reports import decode_loss
from tidegate_runtime.kafka_client.rights import Right, grant_hint
from tidegate_sinks.new_gaps import gaps_before
from tidegate_sinks.postgres.database import Connection, transaction
from tidegate_sinks.postgres.erasing.ledger import Ledger
from tidegate_sinks.postgres.losses.core_losses import CoreLosses
from tidegate_sinks.postgres.losses.holes import source_key
from tidegate_sinks.postgres.rows import storable_text
from tidegate_sinks.postgres.settings import PostgresSettings
from tidegate_sinks.target import Batch
from tidegate_sinks.values import SEQUENCE_MAX, storable_time_ms
from tidegate_wire.internal_streams import OWN_PREFIXES
from tidegate_wire.uplink.event import LOSS_STREAM

_TEXT_CHARS_MAX: Final = 500
_REFUSED_INTERVAL_S: Final = 60.0

# A reload passes offsets that the table already has. The missing events were received after the last complete time.
_STORE_GAP: Final = """
    INSERT INTO {losses} (id, stream, from_time, to_time, count, cause, reason, source, first_offset, last_offset)
    SELECT concat_ws('/', $1::text, first, $4::bigint), $2::text,
        (SELECT min(complete_up_to) FROM {progress} WHERE stream = $2), now(), $4 - first + 1, $5::text,
        format('%s: events of partition %s %s', $5, $6::integer, $7::text), $1, first, $4
    FROM (SELECT greatest($3::bigint, (offsets_before_reload->>$1)::bigint) AS first FROM {state}) AS clipped
    WHERE first <= $4 ON CONFLICT DO NOTHING
"""
# A loss record has sequences, but no receive times. The period starts at the complete time, or an earlier event.
_STORE_LOSSES: Final = """
    INSERT INTO {losses} (id, edge, stream, from_time, to_time, count, cause, reason, first_sequence, last_sequence)
    SELECT id, edge, stream, coalesce(
        (SELECT complete_up_to FROM {progress} WHERE edge = l.edge AND stream = l.stream AND complete_up_to <= time),
        (
            SELECT least(receive_time, time) FROM (
                SELECT edge, stream, sequence, receive_time FROM {events}
                WHERE event_time <= time AND first > 1 ORDER BY event_time DESC LIMIT 5000
            ) AS e WHERE e.edge = l.edge AND e.stream = l.stream AND sequence < first LIMIT 1
        )
    ), time, nullif(count, 0), 'dropped', reason, first, last
    FROM unnest($1::text[], $2::text[], $3::text[], $4::text[], $5::bigint[], $6::bigint[], $7::bigint[], $8::bigint[])
        AS l (id, edge, stream, reason, count, first, last, time_ms), to_timestamp(time_ms / 1000.0) AS time
    WHERE NOT EXISTS (SELECT FROM {losses} WHERE id = l.id) ORDER BY 1
    ON CONFLICT DO NOTHING
"""
_STORE_UNKNOWN: Final = f"""
    INSERT INTO {{losses}} (id, stream, cause, reason)
    SELECT 'unknown/' || stream, stream, 'unknown', 'unknown: the sink may not read {LOSS_STREAM}'
    FROM unnest($1::text[]) AS stream ON CONFLICT DO NOTHING
"""
_DELETE_UNKNOWN: Final = "DELETE FROM {losses} WHERE id IN (SELECT 'unknown/' || unnest($1::text[]))"
_FIND_IDS: Final = "SELECT 1 FROM {losses} WHERE id = ANY($1::text[])"

_log = structlog.get_logger()


async def gaps_before_start(
    batch: Batch, stored: Mapping[StreamPartition, int], settings: PostgresSettings
) -> list[Gap]:
    """Return what had expired in each partition that the batch reads from its start. The consumer does not report it.

    Raises:
        UnreachableError: the core does not tell which offsets a restore has skipped.
    """
    firsts: dict[tuple[str, int], int] = {key: end for key, end in batch.next_offsets.items() if not stored.get(key)}
    if firsts:
        seen = [((event.stream, event.partition), event.offset) for event in (*batch.events, *batch.filtered)]
        for key, offset in (*seen, *((gap.partition, gap.first_offset) for gap in batch.gaps)):
            if offset < firsts.get(key, 0):
                firsts[key] = offset
    if not any(firsts.values()):
        return []
    async with KafkaAdmin(",".join(settings.core), login=settings.login()) as admin:
        return await gaps_before(admin, {StreamPartition(*key): first for key, first in firsts.items()})


async def store_gaps(connection: Connection, batch: Batch, stored: Mapping[StreamPartition, int]) -> None:
    """Store the gaps that the offsets pass in this transaction, so that each is stored once."""
    for partition, first, last, cause in batch.gaps:
        if stored.get(partition, 0) <= last < batch.next_offsets.get(partition, 0):
            key = source_key(batch.sources[partition.stream], partition.partition)
            why = "were deleted before the sink read them" if cause == "expired" else "can't be decoded"
            parameters = [key, partition.stream, max(first, stored[partition]), last, cause, partition.partition, why]
            await connection.run(_STORE_GAP, *parameters)


class LossCopier:
    """Copies the loss records of the sink's streams. A record that the table has is skipped, so it stores no offset."""

    def __init__(self, settings: PostgresSettings, admin: KafkaAdmin, selection: StreamSelection) -> None:
        self._streams, self._is_all = selection.names, selection.is_all
        self._settings = settings
        self._admin = admin
        self._ledger = Ledger()
        self._ends: dict[int, int] | None = None
        self._checkpoints: dict[int, str] = {}
        self._last_ids: dict[bool, str] = {}  # of a loss at an edge, and of one in the core
        self._core_losses = CoreLosses(admin)
        self._retry_s = math.inf  # when to try again, after the core has refused

    def rewind(self) -> None:
        """Read all records again, because the core or the database may have been rolled back."""
        self._ends, self._checkpoints, self._last_ids = None, {}, {}
        self._core_losses.forget()

    async def copy(self, connection: Connection, offsets: Mapping[StreamPartition, int]) -> None:
        """Store every record that the core has now. `offsets` are those of the stored events.

        Raises:
            UnreachableError: the core does not answer.
        """
        if ids := set(self._last_ids.values()):  # a restored database may lack them
            async with transaction(connection):
                found = await connection.fetch(_FIND_IDS, list(ids))
            if len(found) < len(ids):
                self.rewind()
        await self._copy_new(connection)
        await self._core_losses.settle(connection, offsets)

    async def _copy_new(self, connection: Connection) -> None:
        ends, earlier = await self._end_offsets(), self._ends or {}
        if ends == self._ends and time.monotonic() < self._retry_s:
            return
        is_longer = all(ends.get(partition, 0) >= end for partition, end in earlier.items())
        if not is_longer or self._retry_s != math.inf:
            self.rewind()
        try:
            await self._read(connection)
            statement, self._retry_s = _DELETE_UNKNOWN, math.inf
        except RefusedError as error:
            core, right = ",".join(self._settings.core), Right("read", (LOSS_STREAM,))
            hint = grant_hint(self._settings.login(), core, right.options())
            if self._retry_s == math.inf:
                _log.warning("sink_losses_not_read", reason=str(error), hint=hint)
            statement, self._retry_s = _STORE_UNKNOWN, time.monotonic() + _REFUSED_INTERVAL_S
        async with transaction(connection):
            await connection.run(statement, list(self._streams))
        self._ends = ends

    async def _end_offsets(self) -> dict[int, int]:
        topic = (await self._admin.describe_cluster()).topics.get(LOSS_STREAM)
        partitions = [StreamPartition(LOSS_STREAM, one.partition) for one in (topic.partitions if topic else ())]
        found = await self._admin.list_offsets(partitions, LATEST) if partitions else {}
        ends = {partition.partition: one.offset for partition, one in found.items() if not one.error_code}
        if len(ends) < len(partitions):
            raise UnreachableError(f"{LOSS_STREAM} has no leader")
        return ends

    async def _read(self, connection: Connection) -> None:
        async with transaction(connection):
            await self._ledger.refresh(connection)
        core, login = ",".join(self._settings.core), self._settings.login()
        consumer = Consumer(
            LOSS_STREAM,
            core=core,
            login=login,
            start=self._checkpoints or "earliest",
            until_end=True,
            wait_for_streams=True,
        )
        async with consumer:
            async for events in consumer.batches(200):
                losses = dict(filter(None, map(self._decode, events)))
                dropped = {key: one for key, one in losses.items() if not (one.cause or one.recovered)}
                if rows := [_row(key, one) for key, one in dropped.items()]:
                    async with transaction(connection):
                        await connection.send_rows(_STORE_LOSSES, rows)
                    self._last_ids[False] = next(reversed(dropped))
                if of_core := {key: one for key, one in losses.items() if key not in dropped}:
                    await self._core_losses.store(connection, of_core)
                    self._last_ids[True] = next(reversed(of_core))
            self._checkpoints = {one.partition: checkpoint for one, checkpoint in consumer.checkpoints.items()}

    def _is_copied(self, stream: str) -> bool:
        """An edge can drop events of a stream that the core does not have yet."""
        return stream in self._streams or (self._is_all and not stream.startswith(OWN_PREFIXES))

    def _decode(self, event: Event) -> tuple[str, LossView] | None:
        """Return the id and the content of a loss record, with texts that PostgreSQL can store."""
        loss = decode_loss(event.payload, event.event_time_ms)
        if loss is None or not self._is_copied(loss.stream):
            return None
        if self._ledger.erasures.has_loss(loss.edge, loss.stream, loss.last_sequence, loss.at_ms):
            return None
        key, edge, stream, reason = (
            storable_text(text)[:_TEXT_CHARS_MAX] for text in (event.id, loss.edge, loss.stream, loss.reason)
        )
        return key, replace(loss, edge=edge, stream=stream, reason=reason)


def _row(key: str, loss: LossView) -> tuple[str | int | None, ...]:
    numbers = (min(number, SEQUENCE_MAX) for number in (loss.count, loss.first_sequence, loss.last_sequence))
    return (key, loss.edge, loss.stream, loss.reason, *numbers, storable_time_ms(loss.at_ms))
