"""The work beside the writing of events: values of others' rows, summaries, partitions and retention.

Each step is a transaction that stores its own progress, so ingestion continues, and a crash loses nothing.
"""

import asyncio
import math
import time
from collections.abc import Awaitable, Callable, Iterable, Iterator
from functools import partial
from typing import Any, Final

import structlog

from tidegate.errors import RefusedError, TidegateError
from tidegate.mapping_store import read_mappings
from tidegate_sinks.postgres.database import Connection, Database, transaction
from tidegate_sinks.postgres.erasing.ledger import Ledger
from tidegate_sinks.postgres.partitions.partitioner import Partitioner, retention_days_of
from tidegate_sinks.postgres.retention.compaction import Compaction
from tidegate_sinks.postgres.retention.enforcement import Retention
from tidegate_sinks.postgres.retention.rows import IS_BEHIND
from tidegate_sinks.postgres.settings import PostgresSettings
from tidegate_sinks.postgres.stored_event import STORED_COLUMNS, StoredEvent
from tidegate_sinks.postgres.tables.creation import are_current
from tidegate_sinks.postgres.tables.definitions import (
    HAS_PUBLIC_FUNCTION,
    RESTRICT_FUNCTIONS,
    TRIGGER,
    TRIGGER_NAME,
    VIEWS,
)
from tidegate_sinks.postgres.tables.marker import add_state
from tidegate_sinks.postgres.tables.schema import SET_REPLICA_IDENTITIES
from tidegate_sinks.postgres.turns import turn
from tidegate_sinks.postgres.values.deferral import HEADERS_ROW, defer, headers_in
from tidegate_sinks.postgres.values.earlier_values import DELETE_OLD_MAPPINGS
from tidegate_sinks.postgres.values.increases import count_queued
from tidegate_sinks.postgres.values.merging import merge_values
from tidegate_sinks.postgres.values.mixes import HAS_MIXES, settle_mixes
from tidegate_sinks.postgres.values.packing import Packing
from tidegate_sinks.postgres.values.problems import expire_problems
from tidegate_sinks.postgres.values.spans import DESCRIBE_GAPS, close_hours, copy_gaps
from tidegate_sinks.postgres.values.value_writer import ValueWriter
from tidegate_values.mappings import TopicMappings

INTERVAL_S: Final = 2.0
SLOW_INTERVAL_S: Final = 60.0
"""The least time between two rounds of retention, and between two attempts to change a table that is in use."""
CLOSING_DELAY_S_MAX: Final = 600.0
"""The closing of hours waits at most this long for a backlog, because retention and packing need closed hours."""
_COUNTING_S: Final = 10.0
"""After this time, a backlog of counters gives way to the other steps."""
_SHRINK_INTERVAL_S: Final = 86_400.0
_MAPPINGS_AGE_S_MAX: Final = 2.0
PAGE_EVENTS: Final = 2_000
_PAGE_BYTES: Final = 8 * 1024 * 1024

RESTART_SCAN: Final = """
    UPDATE {state} SET scan_time = '-infinity', scan_id = '' WHERE EXISTS (SELECT FROM {events})
"""

_PAGE: Final = f"""
    SELECT {STORED_COLUMNS}, headers, to_json(event_time) #>> '{{{{}}}}' FROM (
        SELECT *, sum(octet_length(payload)) OVER (ORDER BY event_time, id) - octet_length(payload) AS earlier_bytes
        FROM (SOURCE LIMIT $1::integer) AS page
    ) AS sized WHERE earlier_bytes < {_PAGE_BYTES} ORDER BY event_time, id
"""
_SCANNED_PAGE: Final = _PAGE.replace(
    "SOURCE",
    """SELECT {columns}, NULL AS headers FROM {events}
    WHERE event_time >= $2::text::timestamptz AND (event_time, id) > ($2::text::timestamptz, $3::text)
    ORDER BY event_time, id""",
)
_QUEUED_EVENTS: Final = """{pending} AS p,
    LATERAL (SELECT {columns} FROM {events} WHERE event_time = p.event_time AND id = p.id LIMIT 1) AS e"""
_PENDING_PAGE: Final = _PAGE.replace(
    "SOURCE",
    f"""SELECT e.*, {HEADERS_ROW} AS headers FROM {_QUEUED_EVENTS}
    WHERE (p.event_time, p.id) > ($2::text::timestamptz, $3::text) ORDER BY p.event_time, p.id""",
)
_START: Final = "-infinity", ""
_READ_SCAN: Final = "SELECT to_json(scan_time) #>> '{{}}', scan_id FROM {state} WHERE scan_time IS NOT NULL"
_STORE_SCAN: Final = "UPDATE {state} SET scan_time = $1::text::timestamptz, scan_id = $2::text"
_DEQUEUE: Final = """
    DELETE FROM {pending} WHERE (event_time, id) IN (SELECT * FROM unnest($1::text[]::timestamptz[], $2::text[]))
"""
_DEQUEUE_DELETED: Final = f"DELETE FROM {{pending}} WHERE NOT EXISTS (SELECT FROM {_QUEUED_EVENTS})"
_HAS_TRIGGER: Final = "SELECT 1 FROM pg_trigger WHERE tgrelid = {events_name}::regclass AND tgname = $1::name"
# A view follows a table that is renamed, so after a replacement it would still read the former table.
_IS_VIEW_CURRENT: Final = """
    SELECT 1 FROM pg_rewrite AS r JOIN pg_depend AS d ON d.objid = r.oid AND d.classid = 'pg_rewrite'::regclass
    JOIN pg_attribute AS a ON a.attrelid = r.ev_class AND a.attname = $3::name
    WHERE r.ev_class = $1::text::regclass AND d.refobjid = $2::text::regclass
"""
_VIEW_SIGNS: Final = {"fields": ("values", "quality"), "metrics": ("events", "quality"), "gaps": ("events", "cause")}
"""A table that the current form of a view reads, and a column that it has."""

_log = structlog.get_logger()


class Upkeep:
    """Runs beside the runner, on a connection of its own. A failure is logged, and never holds up the events."""

    def __init__(
        self,
        settings: PostgresSettings,
        mappings: Callable[[], Awaitable[TopicMappings]] | None = None,
        retention: Retention | None = None,
        packing: Packing | None = None,
        *,
        is_draining: Callable[[], bool] = bool,
    ) -> None:
        """`mappings` returns the gateway's mappings. By default, it reads them from the core."""
        self._is_draining = is_draining
        self._closing_due_s = math.inf
        self._read_mappings = mappings or (lambda: read_mappings(",".join(settings.core), settings.login()))
        self._mappings = TopicMappings()
        self._mappings_due_s = 0.0
        self._has_left_out = self._is_merging = False
        self._pending_after = _START
        """The pending events up to here still lacked their mappings when they were last tried."""
        self._settings = settings
        self._database = Database(settings)
        self._ledger = Ledger()
        self._values = ValueWriter(settings, self._ledger)
        self._partitioner = Partitioner(settings)
        days = retention_days_of(settings)
        self._retention = retention or Retention(settings)
        self._packing = packing or Packing(settings.compact_history)
        days |= {"times": days["events"], "packed": days["values"]}
        days |= dict.fromkeys(("hours", "spans", "marks", "increases"), settings.hourly_retention_days)
        days["values"] = math.inf  # a conversion frees its pages too
        self._compactions = {name: Compaction(name, has_retention=bool(days[name])) for name in days}
        self._logged_reasons: dict[str, str] = {}
        self._copied_gaps: str | None = None

    async def keep_running(self) -> None:
        """Work until cancelled. Summaries and retention take at most a tenth of the time."""
        full_round_s = 0.0
        while True:
            await asyncio.sleep(INTERVAL_S)
            if (began_s := time.monotonic()) < full_round_s:
                await self._attempt(self._add_values)
                await self._attempt(self._follow_gaps)
                await self._attempt(partial(self._settle_doubts, only_open=True), "settle_doubts")
                await self._count(_COUNTING_S)
            elif await self.run_once(counting_s=_COUNTING_S):
                ended_s = time.monotonic()
                full_round_s = ended_s + min(max(SLOW_INTERVAL_S, 9 * (ended_s - began_s)), 3600)
                if self._partitioner.unfinished or self._packing.is_unfinished:  # a writer or the disk may wait for it
                    full_round_s = ended_s + 2 * INTERVAL_S

    async def run_once(self, *, counting_s: float = math.inf) -> bool:
        """Do all that is due. Return False if the tables can't be used yet."""
        if await self._attempt(self._add_trigger) is None:
            return False
        self._pending_after = _START
        steps = [self._restrict_functions, self._set_replica_identities, self._add_values, self._summarize]
        for step in (*steps, self._replace_views, self._settle_doubts, self._review_problems):
            await self._attempt(step)
        await self._count(counting_s)
        for name in retention_days_of(self._settings):
            await self._attempt(partial(self._partitioner.maintain, relation=name), f"partition_{name}")
        await self._retention.apply(self._attempt)
        await self._attempt(self._packing.apply, "pack")
        for name, compaction in self._compactions_now().items():
            await self._attempt(compaction.compact, f"compact_{name}")
        return True

    def _compactions_now(self) -> dict[str, Compaction]:
        """Return those of the tables that exist."""
        is_packed = self._database.schema.is_packed
        exists = {"packed": is_packed, "values": not (self._packing.is_unfinished or self._is_merging)}
        # Packing empties the table of values each hour. Only after a conversion or a backlog is that worth shrinking.
        self._compactions["values"].rest_s = _SHRINK_INTERVAL_S if is_packed and not self._packing.lacks_room else 0
        return {name: one for name, one in self._compactions.items() if exists.get(name, True)}

    async def aclose(self) -> None:
        """Release the connection."""
        await self._database.close()

    async def _attempt(self, step: Callable[[Connection], Awaitable[None]], name: str = "") -> bool | None:
        """Return whether a step succeeded, or None if it could not begin. The runner logs the reason for that."""
        name, has_begun = name or step.__name__.strip("_"), False
        try:
            async with self._database.connection() as connection:
                async with transaction(connection):
                    has_begun = await are_current(connection)
                if has_begun:
                    await step(connection)
        except TidegateError as error:
            if has_begun and self._logged_reasons.get(name) != str(error):
                self._logged_reasons[name] = str(error)
                _log.warning("sink_upkeep_failed", step=name, reason=str(error), hint=error.hint)
            return False if has_begun else None
        self._logged_reasons.pop(name, None)
        return has_begun or None

    # --- what follows an upgrade or a restore

    async def _add_trigger(self, connection: Connection) -> None:
        """The trigger reports every later row, and the scan finds every earlier one."""
        async with transaction(connection):
            await add_state(connection, is_table_new=False)
        async with turn(connection):
            if not await connection.fetch(_HAS_TRIGGER, TRIGGER_NAME):
                await connection.run(TRIGGER)
                await connection.run(RESTART_SCAN)

    async def _restrict_functions(self, connection: Connection) -> None:
        """PUBLIC may execute the functions that an earlier version has created, and those of a dump without grants."""
        async with turn(connection):
            await connection.run(RESTRICT_FUNCTIONS)
            if await connection.fetch(HAS_PUBLIC_FUNCTION):
                raise RefusedError(
                    "every role may execute the sink's functions, and only their owner can change that",
                    hint="have the owner run the SQL that `tidegate sink postgres schema --writer ROLE` prints",
                )

    async def _replace_views(self, connection: Connection) -> None:
        """An earlier view stays until the values are complete. Replacing it keeps its grants and the views on it."""
        quoted = connection.schema.quoted
        for view, (table, column) in _VIEW_SIGNS.items():
            async with turn(connection):
                is_current = await connection.fetch(_IS_VIEW_CURRENT, quoted(view), quoted(table), column)
                if not is_current and not await connection.fetch(_READ_SCAN):
                    await connection.execute(connection.schema.keeping_rights([VIEWS[view]]))
                    _log.info("sink_view_replaced", view=quoted(view))

    async def _set_replica_identities(self, connection: Connection) -> None:
        async with turn(connection):
            await connection.run(SET_REPLICA_IDENTITIES)

    async def _add_values(self, connection: Connection) -> None:
        """Add the values of the rows that were stored without them."""
        async with transaction(connection):
            if not await connection.fetch(IS_BEHIND):
                return
        logged_s = 0.0
        while reached := await self._scan_page(connection):
            if time.monotonic() - logged_s > SLOW_INTERVAL_S:
                logged_s = time.monotonic()
                _log.info("sink_adding_values", reached_event_time=reached)
        while await self._take_pending(connection):
            pass

    async def _follow_gaps(self, connection: Connection) -> None:
        """Copy the gaps if they have changed."""
        async with turn(connection):
            ((gaps,),) = await connection.fetch(DESCRIBE_GAPS)
            if gaps != self._copied_gaps:
                await copy_gaps(connection)
        self._copied_gaps = gaps

    async def _summarize(self, connection: Connection) -> None:
        self._copied_gaps = None
        await self._follow_gaps(connection)
        async for _ in close_hours(connection):
            if self._is_draining():  # the backlog comes first, and would change these hours again
                self._closing_due_s = min(self._closing_due_s, time.monotonic() + CLOSING_DELAY_S_MAX)
                if time.monotonic() < self._closing_due_s:
                    return
            await self._follow_gaps(connection)
        self._closing_due_s = math.inf

    async def _count(self, duration_s: float) -> None:
        await self._attempt(partial(count_queued, duration_s=duration_s), "count")
        await self._attempt(partial(self._merge, duration_s=duration_s), "convert")

    async def _merge(self, connection: Connection, duration_s: float) -> None:
        self._is_merging = False  # if it fails for lack of room, compaction must not wait for it
        self._is_merging = await merge_values(connection, duration_s)

    async def _refresh_mappings(self) -> None:
        """Call this outside any transaction. If the core does not answer, no event is read without its mapping."""
        if time.monotonic() >= self._mappings_due_s:
            if (mappings := await self._read_mappings()) != self._mappings:
                self._pending_after = _START
            self._mappings = mappings
            self._mappings_due_s = time.monotonic() + _MAPPINGS_AGE_S_MAX

    async def _scan_page(self, connection: Connection) -> str | None:
        await self._refresh_mappings()
        async with turn(connection):
            if not (position := await connection.fetch(_READ_SCAN)):
                return None
            rows, _ = await self._write_page(connection, _SCANNED_PAGE, *position[0])
            is_last = len(rows) < PAGE_EVENTS and sum(len(row[3]) for row in rows) < _PAGE_BYTES
            reached, last_id = (None, "") if is_last else (rows[-1][-1], rows[-1][0])
            await connection.run(_STORE_SCAN, reached, last_id)
        if is_last:
            _log.info("sink_values_added")
        return reached

    async def _take_pending(self, connection: Connection) -> bool:
        await self._refresh_mappings()
        async with turn(connection):
            if not await connection.fetch("SELECT 1 FROM {pending} LIMIT 1"):
                return False
            rows, done = await self._write_page(connection, _PENDING_PAGE, *self._pending_after)
            if rows:
                keys = [(row[-1], key) for row in rows if row[0] in done for key in (row[0], row[-2])]
                await connection.send_rows(_DEQUEUE, keys)
            elif self._pending_after == _START:
                await connection.run(_DEQUEUE_DELETED)
        if any(row[0] not in done for row in rows):
            self._pending_after = rows[-1][-1], rows[-1][0]
        return bool(rows)

    async def _write_page(
        self, connection: Connection, template: str, *position: str
    ) -> tuple[list[tuple[Any, ...]], set[str]]:
        """Return the rows of a page, and the ids of those that now have their values."""
        rows = await connection.fetch(template, PAGE_EVENTS, *position)
        await connection.execute("SET LOCAL lock_timeout = '30s'")  # a writer may hold an hour
        await self._ledger.refresh(connection)
        events = await defer(connection, list(self._readable(rows)))
        await self._values.write(connection, events, expects_duplicates=True)
        return rows, {event.id for event in events}

    def _readable(self, rows: Iterable[tuple[Any, ...]]) -> Iterator[StoredEvent]:
        """An event whose mapping this login may lack keeps the values that it has, and holds no other event up."""
        for row in rows:
            try:
                yield StoredEvent.from_row(row, self._mappings, headers_in(row[-2]))
            except RefusedError as error:
                if not self._has_left_out:
                    hint = "run `tidegate reader repair`, or give the sink the login of a reader with --all-sites"
                    _log.warning("sink_events_not_read_again", reason=str(error), hint=hint)
                self._has_left_out = True

    # --- problems

    async def _settle_doubts(self, connection: Connection, *, only_open: bool = False) -> None:
        """A mapping also settles the doubt about a topic that sends nothing."""
        async with transaction(connection):
            if not await connection.fetch(HAS_MIXES, only_open):
                return
        await self._refresh_mappings()
        async with turn(connection):
            await settle_mixes(connection, self._mappings)

    async def _review_problems(self, connection: Connection) -> None:
        async with turn(connection):
            await expire_problems(connection, self._settings)
            await connection.run(DELETE_OLD_MAPPINGS)
