"""The SQL that stores the figures which the counter views of 0.6.0 compute on request. It does no I/O.

The upgrade only copies the definition of the hourly view to the name `former`, and queues each counter. The sink then
calls a function, which stores some days of one counter in each transaction. When no counter is left, the function drops
that view. It runs with the owner's rights, because the sink's role may be unable to do either.
"""

from typing import Final

from tidegate_sinks.postgres.tables.counters import Extent, of_sensor, readings_in, start_before
from tidegate_sinks.postgres.tables.holding import data_topic, sibling_ids
from tidegate_sinks.postgres.tables.layouts import reads
from tidegate_sinks.postgres.tables.phrases import AS_OWNER
from tidegate_sinks.postgres.tables.shapes import PUT_BACK, taken

# A logical replica gets the figures from its publisher.
FORMER_LITERALS: Final = {
    "keep_former": f"""
BEGIN
    IF {reads("hourly_counters", "marks")}
    AND NOT EXISTS (SELECT FROM pg_subscription_rel WHERE srrelid = {{kinds_name}}::regclass) THEN
        EXECUTE format('CREATE OR REPLACE VIEW %s AS %s', {{former_name}}, pg_get_viewdef({{hourly_counters_name}}));
        EXECUTE format(
            'ALTER VIEW %s OWNER TO %s',
            {{former_name}}, (SELECT relowner::regrole FROM pg_class WHERE oid = {{events_name}}::regclass)
        );
        INSERT INTO {{uncounted}} SELECT series, '-infinity', extent
        FROM {{kinds}}, unnest(ARRAY[{Extent.ONWARD}, {Extent.FORMER}]) AS extent WHERE kind = 'counter'
        ON CONFLICT DO NOTHING;
    END IF;
END"""
}
KEEP_FORMER: Final = "\nDO {keep_former}"

_PAGE_HOURS: Final = 240
_OWN_HOURS: Final = "SELECT hour FROM {hours} WHERE series = given UNION SELECT due FROM {changes} WHERE series = given"
_FIGURES: Final = "ARRAY[increase::text::numeric, rollovers, resets, left_out, unexplained]"
_SAME_UNIT: Final = sibling_ids("s", "nullif(sibling.unit, '') IS NOT DISTINCT FROM nullif(s.unit, '')")
# Without a rate, a row that was not final still waits for a reading.
_COPY: Final = f"""
DECLARE
    sensor record;
    start_time timestamptz;
    end_time timestamptz;
BEGIN
    IF given IS NULL THEN
        DROP VIEW IF EXISTS {{former}};
        RETURN false;
    END IF;
    WITH taken AS (DELETE FROM {{uncounted}} WHERE series = given AND extent = {Extent.FORMER} RETURNING since)
    SELECT min(since) INTO start_time FROM taken;
    IF start_time IS NULL THEN
        RETURN false;  -- another sink has finished it
    END IF;
    SELECT date_trunc('day', hour, 'UTC') INTO end_time FROM {{hours}} WHERE series = given AND hour >= start_time
    ORDER BY hour OFFSET {_PAGE_HOURS} LIMIT 1;
    SELECT ARRAY[edge, stream, device, field, {data_topic("s")}, nullif(unit, '')] AS names,
        {sibling_ids("s")} AS ids, {_SAME_UNIT} AS own_ids
    INTO sensor FROM {{series}} AS s WHERE id = given;
    WITH {taken("SELECT unnest(sensor.ids) AS series", "r.shape <> wanted.series", "false")}, {PUT_BACK}
    SELECT sensor.names INTO sensor.names;  -- that view reads only rows of one value
    INSERT INTO {{increases}} (series, hour, counted_in, in_hour, in_day, waits, count, from_ms)
    SELECT given, hour, hour, {_FIGURES}, {_FIGURES},
        NOT final AND EXISTS (SELECT FROM {{kinds}} WHERE series = given AND kind = 'counter' AND rate_per_ms IS NULL),
        {readings_in("f.hour")}, (SELECT point[1] FROM ({start_before("f.hour")}) AS start)
    FROM (
        SELECT * FROM {{former}} WHERE hour >= start_time AND (hour >= end_time) IS NOT TRUE
        AND (edge, stream, device, field, topic) = ({", ".join(f"sensor.names[{n}]" for n in range(1, 6))}) OFFSET 0
    ) AS f
    WHERE unit IS NOT DISTINCT FROM sensor.names[6] AND hour IN ({_OWN_HOURS})
    AND NOT EXISTS (SELECT {of_sensor("{increases}", "hour = f.hour AND series = ANY(sensor.own_ids)")});
    INSERT INTO {{uncounted}} SELECT given, end_time, {Extent.FORMER} WHERE end_time IS NOT NULL;
    RETURN FOUND;
END"""
FORMER_FUNCTIONS: Final = {
    "copying": (f"(given bigint) RETURNS boolean {AS_OWNER} SET jit = off SET extra_float_digits = 1", _COPY)
}
"""The function returns whether the series has more figures. Without a series, it drops the view."""
