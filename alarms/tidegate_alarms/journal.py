"""Writes each raise and clear once, and keeps what the next active instance needs.

That instance starts from the last snapshot and reads some events again. They give alarms with the same ids, which the
journal recognises.
"""

import asyncio
import uuid
from collections.abc import Awaitable, Callable, Collection, Iterable, Mapping
from contextlib import suppress
from datetime import datetime
from itertools import islice
from typing import Any, Final

import structlog

from tidegate import StreamPartition
from tidegate.alarms import ALARMS_GROUP, ALARMS_STATE_STREAM, ALARMS_STREAM, OPEN_ALARMS_STREAM, Alarm
from tidegate.errors import PayloadError, UnreachableError
from tidegate.kafka_admin import KafkaAdmin
from tidegate.kafka_admin.streams import create_internal
from tidegate_admin.cluster.stream_append import append_records
from tidegate_admin.settings.reader_settings import ReaderSettings
from tidegate_alarms.cluster import Cluster, wall_ms
from tidegate_alarms.ledger import Ledger
from tidegate_alarms.local_copy import LocalCopy
from tidegate_alarms.mutes import Mute, Retirement, with_mute
from tidegate_alarms.stored_state import TIME_ZONE_KEY, StoredState
from tidegate_alarms.wording import describe
from tidegate_runtime.desired.records import split
from tidegate_wire.internal_streams import streams_of

_FOLLOW_S: Final = 1.0
_RECORDS_AT_ONCE: Final = 1000
_VALUES_AT_ONCE: Final = 20
_WRITE_S: Final = 8.0
"""Less than the group's session timeout, so that an instance that was frozen does not finish its write."""

_log = structlog.get_logger()


async def create_streams(admin: KafkaAdmin) -> None:
    """Create the service's streams, unless they exist."""
    for name in streams_of("alarms", "create"):
        await create_internal(admin, name)


async def list_alarms(settings: ReaderSettings, since: datetime | None) -> tuple[list[Alarm], bool]:
    """Return the last record of each alarm that is open or has changed since a time, and whether the service runs."""
    cluster = Cluster(settings)
    async with cluster.admin as admin:
        listed, alarms = await read_open(cluster), {}
        if since is not None:
            async with cluster.consumer(ALARMS_STREAM, start=since, until_end=True) as history:
                async for event in history:
                    with suppress(PayloadError):
                        alarms[event.device] = Alarm.decode(event.payload)
        alarms |= {key: one for key, one in listed.items() if key not in alarms or alarms[key].state == "raised"}
        return list(alarms.values()), await is_service_running(admin)


async def is_service_running(admin: KafkaAdmin) -> bool:
    """Return whether the service's group has a member."""
    return any(one.name == ALARMS_GROUP and one.state not in ("Empty", "Dead") for one in await admin.list_groups())


async def read_open(cluster: Cluster) -> dict[str, Alarm]:
    """Return the open alarms by id."""
    payloads, alarms = {}, {}
    async with cluster.consumer(OPEN_ALARMS_STREAM, until_end=True) as consumer:
        async for event in consumer:
            payloads[event.device] = event.payload
            if event.deleted:
                del payloads[event.device]
    for key, payload in payloads.items():
        with suppress(PayloadError):
            alarms[key] = Alarm.decode(payload)
    return alarms


class Journal:
    """The active instance's three streams. After a `TidegateError`, only a new journal knows what was stored.

    Args:
        cluster: The gateway.
        confirm_active: Raises an error if another instance has taken over.
        copy: It gets the records and the outboxes that the journal stores.
    """

    def __init__(
        self, cluster: Cluster, confirm_active: Callable[[], Awaitable[None]], copy: LocalCopy | None = None
    ) -> None:
        self.copy = copy or LocalCopy()
        self.ledger = Ledger()
        self.open = self.ledger.open
        self.mutes: tuple[Mute, ...] = ()
        self.retirements: tuple[Retirement, ...] = ()
        self.state: dict[str, bytes] = {}
        self.loaded_end = "earliest"
        """The checkpoint of the stream of alarms after `load`."""
        self._cluster, self._confirm_active = cluster, confirm_active
        self._stored = StoredState(cluster.admin)
        self._listed_muted_ms: dict[str, int] = {}
        """The `muted_until_ms` that the list of open alarms has, by id."""
        self._unlisted: dict[str, None] = {}
        """The ids of the alarms whose latest value the list of open alarms lacks."""
        self._lock = asyncio.Lock()

    async def load(self) -> None:
        """Read the streams, and repair the list of open alarms if the last instance failed between two writes."""
        await self._read_mutes()
        self.state, listed = dict(self._stored.values), await read_open(self._cluster)
        self._listed_muted_ms = {key: one.muted_until_ms for key, one in listed.items() if one.muted_until_ms}
        self.open.update(listed | {key: with_mute(listed[key], None) for key in self._listed_muted_ms})
        async with self._cluster.consumer(ALARMS_STREAM, until_end=True) as history:
            async for event in history:
                with suppress(PayloadError):
                    self.ledger.apply(Alarm.decode(event.payload))
            self.loaded_end = history.checkpoints.get(StreamPartition(ALARMS_STREAM, 0), "earliest")
        await self._list(listed.keys() ^ self.open.keys())

    async def follow(self, time_zone: str) -> None:
        """Keep `mutes` and `retirements` current until cancelled, and mark the muted alarms for the monitor."""
        if self.state.get(TIME_ZONE_KEY) != time_zone.encode():
            await self.store({TIME_ZONE_KEY: time_zone.encode()})
        while True:
            async with self._lock:
                await self._read_mutes()
                muted_ms = self._stored.table.muted_until_ms(self.open.values() if self.mutes else (), wall_ms())
                changed = list({key for key, _ in muted_ms.items() ^ self._listed_muted_ms.items()})
                self._listed_muted_ms = muted_ms
                for first in range(0, len(changed), _RECORDS_AT_ONCE):
                    await self._write([], changed[first : first + _RECORDS_AT_ONCE])
                if outdated := self._stored.table.prune(wall_ms()):
                    await self.store(outdated)
            await asyncio.sleep(_FOLLOW_S)

    async def publish(self, alarms: Iterable[Alarm]) -> None:
        """Write those of the raises and clears that are new."""
        async with self._lock:
            stamped = [alarm.model_copy(update={"written_ms": wall_ms()}) for alarm in alarms]
            if stamped:
                await self._read_mutes()  # a mute that its command has confirmed applies to these
            new = [alarm for alarm in stamped if self.ledger.apply(alarm)]
            for first in range(0, len(new), _RECORDS_AT_ONCE):
                records = [(alarm.id, alarm.encode()) for alarm in new[first : first + _RECORDS_AT_ONCE]]
                await self._write(records, dict(records))
                await self.copy.take_records(new[first : first + _RECORDS_AT_ONCE])
            for alarm in new:
                _log.info(f"alarm_{alarm.state}", id=alarm.id, text=describe(alarm))

    async def refresh(self, news: Mapping[str, dict[str, Any]]) -> None:
        """Change fields of open alarms, by id. That sends no notification.

        Values change all the time, so the list of open alarms gets only a few at each call, the oldest first.
        """
        async with self._lock:
            changed = []
            for key, fields in news.items():
                alarm = self.open.get(key)
                if alarm and (new := {name: one for name, one in fields.items() if getattr(alarm, name) != one}):
                    self.open[key] = alarm.model_copy(update=new)
                    self._unlisted[key] = None
                    changed += [key] if new.keys() - {"latest_value", "latest_ms", "peak"} else []
            for key in changed:
                del self._unlisted[key]
            for key in list(islice(self._unlisted, _VALUES_AT_ONCE)):
                del self._unlisted[key]
                changed += [key] if key in self.open else []
            for first in range(0, len(changed), _RECORDS_AT_ONCE):
                await self._write([], changed[first : first + _RECORDS_AT_ONCE])

    def stored(self, key: str) -> bytes | None:
        """Return the value of a key that a command writes. `follow` keeps it current."""
        return self._stored.values.get(key)

    async def store(self, values: dict[str, bytes | None]) -> None:
        """Change keys of `state`, in this order. None deletes a key."""
        await self._confirm_active()
        await append_records(self._cluster.admin, ALARMS_STATE_STREAM, values.items())
        self.state = {key: value for key, value in (self.state | values).items() if value}
        await self.copy.take_state(values)

    async def store_whole(self, key: str, content: bytes, others: Mapping[str, bytes | None] = {}) -> None:
        """Replace a large value as a whole, or not at all, and then change other keys. `whole_in` reads it."""
        parts = split(f"{key}/{uuid.uuid4().hex[:12]}", content)
        outdated = dict.fromkeys(one for one in self.state if one.startswith(f"{key}/"))
        await self.store({**parts, key: " ".join(parts).encode(), **others, **outdated})

    async def _read_mutes(self) -> None:
        await self._stored.read_on()
        table = self._stored.table
        self.mutes, self.retirements = tuple(table.mutes.values()), tuple(table.retirements.values())

    async def _write(self, records: Collection[tuple[str, bytes]], listed_ids: Collection[str]) -> None:
        try:
            async with asyncio.timeout(_WRITE_S):
                await self._confirm_active()
                await append_records(self._cluster.admin, ALARMS_STREAM, records, may_repeat=False)
                await self._list(listed_ids)
        except TimeoutError as error:
            raise UnreachableError(f"alarms were not stored within {_WRITE_S:.0f} s") from error

    async def _list(self, ids: Collection[str]) -> None:
        records = [
            (one, with_mute(self.open[one], self._listed_muted_ms.get(one)).encode() if one in self.open else None)
            for one in ids
        ]
        await append_records(self._cluster.admin, OPEN_ALARMS_STREAM, records)
