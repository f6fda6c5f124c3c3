-- The transaction that the manual printed before `tidegate sink postgres erase` existed. Users have copies of it.
BEGIN;
CREATE TEMP TABLE bad ON COMMIT DROP AS
    SELECT 'plant-7' AS edge, 'probe' AS device,
        timestamptz '2026-03-02 08:00Z' AS from_time, timestamptz '2026-03-02 10:00Z' AS to_time;
UPDATE bad SET from_time = date_trunc('hour', from_time, 'UTC'),
    to_time = date_trunc('hour', to_time + interval '59:59.999', 'UTC');

DELETE FROM readings AS r USING bad
    WHERE (r.edge, r.device) = (bad.edge, bad.device) AND event_time >= from_time AND event_time < to_time;
DELETE FROM readings_last AS r USING bad
    WHERE (r.edge, r.device) = (bad.edge, bad.device) AND event_time >= from_time AND event_time < to_time;
DELETE FROM readings_values USING bad JOIN readings_series AS s USING (edge, device)
    WHERE series = s.id AND event_time >= from_time AND event_time < to_time;
DELETE FROM readings_hours USING bad JOIN readings_series AS s USING (edge, device)
    WHERE series = s.id AND hour >= from_time AND hour < to_time;
DELETE FROM readings_spans USING bad JOIN readings_series AS s USING (edge, device)
    WHERE series = s.id AND hour >= from_time AND hour < to_time;
COMMIT;
