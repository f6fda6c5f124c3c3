"""Decides which row of the table of series holds which values, inside the caller's transaction.

A series is one field of one source in one unit. Without a source, it has the id that tables 2 gave the field.

- A series is never renamed. A topic of a device is shared once it has shown two sources, or a field with and without
  one, or a mapping declares them. Its later series are named `SOURCE/FIELD`.
- Several client ids, or several spellings of an address, may be one sensor. The module `hosts` finds its names.
- Earlier sinks gave the values without a source to the topic's only source. Their series continue that way.
  Such a series has a source and the id of tables 2, which no later one has.
- A series that tables 2 filled may mix the sources, so it belongs to none once its topic is shared.
- A unit never changes. But a series without one takes the unit of its first number, if it has held no number yet, or
  only numbers from tables 2, whose sink read fewer spellings of units. It also takes a unit that `unit_like` finds,
  if the topic has never stated that quantity in another unit.

All of that is stored in the rows, which are looked up and changed under a lock on the edge. What a catalog remembers
is compared with the rows in each transaction. So a rollback, a restore or another sink can't mislead it.
"""

import re
import time
from collections import defaultdict
from collections.abc import Mapping, Sequence
from dataclasses import dataclass
from operator import attrgetter
from typing import Any, Final

from tidegate_sinks.postgres.database import Connection, by_index
from tidegate_sinks.postgres.rows import bigint_array, storable_text
from tidegate_sinks.postgres.senders import ANY_UNIT, Known, Origin, Series, field_key, received_ms
from tidegate_sinks.postgres.settings import PostgresSettings
from tidegate_sinks.postgres.tables.series_indexes import HAS_ORIGIN
from tidegate_sinks.postgres.values.hosts import Host, find_hosts
from tidegate_sinks.postgres.values.problems import MIXED, SHARED, Findings, quoted
from tidegate_sinks.postgres.values.series_limits import SeriesLimits
from tidegate_values.mapping_fields import Place
from tidegate_values.mappings import NO_PLACE
from tidegate_values.quality import Past
from tidegate_values.sensors.advisor import Advisor
from tidegate_values.sensors.doubts import about_joined_to_id
from tidegate_values.sensors.sender import WITHOUT_SOURCE
from tidegate_values.units import UNCHANGED, conversion

_REMEMBERED_MAX: Final = 500_000
_WITHOUT_NUMBERS_S: Final = 300.0
"""For this long, a field without numbers is taken to have none. Only another sink or a remap can add one unseen."""

_COLUMNS: Final = (
    "id, field, nullif(unit, ''), source, is_shared, is_unit_open, source_id, is_declared, is_named, may_be_mixed"
)
"""What a statement selects for a `_Row`."""
_CHECKSUM: Final = f"hashtextextended(({_COLUMNS})::text, 0)"
"""Checking it takes far less time than reading the columns."""
_FIND_STALE: Final = f"""
    SELECT unnest($2::bigint[]) EXCEPT SELECT {_CHECKSUM} FROM {{series}} WHERE id = ANY($1::bigint[])
"""
_READ_TAKEN: Final = "SELECT id FROM {series} WHERE id = ANY($1::bigint[])"
_ORIGINS: Final = "unnest($1::text[], $2::text[], $3::text[], $4::text[], $5::text[]) AS given (e, s, d, t, name)"
"""Each row has an origin, and a name whose meaning depends on the statement."""
_OF_ORIGIN: Final = f"FROM {{series}} WHERE {HAS_ORIGIN}"
_BY_NAME: Final = f"""
    SELECT e, s, d, t, found.* FROM {_ORIGINS}, LATERAL (
        SELECT {_COLUMNS}, {_CHECKSUM} {_OF_ORIGIN}
        AND hashtext(field) = hashtext(name) AND ARRAY[field] = ARRAY[name] OFFSET 0
    ) AS found
"""
# Either all series of an origin are shared or none is, and then they have at most one source. So one row tells each.
_READ_SOURCES: Final = f"""
    SELECT e, s, d, t, is_shared, CASE WHEN name <> '' AND NOT is_shared
        THEN (SELECT source {_OF_ORIGIN} AND source <> '' LIMIT 1) END
    FROM {_ORIGINS}, LATERAL (SELECT is_shared {_OF_ORIGIN} LIMIT 1) AS first
"""
_READ_UNITS: Final = f"SELECT unit FROM {_ORIGINS}, LATERAL (SELECT DISTINCT unit {_OF_ORIGIN} AND unit <> '') AS found"
_READ_LISTS: Final = rf"""
    SELECT e, s, d, t, start FROM {_ORIGINS}, LATERAL (
        SELECT DISTINCT (regexp_match(field, '^(|.*?\.)0\.'))[1] AS start {_OF_ORIGIN} AND may_be_mixed
    ) AS found WHERE start IS NOT NULL
"""
"""The start of each name under which tables 2 stored the first object of a list."""
_POSITION: Final = re.compile(r"[0-9]+\.")
_SHARE: Final = f"""
    UPDATE {{series}} SET is_shared = true, source = CASE WHEN may_be_mixed THEN '' ELSE source END
    WHERE id = ANY(ARRAY(SELECT id FROM {_ORIGINS}, LATERAL (SELECT id {_OF_ORIGIN} OFFSET 0) AS found))
    RETURNING edge, stream, device, topic, may_be_mixed
"""
# All edges share 32 locks, because PostgreSQL has room for only a few thousand.
_LOCK_EDGES: Final = """
    SELECT pg_advisory_xact_lock(hashtext('tidegate sink: new series of ' || {events_name}), number)
    FROM (SELECT DISTINCT hashtext(edge) & 31 AS number FROM unnest($1::text[]) AS edge ORDER BY 1) AS locks
"""
_STORE: Final = f"""
    INSERT INTO {{series}} (
        edge, stream, device, topic, id, field, unit, source, is_shared, is_unit_open, source_id, is_declared, is_named,
        may_be_mixed
    )
    SELECT *, false FROM unnest(
        $1::text[], $2::text[], $3::text[], $4::text[], $5::bigint[], $6::text[], $7::text[], $8::text[],
        $9::boolean[], $10::boolean[], $11::text[], $12::boolean[], $13::boolean[]
    ) AS given
    ON CONFLICT (id) DO UPDATE SET unit = excluded.unit, source = excluded.source, is_unit_open = excluded.is_unit_open,
        source_id = excluded.source_id, is_declared = excluded.is_declared, is_named = excluded.is_named
    RETURNING id, {_CHECKSUM}
"""


@dataclass(slots=True)
class _Row:
    id: int
    field: str
    unit: str | None
    source: str
    is_shared: bool
    is_unit_open: bool
    source_id: str | None
    is_declared: bool = False
    """Whether the device is more than a client id, so that no other client id continues the series."""
    is_named: bool = False
    may_be_mixed: bool = False
    checksum: int = 0

    @property
    def name(self) -> str:
        """The field's name in the payload."""
        return self.field.removeprefix(f"{self.source or WITHOUT_SOURCE}/") if self.is_shared else self.field

    def columns(self) -> tuple[Any, ...]:
        first = self.id, self.field, self.unit, self.source, self.is_shared, self.is_unit_open
        return *first, self.source_id, self.is_declared, self.is_named


class _Wanted:
    """A series of the encoder, with its names as the table holds them, and the rows that have its name."""

    def __init__(self, series: Series, rows: Mapping[tuple[Origin, str], list[_Row]]) -> None:
        self.series = series
        edge, stream, device, topic, self.source, self.name = map(
            storable_text, (*series.origin, series.source, series.name)
        )
        self.origin: Origin = edge, stream, device, topic
        self.takes_any_unit = series.unit == ANY_UNIT
        self.unit = None if self.takes_any_unit else series.unit and storable_text(series.unit)
        self.source_id, self.is_named = storable_text(series.sent.sender.source_id), series.sent.sender.is_named
        self.is_declared = series.sent.is_declared
        self.prefixed = f"{self.source or WITHOUT_SOURCE}/{self.name}"
        self._lists = rows[self.origin, self.name], rows[self.origin, self.prefixed]

    @property
    def rows(self) -> list[_Row]:
        """Those that have its name, with or without its source before it."""
        return [row for rows in self._lists for row in rows if row.name == self.name]

    def fits(self, row: _Row) -> bool:
        """Whether a row's source allows it to hold the values. Tables 2 stored none, so their series take the first."""
        if row.source == self.source or row.is_shared:
            return row.source == self.source
        if self.source:
            return row.may_be_mixed
        return row.id == self.series.plain_id and not self.series.sent.declared_source

    def best_row(self) -> _Row | None:
        """The row that may hold the values."""
        rows = [row for row in self.rows if self.fits(row)]
        if not rows and NO_PLACE in self.series.sent.declared_source:  # all sources are one sensor
            rows = [row for row in self.rows if row.field == self.name]
        if not self.takes_any_unit:
            rows = [row for row in rows if row.unit == self.unit or (row.unit is None and row.is_unit_open)]
        return min(rows, key=lambda row: (row.unit != self.unit, row.id), default=None)

    def changes(self, row: _Row) -> bool:
        """Whether the values tell the row its source, its unit, or that its device is declared."""
        is_unit_new = row.is_unit_open and row.unit is None and not self.takes_any_unit
        is_id_new = bool(self.source) and row.source_id is None
        is_role_new = self.is_declared > row.is_declared or self.is_named > row.is_named
        return is_unit_new or is_id_new or is_role_new or self.source not in {"", row.source}

    def field(self, *, is_shared: bool) -> str:
        """The name for a new row. It is that of the same field in another unit, and of no other source."""
        if same := [row for row in self.rows if row.source == self.source]:
            return same[0].field
        is_taken = any(row.field == self.name for row in self.rows)
        return self.prefixed if is_shared and (self.source or is_taken) else self.name


class _Stored:
    """What the table has for the series of one statement."""

    def __init__(self, connection: Connection) -> None:
        self._connection = connection
        self.rows: defaultdict[tuple[Origin, str], list[_Row]] = defaultdict(list)
        """By origin and field."""
        self.shared: set[Origin] = set()
        self._sources: dict[Origin, str | None] = {}
        """Each origin that has series, with their only source. That is read only if a value has a source too."""

    async def read_sources(self, wanted: Sequence[_Wanted]) -> None:
        origins = {one.origin: "" for one in wanted} | {one.origin: one.source for one in wanted if one.source}
        rows = await self._connection.send_rows(_READ_SOURCES, [(*one, source) for one, source in origins.items()])
        self.shared = {row[:4] for row in rows if row[4]}
        self._sources = {row[:4]: row[5] for row in rows}

    async def read_rows(self, wanted: Sequence[_Wanted]) -> None:
        """Read the rows that may hold the values, in place of those that were read before."""
        wanted = [one for one in wanted if one.origin in self._sources]
        asked = {(one.origin, one.name) for one in wanted}
        asked |= {(one.origin, one.prefixed) for one in wanted if one.origin in self.shared}
        for key in asked:
            self.rows[key].clear()
        for row in await self._connection.send_rows(_BY_NAME, [(*origin, field) for origin, field in asked]):
            self.rows[row[:4], row[5]].append(_Row(*row[4:]))

    async def share(self, wanted: Sequence[_Wanted], findings: Findings) -> None:
        """Mark the series of each origin that shows its second source now."""
        sources: defaultdict[Origin, dict[str, Series]] = defaultdict(dict)
        of_fields: defaultdict[tuple[Origin, str], set[str]] = defaultdict(set)
        for one in wanted:
            sources[one.origin].setdefault(one.source, one.series)
            if not any(map(one.fits, rows := one.rows)) and NO_PLACE not in one.series.sent.declared_source:
                of_fields[one.origin, one.name].update([one.source, *(row.source for row in rows)])
        contested = {origin for (origin, _), some in of_fields.items() if len(some) > 1}
        new = {}
        for origin, by_source in sources.items():
            names = [name for name in dict.fromkeys([self._sources.get(origin), *by_source]) if name]
            # A declared source does not continue a series without one, which is likely to mix several.
            is_declared = any(source and one.sent.declared_source for source, one in by_source.items())
            if origin not in self.shared and (len(names) > 1 or is_declared or origin in contested):
                new[origin] = names
        self.shared.update(new)
        mixed = {row[:4] for row in await self._connection.send_rows(_SHARE, [(*one, "") for one in new]) if row[4]}
        await self.read_rows([one for one in wanted if one.origin in new])
        for origin, names in new.items():
            if len(names) > 1:
                _report_shared(sources[origin][names[1]], names, findings, may_be_mixed=origin in mixed)

    async def report_positions(self, wanted: Sequence[_Wanted], findings: Findings) -> None:
        """Report each topic whose lists tables 2 named by position, when their records first get names of their own."""
        new = [one for one in wanted if one.origin in self._sources and not one.rows]
        lists = defaultdict(list)
        for row in await self._connection.send_rows(_READ_LISTS, {(*one.origin, "") for one in new}):
            lists[row[:4]].append(row[4])
        for one in new:
            rests = (one.name[len(start) :] for start in lists.get(one.origin, ()) if one.name.startswith(start))
            if not all(map(_POSITION.match, rests)) and (event := one.series.event) is not None:
                del lists[one.origin]
                detail = f"Before the upgrade, records such as {quoted(one.name)} were stored by their position."
                findings.add(event, MIXED, detail, [received_ms(event)], needs_attention=True)


class SeriesCatalog:
    """Finds and adds the series for one connection."""

    def __init__(self, settings: PostgresSettings, advisor: Advisor) -> None:
        self.known: dict[int, Known] = {}
        """By the key of a series."""
        self.without_numbers: dict[int, Past] = {}
        """The pasts of the fields that have sent no number, by their `field_key`."""
        self._cleared_s = time.monotonic()
        self._limits = SeriesLimits(settings)
        self._advisor = advisor

    async def admit(self, connection: Connection, all_series: Sequence[Series], findings: Findings) -> None:
        """Add the series that the table lacks, within the limits. Then `known` is set in each series that it has."""
        remembered = [one.known for one in all_series if one.known]
        stale = await self._stale_checksums(connection, remembered) if remembered else set()
        if stale or len(remembered) < len(all_series):
            found = {one.key: one.known for one in all_series if one.known and one.known.checksum not in stale}
            async with by_index(connection):
                await self._look_up(connection, all_series, found, findings)
            for one in all_series:
                one.known = found.get(one.key)
        for one in all_series:
            if known := one.known:
                if known.device != one.origin[2] or known.source != one.source:
                    one.rename(known.device, known.source)
                if known.is_declared and one.sent.is_stored and not one.sent.is_declared:
                    one.sent.declare()
        if time.monotonic() - self._cleared_s > _WITHOUT_NUMBERS_S or len(self.without_numbers) > _REMEMBERED_MAX:
            self.without_numbers, self._cleared_s = {}, time.monotonic()

    async def _stale_checksums(self, connection: Connection, remembered: Sequence[Known]) -> set[int]:
        arrays = (bigint_array(map(attrgetter(name), remembered)) for name in ("id", "checksum"))
        return {row[0] for row in await connection.fetch(_FIND_STALE, *arrays)}

    async def _look_up(
        self, connection: Connection, all_series: Sequence[Series], found: dict[int, Known], findings: Findings
    ) -> None:
        """Add the series to `found` that were not remembered. A second source also affects the others of a topic."""
        if len(self.known) > _REMEMBERED_MAX:
            self.known.clear()
        topics = {_topic_of(one) for one in all_series if one.key not in found}
        affected = [one for one in all_series if _topic_of(one) in topics]
        may_change = not all(one.is_question for one in affected)
        if may_change:
            await connection.run(_LOCK_EDGES, list({storable_text(edge) for edge, _ in topics}))
        hosts = {
            one.sent: Host(known.device, known.source, known.doubts)
            for one in affected
            if (known := found.get(one.key))
        }
        hosts |= await find_hosts(connection, [one for one in affected if one.sent not in hosts], self._advisor)
        for one in affected:
            if host := hosts.get(one.sent):
                one.rename(host.device, host.source)
            found.pop(one.key, None)
            self.known.pop(one.key, None)
            self.without_numbers.pop(field_key(one.sent, one.name), None)
        for wanted, row in (await self._rows_of(connection, affected, findings, may_change=may_change)).items():
            series = wanted.series
            advice = hosts[series.sent].doubts if series.sent in hosts else ()
            if row.source and not (wanted.source or series.sent.declared_source):
                advice = (*advice, about_joined_to_id(series.sent.sender, row.source))
            known = Known(row.id, row.checksum, series.origin[2], series.source, advice, is_declared=row.is_declared)
            found[series.key] = self.known[series.key] = known

    async def _rows_of(
        self, connection: Connection, some: Sequence[Series], findings: Findings, *, may_change: bool
    ) -> dict[_Wanted, _Row]:
        """Find the rows of series that have their sensors' names. A topic with a missing one is settled as a whole."""
        stored = _Stored(connection)
        wanted = [_Wanted(one, stored.rows) for one in some]
        await stored.read_sources(wanted)
        await stored.read_rows(wanted)
        rows = {one: row for one in wanted if (row := one.best_row()) and not one.changes(row)}
        if may_change and (topics := {_topic_of(one.series) for one in wanted if one not in rows}):
            rows = {one: row for one, row in rows.items() if _topic_of(one.series) not in topics}
            unsettled = [one for one in wanted if one not in rows and self._limits.allows_names(one.series, findings)]
            await stored.share(unsettled, findings)
            await stored.report_positions(unsettled, findings)
            rows |= await self._change(connection, unsettled, stored, findings)
        return rows

    async def _change(
        self, connection: Connection, wanted: list[_Wanted], stored: _Stored, findings: Findings
    ) -> dict[_Wanted, _Row]:
        # An earlier value may close the unit of a row that a later one counted on, so any of them may need a new row.
        plain_ids = {one: one.series.plain_id for one in wanted if (row := one.best_row()) is None or one.changes(row)}
        taken = {row[0] for row in await connection.fetch(_READ_TAKEN, bigint_array(plain_ids.values()))}
        await self._limits.count(connection, (one.origin for one in plain_ids))
        found, changed = {}, {}
        for one in sorted(wanted, key=lambda one: one.takes_any_unit):
            if (row := one.best_row() or await self._reopened_row(connection, one)) is None:
                if not self._limits.take(one.origin, one.series, findings):
                    continue
                plain_id, is_shared = plain_ids[one], one.origin in stored.shared
                field = one.field(is_shared=is_shared)
                series_id = one.series.own_id if one.source or plain_id in taken else plain_id
                taken.add(series_id)
                row = _Row(series_id, field, None, one.source, is_shared, is_unit_open=True, source_id=one.source_id)
                stored.rows[one.origin, field].append(row)
                changed[row.id] = one.origin, row
            if one.changes(row):
                row.is_declared |= one.is_declared
                row.is_named |= one.is_named
                if one.source:
                    row.source, row.source_id = one.source, one.source_id
                if not one.takes_any_unit:
                    row.unit, row.is_unit_open = one.unit, False
                changed[row.id] = one.origin, row
            found[one] = row
        rows = [(*origin, *row.columns()) for origin, row in changed.values()]
        for series_id, checksum in await connection.send_rows(_STORE, rows):
            changed[series_id][1].checksum = checksum
        return found

    async def _reopened_row(self, connection: Connection, one: _Wanted) -> _Row | None:
        """Return the row whose numbers were in the wanted unit all along, although it was stored without one."""
        row = next((row for row in one.rows if row.unit is None and one.fits(row)), None)
        if not (row and one.unit and (event := one.series.event) and (mapping := event.mapping)):
            return None
        meaning = mapping.meanings.find(one.name, Place((one.source,), event.edge, None, event.event_time_ms))
        if meaning and meaning.unit_like and not meaning.unit:
            stored = await connection.send_rows(_READ_UNITS, [(*one.origin, "")])
            if {conversion(unit, one.unit) for (unit,) in stored} - {None} == {UNCHANGED}:
                row.is_unit_open = True
                return row
        return None


def _topic_of(series: Series) -> tuple[str, str]:
    return series.origin[0], series.origin[3]


def _report_shared(series: Series, sources: Sequence[str], findings: Findings, *, may_be_mixed: bool) -> None:
    assert series.event is not None
    start = f"The topic carries several sensors, such as {quoted(sources[0])} and {quoted(sources[1])}."
    details = {SHARED: f"{start} The column source tells them apart."}
    if may_be_mixed:
        details[MIXED] = f"{start} Its series from before the upgrade may mix them, until they are remapped."
    for kind, detail in details.items():
        findings.add(series.event, kind, detail, [received_ms(series.event)], needs_attention=kind == MIXED)
