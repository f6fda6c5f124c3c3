-- Each sensor's newest number or word.
-- Usage: psql sensors -f current.sql
SELECT topic, field, round(value::numeric, 2)::text AS value, unit FROM readings_current WHERE edge = 'station-1'
UNION ALL
SELECT topic, field, word, NULL FROM readings_current_states WHERE edge = 'station-1'
ORDER BY topic, field;
