"""The SQL that reads and writes the rows of values. It does no I/O.

A row has the values that one sender has sent in one message, for one time. Its **shape** stands for the list of their
series, in the order of the ids. The table of **places** has the position of each series in each of its shapes. A row
has no gaps: a message that lacks a field has another shape. So every row that a lookup reads has the wanted value,
however rarely its field is sent.

The shape of one series alone has the id of that series, and its row uses only the columns that tables 7 had. So those
tables' rows are valid as they are, and `values/merging.py` only saves space. A series can be in `SHAPES_MAX` other
shapes. A message that would need one more gets a row for each value.

A row is never updated. Whoever changes one of its values takes the row out, and puts the other values back.

Each function takes SQL expressions, and returns a template for `Schema.statement`.
"""

from typing import Final

SHAPES_MAX: Final = 16
"""Reading a series takes one lookup for each of its shapes."""
ROW_VALUES_MAX: Final = 100
"""PostgreSQL would compress a longer row, and expand all of it to read one value."""
NUMBER_COLUMNS: Final = 4
"""So many numbers have a column of their own, because an array's header is as long as three of them."""

VALUE_COLUMNS: Final = "series, event_time, id, receive_time, value, bad_quality, text"
ALL_COLUMNS: Final = f"{VALUE_COLUMNS}, sent_by, sent_as"
"""The columns of one value."""
ROW_COLUMNS: Final = (
    "shape, event_time, id, receive_time, value, value2, value3, value4, more_values, "
    "bad_quality, more_qualities, text, more_texts, sent_by, sent_as"
)

SHAPE_TABLES: Final = {
    # The id stands for the event, so that a value is stored once, whatever has become of the event's row.
    "values": """
CREATE TABLE IF NOT EXISTS {values} (
    shape bigint, event_time timestamptz, id bigint, receive_time timestamptz,
    value double precision, bad_quality text, text text,
    PRIMARY KEY (shape, event_time, id)
)""",
    # By default, a few rows are never analysed. The planner would assume ten pages, and then compile small queries.
    "places": """
CREATE TABLE IF NOT EXISTS {places} (
    series bigint, shape bigint, position integer NOT NULL, PRIMARY KEY (series, shape), UNIQUE (shape, position)
) WITH (autovacuum_analyze_threshold = 0)""",
}
ADD_ROW_COLUMNS: Final = """
ALTER TABLE {values} ADD IF NOT EXISTS sent_by text, ADD IF NOT EXISTS sent_as text,
    ADD IF NOT EXISTS value2 float8, ADD IF NOT EXISTS value3 float8, ADD IF NOT EXISTS value4 float8,
    ADD IF NOT EXISTS more_values float8[], ADD IF NOT EXISTS more_qualities text[],
    ADD IF NOT EXISTS more_texts text[]"""

BY_KEY: Final = "SET LOCAL enable_seqscan = off; SET LOCAL enable_hashjoin = off; SET LOCAL enable_mergejoin = off"
"""Comes before a statement with `taken`. The planner can't estimate its join, and might read the whole table."""

_AT_PLACE: Final = {
    "series": "place.series",
    "value": f"""CASE position WHEN 1 THEN value WHEN 2 THEN value2 WHEN 3 THEN value3 WHEN 4 THEN value4
            ELSE more_values[position - {NUMBER_COLUMNS}] END""",
    "bad_quality": "CASE position WHEN 1 THEN bad_quality ELSE more_qualities[position - 1] END",
    "text": "CASE position WHEN 1 THEN text ELSE more_texts[position - 1] END",
    "hour": "date_trunc('hour', event_time, 'UTC')",
    "next_time": "NULL::timestamptz",
}


def at_place(columns: str) -> str:
    """A list of columns for the value that a row has at a `place`. It can have those of `packs.unpacked`."""
    return ", ".join(f"{_AT_PLACE[name]} AS {name}" if name in _AT_PLACE else name for name in columns.split(", "))


def samples_of(series: str, rest: str = "OFFSET 0", columns: str = VALUE_COLUMNS) -> str:
    """A relation with the values of a series that are not packed. It needs an alias.

    `rest` is the end of a query for the values `r` of each shape. Only there can a limit stop the scan of the key.
    """
    return f"""(SELECT r.* FROM {{places}} AS place, LATERAL (
        SELECT * FROM (SELECT {at_place(columns)} FROM {{values}} WHERE shape = place.shape) AS r {rest}
    ) AS r WHERE place.series = {series})"""


def taken(wanted: str, condition: str, is_wanted: str) -> str:
    """The start of a WITH list, which deletes rows. Its last query, `taken`, has all their values, with `is_wanted`.

    The query `wanted` has a column `series`. `condition` chooses among the rows `r` that hold the series of its row.
    """
    return f"""gone AS (
        DELETE FROM {{values}} AS r USING (
            SELECT * FROM ({wanted}) AS wanted,
                LATERAL (SELECT shape FROM {{places}} WHERE series = wanted.series OFFSET 0) AS place OFFSET 0
        ) AS wanted WHERE r.shape = wanted.shape AND {condition} RETURNING r.*
    ), taken AS MATERIALIZED (
        SELECT {at_place(ALL_COLUMNS)}, {is_wanted} AS is_wanted
        FROM gone, LATERAL (SELECT * FROM {{places}} WHERE shape = gone.shape OFFSET 0) AS place
    )"""


def place_alone(rows: str) -> str:
    """A statement that gives each `series` in a FROM clause the shape that has no other."""
    return f"INSERT INTO {{places}} SELECT DISTINCT series, series, 1 FROM {rows} ORDER BY 1 ON CONFLICT DO NOTHING"


LONE_COLUMNS: Final = ALL_COLUMNS.replace("series", "shape")
PUT_BACK: Final = f"""placed AS ({place_alone("taken WHERE NOT is_wanted")}), put AS (
        INSERT INTO {{values}} ({LONE_COLUMNS}) SELECT {ALL_COLUMNS} FROM taken WHERE NOT is_wanted
    )"""
"""Continues the list of `taken`. Each value that is not wanted gets a row of its own."""


SHAPE: Final = """array_agg(series ORDER BY series) AS members, CASE count(*) WHEN 1 THEN min(series)
        ELSE ('x' || encode(sha256(array_send(array_agg(series ORDER BY series))), 'hex'))::bit(64)::bigint
    END AS shape"""
"""The `members` and the `shape` of a group of values. Shapes are stored, so this may never change."""


# The shapes that most of the statement's messages have come first, if there is no room for all.
ADD_SHAPES: Final = f"""judged AS (
        SELECT *, bool_and(has_room) OVER (PARTITION BY shape) AS is_allowed FROM (
            SELECT shape, series, position, is_known OR count(*) FILTER (WHERE NOT is_known) OVER by_use + (
                SELECT count(*) FROM {{places}} AS p WHERE p.series = member.series AND p.shape <> p.series
            ) <= {SHAPES_MAX} AS has_room FROM (
                SELECT shape, members, count(*) AS uses, cardinality(members) = 1
                    OR (SELECT true FROM {{places}} WHERE shape = messages.shape LIMIT 1) IS NOT NULL AS is_known
                FROM messages GROUP BY 1, 2
            ) AS shapes, unnest(members) WITH ORDINALITY AS member (series, position)
            WINDOW by_use AS (PARTITION BY series ORDER BY uses DESC, shape)
        ) AS ranked
    ), placed AS (
        INSERT INTO {{places}} SELECT series, shape, position FROM judged WHERE is_allowed
        UNION SELECT series, series, 1 FROM judged WHERE NOT is_allowed ORDER BY 1, 2 ON CONFLICT DO NOTHING
    ), refused AS MATERIALIZED (SELECT shape FROM judged WHERE position = 1 AND NOT is_allowed)"""
"""Continues a WITH list whose `messages` have a `shape` and its `members`. Those in `refused` are stored one by one."""


def _first_and_more(array: str) -> str:
    more = f"{array}[first + 1:last]"
    return f"{array}[first], CASE WHEN cardinality(array_remove({more}, NULL)) > 0 THEN {more} END"


def gathered(values: str) -> str:
    """Continues a WITH list. It stores the values in a FROM clause, each with the others of its message."""
    message = "event_time, id, receive_time, sent_by, sent_as"
    return f"""messages AS MATERIALIZED (
        SELECT {message}, {SHAPE}, array_agg(value ORDER BY series) AS numbers,
            array_agg(bad_quality ORDER BY series) AS qualities, array_agg(text ORDER BY series) AS texts
        FROM (
            SELECT *, (row_number() OVER (PARTITION BY event_time, id, sender ORDER BY series) - 1) / {ROW_VALUES_MAX}
                AS part
            FROM (
                SELECT DISTINCT ON (series, event_time, id) {ALL_COLUMNS}, (
                    SELECT hash_array_extended(ARRAY[edge, stream, device, topic, source], 0) FROM {{series}} AS s
                    WHERE s.id = given.series
                ) AS sender FROM (SELECT * FROM {values}) AS given
            ) AS v
        ) AS v GROUP BY {message}, sender, part
    ), {ADD_SHAPES}, put AS (
        INSERT INTO {{values}} ({ROW_COLUMNS})
        SELECT part.shape, event_time, id, receive_time, own[1], own[2], own[3], own[4],
            nullif(own[{NUMBER_COLUMNS + 1}:], '{{{{}}}}'), {_first_and_more("qualities")}, {_first_and_more("texts")},
            sent_by, sent_as
        FROM (SELECT *, shape IN (TABLE refused) AS is_refused FROM messages OFFSET 0) AS m, LATERAL (
            SELECT shape, 1, cardinality(members), numbers WHERE NOT is_refused
            UNION ALL SELECT members[n], n, n, numbers[n:n] FROM generate_subscripts(members, 1) AS n WHERE is_refused
        ) AS part (shape, first, last, own) ON CONFLICT DO NOTHING
    )"""
