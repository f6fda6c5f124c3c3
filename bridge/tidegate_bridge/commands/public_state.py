"""Writes the copies without secrets that `tidegate_runtime.desired.public` defines.

Every bridge writes what the copies lack, so none needs a lease. Each reads a copy before its originals, so that it
never takes another bridge's newer record for a wrong one. Readers ignore a command that two bridges have copied.
"""

import asyncio
import time
from collections.abc import Sequence
from contextlib import suppress
from functools import partial
from typing import Final

import structlog

from tidegate_bridge.errors import Chance, CoreRefused
from tidegate_bridge.kafka.client import KafkaClient
from tidegate_bridge.kafka.internal_streams import BATCH_BYTES_MAX, CompactedWriter, StreamReader
from tidegate_runtime.desired.public import (
    COMPLETE_KEY,
    PUBLIC_COMMANDS_STREAM,
    PUBLIC_SITES_STREAM,
    Copied,
    public_command,
    public_progress,
)
from tidegate_runtime.desired.records import DESIRED_STREAM, PROGRESS_STREAM
from tidegate_runtime.desired.state import LABELS_KEY
from tidegate_runtime.kafka_client.follower import StreamFollower
from tidegate_wire.errors import TidegateError
from tidegate_wire.records import Record, RecordBatchBuilder
from tidegate_wire.uplink.commands import OUTCOMES_STREAM, commands_stream
from tidegate_wire.uplink.json_fields import UplinkMessageError

POLL_S: Final = 2.0

_log = structlog.get_logger()


class _PublicSites:
    """Writes the labels, and the progress of the sites that differ."""

    def __init__(self, client: KafkaClient, chance: Chance) -> None:
        self._client = client
        self._labels: dict[str, bytes] = {}
        self._progress: dict[str, bytes] = {}
        self._written: dict[str, bytes] = {}
        self._desired_reader = StreamReader(client, DESIRED_STREAM, self._labels.clear)
        self._progress_reader = StreamReader(client, PROGRESS_STREAM, self._progress.clear)
        self._own_reader = StreamReader(client, PUBLIC_SITES_STREAM, self._written.clear)
        self._writer = CompactedWriter(client, PUBLIC_SITES_STREAM, chance=chance)
        self._is_needed = False
        """The stream is created only once something has been declared."""

    async def update(self) -> None:
        if not self._is_needed:
            if self._client.partition_count(DESIRED_STREAM):
                await self._read_labels()
            if not self._is_needed:
                return
        async for records in self._own_reader.read_on():
            for key, value in _last_of_each(records).items():
                _put(self._written, key, value)
        await self._read_labels()
        async for records in self._progress_reader.read_on():
            for site, value in _last_of_each(records).items():
                self._progress.pop(site, None)
                if value and "/" not in site:
                    with suppress(UplinkMessageError):
                        _put(self._progress, site, public_progress(value))
        needed = {**self._labels, **self._progress, COMPLETE_KEY: b"1"}
        if needed != self._written:
            changed = {key: value for key, value in needed.items() if self._written.get(key) != value}
            await self._writer.write({**dict.fromkeys(self._written.keys() - needed), **changed}, partition=0)

    async def _read_labels(self) -> None:
        async for records in self._desired_reader.read_on():
            self._is_needed = True
            for key, value in _last_of_each(records).items():
                if key.startswith(f"{LABELS_KEY}/"):
                    _put(self._labels, key, value)


class _PublicCommands:
    """Copies the commands and the outcomes that follow the last copied ones."""

    def __init__(self, client: KafkaClient, channels: Sequence[str]) -> None:
        self._client = client
        self._copied: dict[tuple[str, int], int] = {}
        """The offset of the last copied record of each partition."""
        self._streams = [*map(commands_stream, dict.fromkeys(("", *channels))), OUTCOMES_STREAM]
        self._followers: dict[tuple[str, int], StreamFollower] = {}
        self._own_reader = StreamReader(client, PUBLIC_COMMANDS_STREAM, self._start_over)
        self._is_needed = False

    async def update(self) -> None:
        if self._is_needed:
            await self._read_own()
        for stream in self._streams:
            for partition in range(self._client.partition_count(stream) or 0):
                where = stream, partition
                if where not in self._followers:
                    self._followers[where] = StreamFollower(stream, partial(self._forget, where))
                async for read in self._followers[where].read_on(self._client, [partition]):
                    if read.records:
                        await self._copy(stream, partition, read.records)

    async def _read_own(self) -> None:
        async for records in self._own_reader.read_on():
            for record in records:
                with suppress(ValueError):
                    one = Copied.decode((record.key or b"").decode())
                    self._copied[one.stream, one.partition] = one.offset
        self._is_needed = True

    async def _copy(self, stream: str, partition: int, records: Sequence[Record]) -> None:
        if not self._is_needed:
            await self._read_own()
        batch, now_ms, last = (
            RecordBatchBuilder(),
            time.time_ns() // 1_000_000,
            self._copied.get((stream, partition), -1),
        )
        bytes_max, has_records = min(BATCH_BYTES_MAX, self._client.limits.batch_bytes_max // 2), False
        for record in (one for one in records if one.offset > last):
            with suppress(UplinkMessageError):  # the downlink reports it
                key = Copied(stream, partition, record.offset, record.timestamp_ms).encode()
                batch.append(now_ms, key, public_command(stream, record))
                has_records = True
            if has_records and (batch.size_bytes > bytes_max or record is records[-1]):
                await self._client.produce(PUBLIC_COMMANDS_STREAM, 0, batch.build())
                batch, has_records = RecordBatchBuilder(), False

    def _forget(self, where: tuple[str, int]) -> None:
        """A partition that was rolled back uses its offsets again."""
        self._copied.pop(where, None)

    def _start_over(self) -> None:
        self._copied.clear()
        self._followers.clear()


async def keep_public_state(client: KafkaClient, channels: Sequence[str], chance: Chance) -> None:
    """Work until cancelled."""
    copies = _PublicSites(client, chance), _PublicCommands(client, channels)
    logged: set[str] = set()
    while True:
        await asyncio.sleep(POLL_S)
        for copy in copies:
            try:
                await copy.update()
            except TidegateError as error:  # an unreachable core is logged by the uplink
                if isinstance(error, CoreRefused) and not error.code.retriable and str(error) not in logged:
                    logged.add(str(error))
                    hint = "monitors lack commands and labels; `tidegate acl plan` shows a bridge's rights"
                    _log.warning("public_state_not_written", reason=str(error), hint=hint)


def _last_of_each(records: Sequence[Record]) -> dict[str, bytes | None]:
    return {(record.key or b"").decode(errors="replace"): record.value for record in records}


def _put(table: dict[str, bytes], key: str, value: bytes | None) -> None:
    if value is None:
        table.pop(key, None)
    else:
        table[key] = value
