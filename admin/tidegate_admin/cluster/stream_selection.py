"""Turns the setting `stream` into the names of the streams to read now."""

from __future__ import annotations

import asyncio
from collections.abc import Collection

from tidegate.kafka_admin import KafkaAdmin
from tidegate.kafka_admin.groups import describe_group
from tidegate.kafka_admin.user_streams import DEFAULT_STREAM, UserStreams
from tidegate_admin.settings.reader_settings import ALL_STREAMS, ReaderSettings
from tidegate_wire.kafka.acls import Operation


class StreamSelection:
    """The streams of one service. Its methods raise `TidegateError` if the core does not answer, or refuses."""

    def __init__(self, settings: ReaderSettings) -> None:
        self.is_all = ALL_STREAMS in settings.stream
        """Whether it reads all of the users' streams. Without the setting, a sink's destination decides that."""
        self.names: tuple[str, ...] = ()
        """The streams that the service is reading. There are none before the first `update`."""
        self._named = set(settings.stream) - {ALL_STREAMS}
        self._admin = KafkaAdmin(",".join(settings.core), login=settings.login())
        self._user_streams = UserStreams(self._admin)
        self._lock = asyncio.Lock()

    async def aclose(self) -> None:
        """Release the connections."""
        await self._admin.__aexit__(None, None, None)

    async def update(self) -> None:
        """Select the streams that the next consumer reads."""
        self.names = await self.find()

    async def deleted(self, names: Collection[str]) -> set[str]:
        """Return those of the streams that don't exist. One that ACLs hide from the service may exist."""
        return set(names) - (await self._admin.allowed(names)).topics.keys() if names else set()

    async def has_offsets(self, group: str) -> bool:
        """Whether the group has a committed offset in each selected stream that exists."""
        positions = (await describe_group(self._admin, group)).positions
        unread = set(self.names) - {one.stream for one in positions if one.committed_offset is not None}
        return unread == await self.deleted(unread)

    async def find(self) -> tuple[str, ...]:
        """Return the streams that `update` would select now. While there is none, it is the default stream."""
        names = set(self._named)
        if self.is_all:
            async with self._lock:
                found = await self._user_streams.find()
            allowed = (await self._admin.allowed(found)).topics if found else {}
            names |= {name for name, operations in allowed.items() if Operation.READ in operations}
        return tuple(sorted(names)) or (DEFAULT_STREAM,)
