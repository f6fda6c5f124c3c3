"""Keeps the outboxes in the journal's state, and hands them to the recipients of the current settings.

outbox/KEY         a recipient's traits, and its position in the stream of alarms
outbox/KEY/ID      an entry of its outbox

Release 0.4.0 kept only a position for each recipient, as `sent/DIGEST`. Releases 0.5.0 and 0.6.0 wrote that key too,
with a copy as `sent-copy/DIGEST`, so a position without an equal copy is one of 0.4.0. The first start turns such
positions into outboxes, and deletes both kinds of keys.
"""

import hashlib
from collections.abc import Collection, Container, Iterable, Mapping, Sequence
from contextlib import suppress
from functools import cached_property, lru_cache
from typing import Final, NamedTuple

import structlog
from pydantic import BaseModel, ValidationError

from tidegate import Consumer, Event, StreamPartition
from tidegate.alarms import ALARMS_STREAM, Alarm
from tidegate.errors import PayloadError
from tidegate_alarms.cluster import Cluster, wall_ms
from tidegate_alarms.delivery.outbox import Entry
from tidegate_alarms.delivery.recipients import Recipient
from tidegate_alarms.delivery.succession import Traits, inherited, predecessors, with_open_unsent
from tidegate_alarms.journal import Journal
from tidegate_alarms.notify import Notify
from tidegate_alarms.recall import lost_entries, lost_records
from tidegate_alarms.stored_state import OUTBOX_PREFIX

PARTITION: Final = StreamPartition(ALARMS_STREAM, 0)
_SENT: Final = "sent/"
_COPY: Final = "sent-copy/"

_log = structlog.get_logger()


class Saved(NamedTuple):
    """What a recipient continues with."""

    position: str
    entries: Sequence[Entry]


class _Header(BaseModel):
    position: str
    traits: Traits


class _Backlog(NamedTuple):
    """What follows from a position of release 0.4.0."""

    position: str
    records: int
    sent: list[Alarm]
    """The alarms that were open at that position."""


class Slot:
    """The keys of one recipient."""

    def __init__(self, table: Notify, recipient: Recipient, number: int, place: int) -> None:
        url, service = table.url.get_secret_value(), recipient.service
        self.table = table
        self.key = OUTBOX_PREFIX + _slow_digest(f"{url} {recipient.address}" if recipient.address else url)
        self._released_name = url + recipient.released_suffix
        self.traits = Traits(
            kind=type(service).__name__,
            address=recipient.address and _short_digest(recipient.address),
            host=_short_digest(f"{service.host}:{service.port}"),
            path=_short_digest(service.fullpath),
            filters=_short_digest(table.model_dump_json(include={"rules", "sites", "labels"})),
            table=number,
            place=place,
        )

    @cached_property
    def released_digest(self) -> str:
        """The digest under which release 0.4.0 has stored this recipient's position."""
        return _slow_digest(self._released_name)

    def values(self, changes: Mapping[str, bytes | None], position: str) -> dict[str, bytes | None]:
        """Return what to store. The position comes after the entries, so a partial write loses nothing."""
        values = {f"{self.key}/{key}": value for key, value in changes.items()}
        values[self.key] = _Header(position=position, traits=self.traits).model_dump_json().encode()
        return values


def reader(cluster: Cluster, position: str, *, until_end: bool) -> Consumer:
    """Return a consumer of the stream of alarms."""
    return cluster.consumer(ALARMS_STREAM, on_assign=lambda _: {PARTITION: position}, until_end=until_end)


def records_in(events: Iterable[Event]) -> list[Alarm]:
    """Decode those of the events that are alarms."""
    records = []
    for event in events:
        with suppress(PayloadError):
            records.append(Alarm.decode(event.payload))
    return records


async def hand_over(cluster: Cluster, journal: Journal, slots: Sequence[Slot]) -> list[Saved]:
    """Store and return what each recipient continues with, and delete the rest. Raises `TidegateError`.

    First the outboxes and the journal get back from this machine's copy what a restore has taken from them.
    """
    state = {key: value for key, value in journal.state.items() if key.startswith((OUTBOX_PREFIX, _SENT, _COPY))}
    headers, entries = _parse(state)
    before = predecessors({one.key: one.traits for one in slots}, {key: one.traits for key, one in headers.items()})
    cluster_id, copied, lost = await cluster.read_id(), _parse(journal.copy.values)[1], []
    for key in {*(one.key for one in slots), *before.values()}:
        lost += (own := lost_entries(journal.ledger, entries.get(key, ()), copied.get(key, ())))
        entries[key] = [*entries.get(key, ()), *own]  # of two entries for one alarm, the later one counts
    await journal.publish(lost_records(journal.ledger, journal.copy.records(cluster_id), lost))
    found: list[Saved] = []
    values: dict[str, bytes | None] = {}
    for slot in slots:
        # A move to another cluster carries the entries, but no position.
        saved = Saved(journal.loaded_end, with_open_unsent(entries[slot.key]))
        if old := before.get(slot.key):
            own = [] if old == slot.key else inherited(entries[old], headers[old].traits, slot.traits)
            saved = Saved(headers[old].position, [*own, *entries[slot.key]])
        found.append(saved)
    if released := await _read_released(cluster, journal, state):
        found = _migrated(dict(zip(slots, found, strict=True)), released, before, journal.open.values())
    for slot, saved in zip(slots, found, strict=True):
        values |= slot.values({one.id: one.model_dump_json().encode() for one in saved.entries}, saved.position)
    for key in headers.keys() - before.values():
        if count := sum(bool(one.unsent) for one in entries.get(key, ())):
            _log.warning("notifications_discarded", reason="their destination was removed", alarms=count)
    # A position goes before its copy. After a partial write, it would otherwise count as one of 0.4.0.
    values |= dict.fromkeys(sorted(state.keys() - values.keys(), key=lambda key: (key.startswith(_COPY), key)))
    await journal.store({key: value for key, value in values.items() if state.get(key) != value})
    await journal.copy.replace(cluster_id, journal.state, journal.open.values())
    return found


def _parse(state: Mapping[str, bytes]) -> tuple[dict[str, _Header], dict[str, list[Entry]]]:
    headers: dict[str, _Header] = {}
    entries: dict[str, list[Entry]] = {}
    for key, value in state.items():
        if key.startswith(OUTBOX_PREFIX):
            digest, _, alarm_id = key.removeprefix(OUTBOX_PREFIX).partition("/")
            try:
                if alarm_id:
                    entries.setdefault(OUTBOX_PREFIX + digest, []).append(Entry.model_validate_json(value))
                else:
                    headers[key] = _Header.model_validate_json(value)
            except ValidationError:
                _log.warning("notifications_discarded", reason=f"the stored record {key} is unreadable")
    return headers, entries


async def _read_released(cluster: Cluster, journal: Journal, state: Mapping[str, bytes]) -> dict[str, _Backlog]:
    """Return the backlog of each position that release 0.4.0 has stored, by digest."""
    positions = {key.removeprefix(_SENT): value for key, value in state.items() if key.startswith(_SENT)}
    positions = {digest: value for digest, value in positions.items() if state.get(_COPY + digest) != value}
    backlogs = {value: await _read_backlog(cluster, journal, value.decode()) for value in set(positions.values())}
    return {digest: backlogs[value] for digest, value in positions.items()}


async def _read_backlog(cluster: Cluster, journal: Journal, position: str) -> _Backlog:
    sent, count = dict(journal.open), 0
    unsent: set[str] = set()
    async with reader(cluster, position, until_end=True) as consumer:
        async for events in consumer.batches():
            count += len(events)
            for record in records_in(events):
                if record.state == "raised":
                    unsent.add(record.id)
                    sent.pop(record.id, None)
                elif record.id in unsent:
                    unsent.remove(record.id)
                else:
                    sent[record.id] = record.model_copy(update={"state": "raised", "ended_ms": None})
    return _Backlog(position, count, list(sent.values()))


def _migrated(
    found: Mapping[Slot, Saved], released: Mapping[str, _Backlog], known: Container[str], open_alarms: Collection[Alarm]
) -> list[Saved]:
    """Continue each recipient at its position of release 0.4.0. `known` has the keys that already have an outbox."""
    # That release stores nothing to recognise a changed URL by. With the longest backlog, nothing is lost.
    gone = [released[key] for key in released.keys() - {one.released_digest for one in found}]
    longest = max(gone, key=lambda one: one.records, default=None)
    unknown = [one for one in found if one.key not in known and one.released_digest not in released]

    def migrated(slot: Slot, saved: Saved) -> Saved:
        if backlog := released.get(slot.released_digest):
            return _after_release(slot, backlog, saved.entries)
        if longest and longest.records and slot in unknown:
            may_be_new = len(unknown) > len(gone)
            return _after_release(slot, longest, [Entry(raised=one) for one in open_alarms] if may_be_new else [])
        return saved

    return [migrated(slot, saved) for slot, saved in found.items()]


def _after_release(slot: Slot, backlog: _Backlog, known: Iterable[Entry]) -> Saved:
    """What is known to be unsent, such as a muted alarm, stays so."""
    entries = {one.id: one for one in known}
    wanted = [one for one in backlog.sent if one.id in entries or slot.table.wants(one.rule)]
    kept = {one.id: entries.get(one.id) or Entry(raised=one, sent_ms=wall_ms()) for one in wanted}
    kept |= {key: one for key, one in entries.items() if one.cleared}
    return Saved(backlog.position, list(kept.values()))


@lru_cache(maxsize=4)
def _slow_digest(text: str) -> str:
    """A URL may hold a weak password, so its digest is slow to guess."""
    return hashlib.pbkdf2_hmac("sha256", text.encode(), b"tidegate-alarms", 100_000, 8).hex()


def _short_digest(text: str) -> str:
    return hashlib.sha256(text.encode()).hexdigest()[:4]
