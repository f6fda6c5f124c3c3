-- For each day (UTC) and pump: how long it ran and how much it pumped, beside the well's lowest level.
-- Usage: psql sensors -f daily-report.sql
WITH running AS (
    SELECT day, topic, duration_s, true AS has_run
    FROM readings_daily_states
    WHERE edge = 'station-1' AND field = 'state' AND word = 'RUN'
), well AS (
    SELECT date_trunc('day', hour, 'UTC') AS day, min(minimum) AS lowest
    FROM readings_hourly
    WHERE edge = 'station-1' AND field = 'level'
    GROUP BY 1
)
SELECT (day AT TIME ZONE 'UTC')::date AS day,
    topic AS pump,
    round(CASE WHEN has_run THEN duration_s ELSE 0 END::numeric / 3600, 1) AS hours_run,
    round(increase::numeric) AS pumped_m3,
    rollovers,
    round(lowest::numeric, 2) AS lowest_level_m
FROM readings_daily_counters
    LEFT JOIN running USING (day, topic)
    LEFT JOIN well USING (day)
WHERE edge = 'station-1' AND field = 'volume'
ORDER BY 1, 2;
