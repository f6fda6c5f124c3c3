"""Turns the setting `stream` into the names of the streams to read now."""

import asyncio
import re
from collections.abc import Collection
from typing import Final

from tidegate.kafka_admin import KafkaAdmin
from tidegate.kafka_admin.groups import describe_group
from tidegate.kafka_admin.user_streams import DEFAULT_STREAM, UserStreams
from tidegate_admin.settings.reader_settings import ALL_STREAMS, ReaderSettings
from tidegate_wire.kafka.acls import Operation

_NO_STREAM: Final = "no-such-stream"
_NAME_LENGTH_MAX: Final = 249


class StreamSelection:
    """The streams of one service. Its methods raise `TidegateError` if the core does not answer, or refuses."""

    def __init__(self, settings: ReaderSettings) -> None:
        self.is_all = ALL_STREAMS in settings.stream
        """Whether it reads all of the users' streams. Without the setting, a sink's destination decides that."""
        self.names: tuple[str, ...] = ()
        """The streams that the service is reading. There are none before the first `update`."""
        self.readable: tuple[str, ...] = ()
        """The names and prefixes to which ACLs limit a service of all streams. There are none without such a limit."""
        self._named = set(settings.stream) - {ALL_STREAMS}
        self._admin = KafkaAdmin(",".join(settings.core), login=settings.login())
        self._user_streams = UserStreams(self._admin)
        self._lock = asyncio.Lock()

    async def aclose(self) -> None:
        """Release the connections."""
        await self._admin.__aexit__(None, None, None)

    async def update(self) -> None:
        """Select the streams that the next consumer reads."""
        names = await self.find()
        self.names, self.readable = names, await self._find_readable(names)

    async def deleted(self, names: Collection[str]) -> set[str]:
        """Return those of the streams that don't exist. One that ACLs hide from the service may exist."""
        return set(names) - (await self._admin.allowed(names)).topics.keys() if names else set()

    async def _find_readable(self, names: Collection[str]) -> tuple[str, ...]:
        """A reader can't list its ACLs, but the core answers "unknown" only for a name that the reader may use.

        So this asks for a stream that does not exist, first with no prefix, and then with each prefix of the names.
        """
        if not self.is_all or await self.deleted([_NO_STREAM]):
            return ()
        if not any((await self._admin.allowed(names)).topics.values()):  # it has no stream yet to learn a prefix from
            return ()
        prefixes = {name[: mark.end()] for name in names for mark in re.finditer("[._-]|$", name)}
        found = await self.deleted([one + _NO_STREAM for one in prefixes if len(one + _NO_STREAM) <= _NAME_LENGTH_MAX])
        open_ones = sorted(one.removesuffix(_NO_STREAM) for one in found)
        shortest = tuple(one for one in open_ones if not any(one.startswith(other) for other in {*open_ones} - {one}))
        return (*(f"{one}*" for one in shortest), *(name for name in names if not name.startswith(shortest)))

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
