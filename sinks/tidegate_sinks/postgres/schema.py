"""The sink's tables and views, and the code that creates and checks them."""

from __future__ import annotations

from typing import Final

from psycopg import sql

from tidegate.errors import ConfigError
from tidegate_sinks.postgres.database import Connection
from tidegate_sinks.postgres.rows import COLUMNS

EVENT_COLUMNS: Final = """
    edge text NOT NULL,
    stream text NOT NULL,
    sequence bigint,
    device text NOT NULL,
    topic text NOT NULL,
    event_time timestamptz NOT NULL,
    receive_time timestamptz,
    payload bytea NOT NULL,
    json jsonb,
    id text COLLATE "C" NOT NULL
"""

_DEFINITIONS: Final = {
    # A unique index of a hypertable has to contain the time. With the time first, it also serves time ranges.
    "events": "CREATE TABLE {events} ({event_columns}, UNIQUE (event_time, id))",
    # The key is a hash of edge, device and topic, because a topic can be longer than an index entry.
    "last": "CREATE TABLE {last} ({event_columns}, key bytea PRIMARY KEY) WITH (fillfactor = 50)",
    # A hash index takes ids of any length.
    "rejected": "CREATE TABLE {rejected} ({event_columns}, reason text NOT NULL, EXCLUDE USING hash (id WITH =))",
    "offsets": """
        CREATE TABLE {offsets} (
            stream text, cluster_id text, stream_id text, partition integer, next_offset bigint NOT NULL,
            PRIMARY KEY (stream, cluster_id, stream_id, partition)
        )
    """,
    "complete": """
        CREATE TABLE {complete} (
            edge text, streams text[], complete_up_to timestamptz NOT NULL, PRIMARY KEY (edge, streams)
        )
    """,
    # A device can publish any JSON under a Sparkplug topic, so every cast is guarded.
    "metrics": """
        CREATE VIEW {metrics} AS
        SELECT
            CASE WHEN metric->>'time_ms' ~ '^[0-9]+$' AND length(metric->>'time_ms') < 16
                THEN to_timestamp((metric->>'time_ms')::bigint / 1000.0) ELSE event_time
            END AS time,
            edge, json->>'group' AS group_id, json->>'node' AS node_id, json->>'device' AS device_id,
            coalesce(metric->>'name', 'alias ' || (metric->>'alias')) AS name, metric->>'type' AS type,
            metric->'value' AS value, metric->>'unit' AS unit, metric ? 'historical' AS historical,
            device, topic, stream, event_time, receive_time, id
        FROM {events},
            jsonb_array_elements(CASE WHEN jsonb_typeof(json->'metrics') = 'array' THEN json->'metrics' END) AS metric
        WHERE topic LIKE 'spBv1.0/%' AND json ? 'birth_known'
    """,
    # The CASE keeps a number that no float can hold from failing the whole query.
    "fields": """
        CREATE VIEW {fields} AS
        SELECT event_time, edge, device, topic, numbers.field, numbers.value, stream, receive_time
        FROM {events} AS event, LATERAL (
            WITH RECURSIVE nodes (path, node) AS (
                SELECT NULL::text, event.json
                UNION ALL
                SELECT concat_ws('.', path, child.key), child.value
                FROM nodes, LATERAL (
                    SELECT key, value FROM jsonb_each(CASE WHEN jsonb_typeof(node) = 'object' THEN node END)
                    UNION ALL
                    SELECT (ordinality - 1)::text, value
                    FROM jsonb_array_elements(CASE WHEN jsonb_typeof(node) = 'array' THEN node END) WITH ORDINALITY
                ) AS child
                WHERE jsonb_typeof(node) IN ('object', 'array')
            )
            SELECT coalesce(path, 'value') AS field,
                CASE
                    WHEN jsonb_typeof(node) <> 'number' THEN NULL
                    WHEN abs(node::numeric) < 1e-307 THEN 0
                    WHEN abs(node::numeric) <= 1.797e308 THEN node::double precision
                END AS value
            FROM nodes WHERE jsonb_typeof(node) = 'number'
        ) AS numbers
        WHERE NOT (topic LIKE 'spBv1.0/%' AND json ? 'birth_known')
        UNION ALL
        SELECT time, edge, device, topic, concat_ws('/', nullif(device_id, ''), name),
            CASE
                WHEN jsonb_typeof(value) <> 'number' THEN NULL
                WHEN abs(value::numeric) < 1e-307 THEN 0
                WHEN abs(value::numeric) <= 1.797e308 THEN value::double precision
            END,
            stream, receive_time
        FROM {metrics} WHERE jsonb_typeof(value) = 'number' AND topic !~ '^[^/]*/[^/]*/[ND](CMD|DEATH)/'
    """,
}


class Schema:
    """The relations that belong to one `table` setting."""

    def __init__(self, table: str) -> None:
        self.table = table
        *schema, name = table.split(".")
        self._relations = {
            relation: sql.Identifier(*schema, name if relation == "events" else f"{name}_{relation}")
            for relation in _DEFINITIONS
        }

    def statement(self, template: str) -> sql.Composed:
        """Fill in the quoted names of relations, such as `{events}` or `{last}`, and the lists of columns."""
        return sql.SQL(template).format(
            **self._relations,
            event_columns=sql.SQL(EVENT_COLUMNS),
            columns=sql.SQL(", ").join(map(sql.Identifier, COLUMNS)),
        )

    def quoted(self, relation: str) -> str:
        """The name of a relation as it is written in SQL."""
        return self._relations[relation].as_string()

    async def create(self, connection: Connection) -> list[str]:
        """Create the relations that are missing, and return their names. The caller opens a transaction.

        Raises:
            ConfigError: the database or an existing table does not fit the sink.
        """
        if (encoding := connection.info.parameter_status("server_encoding")) != "UTF8":
            raise ConfigError(
                f"the database has the encoding {encoding}, which can't hold every device name and payload",
                hint="create one with: createdb --encoding UTF8 --template template0 NAME",
            )
        await connection.execute("SELECT pg_advisory_xact_lock(hashtext('tidegate sink: create tables'))")
        created = []
        for relation, definition in _DEFINITIONS.items():
            cursor = await connection.execute("SELECT to_regclass($1)", [self.quoted(relation)])
            if await cursor.fetchone() == (None,):
                await connection.execute(self.statement(definition))
                created.append(self.quoted(relation))
                if relation == "events":
                    await self._make_hypertable(connection)
            elif relation == "events":
                await self._check_events_table(connection)
        return created

    async def _make_hypertable(self, connection: Connection) -> None:
        cursor = await connection.execute(
            "SELECT nspname FROM pg_extension JOIN pg_namespace n ON n.oid = extnamespace WHERE extname = 'timescaledb'"
        )
        if found := await cursor.fetchone():
            call = sql.SQL("SELECT {}($1::regclass, 'event_time'::name, create_default_indexes => false)")
            await connection.execute(
                call.format(sql.Identifier(found[0], "create_hypertable")), [self.quoted("events")]
            )

    async def _check_events_table(self, connection: Connection) -> None:
        hint = "give --table a name that is not in use, and the sink creates the table"
        cursor = await connection.execute(
            "SELECT attname, format_type(atttypid, NULL) FROM pg_attribute WHERE attrelid = $1::regclass",
            [self.quoted("events")],
        )
        types = {row[0]: row[1] for row in await cursor.fetchall()}
        if missing := [f"{name} ({kind})" for name, kind in COLUMNS.items() if types.get(name) != kind]:
            raise ConfigError(f"the table {self.table} exists, but lacks the columns {', '.join(missing)}", hint=hint)
        cursor = await connection.execute(
            """
            SELECT FROM pg_index WHERE indrelid = $1::regclass AND indisunique AND indisvalid AND indpred IS NULL
            AND indnatts = 2 AND ARRAY['event_time', 'id']::name[] = ARRAY(
                SELECT attname FROM pg_attribute WHERE attrelid = indrelid AND attnum = ANY(indkey) ORDER BY attname
            )
            """,
            [self.quoted("events")],
        )
        if not cursor.rowcount:
            raise ConfigError(
                f"the table {self.table} has no unique index on (event_time, id), which keeps duplicates out",
                hint=f"run: CREATE UNIQUE INDEX ON {self.quoted('events')} (event_time, id)",
            )
