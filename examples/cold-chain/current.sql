-- Each freezer's newest temperature, and its age.
-- Usage: psql sensors -f current.sql
SELECT edge AS site, topic, value AS celsius, date_trunc('second', now() - event_time) AS age
FROM readings_current
WHERE topic LIKE 'freezers/%' AND plain_field = 'celsius'
ORDER BY edge, topic;
