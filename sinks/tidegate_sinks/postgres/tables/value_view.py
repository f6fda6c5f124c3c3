"""The view with one row for each value, and the trigger through which users change values.

`Schema.statement` fills in the names.
"""

from typing import Final

from tidegate_sinks.postgres.tables.hourly import add_keeping_trigger
from tidegate_sinks.postgres.tables.locks import HOURS_LOCK
from tidegate_sinks.postgres.tables.packs import if_packed, unpack, with_values
from tidegate_sinks.postgres.tables.phrases import AS_OWNER, columns_of, replace_trigger
from tidegate_sinks.postgres.tables.shapes import ALL_COLUMNS, LONE_COLUMNS, PUT_BACK, VALUE_COLUMNS, place_alone, taken


def _isolate(row: str) -> str:
    """Statements that give the value with the key of a row a row of its own, if there is such a value."""
    unpacking = unpack(f"SELECT {row}.series, date_trunc('hour', {row}.event_time, 'UTC') AS hour")
    is_shared = f"(r.event_time, r.id) = ({row}.event_time, {row}.id) AND r.shape <> wanted.series"
    return f"""{if_packed(f"{unpacking} INTO ignored;")}
    WITH {taken(f"SELECT {row}.series", is_shared, "false")}, {PUT_BACK} SELECT true INTO ignored"""


_OLD: Final = "{values} WHERE (shape, event_time, id) = (old.series, old.event_time, old.id)"
_DELETE_OLD: Final = f"DELETE FROM {_OLD} AND ({LONE_COLUMNS}) IS NOT DISTINCT FROM ({columns_of('old', ALL_COLUMNS)})"
# An attempt waits for a transaction that is moving the value, and the next one finds it. A lock does so for a new one.
# A trigger can't test the statement's condition again on a value that another transaction has changed, so it fails.
# A value that this transaction has changed was matched twice by a join, which a table ignores too.
_EDIT: Final = f"""
DECLARE
    ignored boolean;
BEGIN
    IF TG_RELID <> {{all_values_name}}::regclass THEN
        RAISE insufficient_privilege USING MESSAGE = 'only the view of values may change them';
    END IF;
    IF TG_OP <> 'INSERT' THEN
        FOR attempt IN 1 .. 3 LOOP
            {_DELETE_OLD};
            EXIT WHEN FOUND;
            IF attempt < 3 THEN{_isolate("old")};
            ELSIF EXISTS (SELECT FROM {_OLD} AND xmin <> pg_current_xact_id()::xid) THEN
                RAISE serialization_failure USING
                    MESSAGE = 'another transaction has changed one of these values', HINT = 'Run the statement again.';
            ELSE
                RETURN NULL;
            END IF;
        END LOOP;
        IF TG_OP = 'DELETE' THEN
            RETURN old;
        END IF;
    END IF;
    PERFORM pg_advisory_xact_lock_shared({HOURS_LOCK});{_isolate("new")};
    {place_alone("(SELECT new.series) AS one")};
    INSERT INTO {{values}} ({LONE_COLUMNS}) VALUES ({columns_of("new", ALL_COLUMNS)});
    INSERT INTO {{changes}} SELECT hour, new.series, hour, hour FROM date_trunc('hour', new.event_time, 'UTC') AS hour
    ON CONFLICT DO NOTHING;
    RETURN new;
END"""
EDIT_FUNCTIONS: Final = {
    "editing": (
        f"""() RETURNS trigger {AS_OWNER} SET plan_cache_mode = force_generic_plan SET jit = off
SET enable_seqscan = off SET enable_hashjoin = off SET enable_mergejoin = off""",
        _EDIT,
    )
}

# PostgreSQL skips a view's trigger in the role `replica`, and reports success. So the last column fails in that role,
# and so does its default. SQL can raise an error only by a cast. Otherwise this is null.
_REFUSE_REPLICA: Final = """CASE WHEN current_setting('session_replication_role') = 'replica' THEN (
        'The view of values needs its trigger, which is off while session_replication_role is '
        || current_setting('session_replication_role')
    )::integer::text END"""
VALUE_VIEW: Final = f"""
CREATE OR REPLACE VIEW {{all_values}} AS
SELECT place.{VALUE_COLUMNS}, sent_by, coalesce((SELECT {_REFUSE_REPLICA}), sent_as) AS sent_as
FROM {{places}} AS place, {with_values(ALL_COLUMNS)};
ALTER VIEW {{all_values}} ALTER sent_as SET DEFAULT {_REFUSE_REPLICA};{add_keeping_trigger("all_values")};
{replace_trigger("tidegate_edit", "INSTEAD OF INSERT OR UPDATE OR DELETE", "all_values", "FOR EACH ROW", "editing")}"""
