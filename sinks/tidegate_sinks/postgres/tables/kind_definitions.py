"""The SQL that defines the tables and views of states and counters. `Schema.statement` fills in the names."""

from typing import Final

from tidegate_sinks.postgres.tables.counter_queue import QUEUE_FUNCTIONS
from tidegate_sinks.postgres.tables.counters import COUNTER_FUNCTIONS, COUNTER_TABLES, COUNTER_VIEWS
from tidegate_sinks.postgres.tables.former_figures import FORMER_FUNCTIONS
from tidegate_sinks.postgres.tables.marks import STORE_MARKS
from tidegate_sinks.postgres.tables.phrases import AS_OWNER, replace_trigger
from tidegate_sinks.postgres.tables.states import STATE_VIEWS

KIND_TABLES: Final = {
    # A row is in force until the next one of its series. The numbers are those of `tidegate_values.counters.Counter`.
    "kinds": """
CREATE TABLE IF NOT EXISTS {kinds} (
    series bigint, since_ms bigint, kind text NOT NULL, zero double precision, one double precision,
    low double precision, high double precision, rate_per_ms double precision,
    PRIMARY KEY (series, since_ms)
)""",
    # `follows` is a documented column, which only the view of `former_figures` reads.
    "marks": """
CREATE TABLE IF NOT EXISTS {marks} (
    series bigint, event_time timestamptz, id bigint, receive_time timestamptz,
    value double precision, follows bigint, bad_quality text, text text,
    PRIMARY KEY (series, event_time, id)
)""",
    **COUNTER_TABLES,
}

# Planning would take longer than storing an hour's marks. The one plan must also suit tables that have grown since.
KIND_FUNCTIONS: Final = {
    "marking": (
        f"""() RETURNS trigger {AS_OWNER}
SET plan_cache_mode = force_generic_plan SET enable_seqscan = off SET jit = off""",
        STORE_MARKS,
    ),
    **COUNTER_FUNCTIONS,
    **QUEUE_FUNCTIONS,
    **FORMER_FUNCTIONS,
}
KIND_TRIGGERS: Final = [
    replace_trigger("tidegate_tallying", "AFTER INSERT OR UPDATE OR DELETE", "kinds", "FOR EACH ROW", "tallying"),
    *(
        replace_trigger(
            f"tidegate_{name}_{action.lower()}s",
            f"AFTER {action}",
            "spans",
            f"REFERENCING {rows} TABLE AS changed",
            f"{name}ing",
        )
        for name in ("mark", "tally")
        for action, rows in (("INSERT", "NEW"), ("UPDATE", "NEW"), ("DELETE", "OLD"))
    ),
]

KIND_VIEWS: Final = STATE_VIEWS | COUNTER_VIEWS
"""The first eight letters of all relations differ, because PostgreSQL may truncate a name after them."""
