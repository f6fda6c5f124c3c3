"""The indexes that find the series of a topic, and the conditions that use them. It does no I/O.

A hub has thousands of topics under one client id, and one topic may have thousands of sources or client ids. So a
lookup must reach its rows by all of their names. A topic can be longer than an index entry, so the indexes hold hashes.

Each function takes SQL expressions. The indexes hold those that it returns, so they may not change.
"""

from typing import Final


def node_key(edge: str, topic: str) -> str:
    """The hash of an edge and a topic. All topics of a Sparkplug B node have the same one, as in `node_topic`."""
    node = f"split_part({topic}, '/', 2) || split_part({topic}, '/', 4)"
    return f"hashtext({edge} || CASE WHEN {topic} LIKE 'spBv1.0/%/%/%' THEN {node} ELSE {topic} END)"


def source_keys(edge: str, topic: str, source: str) -> str:
    """An array with a key for each part of a source."""
    node = f"{node_key(edge, topic)}::text"
    return f"string_to_array({node} || replace({source}, ',', ',' || {node}), ',')"


NODE_KEY: Final = node_key("edge", "topic")
SOURCE_KEYS: Final = source_keys("edge", "topic", "source")
_ORIGIN_KEYS: Final = f"{NODE_KEY}, hashtext(topic), hashtext(stream || device)"

# The arrays tell colliding hashes apart. Comparing the columns themselves would let the planner choose another index.
HAS_ORIGIN: Final = f"""({_ORIGIN_KEYS}) = ({node_key("e", "t")}, hashtext(t), hashtext(s || d))
    AND ARRAY[edge, stream, device, topic] = ARRAY[e, s, d, t]"""
"""Whether a series has the edge `e`, the stream `s`, the device `d` and the topic `t`."""

# Only series that tables 2 filled are in the second index, and only those with a source are in the third.
INDEX_SERIES: Final = f"""
BEGIN
    IF NOT EXISTS (
        SELECT FROM pg_index WHERE indrelid = {{series_name}}::regclass
        AND pg_get_indexdef(indexrelid) LIKE '%hashtext((stream || device)), hashtext(field))'
    ) THEN
        CREATE INDEX ON {{series}} ({_ORIGIN_KEYS}, hashtext(field));
        CREATE INDEX ON {{series}} ({_ORIGIN_KEYS}) WHERE may_be_mixed;
        CREATE INDEX ON {{series}} USING gin ({SOURCE_KEYS}) WITH (fastupdate = off) WHERE source <> '';
    END IF;
END"""
"""A body in PL/pgSQL. The indexes have no names, because PostgreSQL then finds some that are free and short enough."""
