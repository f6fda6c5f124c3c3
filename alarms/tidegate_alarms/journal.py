"""Writes each raise and clear once, and keeps what the next active instance needs.

That instance starts from the last snapshot and reads some events again. They give alarms with the same ids, which the
journal recognises.
"""

from __future__ import annotations

import asyncio
import uuid
from collections.abc import Awaitable, Callable, Collection, Iterable
from contextlib import suppress
from datetime import datetime
from typing import Final

import structlog

from tidegate import StreamPartition
from tidegate.alarms import ALARMS_GROUP, ALARMS_STATE_STREAM, ALARMS_STREAM, OPEN_ALARMS_STREAM, Alarm
from tidegate.errors import PayloadError, UnreachableError
from tidegate.kafka_admin import KafkaAdmin, RequestRefused
from tidegate.kafka_admin.streams import create_stream
from tidegate_admin.cluster.stream_append import append_records
from tidegate_admin.settings.reader_settings import ReaderSettings
from tidegate_alarms.cluster import Cluster, wall_ms
from tidegate_alarms.ledger import Ledger
from tidegate_alarms.mutes import Mute, Retirement
from tidegate_alarms.wording import describe
from tidegate_runtime.desired.records import split
from tidegate_wire.internal_streams import INTERNAL_STREAMS, streams_of
from tidegate_wire.kafka.messages import ErrorCode

_SNAPSHOT: Final = "snapshot"
"""The key of the record that lists the parts of the current snapshot. It is written after them."""
_RECORDS_AT_ONCE: Final = 1000
_WRITE_S: Final = 8.0
"""Less than the group's session timeout, so that an instance that was frozen does not finish its write."""

_log = structlog.get_logger()


async def create_streams(admin: KafkaAdmin) -> None:
    """Create the service's streams, unless they exist."""
    topics = (await admin.describe_cluster()).topics
    for name in set(streams_of("alarms", "create")) - topics.keys():
        try:
            await create_stream(admin, name, partitions=1, replicas=None, settings=INTERNAL_STREAMS[name].settings)
        except RequestRefused as error:
            if error.code is not ErrorCode.topic_already_exists:
                raise


async def list_alarms(settings: ReaderSettings, since: datetime | None) -> tuple[list[Alarm], bool]:
    """Return the last record of each alarm that is open or has changed since a time, and whether the service runs."""
    cluster = Cluster(settings)
    async with cluster.admin as admin:
        alarms = await _read_open(cluster)
        if since is not None:
            async with cluster.consumer(ALARMS_STREAM, start=since, until_end=True) as history:
                async for event in history:
                    with suppress(PayloadError):
                        alarms[event.device] = Alarm.decode(event.payload)
        groups = await admin.list_groups()
    return list(alarms.values()), any(one.name == ALARMS_GROUP and one.state not in ("Empty", "Dead") for one in groups)


async def _read_open(cluster: Cluster) -> dict[str, Alarm]:
    """Return the open alarms by id."""
    alarms = {}
    for key, payload in (await _read_compacted(cluster, OPEN_ALARMS_STREAM)).items():
        with suppress(PayloadError):
            alarms[key] = Alarm.decode(payload)
    return alarms


class Journal:
    """The active instance's three streams. After a `TidegateError`, only a new journal knows what was stored.

    Args:
        cluster: The gateway.
        confirm_active: Raises an error if another instance has taken over.
    """

    def __init__(self, cluster: Cluster, confirm_active: Callable[[], Awaitable[None]]) -> None:
        self.ledger = Ledger()
        self.open = self.ledger.open
        self.mutes: tuple[Mute, ...] = ()
        self.retirements: tuple[Retirement, ...] = ()
        self.state: dict[str, bytes] = {}
        self.loaded_end = "earliest"
        """The checkpoint of the stream of alarms after `load`."""
        self._cluster, self._confirm_active = cluster, confirm_active
        self._lock = asyncio.Lock()

    async def load(self) -> None:
        """Read the streams, and repair the list of open alarms if the last instance failed between two writes."""
        self.state, listed = await _read_compacted(self._cluster, ALARMS_STATE_STREAM), await _read_open(self._cluster)
        self.open.update(listed)
        async with self._cluster.consumer(ALARMS_STREAM, until_end=True) as history:
            async for event in history:
                with suppress(PayloadError):
                    self.ledger.apply(Alarm.decode(event.payload))
            self.loaded_end = history.checkpoints.get(StreamPartition(ALARMS_STREAM, 0), "earliest")
        await self._list(listed.keys() ^ self.open.keys())

    async def publish(self, alarms: Iterable[Alarm]) -> None:
        """Write those of the raises and clears that are new."""
        async with self._lock:
            stamped = [alarm.model_copy(update={"written_ms": wall_ms()}) for alarm in alarms]
            new = [alarm for alarm in stamped if self.ledger.apply(alarm)]
            for first in range(0, len(new), _RECORDS_AT_ONCE):
                records = [(alarm.id, alarm.encode()) for alarm in new[first : first + _RECORDS_AT_ONCE]]
                try:
                    async with asyncio.timeout(_WRITE_S):
                        await self._confirm_active()
                        await append_records(self._cluster.admin, ALARMS_STREAM, records, may_repeat=False)
                        await self._list(dict(records))
                except TimeoutError as error:
                    raise UnreachableError(f"alarms were not stored within {_WRITE_S:.0f} s") from error
            for alarm in new:
                _log.info(f"alarm_{alarm.state}", id=alarm.id, text=describe(alarm))

    async def store(self, values: dict[str, bytes | None]) -> None:
        """Change keys of `state`, in this order. None deletes a key."""
        await self._confirm_active()
        await append_records(self._cluster.admin, ALARMS_STATE_STREAM, values.items())
        self.state = {key: value for key, value in (self.state | values).items() if value}

    def snapshot(self) -> bytes | None:
        """Return what `save_snapshot` was last given."""
        keys = self.state.get(_SNAPSHOT, b"").decode(errors="replace").split()
        return b"".join(self.state.get(key, b"") for key in keys) if keys else None

    async def save_snapshot(self, content: bytes) -> None:
        """Replace the snapshot as a whole, or not at all."""
        parts = split(f"{_SNAPSHOT}/{uuid.uuid4().hex[:12]}", content)
        outdated = dict.fromkeys(key for key in self.state if key.startswith(f"{_SNAPSHOT}/"))
        await self.store({**parts, _SNAPSHOT: " ".join(parts).encode(), **outdated})

    async def _list(self, ids: Collection[str]) -> None:
        records = [(one, self.open[one].encode() if one in self.open else None) for one in ids]
        await append_records(self._cluster.admin, OPEN_ALARMS_STREAM, records)


async def _read_compacted(cluster: Cluster, stream: str) -> dict[str, bytes]:
    values = {}
    async with cluster.consumer(stream, until_end=True) as consumer:
        async for event in consumer:
            values[event.device] = event.payload
            if event.deleted:
                del values[event.device]
    return values
