"""Keeps the copies of the mappings for readers of some streams up to date, by `tidegate_runtime.mapping_copy`.

A reader must not get an event before its mappings. So a batch with a new site or topic waits while they are copied. If
the core does not take the copy soon, the batch goes ahead, and the reader waits instead. A gateway without mappings, or
without such readers, has no copies, and its batches are not searched.
"""

import asyncio
import contextlib
from collections import defaultdict
from typing import Final

import structlog

from tidegate_bridge.errors import Chance, CoreRefused, CoreUnreachable
from tidegate_bridge.kafka.client import KafkaClient
from tidegate_bridge.kafka.internal_streams import CompactedWriter, StreamReader
from tidegate_bridge.uplink.batch_checks import CheckedBatch
from tidegate_runtime.mapping_copy import GatewayMappings, MappingCopy, Origin, is_read_by, origin_of, read_patterns
from tidegate_wire.errors import TidegateError
from tidegate_wire.kafka.messages import ErrorCode
from tidegate_wire.mappings import COPY_PREFIX, MAPPINGS_STREAM, READERS_STREAM
from tidegate_wire.records import HEADER_BYTES, MalformedRecords, read_records
from tidegate_wire.records.compression import decompress
from tidegate_wire.records.varint import decode_varint
from tidegate_wire.uplink.event import HEADER_TOPIC

POLL_S: Final = 1.0
WAIT_S: Final = 5.0
"""The longest that a batch waits for its mappings to be copied."""
UNWRITTEN_BYTES_MAX: Final = 64 * 1024 * 1024

_CHECK_EVERY: Final = 30
"""A copy that this bridge has no reason to change is read at every 30th poll, in case another writer was outdated."""
_ORIGIN_BYTES: Final = 200
_RECORDS_A_STEP: Final = 256
_SEARCHED_BYTES_MAX: Final = 2 * 1024 * 1024
_TOPIC_HEADER: Final = bytes([2 * len(HEADER_TOPIC)]) + HEADER_TOPIC.encode()

_log = structlog.get_logger()


def search_topics(records: bytes, count: int) -> set[str] | None:
    """Return the topics of records that each have one, or None if the records have to be parsed.

    Searching the bytes for the header's name is much faster than parsing. A payload or a topic may contain that name
    too, and then there are more finds than records.
    """
    pieces = records.split(_TOPIC_HEADER)[1:]
    if len(pieces) != count:
        return None
    found = set()
    try:
        for piece in pieces:
            length, start = decode_varint(piece, 0)
            found.add(piece[start : start + length])
    except MalformedRecords:
        return None
    return {one.decode(errors="backslashreplace") for one in found}


class _Copy:
    """One reader's copy, as far as it has been read."""

    def __init__(self, client: KafkaClient, stream: str, chance: Chance) -> None:
        self.records = MappingCopy()
        self.reader = StreamReader(client, stream, self.records.clear)
        self.writer = CompactedWriter(client, stream, chance=chance)
        self.revision: object = None
        """The revision of the gateway's mappings for which the copy was last found right."""

    async def update(self, gateway: GatewayMappings, origins: set[Origin]) -> None:
        """Write what the copy lacks, and read that back."""
        self.revision = None
        await self._read_on()
        if changes := await asyncio.to_thread(self.records.changes, gateway, origins):
            await self.writer.write(changes, partition=0)
            await self._read_on()
        self.revision = gateway.revision

    async def _read_on(self) -> None:
        async for records in self.reader.read_on():
            for record in records:
                self.records.take(record.key, record.value)


class ReaderMappings:
    """`keep` takes the sites and topics out of a batch, and `run` writes the mappings for them."""

    def __init__(self, client: KafkaClient, *, chance: Chance) -> None:
        self._client, self._chance = client, chance
        self._patterns: dict[str, list[str]] = {}
        self._readers = StreamReader(client, READERS_STREAM, self._patterns.clear)
        self._gateway = GatewayMappings()
        self._mappings = StreamReader(client, MAPPINGS_STREAM, self._gateway.clear)
        self._copies: dict[str, _Copy] = {}
        self._has_asked = False
        """Whether the core has said which readers there are."""
        self._unwritten: defaultdict[str, set[Origin]] = defaultdict(set)
        """By stream of events."""
        self._unwritten_bytes = 0
        self._wake = asyncio.Event()
        self._written = asyncio.Event()
        """Set when the next round has ended."""
        self._trouble = ""

    def needs(self, batch: CheckedBatch) -> bool:
        """Whether a batch has to pass `keep`."""
        is_watched = not self._has_asked or any(is_read_by(one, batch.stream) for one in self._patterns.values())
        return is_watched and not self._has_only_known_topics(batch)

    async def keep(self, batch: CheckedBatch) -> None:
        """Copy the mappings for a batch whose records and stream are checked."""
        if not self.needs(batch):
            return
        new: set[Origin] = set()
        for number, record in enumerate(read_records(batch.record_batch, records_bytes_max=2**31 - 1), start=1):
            new.add(origin_of(record))
            if number % _RECORDS_A_STEP == 0:
                await asyncio.sleep(0)
        if not (new := {one for one in new if not self._is_known(batch.stream, one)}):
            return
        for origin in new - self._unwritten[batch.stream]:
            if self._unwritten_bytes < UNWRITTEN_BYTES_MAX:
                self._unwritten[batch.stream].add(origin)
                self._unwritten_bytes += _ORIGIN_BYTES + len(origin[1])
        if not self._trouble:
            self._wake.set()
            with contextlib.suppress(TimeoutError):
                async with asyncio.timeout(WAIT_S):
                    await self._written.wait()

    def _has_only_known_topics(self, batch: CheckedBatch) -> bool:
        if batch.records_bytes > _SEARCHED_BYTES_MAX:
            return False
        records = decompress(batch.header.compression, batch.record_batch[HEADER_BYTES:], _SEARCHED_BYTES_MAX)
        topics = search_topics(bytes(records), batch.header.record_count)
        return topics is not None and all(self._is_known(batch.stream, (batch.edge, one)) for one in topics)

    def _is_known(self, stream: str, origin: Origin) -> bool:
        """What was read from a core that may have been rolled back since does not count."""
        copies = (self._copies.get(name) for name, patterns in self._patterns.items() if is_read_by(patterns, stream))
        return self._has_asked and all(
            copy and copy.records.knows(*origin) and copy.reader.follower.is_trusted(self._client.tenure)
            for copy in copies
        )

    async def run(self) -> None:
        """Write the copies until cancelled."""
        rounds = 0
        while True:
            self._wake.clear()
            written, self._written = self._written, asyncio.Event()
            origins, self._unwritten = self._unwritten, defaultdict(set)
            size_bytes, self._unwritten_bytes = self._unwritten_bytes, 0
            try:
                await self._update(origins, checks_all=rounds % _CHECK_EVERY == 0)
                self._trouble = ""
            except TidegateError as error:
                is_lasting = isinstance(error, CoreRefused) and not error.code.retriable
                if is_lasting and self._trouble != str(error):  # an unreachable core is logged by the uplink
                    hint = (
                        "readers of some streams wait for their mappings; `tidegate acl plan` shows a bridge's rights"
                    )
                    _log.warning("mappings_not_copied", reason=str(error), hint=hint)
                self._trouble = str(error)
                self._unwritten_bytes += size_bytes
                for stream, some in origins.items():
                    self._unwritten[stream] |= some
            written.set()
            with contextlib.suppress(TimeoutError):
                async with asyncio.timeout(POLL_S):
                    await self._wake.wait()
            rounds += 1

    async def _update(self, origins: dict[str, set[Origin]], *, checks_all: bool) -> None:
        """One copy that can't be written does not hold the others up."""
        await self._read_sources()
        failure: TidegateError | None = None
        for name, patterns in list(self._patterns.items()):
            if (copy := self._copies.get(name)) is None:
                copy = self._copies[name] = _Copy(self._client, name, self._chance)
            own = {one for stream, some in origins.items() if is_read_by(patterns, stream) for one in some}
            if own or checks_all or copy.revision is not self._gateway.revision:
                try:
                    await copy.update(self._gateway, own)
                except TidegateError as error:
                    failure = error
        if failure is not None:
            raise failure

    async def _read_sources(self) -> None:
        if await self._exists(READERS_STREAM):
            async for records in self._readers.read_on():
                for record in records:
                    name = (record.key or b"").decode(errors="replace")
                    self._copies.pop(name, None)  # the command may have deleted the stream
                    self._patterns.pop(name, None)
                    if name.startswith(COPY_PREFIX) and (patterns := read_patterns(record.value)):
                        self._patterns[name] = patterns
        else:
            self._patterns.clear()
        self._has_asked = True
        if self._patterns and await self._exists(MAPPINGS_STREAM):
            async for records in self._mappings.read_on():
                for record in records:
                    self._gateway.take(record)
        elif self._gateway.by_filter:
            self._gateway.clear()
            self._mappings.follower.restart()

    async def _exists(self, stream: str) -> bool:
        """Only an operator's command creates these streams."""
        code = (await self._client.refresh([stream])).error_of(stream)
        if code in (ErrorCode.unknown_topic_or_partition, ErrorCode.topic_authorization_failed):
            return False
        if not self._client.partition_count(stream):
            raise CoreUnreachable(f"topic {stream}: {code.name}")
        return True
