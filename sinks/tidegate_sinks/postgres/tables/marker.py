"""Notices that the table of events has lost its rows, while the offsets still say that it has them.

The sink remembers one event that the table holds: the marker. If the marker is gone, and the table is empty or is in
another file than before, then it was emptied, dropped or replaced. So deleting old rows, restoring a dump of all tables
and moving all rows to a new table raise no alarm.

Each function runs in the caller's transaction.
"""

from typing import Final

from tidegate import Event
from tidegate.errors import IntegrityError
from tidegate_sinks.postgres.database import Connection
from tidegate_sinks.postgres.rows import storable_text
from tidegate_sinks.values import storable_time_ms

_STORAGE: Final = """concat({events_name}::regclass::oid, '/', coalesce(
    pg_relation_filenode({events_name}::regclass),
    (SELECT pg_relation_filenode(max(inhrelid)) FROM pg_inherits WHERE inhparent = {events_name}::regclass)
))"""
"""A partitioned table has no file, so its newest partition stands in."""
_UNLESS_LOCKED: Final = "is_only_row IN (SELECT is_only_row FROM {state} FOR UPDATE SKIP LOCKED)"
"""No sink waits for another one because of the marker."""
_HAS_OFFSETS: Final = "EXISTS (SELECT FROM {offsets} WHERE next_offset > 0)"

# Tables of an earlier version have no marker. The last values stand in, unless a trigger may send the rows elsewhere.
_INITIALIZE: Final = f"""
    INSERT INTO {{state}} (storage, marker_time, marker_id, scan_time)
    SELECT {_STORAGE}, event_time, id, CASE WHEN EXISTS (SELECT FROM {{events}}) THEN '-infinity'::timestamptz END
    FROM (SELECT) AS one LEFT JOIN (
        SELECT event_time, id FROM {{last}} WHERE NOT EXISTS (
            SELECT FROM pg_trigger WHERE tgrelid = {{events_name}}::regclass AND tgtype & 3 = 3 AND NOT tgisinternal
        ) LIMIT 1
    ) AS latest ON true
    WHERE NOT EXISTS (SELECT FROM {{state}}) ON CONFLICT DO NOTHING
"""
_MARK_DROPPED: Final = f"UPDATE {{state}} SET marker_time = 'epoch', marker_id = '', storage = '' WHERE {_HAS_OFFSETS}"
_READ: Final = f"SELECT to_json(marker_time) #>> '{{{{}}}}', marker_id, storage = {_STORAGE} FROM {{state}}"
_FIND: Final = "SELECT 1 FROM {events} WHERE event_time = $1::text::timestamptz AND id = $2::text"
_IS_LOST: Final = f"""
    SELECT 1 FROM {{state}} WHERE marker_id = $1::text AND {_HAS_OFFSETS}
    AND (storage <> {_STORAGE} OR NOT EXISTS (SELECT FROM {{events}}))
"""
CHOOSE_ANOTHER: Final = f"""
    UPDATE {{state}} SET storage = {_STORAGE},
        (marker_time, marker_id) = (SELECT event_time, id FROM {{events}} ORDER BY event_time DESC LIMIT 1)
"""
_GIVEN_TIME: Final = "'epoch'::timestamptz + $1::bigint * interval '1 ms'"
_MOVE: Final = f"""
    UPDATE {{state}} SET storage = {_STORAGE}, marker_time = {_GIVEN_TIME}, marker_id = $2::text
    WHERE {_UNLESS_LOCKED} AND EXISTS (SELECT FROM {{events}} WHERE event_time = {_GIVEN_TIME} AND id = $2::text)
"""


class TableLostError(IntegrityError):
    """The table lacks the events that the sink has written."""

    def __init__(self, table: str) -> None:
        super().__init__(
            f"the table {table} was dropped, emptied or replaced, and lacks events that the sink has written",
            hint="run `tidegate sink postgres reload` with the sink's options to load it again from the stream, "
            "or `reload --accept-loss` to continue without those events; to restore them from a backup, "
            "see `tidegate manual operate/recover`",
        )


async def add_state(connection: Connection, *, is_table_new: bool) -> None:
    """Add the sink's row of state, if it is missing."""
    await connection.run(_INITIALIZE)
    if is_table_new:
        await connection.run(_MARK_DROPPED)


async def is_table_lost(connection: Connection) -> bool:
    """Whether the table has lost its rows."""
    for time, marker_id, is_same_storage in await connection.fetch(_READ):
        if marker_id is None:
            break
        is_present = bool(await connection.fetch(_FIND, time, marker_id))
        if not is_present and await connection.fetch(_IS_LOST, marker_id):
            return True
        if not is_present or not is_same_storage:
            await connection.run(f"{CHOOSE_ANOTHER} WHERE {_UNLESS_LOCKED}")
    return False


async def move_marker(connection: Connection, event: Event) -> None:
    """Make an event the marker, if the table really has it. A trigger may have dropped it."""
    parameters = [storable_time_ms(event.event_time_ms), storable_text(event.id)]
    await connection.run(_MOVE, *parameters)
