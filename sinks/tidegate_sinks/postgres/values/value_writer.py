"""Writes the values of events, with their series and problems, inside the caller's transaction.

Writing an event again changes nothing. A value that the table has is left out, and only the hour of a
value that was inserted is listed as changed. An event that was read differently before keeps the values that it has.

Rows are locked in the order of their keys, so that several sinks don't deadlock.
"""

from collections.abc import Awaitable, Callable, Iterable
from itertools import chain
from typing import Final, NamedTuple

from tidegate import Event
from tidegate_sinks.postgres.database import Connection
from tidegate_sinks.postgres.erasing.ledger import Ledger
from tidegate_sinks.postgres.overlap import overlap
from tidegate_sinks.postgres.parsed_events import ParsedEvents
from tidegate_sinks.postgres.rows import Fields, as_arrays, unnest_of
from tidegate_sinks.postgres.senders import Senders, Series, received_ms
from tidegate_sinks.postgres.settings import PostgresSettings
from tidegate_sinks.postgres.tables.stamps import stamp_of
from tidegate_sinks.postgres.value_rows import Kept, Memory, ValueEncoder
from tidegate_sinks.postgres.values.earlier_values import read_otherwise, remember_mappings
from tidegate_sinks.postgres.values.holds import store_holds
from tidegate_sinks.postgres.values.kinds import queue_counters, store_kinds
from tidegate_sinks.postgres.values.mixes import recall_ids, store_ids, store_mixes
from tidegate_sinks.postgres.values.pasts import answer, store_first_numbers
from tidegate_sinks.postgres.values.problems import Findings
from tidegate_sinks.postgres.values.series import SeriesCatalog
from tidegate_sinks.postgres.values.storing import copy_messages, insert_missing
from tidegate_sinks.postgres.values.summaries import mark_parallel
from tidegate_values.payloads.clocks import Clocks
from tidegate_values.sensors import Doubt
from tidegate_values.sensors.advisor import Advisor

_STEP_VALUES: Final = 600
_STATEMENT_VALUES: Final = 150_000
_KEPT_MAX: Final = 500_000

_KEY_COLUMNS: Final = {"event_time": "timestamptz", "id": "text"}
# A device can publish any JSON under a Sparkplug topic, so the cast is guarded. A row's time may have microseconds.
_INSERT_TIMES: Final = f"""
    INSERT INTO {{times}} (event_time, id, receive_time, time, metrics)
    SELECT e.event_time, e.id, e.receive_time, t.time, t.metrics FROM {unnest_of(_KEY_COLUMNS)}, LATERAL (
        SELECT event_time, id, receive_time, json->'metrics' AS metrics FROM {{events}}
        WHERE event_time BETWEEN given.event_time - interval '1 ms' AND given.event_time + interval '1 ms'
        AND id = given.id AND json ? 'birth_known' AND jsonb_typeof(json->'metrics') = 'array' LIMIT 1
    ) AS e, LATERAL (
        SELECT
            CASE WHEN metric->>'time_ms' ~ '^[0-9]+$' AND length(metric->>'time_ms') < 16
                THEN to_timestamp((metric->>'time_ms')::bigint / 1000.0) ELSE e.event_time
            END AS time,
            CASE WHEN count(*) < jsonb_array_length(e.metrics) THEN jsonb_agg(metric) END AS metrics
        FROM jsonb_array_elements(e.metrics) AS metric GROUP BY 1
    ) AS t
    ON CONFLICT DO NOTHING
"""


class _Admitted(NamedTuple):
    """The values of one statement, whose series the table now has."""

    encoder: ValueEncoder
    findings: Findings

    def values(self) -> list[Fields]:
        return [one for message in self.encoder.messages.values() for one in message.values()]


class ValueWriter:
    """Writes values for one connection. The caller calls `forget` after a rollback or a restore."""

    def __init__(self, settings: PostgresSettings, ledger: Ledger) -> None:
        """The caller keeps `ledger` up to date."""
        self._ledger = ledger
        self._settings = settings
        self._advisor = Advisor()
        self._catalog = SeriesCatalog(settings, self._advisor)
        self._clocks = Clocks()
        self._senders = Senders()
        self._kept = Kept()

    def forget(self) -> None:
        """Check every series again, because the tables may lack a write that did not expect duplicates."""
        self._kept = Kept()

    async def write(
        self,
        connection: Connection,
        events: Iterable[Event],
        parsed: ParsedEvents | None = None,
        before: Callable[[], Awaitable[None]] | None = None,
        *,
        expects_duplicates: bool,
        is_retry: bool = False,
    ) -> bool:
        """Store the events' values, and return whether the table had some of them.

        Args:
            connection: A connection in a transaction.
            events: The events.
            parsed: Those of them that were parsed already.
            before: Runs the caller's pending statements, if it has any. Values are encoded meanwhile.
            expects_duplicates: Without it the faster COPY is used, and a duplicate raises `UniqueViolation`.
            is_retry: The events were set aside, so no hour has counted them.
        """
        await connection.notice_layout()
        remaining, had_duplicates, parsed = iter(events), False, parsed or ParsedEvents()
        for first in remaining:  # each statement takes as many of the remaining events as fit
            encoder = self._encoder(Kept() if expects_duplicates else await self._still_kept(connection))
            steps = encoder.add(chain([first], remaining), parsed, _STEP_VALUES, _STATEMENT_VALUES)
            if before:
                await overlap(before(), steps)
            list(steps)
            async with connection.transaction() as savepoint:
                admitted = await self._admit(connection, encoder)
                values = admitted.values() if expects_duplicates else []
                hosts = {(one.sent.origin, one.origin[2]) for one in encoder.series}
                stored = await read_otherwise(connection, encoder.events, values, hosts) if values else set()
                savepoint.force_rollback = bool(stored)
            if stored:
                await self._store_times(connection, encoder)
                others = (event for index, event in enumerate(encoder.events) if index not in stored)
                admitted = await self._admit(connection, self._encoded(others))
                admitted.encoder.advice[:0] = encoder.advice
                had_duplicates, values = True, admitted.values()
            series = await self._store_traits(connection, admitted, is_remap=False)
            await queue_counters(connection, series)
            messages = admitted.encoder.messages.values()
            if values:
                had_duplicates |= await insert_missing(connection, messages, values, is_retry=is_retry)
            elif not expects_duplicates:
                await copy_messages(connection, messages)
            await self._store_remarks(connection, admitted, may_repeat=expects_duplicates)
            admitted.encoder.settle()
        return had_duplicates

    async def resolve(self, connection: Connection, events: Iterable[Event]) -> tuple[list[Series], list[Fields]]:
        """Store all that `write` stores, except the values and their summaries. Return the series and the values."""
        await connection.notice_layout()
        admitted = await self._admit(connection, self._encoded(events))
        await self._store_remarks(connection, admitted, may_repeat=False)
        return await self._store_traits(connection, admitted, is_remap=True), admitted.values()

    async def introduce(self, connection: Connection, events: Iterable[Event]) -> None:
        """Add the series of events that will be written later."""
        admitted = await self._admit(connection, self._encoded(events))
        await admitted.findings.store(connection, self._settings, may_repeat=True)

    async def _still_kept(self, connection: Connection) -> Kept:
        ((stamp,),) = await connection.fetch(stamp_of("series"))
        if stamp != self._kept.stamp or self._kept.size > _KEPT_MAX:
            self._kept = Kept(stamp)
        return self._kept

    def _encoder(self, kept: Kept) -> ValueEncoder:
        hints = self._catalog.known, self._catalog.without_numbers, self._senders
        return ValueEncoder(Memory(*hints, kept, self._clocks, self._advisor, self._ledger.erasures))

    def _encoded(self, events: Iterable[Event]) -> ValueEncoder:
        encoder = self._encoder(Kept())
        list(encoder.add(events, ParsedEvents(), _STATEMENT_VALUES))
        return encoder

    async def _admit(self, connection: Connection, encoder: ValueEncoder) -> _Admitted:
        if encoder.questions:
            await answer(connection, self._catalog, list(encoder.questions.values()))
        encoder.add_answered()
        await recall_ids(connection, encoder.new_topics(), self._advisor)
        findings = Findings()
        await self._catalog.admit(connection, encoder.series, findings)
        encoder.take_ids()
        return _Admitted(encoder, findings)

    async def _store_traits(self, connection: Connection, admitted: _Admitted, *, is_remap: bool) -> list[Series]:
        """Store what the values tell about their series, and return one series for each id."""
        await store_first_numbers(connection, self._catalog, admitted.encoder.series)
        series = _merged(admitted.encoder.series)
        await store_kinds(connection, series, is_remap=is_remap)
        await store_holds(connection, series, is_remap=is_remap)
        await mark_parallel(connection, series)
        return series

    async def _store_times(self, connection: Connection, encoder: ValueEncoder) -> None:
        if keys := encoder.sparkplug_keys:
            await connection.run(_INSERT_TIMES, *as_arrays(keys, _KEY_COLUMNS))

    async def _store_remarks(self, connection: Connection, admitted: _Admitted, *, may_repeat: bool) -> None:
        """Store what the events have shown beside their values."""
        encoder, findings = admitted.encoder, admitted.findings
        await self._store_times(connection, encoder)
        for event, problems, is_mapped in encoder.remarkable:
            findings.add_payload(event, problems, is_mapped=is_mapped)
        for event, one in (advice := encoder.all_advice()):
            if isinstance(one, Doubt):
                findings.add(event, one.kind, one.detail, [received_ms(event)], needs_attention=one.needs_attention)
        await store_mixes(connection, encoder.series, advice)
        await store_ids(connection, encoder.series, self._advisor)
        await remember_mappings(connection, [one[0] for one in encoder.remarkable if one[2]])
        await findings.store(connection, self._settings, may_repeat=may_repeat)


def _merged(all_series: list[Series]) -> list[Series]:
    merged: dict[int, Series] = {}
    for one in all_series:
        if one.id and (first := merged.setdefault(one.id, one)) is not one:
            first.points += one.points
            first.earliest_ms = min(first.earliest_ms, one.earliest_ms)
            first.sends_only_changes |= one.sends_only_changes
            later = {key: max(ms, first.meanings.get(key, ms)) for key, ms in one.meanings.items()}
            first.meanings = {**first.meanings, **later}
    return list(merged.values())
