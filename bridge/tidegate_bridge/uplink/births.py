"""Copies Sparkplug births into `tidegate.births`, where retention does not delete them.

A reader needs a node's birth to resolve the aliases in its data. So a birth is copied before its batch is produced. If
the core does not take the copy soon, the batch goes ahead and the copy is retried in the background.
"""

import asyncio
import contextlib
import time
from collections import OrderedDict
from typing import Final

import structlog

from tidegate_bridge.errors import Chance, CoreRefused
from tidegate_bridge.kafka.client import KafkaClient
from tidegate_bridge.kafka.internal_streams import BATCH_BYTES_MAX, RETRY_MS
from tidegate_bridge.uplink.allowance import Allowance
from tidegate_bridge.uplink.batch_checks import CheckedBatch
from tidegate_wire.errors import TidegateError
from tidegate_wire.kafka.messages import ErrorCode
from tidegate_wire.records import Compression, RecordBatchBuilder, read_records
from tidegate_wire.records.recompression import for_any_client
from tidegate_wire.sparkplug.births import BIRTHS_STREAM, HEADER_STREAM
from tidegate_wire.sparkplug.topics import parse_topic
from tidegate_wire.uplink.event import HEADER_EDGE, HEADER_RECEIVED, HEADER_SEQUENCE, HEADER_TOPIC

WAIT_S: Final = 5.0
"""The longest that a batch waits for its births to be copied."""
UNWRITTEN_BYTES_MAX: Final = 64 * 1024 * 1024
BIRTH_BYTES_MAX: Final = 4 * 1024 * 1024

EDGE_BYTES_MAX: Final = 64 * 1024 * 1024
"""Each edge may add this much at once, and this much again each day, because the stream is never truncated."""

_RECORD_BYTES: Final = 512
_RECORDS_A_STEP: Final = 256
_COPIED_HEADERS: Final = tuple(map(str.encode, (HEADER_EDGE, HEADER_TOPIC, HEADER_SEQUENCE, HEADER_RECEIVED)))

_log = structlog.get_logger()

_Copy = tuple[bytes, list[tuple[bytes, bytes | None]]]
"""A birth's payload and headers."""


class Births:
    """`keep` takes the births out of a batch, and `run` writes them."""

    def __init__(self, client: KafkaClient, *, chance: Chance) -> None:
        self._client = client
        self._chance = chance
        self._allowance = Allowance(burst=EDGE_BYTES_MAX, per_s=EDGE_BYTES_MAX / 86_400)
        self._limited_edges: set[str] = set()
        self._unwritten: OrderedDict[bytes, _Copy] = OrderedDict()
        self._unwritten_bytes = 0
        self._changed = asyncio.Event()
        self._written: asyncio.Event | None = asyncio.Event()
        """Set when all births that were taken so far are written. It is None while writing fails."""

    async def keep(self, batch: CheckedBatch) -> None:
        """Copy the births of a batch whose records and producer are checked, so all of them are that edge's own."""
        for number, record in enumerate(read_records(batch.record_batch, records_bytes_max=2**31 - 1), start=1):
            headers = dict(reversed(record.headers))  # a later header of the same name is a device's
            topic = parse_topic((headers.get(HEADER_TOPIC.encode()) or b"").decode(errors="replace"))
            if topic is not None and topic.is_birth:
                own = [(name, headers.get(name)) for name in _COPIED_HEADERS]
                self._put(batch.edge, (record.value or b"", [*own, (HEADER_STREAM.encode(), batch.stream.encode())]))
            if number % _RECORDS_A_STEP == 0:
                await asyncio.sleep(0)
        if self._unwritten and self._written is not None:
            self._changed.set()
            with contextlib.suppress(TimeoutError):
                async with asyncio.timeout(WAIT_S):
                    await self._written.wait()

    def _put(self, edge: str, copy: _Copy) -> None:
        """A birth beyond a limit is copied without its payload. That stops readers from using the birth before it."""
        payload, headers = copy
        values = [value or b"" for _, value in headers]
        key, now_s = b" ".join(values), time.monotonic()
        if key in self._unwritten:
            return
        is_allowed = not self._allowance.wait_s(edge, now_s)
        if not is_allowed or len(payload) > BIRTH_BYTES_MAX or self._unwritten_bytes > UNWRITTEN_BYTES_MAX:
            if edge not in self._limited_edges:
                self._limited_edges.add(edge)
                _log.warning("births_not_kept", edge=edge, reason="its Sparkplug births are too many or too large")
            payload = b""
            if not is_allowed:  # one key for each topic, so that compaction bounds these records too
                key = b" ".join((*values[:2], values[-1]))
        if key not in self._unwritten and self._unwritten_bytes <= 2 * UNWRITTEN_BYTES_MAX:
            if is_allowed:
                self._allowance.take(edge, now_s, _size_bytes(key, payload))
            self._unwritten[key] = payload, headers
            self._unwritten_bytes += _size_bytes(key, payload)

    async def run(self) -> None:
        """Write births until cancelled."""
        failures = 0
        while True:
            await self._changed.wait()
            self._changed.clear()
            written, self._written = self._written, None if failures else asyncio.Event()
            try:
                await self.flush()
            except TidegateError as error:
                failures += 1
                if failures == 1:
                    _log.warning("births_not_written", stream=BIRTHS_STREAM, reason=str(error))
                if self._written is not None:
                    self._written.set()
                self._written = None
                self._changed.set()
            else:
                failures, self._written = 0, self._written or asyncio.Event()
            if written is not None:
                written.set()
            if failures:
                await asyncio.sleep(RETRY_MS.jittered(failures, self._chance) / 1000)

    async def flush(self) -> None:
        """Write the births that wait, in order, into partition 0.

        Raises:
            TidegateError: the core did not take them all.
        """
        if not self._unwritten:
            return
        await self._client.ensure_internal(BIRTHS_STREAM)
        while self._unwritten:
            builder, keys = RecordBatchBuilder(compression=Compression.ZSTD), list[bytes]()
            for key, (payload, headers) in self._unwritten.items():
                if keys and builder.size_bytes + _size_bytes(key, payload) > BATCH_BYTES_MAX:
                    break
                builder.append(time.time_ns() // 1_000_000, key, payload, headers)
                keys.append(key)
            try:
                await self._client.produce(BIRTHS_STREAM, 0, for_any_client(builder.build()))
            except CoreRefused as error:
                payload, headers = self._unwritten[keys[0]]
                if error.code is not ErrorCode.message_too_large or len(keys) > 1 or not payload:
                    raise
                _log.warning("births_not_kept", birth=keys[0][:300].decode(errors="replace"), reason=str(error))
                self._unwritten[keys[0]] = b"", headers
                self._unwritten_bytes -= len(payload)
            else:
                self._unwritten_bytes -= sum(_size_bytes(key, self._unwritten.pop(key)[0]) for key in keys)


def _size_bytes(key: bytes, payload: bytes) -> int:
    return _RECORD_BYTES + 2 * len(key) + len(payload)
