"""Creates, fills and deletes the copies of the mappings for logins that may read only some streams.

A bridge sees only new events, and may not read the streams. So the command that creates a copy searches the stored
events for their sites and topics. From then on the bridges keep the copy up to date.
"""

import asyncio
from collections.abc import Collection, Mapping
from typing import Final

from tidegate.kafka_admin import KafkaAdmin
from tidegate.kafka_admin.client import try_again
from tidegate.kafka_admin.stream_tail import StreamTail
from tidegate.kafka_admin.streams import create_internal, delete_stream
from tidegate_admin.cluster.stream_append import append_records
from tidegate_runtime.mapping_copy import (
    GatewayMappings,
    MappingCopy,
    Origin,
    encode_patterns,
    is_read_by,
    origin_of,
    read_patterns,
)
from tidegate_wire.mappings import COPY_PREFIX, MAPPINGS_STREAM, READERS_STREAM

_BRIDGES_NOTICE_S: Final = 2.0
"""By then each bridge has read of a new copy, and so takes over."""
_ORIGINS_AT_ONCE: Final = 200_000
_SEARCHED: Final = "searched"
"""The key of a record that follows a whole search. A copy without it is from a command that was interrupted."""


class _Copy:
    def __init__(self, admin: KafkaAdmin, stream: str, patterns: Collection[str]) -> None:
        self.stream, self.patterns, self.records = stream, patterns, MappingCopy()
        self.is_searched = False
        self._admin, self._tail = admin, StreamTail(admin, stream, on_restart=self.records.clear)

    async def read_on(self) -> None:
        async for record in self._tail.read_on():
            self.records.take(record.key, record.value)
            self.is_searched |= record.key == _SEARCHED.encode()

    async def update(self, gateway: GatewayMappings, origins: Collection[Origin] = ()) -> None:
        await try_again(self.read_on)
        await append_records(self._admin, self.stream, self.records.changes(gateway, origins).items())


async def update_copies(
    admin: KafkaAdmin, needed: Mapping[str, Collection[str]] | None = None, *, searches_all: bool = False
) -> None:
    """Bring all copies up to date.

    Args:
        admin: A client that may read the readers' streams.
        needed: The streams and prefixes for each copy that is to exist. With None, those that exist stay.
        searches_all: Whether to search the stored events also for the copies that the bridges keep.

    Raises:
        TidegateError: the cluster does not answer, or refuses something.
    """
    listed = await try_again(lambda: _listed(admin))
    wanted = listed if needed is None else {name: sorted(patterns) for name, patterns in needed.items()}
    changed = {name: wanted.get(name) for name in {*listed, *wanted} if listed.get(name) != wanted.get(name)}
    # What a copy has recorded of a stream that its login has lost must not select further mappings.
    outdated = [name for name in changed if name not in listed or _loses(listed[name], wanted.get(name, ()))]
    if withdrawn := [(name, None) for name in outdated if name in listed]:
        await append_records(admin, READERS_STREAM, withdrawn)
        await asyncio.sleep(_BRIDGES_NOTICE_S)
    existing = (await admin.describe_cluster()).topics
    for name in filter(existing.__contains__, outdated):
        await delete_stream(admin, name)
    if not wanted:
        return
    for name in (READERS_STREAM, *wanted):
        await create_internal(admin, name)
    copies = [_Copy(admin, name, patterns) for name, patterns in wanted.items()]
    if added := [(name, encode_patterns(patterns)) for name, patterns in changed.items() if patterns]:
        await append_records(admin, READERS_STREAM, added)
        await asyncio.sleep(_BRIDGES_NOTICE_S)
    gateway = await try_again(lambda: _gateway_mappings(admin))
    for copy in copies:
        await copy.update(gateway)
    unsure = [
        one for one in copies if searches_all or one.stream in changed or one.records.crowded or not one.is_searched
    ]
    for stream in (await admin.describe_cluster()).topics:
        if of_stream := [one for one in unsure if is_read_by(one.patterns, stream)]:
            await _search(admin, stream, gateway, of_stream)
    for copy in unsure:
        await append_records(admin, copy.stream, [(_SEARCHED, b"1")])


def _loses(before: Collection[str], after: Collection[str]) -> bool:
    return any(one.startswith("!") != (one in before) for one in set(before) ^ set(after))


async def _search(admin: KafkaAdmin, stream: str, gateway: GatewayMappings, copies: Collection[_Copy]) -> None:
    tail, origins = StreamTail(admin, stream), set[Origin]()

    async def write() -> None:
        for copy in copies:
            await copy.update(gateway, origins)
        origins.clear()

    async def read_on() -> None:
        async for record in tail.read_on():
            origins.add(origin_of(record))
            if len(origins) >= _ORIGINS_AT_ONCE:
                await write()

    await try_again(read_on)
    await write()


async def _listed(admin: KafkaAdmin) -> dict[str, list[str]]:
    records = StreamTail(admin, READERS_STREAM).read_on()
    last = {(record.key or b"").decode(errors="replace"): read_patterns(record.value) async for record in records}
    return {name: patterns for name, patterns in last.items() if patterns and name.startswith(COPY_PREFIX)}


async def _gateway_mappings(admin: KafkaAdmin) -> GatewayMappings:
    gateway = GatewayMappings()
    async for record in StreamTail(admin, MAPPINGS_STREAM, on_restart=gateway.clear).read_on():
        gateway.take(record)
    return gateway
