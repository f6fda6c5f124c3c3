"""The SQL that reads and writes compact history. It does no I/O.

A **pack** is one row of arrays with all values of one series and hour, in the order in which they hold. The values of
an hour are either in a pack or in the table of values, never in both. Whoever changes a packed hour unpacks it first,
so nothing else has to write packs. A series with a pack has the shape of its own, which `shapes` explains.

PostgreSQL can't turn a condition on a value's time into one on its pack's hour. So each query names its period to
`values_of`, which reads only the packs of that period.

Each function takes SQL expressions, and returns a template for `Schema.statement`.
"""

import re
from typing import Final, Literal

from tidegate_sinks.postgres.tables.shapes import (
    ALL_COLUMNS,
    PUT_BACK,
    VALUE_COLUMNS,
    at_place,
    gathered,
    place_alone,
    samples_of,
    taken,
)

# An array of texts is null if all its elements would be, and `receive_times` is null if it would equal the times.
# PostgreSQL compresses a row only if it has about 2 kB, so `padding` brings an hour of 60 values up to that size.
PACKED_TABLE: Final = """
CREATE TABLE IF NOT EXISTS {packed} (
    series bigint, hour timestamptz, offsets integer[] NOT NULL, numbers double precision[] NOT NULL,
    ids bigint[] NOT NULL, receive_times timestamptz[], bad_qualities text[], texts text[],
    senders text[], sources text[], padding bytea,
    PRIMARY KEY (series, hour)
) WITH (toast_tuple_target = 1200)"""
REST_OF_HOUR: Final = "interval '59:59.999999'"
_MIDDLE_US: Final = 1_800_000_000
"""`offsets` has microseconds from the middle of the hour, which fit into an integer."""
_SPARSE_ARRAYS: Final = {"bad_quality": "bad_qualities", "text": "texts", "sent_by": "senders", "sent_as": "sources"}
_ARRAYS: Final = {"id": "ids", "value": "numbers", "receive_time": "receive_times", **_SPARSE_ARRAYS}

_BRANCHES: Final = re.compile("\x02([^\x02]*?)\x1f([^\x02]*?)\x03")


def if_packed(compact: str, plain: str = "") -> str:
    """A part of a template that depends on the layout of the tables."""
    return f"\x02{compact}\x1f{plain}\x03"


def for_layout(template: str, *, is_packed: bool) -> str:
    """Resolve each `if_packed`, the innermost first."""
    count = 1
    while count:
        template, count = _BRANCHES.subn(r"\1" if is_packed else r"\2", template)
    return template


def time_at(pack: str, offset: str) -> str:
    """The time of an element of `offsets`."""
    return f"{pack}.hour + ({offset} + {_MIDDLE_US}::float8) * interval '1 microsecond'"


def _received_at(pack: str, element: str, time: str) -> str:
    """The receive time of a value, given its element of `receive_times`."""
    return f"CASE WHEN {pack}.receive_times IS NULL THEN {time} ELSE {element} END"


def unpacked(packs: str, columns: str = VALUE_COLUMNS) -> str:
    """A query for the values of some packs. Beside `ALL_COLUMNS` it can select `hour`, and the pack's `next_time`."""
    names = columns.split(", ")
    arrays = {name: array for name, array in (_ARRAYS | {"next_time": "offsets[2:]"}).items() if name in names}
    computed = {"receive_time": _received_at("e", "receive_time", "event_time"), "next_time": time_at("e", "next_time")}
    # The inner query computes the time, because PostgreSQL would otherwise do that again for each condition on it.
    return f"""
        SELECT {", ".join(f"{computed[name]} AS {name}" if name in computed else name for name in names)} FROM (
            SELECT series, hour, receive_times, {time_at("pack", "unnest(offsets)")} AS event_time,
                {", ".join(f"unnest({array}) AS {name}" for name, array in arrays.items())}
            FROM {packs} AS pack
        ) AS e"""


def packs_of(series: str, start: str = "", end: str = "", nearest: Literal["", "ASC", "DESC"] = "") -> str:
    """A subquery for the packs of a series that may have values from `start` up to and including `end`.

    With `nearest`, it has only the first two in that order. Those have the first value inside the period.
    """
    conditions = [f"pk.series = {series}"]
    conditions += [f"pk.hour > {start} - interval '1 hour'"] if start else []
    conditions += [f"pk.hour <= {end}"] if end else []
    order = f" ORDER BY pk.hour {nearest} LIMIT 2" if nearest else ""
    return f"(SELECT * FROM {{packed}} AS pk WHERE {' AND '.join(conditions)}{order})"


def values_of(
    series: str,
    start: str = "",
    end: str = "",
    nearest: Literal["", "ASC", "DESC"] = "",
    *,
    rest: str = "",
    columns: str = VALUE_COLUMNS,
) -> str:
    """A relation that has at least the values of a series from `start` up to and including `end`. It needs an alias.

    With `nearest`, it has at least those of the first time in that order. `rest` continues the conditions on the rows
    `r`, and may end with a limit. Neither applies to packed values, so the caller repeats its conditions.
    """
    bounds = "".join(f" AND event_time {sign} {time}" for sign, time in ((">=", start), ("<=", end)) if time)
    limit = f"ORDER BY event_time {nearest} FETCH FIRST ROW WITH TIES" if nearest else "OFFSET 0"
    rows = samples_of(series, f"WHERE true{bounds} {rest} {limit}", columns)
    return if_packed(f"({rows} UNION ALL {unpacked(packs_of(series, start, end, nearest), columns)})", rows)


def values_in_hour(series: str, hour: str) -> str:
    """The end of a query for the values `v` of one series and hour, from its FROM on."""
    return f"FROM {values_of(series, hour, f'{hour} + {REST_OF_HOUR}')} AS v WHERE true"


def with_values(columns: str, packed: str = "place.shape") -> str:
    """A part of a FROM clause, with the values `v` at a `place`. Conditions on them reach the table's key.

    `packed` is the series whose packs belong to the place.
    """
    rows = f"SELECT {at_place(columns)} FROM {{values}} WHERE shape = place.shape"
    return f"LATERAL ({rows}{if_packed(f' UNION ALL {unpacked(packs_of(packed), columns)}')}) AS v"


def has_no_values(series: str) -> str:
    """Whether a series has no value."""
    in_packs = f" AND (SELECT true FROM {{packed}} WHERE series = {series} LIMIT 1) IS NULL"
    return f"(SELECT true FROM {samples_of(series, 'LIMIT 1', 'id')} AS v LIMIT 1) IS NULL{if_packed(in_packs)}"


def unpack(hours: str) -> str:
    """A statement that unpacks a query's distinct `series` and `hour`. It returns a row for each pack."""
    return f"""
    WITH packs AS (
        DELETE FROM {{packed}} WHERE ctid = ANY(ARRAY(
            SELECT found.ctid FROM ({hours}) AS wanted, LATERAL (
                SELECT ctid FROM {{packed}} WHERE (series, hour) = (wanted.series, wanted.hour) OFFSET 0
            ) AS found
        )) RETURNING *
    ), {gathered(f"({unpacked('packs', ALL_COLUMNS)}) AS v")} SELECT true FROM packs"""


def pack(hours: str, order: str) -> str:
    """A statement that packs a query's distinct `series` and `hour`. `order` sorts the values `v` of one time."""
    sparse = ", ".join(f"CASE WHEN count({name}) > 0 THEN array_agg({name} ORDER BY n) END" for name in _SPARSE_ARRAYS)
    in_hour = "event_time >= hour AND event_time < hour + interval '1 hour'"
    is_wanted = "(series, date_trunc('hour', event_time, 'UTC')) IN (SELECT series, hour FROM hours)"
    return f"""
    WITH hours AS MATERIALIZED ({hours}), {taken("TABLE hours", in_hour, is_wanted)}, {PUT_BACK},
    own AS ({place_alone("hours")})
    INSERT INTO {{packed}}
    SELECT series, hour,
        array_agg((date_part('epoch', event_time - hour) * 1e6 - {_MIDDLE_US})::integer ORDER BY n),
        array_agg(value ORDER BY n), array_agg(id ORDER BY n),
        CASE WHEN bool_or(receive_time IS DISTINCT FROM event_time) THEN array_agg(receive_time ORDER BY n) END,
        {sparse}, CASE WHEN count(*) BETWEEN 55 AND 100 THEN decode(repeat('00', 1000), 'hex') END
    FROM (
        SELECT *, {at_place("hour")}, row_number() OVER (ORDER BY series, event_time, {order}) AS n
        FROM taken AS v WHERE is_wanted
    ) AS v
    GROUP BY hour, series ORDER BY hour, series"""
