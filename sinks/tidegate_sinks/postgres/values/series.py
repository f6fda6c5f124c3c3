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

All of that is stored in the rows, and changes only under a lock on the edge. What a catalog remembers is compared with
the rows in each transaction. So a rollback, a restore or another sink can't mislead it.
"""

import re
import time
from collections import defaultdict
from collections.abc import Container, Sequence
from dataclasses import dataclass
from operator import attrgetter
from typing import Any, Final

from tidegate_sinks.postgres.database import Connection
from tidegate_sinks.postgres.rows import bigint_array, storable_text
from tidegate_sinks.postgres.settings import PostgresSettings
from tidegate_sinks.postgres.value_rows import ANY_UNIT, Known, Origin, Sent, Series, field_key, received_ms
from tidegate_sinks.postgres.values.hosts import Host, find_hosts
from tidegate_sinks.postgres.values.problems import MIXED, SHARED, Findings, quoted
from tidegate_sinks.postgres.values.series_limits import SeriesLimits
from tidegate_values.mapping_fields import Place
from tidegate_values.mappings import NO_PLACE
from tidegate_values.quality import Past
from tidegate_values.sensors import Doubt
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
_CHECKSUM: Final = """hashtextextended(
    coalesce(source_id, ''),
    hashtextextended(
        source,
        hashtextextended(coalesce(unit, ''), hashtextextended(field, id))
        # (is_shared::int + 2 * is_unit_open::int + 4 * may_be_mixed::int)
    ) # (is_declared::int + 2 * is_named::int + 4 * (source_id IS NULL)::int)
)"""
"""It covers all of `_COLUMNS`. Each transaction checks it, because reading the columns would take far longer."""
_FIND_STALE: Final = f"""
    SELECT unnest($2::bigint[]) EXCEPT SELECT {_CHECKSUM} FROM {{series}} WHERE id = ANY($1::bigint[])
"""
_READ_TAKEN: Final = "SELECT id FROM {series} WHERE id = ANY($1::bigint[])"
_BY_NAME: Final = f"""
    SELECT number, found.* FROM unnest($1::text[], $2::text[], $3::text[], $4::text[], $5::text[], $6::integer[])
        AS given (e, s, d, t, f, number),
    LATERAL (
        SELECT {_COLUMNS}, {_CHECKSUM} FROM {{series}}
        WHERE (edge, device, field, stream, topic) = (e, d, f, s, t) OFFSET 0
    ) AS found
"""
_READ_SOURCES: Final = """
    SELECT edge, stream, device, topic, max(source), bool_or(is_shared), bool_or(may_be_mixed) FROM {series}
    WHERE (edge, stream, device, topic) IN (SELECT * FROM unnest($1::text[], $2::text[], $3::text[], $4::text[]))
    GROUP BY 1, 2, 3, 4
"""
_READ_UNITS: Final = """
    SELECT DISTINCT unit FROM {series}
    WHERE (edge, stream, device, topic) = ($1::text, $2::text, $3::text, $4::text) AND unit <> ''
"""
_READ_LISTS: Final = r"""
    SELECT DISTINCT edge, stream, device, topic, (regexp_match(field, '^(|.*?\.)0\.'))[1] FROM {series}
    WHERE (edge, stream, device, topic) IN (SELECT * FROM unnest($1::text[], $2::text[], $3::text[], $4::text[]))
    AND may_be_mixed AND field ~ '(^|\.)0\.'
"""
"""The start of each name under which tables 2 stored the first object of a list."""
_POSITION: Final = re.compile(r"[0-9]+\.")
_SHARE: Final = """
    UPDATE {series} SET is_shared = true, source = CASE WHEN may_be_mixed THEN '' ELSE source END
    WHERE (edge, stream, device, topic) = ($1::text, $2::text, $3::text, $4::text) AND NOT is_shared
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
    ) AS given (edge, stream, device, topic, id) ORDER BY id
    ON CONFLICT (id) DO UPDATE SET unit = excluded.unit, source = excluded.source, is_unit_open = excluded.is_unit_open,
        source_id = excluded.source_id, is_declared = excluded.is_declared, is_named = excluded.is_named
    RETURNING {_COLUMNS}, {_CHECKSUM}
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
        return self.field.removeprefix(_prefix(self.source)) if self.is_shared else self.field

    def columns(self) -> tuple[Any, ...]:
        first = self.id, self.field, self.unit, self.source, self.is_shared, self.is_unit_open
        return *first, self.source_id, self.is_declared, self.is_named, self.may_be_mixed


class _Wanted:
    """A series of the encoder, with its names as the table holds them, and the rows that have its name."""

    def __init__(self, series: Series) -> None:
        self.series = series
        edge, stream, device, topic, self.source, self.name = map(
            storable_text, (*series.origin, series.source, series.name)
        )
        self.origin: Origin = edge, stream, device, topic
        self.takes_any_unit = series.unit == ANY_UNIT
        self.unit = None if self.takes_any_unit else series.unit and storable_text(series.unit)
        self.source_id, self.is_named = storable_text(series.sent.sender.source_id), series.sent.sender.is_named
        self.is_declared = series.sent.is_declared
        self.rows: list[_Row] = []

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
        return _prefix(self.source) + self.name if is_shared and (self.source or is_taken) else self.name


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
        """Add the series to `found` that were not remembered. Only a change needs the lock, and is then made anew."""
        if len(self.known) > _REMEMBERED_MAX:
            self.known.clear()
        hosts = {
            one.sent: Host(known.device, known.source, known.doubts)
            for one in all_series
            if (known := found.get(one.key))
        }
        wanted, doubts = await self._wanted(connection, [one for one in all_series if one.key not in found], hosts)
        await self._load_rows(connection, wanted)
        rows = {one: row for one in wanted if (row := one.best_row()) and not one.changes(row)}
        if topics := {_topic_of(one.series) for one in wanted if one not in rows and not one.series.is_question}:
            await connection.run(_LOCK_EDGES, [storable_text(one[0]) for one in topics])
            # A second source also affects the series that were found.
            affected = [one for one in all_series if _topic_of(one) in topics]
            again, more = await self._wanted(connection, affected, hosts)
            rows = {one: row for one, row in rows.items() if _topic_of(one.series) not in topics}
            rows |= await self._change(connection, again, findings)
            wanted, doubts = wanted + again, doubts | more
        for one in wanted:
            found.pop(one.series.key, None)
            self.known.pop(one.series.key, None)
            self.without_numbers.pop(field_key(one.series.sent, one.series.name), None)
        for one, row in rows.items():
            series = one.series
            advice = doubts.get(series.sent, ())
            if row.source and not (one.source or series.sent.declared_source):
                advice = (*advice, about_joined_to_id(series.sent.sender, row.source))
            host = series.origin[2], series.source, advice
            known = Known(row.id, row.checksum, *host, is_declared=row.is_declared)
            found[series.key] = self.known[series.key] = known

    async def _wanted(
        self, connection: Connection, some: Sequence[Series], hosts: dict[Sent, Host]
    ) -> tuple[list[_Wanted], dict[Sent, tuple[Doubt, ...]]]:
        """Give the series the names of their sensors. Also return the advice on each sender that 0.5.0 has joined."""
        new = [one for one in some if one.sent not in hosts]
        hosts = hosts | await find_hosts(connection, new, self._advisor)
        for one in some:
            if host := hosts.get(one.sent):
                one.rename(host.device, host.source)
        return list(map(_Wanted, some)), {sent: host.doubts for sent, host in hosts.items()}

    def forget(self, ids: Container[int]) -> None:
        """Stop remembering these series, because some of their keys now lead to others."""
        self.known = {key: known for key, known in self.known.items() if known.id not in ids}

    async def _load_rows(self, connection: Connection, wanted: Sequence[_Wanted]) -> None:
        """Give all that have the same origin and name the same list of rows."""
        lists: defaultdict[tuple[Origin, str], list[_Row]] = defaultdict(list)
        asked: dict[tuple[Origin, str, str], _Wanted] = {}
        for one in wanted:
            one.rows = lists[one.origin, one.name]
            asked[one.origin, one.name, one.name] = one
            if one.source:
                asked[one.origin, one.name, _prefix(one.source) + one.name] = one
        await self._ask(connection, asked)
        displaced = [one for one in wanted if not one.source and any(row.is_shared for row in one.rows)]
        await self._ask(connection, {(one.origin, one.name, _prefix("") + one.name): one for one in displaced})

    async def _ask(self, connection: Connection, asked: dict[tuple[Origin, str, str], _Wanted]) -> None:
        askers = list(asked.values())
        names = [(*origin, field, number) for number, (origin, _, field) in enumerate(asked)]
        for number, *columns in await connection.send_rows(_BY_NAME, names):
            if (row := _Row(*columns)).name == askers[number].name:
                askers[number].rows.append(row)

    async def _change(self, connection: Connection, wanted: list[_Wanted], findings: Findings) -> dict[_Wanted, _Row]:
        wanted = [one for one in wanted if self._limits.allows_names(one.series, findings)]
        if not wanted:
            return {}
        await self._load_rows(connection, wanted)
        shared = await self._share(connection, wanted, findings)
        await self._load_rows(connection, [one for one in wanted if one.origin in shared])
        # An earlier value may close the unit of a row that a later one counted on, so any of them may need a new row.
        unsettled = [one.series for one in wanted if (row := one.best_row()) is None or one.changes(row)]
        taken = {row[0] for row in await connection.fetch(_READ_TAKEN, [one.plain_id for one in unsettled])}
        room = await self._limits.room(connection, unsettled)
        await self._report_positions(connection, wanted, findings)
        found, changed = {}, {}
        for one in sorted(wanted, key=lambda one: one.takes_any_unit):
            if (row := one.best_row() or await self._reopened_row(connection, one)) is None:
                if not room.take(one.series, findings):
                    continue
                plain_id, is_shared = one.series.plain_id, one.origin in shared
                field = one.field(is_shared=is_shared)
                series_id = one.series.own_id if one.source or plain_id in taken else plain_id
                taken.add(series_id)
                row = _Row(series_id, field, None, one.source, is_shared, is_unit_open=True, source_id=one.source_id)
                one.rows.append(row)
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
        rows = [(*origin, *row.columns()[:-1]) for origin, row in changed.values()]
        checksums = {one[:-1]: one[-1] for one in await connection.send_rows(_STORE, rows)}
        for _, row in changed.values():  # one that the table holds differently is read again next time
            row.checksum = checksums.get(row.columns(), 0)
        return found

    async def _reopened_row(self, connection: Connection, one: _Wanted) -> _Row | None:
        """Return the row whose numbers were in the wanted unit all along, although it was stored without one."""
        row = next((row for row in one.rows if row.unit is None and one.fits(row)), None)
        if not (row and one.unit and (event := one.series.event) and (mapping := event.mapping)):
            return None
        meaning = mapping.meanings.find(one.name, Place((one.source,), event.edge, None, event.event_time_ms))
        if meaning and meaning.unit_like and not meaning.unit:
            stored = await connection.fetch(_READ_UNITS, *one.origin)
            if {conversion(unit, one.unit) for (unit,) in stored} - {None} == {UNCHANGED}:
                row.is_unit_open = True
                return row
        return None

    async def _report_positions(self, connection: Connection, wanted: Sequence[_Wanted], findings: Findings) -> None:
        """Report each topic whose lists tables 2 named by position, when their records first get names of their own."""
        new = [one for one in wanted if not one.rows]
        lists = defaultdict(list)
        for *origin, start in await connection.send_rows(_READ_LISTS, {one.origin for one in new}):
            lists[tuple(origin)].append(start)
        for one in new:
            rests = (one.name[len(start) :] for start in lists.get(one.origin, ()) if one.name.startswith(start))
            if not all(map(_POSITION.match, rests)) and (event := one.series.event) is not None:
                del lists[one.origin]
                detail = f"Before the upgrade, records such as {quoted(one.name)} were stored by their position."
                findings.add(event, MIXED, detail, [received_ms(event)], needs_attention=True)

    async def _share(self, connection: Connection, wanted: Sequence[_Wanted], findings: Findings) -> set[Origin]:
        """Mark the series of each origin that shows its second source now. Return all that are shared."""
        sources: defaultdict[Origin, dict[str, Series]] = defaultdict(dict)
        of_fields: defaultdict[tuple[Origin, str], set[str]] = defaultdict(set)
        for one in wanted:
            sources[one.origin].setdefault(one.source, one.series)
            if not any(map(one.fits, one.rows)) and NO_PLACE not in one.series.sent.declared_source:
                of_fields[one.origin, one.name] |= {one.source, *(row.source for row in one.rows)}
        contested = {origin for (origin, _), some in of_fields.items() if len(some) > 1}
        rows = await connection.send_rows(_READ_SOURCES, sources)
        stored, shared = {row[:4]: row[4:] for row in rows}, set()
        for origin, by_source in sources.items():
            first, is_shared, may_be_mixed = stored.get(origin, ("", False, False))
            names = [name for name in dict.fromkeys([first, *by_source]) if name]
            # A declared source does not continue a series without one, which is likely to mix several.
            is_declared = any(source and one.sent.declared_source for source, one in by_source.items())
            if not (is_shared or len(names) > 1 or is_declared or origin in contested):
                continue
            shared.add(origin)
            if not is_shared:
                await connection.run(_SHARE, *origin)
            if not is_shared and len(names) > 1:
                _report_shared(by_source[names[1]], names, findings, may_be_mixed=may_be_mixed)
        return shared


def _topic_of(series: Series) -> tuple[str, str]:
    return series.origin[0], series.origin[3]


def _prefix(source: str) -> str:
    return f"{source or WITHOUT_SOURCE}/"


def _report_shared(series: Series, sources: Sequence[str], findings: Findings, *, may_be_mixed: bool) -> None:
    assert series.event is not None
    start = f"The topic carries several sensors, such as {quoted(sources[0])} and {quoted(sources[1])}."
    details = {SHARED: f"{start} The column source tells them apart."}
    if may_be_mixed:
        details[MIXED] = f"{start} Its series from before the upgrade may mix them, until they are remapped."
    for kind, detail in details.items():
        findings.add(series.event, kind, detail, [received_ms(series.event)], needs_attention=kind == MIXED)
