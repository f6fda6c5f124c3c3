"""The SQL that decides what the summary of one series and hour is, and that stores it. It does no I/O.

Writers store no summary. They list the hours that they change in the table of changes, and the view computes a listed
hour from its values. Removing an hour from that list stores its summary, by a trigger. So the list is the only record
of what is out of date. A new summary also gets the figures that the module `weighted` explains.

A summary outlasts its values. If some of those that it has counted are gone, it is not computed again. It only takes
the values that were received after its last one. So a replay, which brings deleted values back, counts nothing twice.
Retention waits until an hour is closed. A user's DELETE can't wait, so a trigger first stores the due summaries.

Each function takes SQL expressions, and returns a template for `Schema.statement`.
"""

from typing import Final

from tidegate_sinks.postgres.tables.locks import HOURS_LOCK
from tidegate_sinks.postgres.tables.packs import values_in_hour
from tidegate_sinks.postgres.tables.phrases import AS_OWNER, columns_of, replace_trigger
from tidegate_sinks.postgres.tables.weighted import FIGURES, IS_NOT_APPENDED, figures_of, queue

SUMMARY_COLUMNS: Final = "count, minimum, maximum, first_received, last_received, sum"
RECEIVED: Final = "coalesce(receive_time, event_time)"
TOTALS: Final = f"""count(*) AS count, min(value) AS minimum, max(value) AS maximum,
            min({RECEIVED}) AS first_received, max({RECEIVED}) AS last_received, sum(value::text::numeric) AS sum"""
"""The `SUMMARY_COLUMNS` of some good values. The sum is exact, so it does not depend on their order."""


def added(old: str, new: str) -> str:
    """The `SUMMARY_COLUMNS` of two summaries together. The columns of either may be null."""
    return f"""coalesce({old}.count, 0) + {new}.count AS count,
        least({old}.minimum, {new}.minimum) AS minimum, greatest({old}.maximum, {new}.maximum) AS maximum,
        least({old}.first_received, {new}.first_received) AS first_received,
        greatest({old}.last_received, {new}.last_received) AS last_received,
        coalesce({old}.sum + {new}.sum, {old}.sum, {new}.sum) AS sum"""


def summary_of(series: str, hour: str) -> str:
    """A query for the `SUMMARY_COLUMNS` of an hour. It has no row if the hour has never had a good value."""
    good = f"{values_in_hour(series, hour)} AND value IS NOT NULL"
    # Earlier sinks gave a value without a receive time its event's time, which may differ from its own.
    return f"""
    SELECT {added("kept", "fresh")}
    FROM (SELECT) AS one LEFT JOIN LATERAL (
        SELECT * FROM {{hours}} AS h WHERE (h.series, h.hour) = ({series}, {hour}) AND (
            SELECT count(*) >= h.count AND (
                bool_or(receive_time IS NULL) OR min(receive_time) <= h.first_received
                AND max(receive_time) = h.last_received
            ) {good} AND {RECEIVED} <= h.last_received
        ) IS NOT TRUE OFFSET 0
    ) AS kept ON true, LATERAL (
        SELECT {TOTALS}
        {good} AND ({RECEIVED} <= kept.last_received) IS NOT TRUE
    ) AS fresh WHERE coalesce(kept.count, 0) + fresh.count > 0"""


def store_summaries(hours: str) -> str:
    """A statement that stores the summaries of a query's distinct `series` and `hour`. It needs `LOCK_HOURS`."""
    old, new = columns_of("was", SUMMARY_COLUMNS), columns_of("excluded", SUMMARY_COLUMNS)
    return f"""
    INSERT INTO {{hours}} AS was (series, hour, {SUMMARY_COLUMNS}, {FIGURES})
    SELECT changed.series, changed.hour, summary.*, figures.* FROM ({hours}) AS changed,
        LATERAL ({summary_of("changed.series", "changed.hour")}) AS summary
        LEFT JOIN LATERAL ({figures_of("changed.series", "changed.hour")}) AS figures ON true ORDER BY 1, 2
    ON CONFLICT (series, hour) DO UPDATE SET ({SUMMARY_COLUMNS}) = ({new}) WHERE ({old}) <> ({new})"""


LOCK_HOURS: Final = f"pg_advisory_xact_lock({HOURS_LOCK})"
BEGIN_CLOSING: Final = f"SET LOCAL lock_timeout = '5s'; SELECT {LOCK_HOURS}; SET LOCAL lock_timeout = '500ms'"
"""Writers of past hours queue after this lock. So its holder gives way to a user who has locked one of its rows."""
LAST_DUE: Final = "now() - interval '66 minutes'"
"""An hour is due when every transaction has ended that began within it."""
AS_UPKEEP: Final = "SET LOCAL tidegate.upkeep = on"
"""Marks a transaction that takes care of the summaries of the values which it deletes."""

_REMOVED: Final = "SELECT DISTINCT series, due AS hour FROM removed WHERE due > '-infinity'"
_DUE: Final = f"SELECT DISTINCT series, due AS hour FROM {{changes}} WHERE due > '-infinity' AND due <= {LAST_DUE}"
_QUEUE_SPANS: Final = queue("SELECT series, min(hour), max(hour) FROM removed GROUP BY 1")
_QUEUE_CHANGES: Final = queue("SELECT series, first_hour, last_hour FROM removed", IS_NOT_APPENDED)
# A writer that finds an hour listed adds no row. So the lock waits for such writers, and the INSERT sees their values.
# A user's transaction may last long, and so takes no lock. It lists the hours again, in case it has missed a value.
_CLOSE: Final = f"""
BEGIN
    IF TG_RELID IN (to_regclass({{values_name}}), to_regclass({{all_values_name}})) THEN
        WITH listed AS (
            INSERT INTO {{changes}} SELECT hour, series, hour, hour FROM ({_DUE}) AS due ON CONFLICT DO NOTHING
        ){store_summaries(_DUE)};
    ELSIF TG_WHEN = 'BEFORE' THEN
        RETURN NULL;  -- a table of values that has been renamed
    ELSIF TG_RELID = {{spans_name}}::regclass THEN{_QUEUE_SPANS};
    ELSIF TG_RELID <> {{changes_name}}::regclass THEN
        RAISE insufficient_privilege USING MESSAGE = 'only the tables of a sink may store its summaries';
    ELSE{_QUEUE_CHANGES};
        IF EXISTS ({_REMOVED}) THEN
            PERFORM {LOCK_HOURS};{store_summaries(_REMOVED)};
        END IF;
    END IF;
    RETURN NULL;
END"""
HOUR_FUNCTIONS: Final = {
    "closing": (
        f"() RETURNS trigger {AS_OWNER}\nSET enable_seqscan = off SET jit = off SET extra_float_digits = 1",
        _CLOSE,
    )
}
KEEPING_TRIGGER: Final = "tidegate_keep_summaries"


def add_keeping_trigger(relation: str) -> str:
    """Statements that let a relation of values store the summaries that are due, before a user deletes from it."""
    is_by_user = "WHEN (pg_trigger_depth() = 0 AND current_setting('tidegate.upkeep', true) IS DISTINCT FROM 'on')"
    return replace_trigger(KEEPING_TRIGGER, "BEFORE DELETE", relation, is_by_user, "closing")


ADD_CLOSING_TRIGGERS: Final = [
    add_keeping_trigger("values"),
    *(
        replace_trigger("tidegate_close_hours", "AFTER DELETE", table, "REFERENCING OLD TABLE AS removed", "closing")
        for table in ("changes", "spans")
    ),
]
