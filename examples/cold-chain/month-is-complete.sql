-- Shows whether the export of month-as-csv.sql is complete. It takes the same variables. The last row is the verdict.
-- Usage: psql -X sensors -v site=shop-7 -v month=2026-10 -v zone=Europe/Berlin -f month-is-complete.sql
-- A sensor may go 30 minutes without a good reading. For another limit, add: -v pause='2 hours'
\set ON_ERROR_STOP on
\set QUIET on
\pset footer off
\if :{?topics} \else \set topics 'freezers/%' \endif
\if :{?field} \else \set field celsius \endif
\if :{?pause} \else \set pause '30 minutes' \endif

SET TIME ZONE :'zone';
SELECT starts, starts + interval '1 month' AS ends FROM CAST(:'month' || '-01' AS timestamptz) AS starts \gset

WITH sensors AS (
    -- All of the site's sensors, so that one that was silent for the whole month is noticed too.
    SELECT DISTINCT concat_ws(' ', device, topic, nullif(source, '')) AS sensor
    FROM readings_series
    WHERE edge = :'site' AND topic LIKE :'topics' AND plain_field = :'field'
), times AS (
    SELECT concat_ws(' ', device, topic, nullif(source, '')) AS sensor, event_time
    FROM readings_fields
    WHERE edge = :'site' AND topic LIKE :'topics' AND plain_field = :'field' AND quality = 'good'
        AND event_time >= :'starts' AND event_time < :'ends'
    UNION ALL
    SELECT sensor, :'ends' FROM sensors  -- the last pause lasts until the month ends
), pauses AS (
    SELECT sensor, event_time - lag(event_time, 1, :'starts') OVER (PARTITION BY sensor ORDER BY event_time) AS pause
    FROM times
), checks (position, subject, ok, detail) AS (
    SELECT 1, 'site has delivered', coalesce(min(complete_up_to) >= :'ends', false),
        coalesce('up to ' || date_trunc('second', min(complete_up_to)), 'nothing is confirmed yet')
    FROM readings_complete WHERE edge = :'site'
    UNION ALL
    -- A gap without a site may concern any site, and a gap without a time may concern any month.
    SELECT 2, 'nothing was lost', count(*) = 0, 'gaps: ' || count(*)
    FROM readings_gaps
    WHERE coalesce(edge = :'site', true) AND coalesce(from_time < :'ends', true) AND coalesce(to_time >= :'starts', true)
    UNION ALL
    SELECT 3, 'site has sensors', count(*) > 0, 'sensors: ' || count(*) FROM sensors
    UNION ALL
    SELECT 4, sensor, max(pause) <= :'pause',
        format('good readings: %s, longest pause: %s', count(*) - 1, date_trunc('second', max(pause)))
    FROM pauses GROUP BY sensor
)
SELECT subject, CASE WHEN ok THEN 'yes' ELSE 'NO' END AS ok, detail
FROM (
    TABLE checks
    UNION ALL
    SELECT 5, 'month is complete', bool_and(ok), concat_ws(', ', :'site', :'month', :'zone') FROM checks
) AS report
ORDER BY position, subject;
