-- What the PostgreSQL sink of version 0.3.0 creates, and the rows that it wrote for some events. Never change it.
BEGIN;

CREATE TABLE IF NOT EXISTS "readings" (
    edge text NOT NULL,
    stream text NOT NULL,
    sequence bigint,
    device text NOT NULL,
    topic text NOT NULL,
    event_time timestamptz NOT NULL,
    receive_time timestamptz,
    payload bytea NOT NULL,
    json jsonb,
    id text COLLATE "C" NOT NULL,
    PRIMARY KEY (event_time, id)
);

CREATE TABLE IF NOT EXISTS "readings_last" (
    edge text NOT NULL,
    stream text NOT NULL,
    sequence bigint,
    device text NOT NULL,
    topic text NOT NULL,
    event_time timestamptz NOT NULL,
    receive_time timestamptz,
    payload bytea NOT NULL,
    json jsonb,
    id text COLLATE "C" NOT NULL,
    key bytea PRIMARY KEY
) WITH (fillfactor = 50);

CREATE TABLE IF NOT EXISTS "readings_rejected" (
    edge text NOT NULL,
    stream text NOT NULL,
    sequence bigint,
    device text NOT NULL,
    topic text NOT NULL,
    event_time timestamptz NOT NULL,
    receive_time timestamptz,
    payload bytea NOT NULL,
    json jsonb,
    id text COLLATE "C" NOT NULL,
    reason text NOT NULL,
    EXCLUDE USING hash (id WITH =)
);

CREATE TABLE IF NOT EXISTS "readings_offsets" (
    stream text, cluster_id text, stream_id text, partition integer, next_offset bigint NOT NULL,
    PRIMARY KEY (stream, cluster_id, stream_id, partition)
);

CREATE TABLE IF NOT EXISTS "readings_complete" (
    edge text, streams text[], complete_up_to timestamptz NOT NULL, has_gaps boolean, PRIMARY KEY (edge, streams)
);

DO $body$
DECLARE
    home regnamespace := (SELECT extnamespace FROM pg_extension WHERE extname = 'timescaledb');
BEGIN
    IF home IS NOT NULL AND NOT EXISTS (SELECT FROM "readings")
        AND (SELECT relkind FROM pg_class WHERE oid = '"readings"'::regclass) = 'r' THEN
        EXECUTE format(
            'SELECT %s.create_hypertable($1, $2, create_default_indexes => false, if_not_exists => true)', home
        ) USING '"readings"'::regclass, 'event_time'::name;
    END IF;
END
$body$;

CREATE TABLE IF NOT EXISTS "readings_series" (
    id bigint PRIMARY KEY,
    edge text NOT NULL, stream text NOT NULL, device text NOT NULL, topic text NOT NULL, field text NOT NULL, unit text,
    UNIQUE (edge, device, field, id)
);

CREATE TABLE IF NOT EXISTS "readings_values" (
    series bigint, event_time timestamptz, id bigint, receive_time timestamptz,
    value double precision, bad_quality text, text text,
    PRIMARY KEY (series, event_time, id)
);

CREATE TABLE IF NOT EXISTS "readings_hours" (
    series bigint, hour timestamptz, count bigint NOT NULL,
    minimum double precision NOT NULL, maximum double precision NOT NULL,
    first_received timestamptz NOT NULL, last_received timestamptz NOT NULL, sum numeric NOT NULL,
    PRIMARY KEY (series, hour)
) WITH (fillfactor = 85);

CREATE TABLE IF NOT EXISTS "readings_times" (
    event_time timestamptz, time timestamptz, receive_time timestamptz, id text COLLATE "C", metrics jsonb,
    PRIMARY KEY (event_time, id, time), UNIQUE (time, event_time, id)
);

CREATE TABLE IF NOT EXISTS "readings_losses" (
    id text PRIMARY KEY, edge text, stream text NOT NULL, from_time timestamptz, to_time timestamptz, count bigint,
    cause text NOT NULL, reason text NOT NULL, first_sequence bigint, last_sequence bigint,
    source text, first_offset bigint, last_offset bigint,
    UNIQUE (edge, to_time, id), UNIQUE (edge, stream, cause, first_sequence, id)
);

CREATE TABLE IF NOT EXISTS "readings_seen" (
    edge text, source text, stream text NOT NULL,
    last_offset bigint NOT NULL, sequence bigint NOT NULL, receive_time timestamptz NOT NULL,
    PRIMARY KEY (edge, source)
) WITH (fillfactor = 50);

CREATE TABLE IF NOT EXISTS "readings_progress" (
    edge text, stream text, complete_up_to timestamptz NOT NULL, PRIMARY KEY (edge, stream)
);

CREATE TABLE IF NOT EXISTS "readings_pending" (event_time timestamptz, id text COLLATE "C", PRIMARY KEY (event_time, id));

CREATE TABLE IF NOT EXISTS "readings_state" (
    is_only_row boolean PRIMARY KEY DEFAULT true CHECK (is_only_row),
    storage text, marker_time timestamptz, marker_id text,
    scan_time timestamptz, scan_id text NOT NULL DEFAULT '',
    offsets_before_reload jsonb NOT NULL DEFAULT '{}'
);

ALTER TABLE "readings_complete" ADD COLUMN IF NOT EXISTS has_gaps boolean;

CREATE OR REPLACE VIEW "readings_metrics" AS
SELECT time, edge,
    split_part(topic, '/', 2) AS group_id, split_part(topic, '/', 4) AS node_id, split_part(topic, '/', 5) AS device_id,
    coalesce(metric->>'name', 'alias ' || (metric->>'alias')) AS name, metric->>'type' AS type,
    metric->'value' AS value, metric->>'unit' AS unit, metric ? 'historical' AS historical,
    device, topic, stream, event_time, e.receive_time, id,
    coalesce(
        metric->>'quality',
        CASE metric->'properties'->>'Quality' WHEN '0' THEN 'bad' WHEN '500' THEN 'stale' ELSE 'good' END
    ) AS quality
FROM "readings_times" JOIN "readings" AS e USING (event_time, id),
    jsonb_array_elements(coalesce(metrics, json->'metrics')) AS metric;

CREATE OR REPLACE VIEW "readings_fields" AS
SELECT event_time, edge, device, topic, field, value, stream, receive_time,
    coalesce(bad_quality, 'good') AS quality, unit
FROM "readings_series" AS s JOIN "readings_values" AS v ON v.series = s.id
WHERE text IS NULL;

CREATE OR REPLACE VIEW "readings_hourly" AS
SELECT hour, edge, device, topic, field, count, minimum, maximum,
    CASE WHEN abs(sum) < 1e-290 THEN 0 ELSE (sum / count)::double precision END AS mean, sum,
    coalesce(hour <= complete_up_to - interval '1 hour', false)
        AND NOT EXISTS (SELECT FROM "readings_state" WHERE scan_time IS NOT NULL) AND NOT EXISTS (SELECT FROM "readings_pending")
        AND set_aside.edge IS NULL AS final,
    stream, unit
FROM (
    SELECT hour, edge, device, topic, field, stream, unit, count, minimum, maximum, sum
    FROM "readings_series" AS s JOIN "readings_hours" AS h ON h.series = s.id WHERE topic NOT LIKE 'spBv1.0/%'
    UNION ALL
    SELECT hour, edge, device, regexp_replace(topic, '^([^/]*/[^/]*/[ND])BIRTH/', '\1DATA/'), field, stream,
        max(unit), sum(count)::bigint, min(minimum), max(maximum), sum(sum)
    FROM "readings_series" AS s JOIN "readings_hours" AS h ON h.series = s.id WHERE topic LIKE 'spBv1.0/%' GROUP BY 1, 2, 3, 4, 5, 6
) AS hours
LEFT JOIN (SELECT DISTINCT edge, date_trunc('hour', event_time, 'UTC') AS hour FROM "readings_rejected") AS set_aside
    USING (edge, hour)
LEFT JOIN (SELECT edge, min(complete_up_to) AS complete_up_to FROM "readings_complete" GROUP BY 1) AS complete USING (edge);

CREATE OR REPLACE VIEW "readings_gaps" AS
WITH counted AS (
    SELECT *, CASE
        WHEN edge IS NULL THEN count
        WHEN EXISTS (
            SELECT FROM "readings_seen" AS s
            WHERE s.edge = l.edge AND s.stream = l.stream AND s.source <> l.source AND s.sequence >= l.first_sequence
        ) OR EXISTS (SELECT FROM "readings_losses" WHERE id = 'unknown/' || l.stream) THEN 0
        ELSE greatest(0, last_sequence - first_sequence + 1 - (
            SELECT coalesce(sum(least(
                d.count, least(d.last_sequence, l.last_sequence) - greatest(d.first_sequence, l.first_sequence) + 1
            )), 0)
            FROM "readings_losses" AS d
            WHERE (d.edge, d.stream, d.cause) = (l.edge, l.stream, 'dropped') AND d.first_sequence BETWEEN (
                SELECT coalesce(max(first_sequence), 1) FROM "readings_losses"
                WHERE (edge, stream, cause) = (l.edge, l.stream, 'dropped') AND first_sequence <= l.first_sequence
            ) AND l.last_sequence
            AND d.last_sequence >= l.first_sequence AND (d.to_time < l.from_time) IS NOT TRUE
        ))
    END AS events,
    first_offset > max(last_offset) OVER (
        PARTITION BY source ORDER BY first_offset, id ROWS BETWEEN UNBOUNDED PRECEDING AND 1 PRECEDING
    ) AS starts_group
    FROM "readings_losses" AS l WHERE source IS NOT NULL
), grouped AS (
    SELECT *, count(*) FILTER (WHERE starts_group) OVER (PARTITION BY source ORDER BY first_offset) AS number
    FROM counted
), balanced AS (
    SELECT *, sum(CASE WHEN edge IS NULL THEN events ELSE -events END) OVER (PARTITION BY source, number) AS left_over
    FROM grouped
)
SELECT edge, stream, from_time, to_time, count, cause, reason, first_sequence, last_sequence FROM "readings_losses"
WHERE source IS NULL
UNION ALL
SELECT edge, stream, from_time, to_time, events::bigint, cause, reason, first_sequence, last_sequence FROM balanced
WHERE edge IS NOT NULL AND events > 0 AND left_over >= 0
UNION ALL
SELECT NULL, stream, CASE WHEN count(from_time) = count(*) THEN min(from_time) END, max(to_time),
    (CASE WHEN left_over > 0 THEN left_over ELSE sum(events) END)::bigint, cause, min(reason), NULL, NULL
FROM balanced WHERE edge IS NULL AND left_over <> 0 GROUP BY source, number, left_over, stream, cause
UNION ALL
SELECT edge, stream, coalesce(receive_time, event_time), coalesce(receive_time, event_time), 1, 'rejected', reason,
    sequence, sequence
FROM "readings_rejected" AS r WHERE NOT EXISTS (SELECT FROM "readings" AS e WHERE e.event_time = r.event_time AND e.id = r.id);

SELECT set_config('search_path', current_setting('search_path') || ', pg_temp', true);
CREATE OR REPLACE FUNCTION "readings_queue"() RETURNS trigger
LANGUAGE plpgsql SECURITY DEFINER SET search_path FROM CURRENT AS $body$
BEGIN
    INSERT INTO "readings_pending" VALUES (new.event_time, new.id) ON CONFLICT DO NOTHING;
    RETURN NULL;
END
$body$;
DROP TRIGGER IF EXISTS tidegate_queue_values ON "readings";
CREATE TRIGGER tidegate_queue_values AFTER INSERT ON "readings" FOR EACH ROW
WHEN (current_setting('tidegate.writes_values', true) IS DISTINCT FROM 'on') EXECUTE FUNCTION "readings_queue"();

DO $body$
DECLARE
    key name := (
        SELECT relname FROM pg_index JOIN pg_class ON oid = indexrelid WHERE indrelid = '"readings"'::regclass
        AND indisunique AND indisvalid AND indpred IS NULL AND indnatts = 2 AND ARRAY['event_time', 'id']::name[]
        = ARRAY(SELECT attname FROM pg_attribute WHERE attrelid = indrelid AND attnum = ANY(indkey) ORDER BY 1) LIMIT 1
    );
BEGIN
    IF '"readings"'::regclass IN (
        SELECT oid FROM pg_class
        WHERE relreplident = 'd' AND NOT EXISTS (SELECT FROM pg_index WHERE indrelid = oid AND indisprimary)
    ) THEN
        EXECUTE format('ALTER TABLE %s REPLICA IDENTITY USING INDEX %I', '"readings"', key);
    END IF;
    IF '"readings_rejected"'::regclass IN (
        SELECT oid FROM pg_class
        WHERE relreplident = 'd' AND NOT EXISTS (SELECT FROM pg_index WHERE indrelid = oid AND indisprimary)
    ) THEN
        ALTER TABLE "readings_rejected" REPLICA IDENTITY FULL;
    END IF;
END
$body$;

COMMIT;

BEGIN;
SET LOCAL tidegate.writes_values = 'on';
INSERT INTO readings VALUES ('plant-7', 'events', 1, 'd', 'boiler', '2023-11-14 22:13:20+00', '2023-11-14 22:13:20+00', '\x7b2263656c73697573223a2037317d', '{"celsius": 71}', 'plant-7/events/1/1700000000000');
INSERT INTO readings VALUES ('plant-7', 'events', 2, 'd', 'power', '2023-11-14 22:13:20+00', '2023-11-14 22:13:20.001+00', '\x7b2276616c7565223a20352c2022756f6d223a202257227d', '{"uom": "W", "value": 5}', 'plant-7/events/2/1700000000001');
INSERT INTO readings VALUES ('plant-7', 'events', 3, 'd', 'hub', '2023-11-14 22:13:20+00', '2023-11-14 22:13:20.002+00', '\x7b2273656e736f72223a202261222c202263223a20317d', '{"c": 1, "sensor": "a"}', 'plant-7/events/3/1700000000002');
INSERT INTO readings VALUES ('plant-7', 'events', 4, 'd', 'hub', '2023-11-14 22:13:20+00', '2023-11-14 22:13:20.003+00', '\x7b2273656e736f72223a202262222c202263223a2033307d', '{"c": 30, "sensor": "b"}', 'plant-7/events/4/1700000000003');
INSERT INTO readings VALUES ('plant-7', 'events', 5, 'd', 'records', '2023-11-14 22:13:20+00', '2023-11-14 22:13:20.004+00', '\x5b7b226e616d65223a202268656174222c202276616c7565223a203138312e357d2c207b226e616d65223a20227370656564222c202276616c7565223a20313436327d5d', '[{"name": "heat", "value": 181.5}, {"name": "speed", "value": 1462}]', 'plant-7/events/5/1700000000004');
INSERT INTO readings VALUES ('plant-7', 'events', 6, 'd', 'timed', '2023-11-14 22:13:20+00', '2023-11-14 22:13:20.005+00', '\x7b227473223a20313639393939393030302c202263223a20327d', '{"c": 2, "ts": 1699999000}', 'plant-7/events/6/1700000000005');
INSERT INTO readings VALUES ('plant-7', 'events', 7, 'd', 'units', '2023-11-14 22:13:20+00', '2023-11-14 22:13:20.006+00', '\x5b7b226e223a202278222c202276223a20312c202275223a20226c6f6e227d2c207b226e223a202278222c202276223a20322c202275223a20226c6174227d5d', '[{"n": "x", "u": "lon", "v": 1}, {"n": "x", "u": "lat", "v": 2}]', 'plant-7/events/7/1700000000006');
INSERT INTO readings VALUES ('plant-7', 'events', 8, 'd', 'ahead', '2023-11-14 22:13:20+00', '2023-11-14 22:13:20.007+00', '\x5b7b226e223a202278222c202276223a20332c202274223a20313730303930303030307d5d', '[{"n": "x", "t": 1700900000, "v": 3}]', 'plant-7/events/8/1700000000007');
INSERT INTO readings VALUES ('plant-7', 'events', 9, 'd', 'far', '2023-11-14 22:13:20+00', '2023-11-14 22:13:20.008+00', '\x5b7b226e223a202278222c202276223a20342c202274223a203930303030303030303030307d5d', '[{"n": "x", "t": 900000000000, "v": 4}]', 'plant-7/events/9/1700000000008');
INSERT INTO readings VALUES ('plant-7', 'events', 10, 'd', 'huge', '2023-11-14 22:13:20+00', '2023-11-14 22:13:20.009+00', '\x7b2263223a20312e37652b3330382c202264223a20312e37652b3330387d', '{"c": 170000000000000000000000000000000000000000000000000000000000000000000000000000000000000000000000000000000000000000000000000000000000000000000000000000000000000000000000000000000000000000000000000000000000000000000000000000000000000000000000000000000000000000000000000000000000000000000000000000000000000000000, "d": 170000000000000000000000000000000000000000000000000000000000000000000000000000000000000000000000000000000000000000000000000000000000000000000000000000000000000000000000000000000000000000000000000000000000000000000000000000000000000000000000000000000000000000000000000000000000000000000000000000000000000000000}', 'plant-7/events/10/1700000000009');
INSERT INTO readings VALUES ('plant-7', 'events', 11, 'd', 'clock', '287168-08-24 16:00:00+00', '2023-11-14 22:13:20.01+00', '\x7b2263223a20357d', '{"c": 5}', 'plant-7/events/11/1700000000010');
INSERT INTO readings_hours VALUES (184195716633726349, '2023-11-14 22:00:00+00', 1, 2, 2, '2023-11-14 22:13:20.005+00', '2023-11-14 22:13:20.005+00', 2.0);
INSERT INTO readings_hours VALUES (1131571944932162223, '2023-11-14 22:00:00+00', 2, 1, 30, '2023-11-14 22:13:20.002+00', '2023-11-14 22:13:20.003+00', 31.0);
INSERT INTO readings_hours VALUES (1245205163677830919, '2023-11-14 22:00:00+00', 1, 5, 5, '2023-11-14 22:13:20.001+00', '2023-11-14 22:13:20.001+00', 5.0);
INSERT INTO readings_hours VALUES (1282828042156156731, '287168-08-24 16:00:00+00', 1, 5, 5, '2023-11-14 22:13:20.01+00', '2023-11-14 22:13:20.01+00', 5.0);
INSERT INTO readings_hours VALUES (1515588577914253067, '2023-11-14 22:00:00+00', 1, 1462, 1462, '2023-11-14 22:13:20.004+00', '2023-11-14 22:13:20.004+00', 1462.0);
INSERT INTO readings_hours VALUES (2122860100601615406, '2023-11-14 22:00:00+00', 1, 1.7e+308, 1.7e+308, '2023-11-14 22:13:20.009+00', '2023-11-14 22:13:20.009+00', 170000000000000000000000000000000000000000000000000000000000000000000000000000000000000000000000000000000000000000000000000000000000000000000000000000000000000000000000000000000000000000000000000000000000000000000000000000000000000000000000000000000000000000000000000000000000000000000000000000000000000000000);
INSERT INTO readings_hours VALUES (2179671804210604225, '2023-11-14 22:00:00+00', 1, 71, 71, '2023-11-14 22:13:20+00', '2023-11-14 22:13:20+00', 71.0);
INSERT INTO readings_hours VALUES (3197045482029539260, '2023-11-25 08:00:00+00', 1, 3, 3, '2023-11-14 22:13:20.007+00', '2023-11-14 22:13:20.007+00', 3.0);
INSERT INTO readings_hours VALUES (3588500619912645504, '30489-11-11 16:00:00+00', 1, 4, 4, '2023-11-14 22:13:20.008+00', '2023-11-14 22:13:20.008+00', 4.0);
INSERT INTO readings_hours VALUES (3905662041815332527, '2023-11-14 22:00:00+00', 1, 1.7e+308, 1.7e+308, '2023-11-14 22:13:20.009+00', '2023-11-14 22:13:20.009+00', 170000000000000000000000000000000000000000000000000000000000000000000000000000000000000000000000000000000000000000000000000000000000000000000000000000000000000000000000000000000000000000000000000000000000000000000000000000000000000000000000000000000000000000000000000000000000000000000000000000000000000000000);
INSERT INTO readings_hours VALUES (4447876370649560150, '2023-11-14 22:00:00+00', 2, 1, 2, '2023-11-14 22:13:20.006+00', '2023-11-14 22:13:20.006+00', 3.0);
INSERT INTO readings_hours VALUES (4772650357372175161, '2023-11-14 22:00:00+00', 1, 1699999000, 1699999000, '2023-11-14 22:13:20.005+00', '2023-11-14 22:13:20.005+00', 1699999000.0);
INSERT INTO readings_hours VALUES (6162793924735664343, '2023-11-14 22:00:00+00', 1, 181.5, 181.5, '2023-11-14 22:13:20.004+00', '2023-11-14 22:13:20.004+00', 181.5);
INSERT INTO readings_last VALUES ('plant-7', 'events', 1, 'd', 'boiler', '2023-11-14 22:13:20+00', '2023-11-14 22:13:20+00', '\x7b2263656c73697573223a2037317d', '{"celsius": 71}', 'plant-7/events/1/1700000000000', '\x105e3c9ccd196fa582c1bdccff652e7cbf912d6852fb634c8f1020884b3bf9e6');
INSERT INTO readings_last VALUES ('plant-7', 'events', 5, 'd', 'records', '2023-11-14 22:13:20+00', '2023-11-14 22:13:20.004+00', '\x5b7b226e616d65223a202268656174222c202276616c7565223a203138312e357d2c207b226e616d65223a20227370656564222c202276616c7565223a20313436327d5d', '[{"name": "heat", "value": 181.5}, {"name": "speed", "value": 1462}]', 'plant-7/events/5/1700000000004', '\x1880738d53428e4cb51cf39a95c80a5ce3bbaa3cbdf6889c3a602300fc63a5e7');
INSERT INTO readings_last VALUES ('plant-7', 'events', 10, 'd', 'huge', '2023-11-14 22:13:20+00', '2023-11-14 22:13:20.009+00', '\x7b2263223a20312e37652b3330382c202264223a20312e37652b3330387d', '{"c": 170000000000000000000000000000000000000000000000000000000000000000000000000000000000000000000000000000000000000000000000000000000000000000000000000000000000000000000000000000000000000000000000000000000000000000000000000000000000000000000000000000000000000000000000000000000000000000000000000000000000000000000, "d": 170000000000000000000000000000000000000000000000000000000000000000000000000000000000000000000000000000000000000000000000000000000000000000000000000000000000000000000000000000000000000000000000000000000000000000000000000000000000000000000000000000000000000000000000000000000000000000000000000000000000000000000}', 'plant-7/events/10/1700000000009', '\x6f8e06fd35ffb738d65a157178a59f104eeed6ad9c9076e3f8223b751f4d0f0c');
INSERT INTO readings_last VALUES ('plant-7', 'events', 4, 'd', 'hub', '2023-11-14 22:13:20+00', '2023-11-14 22:13:20.003+00', '\x7b2273656e736f72223a202262222c202263223a2033307d', '{"c": 30, "sensor": "b"}', 'plant-7/events/4/1700000000003', '\x74ae0f1b745e2a4b6791c5283089cee782427f5244ab378f7203a6bf71ef6308');
INSERT INTO readings_last VALUES ('plant-7', 'events', 6, 'd', 'timed', '2023-11-14 22:13:20+00', '2023-11-14 22:13:20.005+00', '\x7b227473223a20313639393939393030302c202263223a20327d', '{"c": 2, "ts": 1699999000}', 'plant-7/events/6/1700000000005', '\x766c0edf535d8e1d701f7ea5eb5fe8a40b8107133d39e16e9339f43c976b2bb0');
INSERT INTO readings_last VALUES ('plant-7', 'events', 2, 'd', 'power', '2023-11-14 22:13:20+00', '2023-11-14 22:13:20.001+00', '\x7b2276616c7565223a20352c2022756f6d223a202257227d', '{"uom": "W", "value": 5}', 'plant-7/events/2/1700000000001', '\x7efa2bb146d33cc9832bd9ea365a927d8393553652c5dfe7cd637165970827b1');
INSERT INTO readings_last VALUES ('plant-7', 'events', 11, 'd', 'clock', '287168-08-24 16:00:00+00', '2023-11-14 22:13:20.01+00', '\x7b2263223a20357d', '{"c": 5}', 'plant-7/events/11/1700000000010', '\x853b17843c50afa02fdbc63457ff8a7f2f4ecdb65839e86bb2602824dcd225f7');
INSERT INTO readings_last VALUES ('plant-7', 'events', 9, 'd', 'far', '2023-11-14 22:13:20+00', '2023-11-14 22:13:20.008+00', '\x5b7b226e223a202278222c202276223a20342c202274223a203930303030303030303030307d5d', '[{"n": "x", "t": 900000000000, "v": 4}]', 'plant-7/events/9/1700000000008', '\x8e1603b0347f0fb863f3635db29c7d7dcd696dd9e59c84265c4069f8a4921aff');
INSERT INTO readings_last VALUES ('plant-7', 'events', 8, 'd', 'ahead', '2023-11-14 22:13:20+00', '2023-11-14 22:13:20.007+00', '\x5b7b226e223a202278222c202276223a20332c202274223a20313730303930303030307d5d', '[{"n": "x", "t": 1700900000, "v": 3}]', 'plant-7/events/8/1700000000007', '\x91fd2aef17c9c5eda6d83a8afd602fdca7d16a3df0fd9bf6dc14379b86380230');
INSERT INTO readings_last VALUES ('plant-7', 'events', 7, 'd', 'units', '2023-11-14 22:13:20+00', '2023-11-14 22:13:20.006+00', '\x5b7b226e223a202278222c202276223a20312c202275223a20226c6f6e227d2c207b226e223a202278222c202276223a20322c202275223a20226c6174227d5d', '[{"n": "x", "u": "lon", "v": 1}, {"n": "x", "u": "lat", "v": 2}]', 'plant-7/events/7/1700000000006', '\xa8b150ed255b2d7b269ad5d9f4603c5fd89c9834499b20813f5ac6208e149db2');
INSERT INTO readings_offsets VALUES ('events', 'cluster', 'stream', 0, 11);
INSERT INTO readings_seen VALUES ('plant-7', 'events/cluster/stream/0', 'events', 10, 11, '2023-11-14 22:13:20.01+00');
INSERT INTO readings_series VALUES (184195716633726349, 'plant-7', 'events', 'd', 'timed', 'c', NULL);
INSERT INTO readings_series VALUES (1131571944932162223, 'plant-7', 'events', 'd', 'hub', 'c', NULL);
INSERT INTO readings_series VALUES (1245205163677830919, 'plant-7', 'events', 'd', 'power', 'value', NULL);
INSERT INTO readings_series VALUES (1282828042156156731, 'plant-7', 'events', 'd', 'clock', 'c', NULL);
INSERT INTO readings_series VALUES (1515588577914253067, 'plant-7', 'events', 'd', 'records', '1.value', NULL);
INSERT INTO readings_series VALUES (2122860100601615406, 'plant-7', 'events', 'd', 'huge', 'd', NULL);
INSERT INTO readings_series VALUES (2179671804210604225, 'plant-7', 'events', 'd', 'boiler', 'celsius', NULL);
INSERT INTO readings_series VALUES (3197045482029539260, 'plant-7', 'events', 'd', 'ahead', 'x', NULL);
INSERT INTO readings_series VALUES (3588500619912645504, 'plant-7', 'events', 'd', 'far', 'x', NULL);
INSERT INTO readings_series VALUES (3905662041815332527, 'plant-7', 'events', 'd', 'huge', 'c', NULL);
INSERT INTO readings_series VALUES (4447876370649560150, 'plant-7', 'events', 'd', 'units', 'x', 'lat');
INSERT INTO readings_series VALUES (4772650357372175161, 'plant-7', 'events', 'd', 'timed', 'ts', NULL);
INSERT INTO readings_series VALUES (6162793924735664343, 'plant-7', 'events', 'd', 'records', '0.value', NULL);
INSERT INTO readings_state VALUES (true, '16385/16385', '287168-08-24 16:00:00+00', 'plant-7/events/11/1700000000010', NULL, '', '{}');
INSERT INTO readings_values VALUES (2179671804210604225, '2023-11-14 22:13:20+00', 2242534498660688917, '2023-11-14 22:13:20+00', 71, NULL, NULL);
INSERT INTO readings_values VALUES (1245205163677830919, '2023-11-14 22:13:20+00', 2061166603806800355, '2023-11-14 22:13:20.001+00', 5, NULL, NULL);
INSERT INTO readings_values VALUES (1131571944932162223, '2023-11-14 22:13:20+00', 1879798708952911793, '2023-11-14 22:13:20.002+00', 1, NULL, NULL);
INSERT INTO readings_values VALUES (1131571944932162223, '2023-11-14 22:13:20+00', 1698430814099023231, '2023-11-14 22:13:20.003+00', 30, NULL, NULL);
INSERT INTO readings_values VALUES (6162793924735664343, '2023-11-14 22:13:20+00', 1517062919245134669, '2023-11-14 22:13:20.004+00', 181.5, NULL, NULL);
INSERT INTO readings_values VALUES (1515588577914253067, '2023-11-14 22:13:20+00', 1517062919245134669, '2023-11-14 22:13:20.004+00', 1462, NULL, NULL);
INSERT INTO readings_values VALUES (4772650357372175161, '2023-11-14 22:13:20+00', 1335695024391246107, '2023-11-14 22:13:20.005+00', 1699999000, NULL, NULL);
INSERT INTO readings_values VALUES (184195716633726349, '2023-11-14 22:13:20+00', 1335695024391246107, '2023-11-14 22:13:20.005+00', 2, NULL, NULL);
INSERT INTO readings_values VALUES (4447876370649560150, '2023-11-14 22:13:20+00', 1154327129537357545, '2023-11-14 22:13:20.006+00', 1, NULL, NULL);
INSERT INTO readings_values VALUES (4447876370649560150, '2023-11-14 22:13:20+00', 1154327129537357546, '2023-11-14 22:13:20.006+00', 2, NULL, NULL);
INSERT INTO readings_values VALUES (3197045482029539260, '2023-11-25 08:13:20+00', 972959234683468983, '2023-11-14 22:13:20.007+00', 3, NULL, NULL);
INSERT INTO readings_values VALUES (3588500619912645504, '30489-11-11 16:00:00+00', 791591339829580421, '2023-11-14 22:13:20.008+00', 4, NULL, NULL);
INSERT INTO readings_values VALUES (3905662041815332527, '2023-11-14 22:13:20+00', 610223444975691859, '2023-11-14 22:13:20.009+00', 1.7e+308, NULL, NULL);
INSERT INTO readings_values VALUES (2122860100601615406, '2023-11-14 22:13:20+00', 610223444975691859, '2023-11-14 22:13:20.009+00', 1.7e+308, NULL, NULL);
INSERT INTO readings_values VALUES (1282828042156156731, '287168-08-24 16:00:00+00', 428855550121803297, '2023-11-14 22:13:20.01+00', 5, NULL, NULL);
COMMIT;
