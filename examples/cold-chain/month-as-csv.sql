-- One local calendar month of a site's temperatures, as CSV. Run month-is-complete.sql first.
-- Usage: psql -X sensors -v site=shop-7 -v month=2026-10 -v zone=Europe/Berlin -f month-as-csv.sql > shop-7.csv
-- For other sensors, add a LIKE pattern for their topics, and their field: -v topics='fridges/%' -v field=temperature
\set ON_ERROR_STOP on
\set QUIET on
\if :{?topics} \else \set topics 'freezers/%' \endif
\if :{?field} \else \set field celsius \endif

-- In this zone, the month starts and ends at local midnight, also if the clocks change in between.
SET TIME ZONE :'zone';

COPY (
    SELECT edge AS site,
        concat_ws(' ', device, topic, nullif(source, '')) AS sensor,
        -- The offset from UTC tells the two hours apart that have the same local time in autumn.
        to_char(event_time, 'YYYY-MM-DD HH24:MI:SSTZH:TZM') AS local_time,
        value AS :"field",  -- empty unless the quality is good
        quality
    FROM readings_fields
    WHERE edge = :'site' AND topic LIKE :'topics' AND plain_field = :'field'
        AND event_time >= (:'month' || '-01')::timestamptz
        AND event_time < (:'month' || '-01')::timestamptz + interval '1 month'
    ORDER BY sensor, event_time
) TO STDOUT WITH (FORMAT csv, HEADER);
