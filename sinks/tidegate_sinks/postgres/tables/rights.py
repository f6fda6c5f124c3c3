"""The SQL that carries the roles' rights through a change of the tables and views.

Replacing a view keeps its grants, but drops its options, such as `security_invoker`. They are set again.

A relation that did not exist before is granted to the roles that could read its content in another one. Nothing is
inherited from a relation that shows each role only some rows, because the new views would show them all.

A role that could read every table can also read each new table. Otherwise its `pg_dump` would fail after an upgrade.
New relations belong to the owner of the events, even if a superuser has run the script.
"""

from typing import Final, NamedTuple

from tidegate_sinks.postgres.tables.definitions import ADDED_TABLES, PRIVILEGES, VIEWS
from tidegate_sinks.postgres.tables.kind_definitions import KIND_VIEWS
from tidegate_sinks.postgres.tables.summary_definitions import SUMMARY_VIEWS


class Inheritance(NamedTuple):
    """Whoever may read `earlier`, and has the privilege `held` on it, gets `privileges` on a new `relation`."""

    relation: str
    privileges: str
    earlier: str
    held: str = "SELECT"
    also_new: str | None = None
    """A relation that has to be new too."""


INHERITANCES: Final = (
    *(Inheritance(name, "SELECT", "fields") for name in ("series", "timeline", *SUMMARY_VIEWS, *KIND_VIEWS)),
    # Existing values may be older than the oldest event.
    *(Inheritance(name, "SELECT", "events", also_new="values") for name in ("series", *VIEWS)),
    Inheritance("places", "SELECT", "values"),  # for views that have the rights of their reader
    *(Inheritance(name, "SELECT", "events") for name in ("gaps", "problems")),
    *(Inheritance(name, PRIVILEGES[name], "values", "INSERT") for name in ADDED_TABLES if name != "values"),
)

REMEMBER_RELATIONS: Final = """
SELECT set_config('tidegate.relations', coalesce(jsonb_object_agg(name, reloptions)::text, '{{}}'), true) IS NULL
FROM unnest({relation_names}) AS name JOIN pg_class ON oid = to_regclass(name)"""
"""Runs before the change, in the same transaction."""

KEEP_RIGHTS: Final = "\nDO {keep_rights}"
KEEP_RIGHTS_BODY: Final = """
DECLARE
    existed jsonb := current_setting('tidegate.relations');
    earlier_tables oid[] := ARRAY(
        SELECT oid FROM jsonb_object_keys(existed) AS name JOIN pg_class ON oid = to_regclass(name) WHERE relkind <> 'v'
    );
    command text;
BEGIN
    FOR command IN
        SELECT format('ALTER VIEW %s SET (%s)', key, option)
        FROM jsonb_each(jsonb_strip_nulls(existed)) JOIN pg_class ON oid = to_regclass(key),
            jsonb_array_elements_text(value) AS option
        WHERE relkind = 'v' AND reloptions IS NULL
        UNION
        SELECT format('GRANT %s ON %s TO ', privileges, relation)
            || coalesce(nullif(grantee, 0)::regrole::text, 'PUBLIC')
        FROM (VALUES {inheritances}
        ) AS inheritances (relation, privileges, earlier, held, also_new)
        JOIN pg_class ON oid = to_regclass(earlier), aclexplode(coalesce(relacl, acldefault('r', relowner)))
        WHERE existed ? earlier AND NOT existed ?| ARRAY[relation, also_new] AND to_regclass(relation) IS NOT NULL
        AND privilege_type = held
        AND (held = 'SELECT' OR grantee <> 0 AND has_table_privilege(grantee, oid, 'SELECT'))
        AND NOT relrowsecurity AND coalesce(existed->>earlier, '') NOT LIKE '%security_invoker%'
        UNION
        SELECT format('GRANT SELECT ON %s TO ', name) || coalesce(nullif(grantee, 0)::regrole::text, 'PUBLIC')
        FROM unnest({relation_names}) AS name JOIN pg_class ON oid = to_regclass(name), (
            SELECT grantee FROM pg_class, aclexplode(relacl)
            WHERE oid = ANY(earlier_tables) AND privilege_type = 'SELECT' AND NOT relrowsecurity
            GROUP BY grantee HAVING count(DISTINCT oid) = cardinality(earlier_tables)
        ) AS readers_of_all
        WHERE relkind <> 'v' AND NOT existed ? name
        UNION
        SELECT format('ALTER TABLE %s OWNER TO %s', name, relowner::regrole)
        FROM unnest({relation_names}) AS name, pg_class
        WHERE oid = {events_name}::regclass AND NOT existed ? name AND to_regclass(name) IS NOT NULL
    LOOP
        EXECUTE command;
    END LOOP;
END"""
