"""Finds the names under which a sensor already has series, inside the caller's transaction.

A sensor may publish under several client ids, or with several spellings of its address. The columns `device` and
`source` show one of them that was really sent, and are never changed. This module does not decide what a sensor is.
It compares the `parts` of a sender with those of the stored names, and the match with the newest value is the *host*.

A topic may have thousands of names, so only those are read that can be a sender's host. Most senders have a fixed
client id and no address. Their own names are the only ones that can match, so nothing is read for them.
"""

import json
from collections import defaultdict
from collections.abc import Iterable, Mapping, Sequence
from contextlib import suppress
from itertools import product
from typing import Final, NamedTuple

from tidegate_sinks.postgres.database import Connection
from tidegate_sinks.postgres.rows import storable_text
from tidegate_sinks.postgres.senders import Sent, Series, digest
from tidegate_sinks.postgres.tables.packs import values_of
from tidegate_sinks.postgres.tables.series_indexes import NODE_KEY, SOURCE_KEYS, node_key, source_keys
from tidegate_values.sensors import Doubt, Sensor
from tidegate_values.sensors.advisor import Advisor
from tidegate_values.sensors.doubts import about_joined_ids, about_joined_words
from tidegate_values.sensors.joined import Joined, group_of
from tidegate_values.sensors.sender import Sender, device_of, node_topic

# A row of `given` asks for one topic if its parts are null, for the whole node if they are empty, and else for the
# sources that have all of its parts. A row with a colliding hash does no harm, because it has its own edge and topic.
_READ_NAMES: Final = f"""
    SELECT edge, topic, device, source, coalesce(max(source_id), source), bool_or(is_declared) FROM (
        SELECT s.*, min(ARRAY[device, source]) OVER of_node <> max(ARRAY[device, source]) OVER of_node AS has_others
        FROM unnest($1::text[], $2::text[], $3::text[]) AS given (e, t, parts), {node_key("e", "t")} AS node, LATERAL (
            SELECT * FROM {{series}} WHERE parts IS NULL AND ({NODE_KEY}, hashtext(topic)) = (node, hashtext(t))
            UNION ALL SELECT * FROM {{series}} WHERE parts = '' AND {NODE_KEY} = node
            UNION ALL SELECT * FROM {{series}}
            WHERE parts <> '' AND source <> '' AND {SOURCE_KEYS} @> {source_keys("e", "t", "parts")} OFFSET 0
        ) AS s WHERE NOT is_named WINDOW of_node AS (PARTITION BY node)
    ) AS s GROUP BY 1, 2, 3, 4
    ORDER BY max(CASE WHEN has_others THEN (
        SELECT coalesce(receive_time, event_time) FROM {values_of("s.id", nearest="DESC")} AS v
        WHERE series = s.id ORDER BY event_time DESC LIMIT 1
    ) END) NULLS FIRST, device, source
"""
_READ_JOINED: Final = """
    SELECT key, history FROM unnest($1::bigint[], $2::bigint[]) AS given (s, k),
    LATERAL (SELECT * FROM {histories} WHERE (site, key) = (s, k) OFFSET 0) AS found
"""


class Host(NamedTuple):
    """The names of a sender's series."""

    device: str
    source: str
    doubts: tuple[Doubt, ...] = ()
    """The advice, if they are its names only because version 0.5.0 has joined it."""


class _Stored(NamedTuple):
    device: str
    source: str
    source_id: str
    is_declared: bool


class _Topic:
    """The stored names of a topic, the newest last. A receiver may have heard thousands, so they are indexed."""

    def __init__(self) -> None:
        self._by_part: defaultdict[tuple[str, str], list[_Stored]] = defaultdict(list)
        """By each device that the name can have among a sender's `parts`, and by each part of its source."""
        self._by_device: dict[str, bool] = {}

    def add(self, stored: _Stored) -> None:
        self._by_device[stored.device] = stored.is_declared or self._by_device.get(stored.device, False)
        for key in product({"", stored.device, device_of(stored.device)}, set(stored.source.split(","))):
            self._by_part[key].append(stored)

    def host_of(self, sent: Sent, joined: Joined | None) -> Host:
        """Return a sender's host. A sensor without series becomes the host of its later senders."""
        sender, doubts = sent.sender, list[Doubt]()
        if sent.is_stored and self._by_device.get(sender.device):
            sender = sender._replace(is_own=True)
        if joined and (source := joined.source_of(sender)) is not None:
            doubts += [about_joined_words(sender, sent.source)] if sender.has_words else []
            sender = sender._replace(source=source)
        if joined and (device := joined.device_of(sender)) is not None:
            doubts.append(about_joined_ids(sender, device))
            if sender.device not in self._by_device:  # what 0.4.0 has stored apart stays apart
                sender = sender._replace(device=device)
        if found := self._newest(sender):
            return Host(found.device, found.source if sender.source else "", tuple(doubts))
        self.add(_Stored(sender.device, sender.source, sender.source_id, sent.is_declared))
        return Host(sender.device, sender.source, tuple(doubts))

    def _newest(self, sender: Sender) -> _Stored | None:
        device, source = sender.parts
        for one in reversed(min((self._by_part[device, part] for part in source.split(",")), key=len)):
            is_same = one.device == sender.device or (
                not one.is_declared and sender._replace(device=one.device).parts[0] == device
            )
            if is_same and sender.has_source(one.source):
                return one
        return None


async def find_hosts(connection: Connection, all_series: Sequence[Series], advisor: Advisor) -> dict[Sent, Host]:
    """Return the host of each sender that has no name from a mapping. Show the advisor the topics that it lacks."""
    events = {one.sent: one.event for one in all_series if not one.sent.sender.is_named}
    if not events:
        return {}
    places = {sent: (storable_text(sent.sender.edge), storable_text(sent.sender.topic)) for sent in events}
    joined = await _read_joined(connection, events)
    new = [sent for sent in events if not (advisor.knows(*sent.sender[:2]) or sent.is_stored)]  # a remap shows it all
    asked: set[tuple[str, str, str | None]] = {(*places[sent], None) for sent in new}
    for sent, (edge, topic) in places.items():
        if (parts := _parts_of_hosts(sent, joined[sent])) is not None:
            asked.add((edge, node_topic(topic), storable_text(parts)))
    nodes: defaultdict[tuple[str, str], _Topic] = defaultdict(_Topic)
    names: defaultdict[tuple[str, str], list[_Stored]] = defaultdict(list)
    for edge, topic, *rest in await connection.send_rows(_READ_NAMES, asked):
        nodes[edge, node_topic(topic)].add(stored := _Stored(*rest))
        names[edge, topic].append(stored)
    for sent in new:
        senders, event = _senders(sent.sensor.sender, names.pop(places[sent], ())), events[sent]
        advisor.recall(Sensor.of(one, event.mappings if event else None) for one in senders)
    return {sent: nodes[edge, node_topic(topic)].host_of(sent, joined[sent]) for sent, (edge, topic) in places.items()}


def _parts_of_hosts(sent: Sent, joined: Joined | None) -> str | None:
    """Return the parts that the source of a sender's host has, or None if it can only be its own host."""
    sender = sent.sender
    device, source = sender.parts
    if joined or (sent.is_stored and device != sender.device):  # any series of a device may show that it is declared
        return ""
    return source if sender.is_address or device != sender.device else None


def _senders(like: Sender, names: Sequence[_Stored]) -> list[Sender]:
    """Return the stored senders of a sender's topic. If it is among them, it comes last."""
    senders = [
        like
        if one.device == like.device and like.has_source(one.source)
        else Sender(like.edge, like.topic, one.device, one.is_declared or None, one.source, one.source_id)
        for one in names
    ]
    return sorted(senders, key=lambda one: one is like)


async def _read_joined(connection: Connection, all_sent: Iterable[Sent]) -> Mapping[Sent, Joined | None]:
    keys = {sent: (digest(sent.sender.edge), digest(*group_of(sent.sender))) for sent in all_sent}
    joined = {}
    for key, text in await connection.send_rows(_READ_JOINED, set(keys.values())):
        with suppress(ValueError):
            joined[key] = Joined.read(json.loads(text))
    return {sent: joined.get(key) for sent, (_, key) in keys.items()}
