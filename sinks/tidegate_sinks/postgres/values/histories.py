"""Stores what `tidegate.sensors` learns about client ids and words, inside the caller's transaction.

So all sinks of a table, and a remap, give a value to the same sensor. Most groups only ever have one sender, and get no
row. When a second one appears, the history begins with the series that the table has.
"""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Collection, Container, Iterable, Mapping, Sequence
from contextlib import suppress
from dataclasses import dataclass, field
from functools import lru_cache
from operator import itemgetter
from typing import Final, NamedTuple

from pydantic import TypeAdapter, ValidationError

from tidegate.sensors import Sensors
from tidegate.sensors.history import History, position_of
from tidegate.sensors.sender import Group, Sender, node_topic
from tidegate.sensors.turns import Turns
from tidegate_sinks.postgres.database import Connection, fetch
from tidegate_sinks.postgres.rows import as_lists, storable_text
from tidegate_sinks.postgres.stored_event import StoredEvent, in_ms
from tidegate_sinks.postgres.tables.schema import Schema
from tidegate_sinks.postgres.value_rows import Sent, digest
from tidegate_sinks.postgres.values.problems import Findings

_REMEMBERED_MAX: Final = 500_000

SERIES_OF_TOPICS: Final = """
    {series} AS s WHERE edge = ANY($1::text[]) AND (edge, CASE WHEN topic LIKE 'spBv1.0/%/%/%'
        THEN 'spBv1.0/' || split_part(topic, '/', 2) || '/+/' || split_part(topic, '/', 4) ELSE topic
    END) IN (SELECT * FROM unnest($1::text[], $2::text[])) AND NOT is_named
"""
_READ_SENDERS: Final = (
    f"SELECT edge, topic, device, source, source_id, bool_or(is_declared), array_agg(id) "
    f"FROM {SERIES_OF_TOPICS} GROUP BY 1, 2, 3, 4, 5"
)
_RECEIVED: Final = (
    f"SELECT {in_ms('coalesce(receive_time, event_time)')} FROM {{values}} WHERE series = wanted ORDER BY event_time"
)
_READ_LIVES: Final = (
    f"SELECT wanted, ({_RECEIVED} LIMIT 1), ({_RECEIVED} DESC LIMIT 1) FROM unnest($1::bigint[]) AS wanted"
)
_LIVES_PER_SENDER: Final = 8
_READ_SITES: Final = (
    "SELECT wanted FROM unnest($1::bigint[]) AS wanted WHERE (SELECT true FROM {histories} WHERE site = wanted LIMIT 1)"
)
_HAVE_SERIES: Final = """
    SELECT number FROM unnest($1::text[], $2::text[], $3::text[], $4::text[], $5::text[], $6::integer[])
        AS given (e, s, d, t, own_source, number)
    WHERE EXISTS (
        SELECT FROM {series} WHERE (edge, device, stream, topic) = (e, d, s, t)
        AND (source = own_source OR may_be_mixed)
    )
"""
_READ: Final = """
    SELECT key, history FROM {histories}
    WHERE (site, key) IN (SELECT * FROM unnest($1::bigint[], $2::bigint[])) ORDER BY site, key FOR UPDATE
"""
_STORE: Final = """
    INSERT INTO {histories} (site, key, history, series)
    SELECT * FROM unnest($1::bigint[], $2::bigint[], $3::text[], $4::bigint[]) ORDER BY 1, 2
    ON CONFLICT (site, key) DO UPDATE SET history = excluded.history, series = excluded.series
"""
DELETE_UNUSED_HISTORIES: Final = """
    DELETE FROM {histories} WHERE (site, key) IN (
        SELECT site, key FROM {histories} AS h WHERE NOT EXISTS (SELECT FROM {series} WHERE id = h.series)
        FOR UPDATE SKIP LOCKED
    )
"""

_FORMAT: Final = TypeAdapter(History)
_site_key = lru_cache(maxsize=20_000)(digest)


@dataclass(slots=True)
class Verdict:
    """The history of a group after the events of one statement."""

    history: History
    stored: str = ""
    sent: list[Sent] = field(default_factory=list)
    has_changed: bool = False
    """Whether senders that counted as one sensor have turned out to be several."""


class _Stored(NamedTuple):
    """A sender that has series."""

    device: str
    source: str
    source_id: str | None
    is_declared: bool
    ids: list[int]


class _OfTopic:
    """The stored senders of a topic. A receiver may have heard thousands, so they are indexed."""

    def __init__(self) -> None:
        self._by_id: defaultdict[str, list[_Stored]] = defaultdict(list)
        self._earlier_by_part: defaultdict[str, list[_Stored]] = defaultdict(list)

    def add(self, stored: _Stored) -> None:
        if stored.source_id is not None:
            self._by_id[stored.source_id].append(stored)
        for part in {"", *stored.source.split(",")} if stored.source_id is None else ():
            self._earlier_by_part[part].append(stored)

    def group_of(self, sender: Sender) -> list[_Stored]:
        earlier = min((self._earlier_by_part[part] for part in sender.source_id.split(",")), key=len)
        found = self._by_id[sender.source_id] + [one for one in earlier if sender.may_share_id_with(one.source)]
        return [one for one in found if one.device == sender.device or not (sender.is_own or one.is_declared)]


class Histories:
    """Loads and stores the histories for one connection. `survey` has already seen the events that will come."""

    def __init__(self, schema: Schema, survey: Sensors | None) -> None:
        self._statement = schema.statement
        self._survey = survey
        self._alone: dict[int, int] = {}
        """The hash of the only sender of a group, by the hash of the group."""

    async def judge(self, connection: Connection, all_sent: Iterable[Sent], findings: Findings) -> dict[Group, Verdict]:
        """Add the events to their histories, and give their series the names of their sensors."""
        groups: defaultdict[Group, list[Sent]] = defaultdict(list)
        for sent in all_sent:
            if sent.fields and (not sent.sender.is_own or sent.sender.source or sent.doubts):
                groups[sent.sender.group].append(sent)
        verdicts = await self._load(connection, groups) if groups else {}
        if unknown := {key: one for key, one in groups.items() if key not in verdicts and not self._is_alone(key, one)}:
            verdicts |= await self._begin(connection, unknown)
        for group, verdict in verdicts.items():
            verdict.sent = groups[group]
            self._alone.pop(hash(group), None)
        apart = await self._stored_apart(connection, verdicts.values())
        for verdict in verdicts.values():
            self._note(verdict, apart, findings)
            for sent in verdict.sent:
                _, device, source = verdict.history.names_of(sent.sender)
                sent.give_to(sent.sender.device if sent in apart else device, source)
        return verdicts

    async def _stored_apart(self, connection: Connection, verdicts: Iterable[Verdict]) -> set[Sent]:
        """Find the devices that already have series of their own, and keep them.

        An earlier version has made those, or a stream has declared the device, which a stored event does not tell.
        Among ever new ids, a live one has such a series only by chance.
        """
        asked = [
            sent
            for verdict in verdicts
            for sent in verdict.sent
            if sent.sender.is_own is None
            and (
                _is_stored(sent)
                or not (
                    verdict.history.clients.has_ever_new_names or sent.sender.device == verdict.history.clients.first
                )
            )
            and not verdict.history.clients.is_settled
        ]
        names = [(*map(storable_text, (*sent.origin, sent.sender.source)), number) for number, sent in enumerate(asked)]
        rows = await fetch(connection, self._statement(_HAVE_SERIES), *as_lists(names)) if names else []
        return {asked[number] for (number,) in rows}

    async def store(self, connection: Connection, verdicts: Mapping[Group, Verdict], ids: Mapping[int, int]) -> None:
        """Store the histories that have changed. Only a group with a series gets one, so the same limits apply."""
        rows = []
        for group, verdict in verdicts.items():
            text = _FORMAT.dump_json(verdict.history).decode()
            own = (ids[one.key] for sent in verdict.sent for one in sent.fields.values() if one.key in ids)
            if text != verdict.stored and (series := next(own, None)) is not None:
                rows.append((_site_key(group[0]), digest(*group), text, series))
        if rows:
            await connection.execute(self._statement(_STORE), as_lists(rows))

    def _is_alone(self, group: Group, all_sent: Sequence[Sent]) -> bool:
        only = all_sent[0]
        return len(all_sent) == 1 and not only.doubts and self._alone.get(hash(group)) == hash(only.sender[2:])

    async def _load(self, connection: Connection, groups: Collection[Group]) -> dict[Group, Verdict]:
        edges = {_site_key(edge): edge for edge in {group[0] for group in groups}}
        sites = {edges[site]: site for (site,) in await fetch(connection, self._statement(_READ_SITES), list(edges))}
        wanted = {digest(*group): group for group in groups if group[0] in sites}
        keys = [(sites[group[0]], key) for key, group in wanted.items()]
        verdicts = {}
        for key, text in await fetch(connection, self._statement(_READ), *as_lists(keys)) if keys else ():
            with suppress(ValidationError):  # it then begins again, with the stored series
                verdicts[wanted[key]] = Verdict(_FORMAT.validate_json(text), text)
        return verdicts

    async def _begin(self, connection: Connection, groups: Mapping[Group, list[Sent]]) -> dict[Group, Verdict]:
        """Return a history for each group that has a doubt, or a second sender."""
        by_topic: defaultdict[tuple[str, str], _OfTopic] = defaultdict(_OfTopic)
        topics = {group: (storable_text(group[0]), storable_text(group[1])) for group in groups}
        for edge, topic, *rest in await fetch(
            connection, self._statement(_READ_SENDERS), *as_lists(set(topics.values()))
        ):
            by_topic[edge, node_topic(topic)].add(_Stored(*rest))
        if len(self._alone) > _REMEMBERED_MAX:
            self._alone.clear()
        begun = {}
        for group, all_sent in groups.items():
            senders = [one.sender for one in all_sent]
            example = max(senders, key=lambda one: one.has_words)
            stored = by_topic[topics[group]].group_of(example)
            names = {(one.device, one.source) for one in stored} | {(one.device, one.source) for one in senders}
            if len(names) > 1 or any(one.doubts for one in all_sent):
                begun[group] = stored
            else:
                self._alone[hash(group)] = hash(example[2:])
        ids = [one for stored in begun.values() for sender in stored for one in sender.ids[:_LIVES_PER_SENDER]]
        rows = await fetch(connection, self._statement(_READ_LIVES), ids) if ids else []
        lives = {one: times for one, *times in rows if times[0] is not None}
        return {group: _continuing(groups[group], stored, lives) for group, stored in begun.items()}

    def _note(self, verdict: Verdict, apart: Container[Sent], findings: Findings) -> None:
        history, example = verdict.history, verdict.sent[0].sender
        before = history.verdict[:2]
        if self._survey is not None and (words := self._survey.history_of(example).words):
            history.separate(example, clients=False, words=words.split is not None)
        events = []
        for sent in verdict.sent:
            sender = sent.sender._replace(is_own=True) if sent in apart and _is_stored(sent) else sent.sender
            if sent.doubts or not history.is_settled(sender):
                events += [(position_of(event), event, sender, sent) for event in sent.events]
        for at, event, sender, sent in sorted(events, key=itemgetter(0)):
            for doubt in history.note(sender, at, sent.source, sent.doubts.get(id(event), "")):
                findings.add(event, doubt.kind, doubt.detail, [at[0]], needs_attention=doubt.needs_attention)
        verdict.has_changed = history.verdict[:2] != before


def _is_stored(sent: Sent) -> bool:
    return isinstance(sent.events[0], StoredEvent)


def _continuing(all_sent: Sequence[Sent], stored: Sequence[_Stored], lives: Mapping[int, list[int]]) -> Verdict:
    """Begin a history where the series of a group end."""
    first = min(all_sent, key=lambda one: position_of(one.events[0])).sender
    clients, words = defaultdict[str, list[int]](list), defaultdict[str, list[int]](list)
    for one in stored:
        times_ms = [time_ms for series in one.ids for time_ms in lives.get(series, ())] or [0]
        clients[one.device] += times_ms
        words[one.source] += times_ms
    words.pop("", None)  # a series without a source takes that of its next value
    history = History.begin(first)
    if clients:
        history.clients = Turns.after(clients)
        if first.device in clients:
            history.clients.first = first.device
    if words.keys() - {first.source_id}:
        history.words = Turns.after({name: times for name, times in words.items() if name != first.source_id})
        if first.is_address:
            history.words = Turns(history.words.first)
    elif words:
        history.words = None
    # Version 0.4.0 took each word for a sensor, and a sensor that it has stored apart stays apart.
    earlier = {one.source for one in stored if one.source_id is None} - {first.source_id}
    is_new = any(one.sender.has_words and {one.sender.source} != earlier for one in all_sent)
    history.separate(
        first, clients=False, words=(bool(earlier) and is_new) or len(words.keys() - {first.source_id}) > 1
    )
    return Verdict(history)
