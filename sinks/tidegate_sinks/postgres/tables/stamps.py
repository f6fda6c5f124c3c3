"""The SQL that tells a writer whether what it remembers of a table may be out of date. It does no I/O.

Whoever updates or deletes rows of the series or of the changed hours leaves a row in the table of edits, and removes
the earlier ones. Nobody waits for another's row. A **stamp** is what a reader sees of them. While it stays the same,
every row that the reader has seen since is still there.
"""

from typing import Final

from tidegate_sinks.postgres.tables.phrases import AS_OWNER, replace_trigger

STAMP_TABLES: Final = {
    "edits": "\nCREATE TABLE IF NOT EXISTS {edits} (relation oid, writer bigint, PRIMARY KEY (relation, writer))"
}
_NOTE: Final = """
BEGIN
    INSERT INTO {edits} VALUES (TG_RELID, txid_current()) ON CONFLICT DO NOTHING;
    IF FOUND THEN
        DELETE FROM {edits} WHERE ctid = ANY(ARRAY(
            SELECT ctid FROM {edits} WHERE relation = TG_RELID AND writer <> txid_current() FOR UPDATE SKIP LOCKED
        ));
    END IF;
    RETURN NULL;
END"""
STAMP_FUNCTIONS: Final = {"changes": (f"() RETURNS trigger {AS_OWNER}", _NOTE)}
STAMP_TRIGGERS: Final = [
    replace_trigger("tidegate_stamp_rows", "AFTER UPDATE OR DELETE", "series", "FOR EACH ROW", "changes"),
    replace_trigger("tidegate_stamp", "AFTER TRUNCATE", "series", "", "changes"),
    replace_trigger("tidegate_stamp", "AFTER DELETE OR TRUNCATE", "changes", "", "changes"),
]


def stamp_of(table: str) -> str:
    """A query for the stamp of a table, as a text. It also changes if that table or the places are created again."""
    return f"""
    SELECT concat(oid, ' ', pg_relation_filenode({{places_name}}), ARRAY(
        SELECT writer FROM {{edits}} WHERE relation = c.oid ORDER BY 1
    )) FROM pg_class AS c WHERE oid = {{{table}_name}}::regclass"""
