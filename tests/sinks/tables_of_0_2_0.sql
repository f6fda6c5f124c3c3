-- What the PostgreSQL sink of version 0.2.0 creates. Never change it.
CREATE TABLE "readings" (
    edge text NOT NULL,
    stream text NOT NULL,
    sequence bigint,
    device text NOT NULL,
    topic text NOT NULL,
    event_time timestamptz NOT NULL,
    receive_time timestamptz,
    payload bytea NOT NULL,
    json jsonb,
    id text COLLATE "C" NOT NULL
, UNIQUE (event_time, id));
CREATE TABLE "readings_last" (
    edge text NOT NULL,
    stream text NOT NULL,
    sequence bigint,
    device text NOT NULL,
    topic text NOT NULL,
    event_time timestamptz NOT NULL,
    receive_time timestamptz,
    payload bytea NOT NULL,
    json jsonb,
    id text COLLATE "C" NOT NULL
, key bytea PRIMARY KEY) WITH (fillfactor = 50);
CREATE TABLE "readings_rejected" (
    edge text NOT NULL,
    stream text NOT NULL,
    sequence bigint,
    device text NOT NULL,
    topic text NOT NULL,
    event_time timestamptz NOT NULL,
    receive_time timestamptz,
    payload bytea NOT NULL,
    json jsonb,
    id text COLLATE "C" NOT NULL
, reason text NOT NULL, EXCLUDE USING hash (id WITH =));
CREATE TABLE "readings_offsets" (
    stream text, cluster_id text, stream_id text, partition integer, next_offset bigint NOT NULL,
    PRIMARY KEY (stream, cluster_id, stream_id, partition)
);
CREATE TABLE "readings_complete" (
    edge text, streams text[], complete_up_to timestamptz NOT NULL, PRIMARY KEY (edge, streams)
);
CREATE VIEW "readings_metrics" AS
SELECT
    CASE WHEN metric->>'time_ms' ~ '^[0-9]+$' AND length(metric->>'time_ms') < 16
        THEN to_timestamp((metric->>'time_ms')::bigint / 1000.0) ELSE event_time
    END AS time,
    edge, json->>'group' AS group_id, json->>'node' AS node_id, json->>'device' AS device_id,
    coalesce(metric->>'name', 'alias ' || (metric->>'alias')) AS name, metric->>'type' AS type,
    metric->'value' AS value, metric->>'unit' AS unit, metric ? 'historical' AS historical,
    device, topic, stream, event_time, receive_time, id
FROM "readings",
    jsonb_array_elements(CASE WHEN jsonb_typeof(json->'metrics') = 'array' THEN json->'metrics' END) AS metric
WHERE topic LIKE 'spBv1.0/%' AND json ? 'birth_known';
CREATE VIEW "readings_fields" AS
SELECT event_time, edge, device, topic, numbers.field, numbers.value, stream, receive_time
FROM "readings" AS event, LATERAL (
    WITH RECURSIVE nodes (path, node) AS (
        SELECT NULL::text, event.json
        UNION ALL
        SELECT concat_ws('.', path, child.key), child.value
        FROM nodes, LATERAL (
            SELECT key, value FROM jsonb_each(CASE WHEN jsonb_typeof(node) = 'object' THEN node END)
            UNION ALL
            SELECT (ordinality - 1)::text, value
            FROM jsonb_array_elements(CASE WHEN jsonb_typeof(node) = 'array' THEN node END) WITH ORDINALITY
        ) AS child
        WHERE jsonb_typeof(node) IN ('object', 'array')
    )
    SELECT coalesce(path, 'value') AS field,
        CASE
            WHEN jsonb_typeof(node) <> 'number' THEN NULL
            WHEN abs(node::numeric) < 1e-307 THEN 0
            WHEN abs(node::numeric) <= 1.797e308 THEN node::double precision
        END AS value
    FROM nodes WHERE jsonb_typeof(node) = 'number'
) AS numbers
WHERE NOT (topic LIKE 'spBv1.0/%' AND json ? 'birth_known')
UNION ALL
SELECT time, edge, device, topic, concat_ws('/', nullif(device_id, ''), name),
    CASE
        WHEN jsonb_typeof(value) <> 'number' THEN NULL
        WHEN abs(value::numeric) < 1e-307 THEN 0
        WHEN abs(value::numeric) <= 1.797e308 THEN value::double precision
    END,
    stream, receive_time
FROM "readings_metrics" WHERE jsonb_typeof(value) = 'number' AND topic !~ '^[^/]*/[^/]*/[ND](CMD|DEATH)/';
