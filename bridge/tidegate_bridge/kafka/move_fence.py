"""Keeps a bridge off a cluster that its gateway has left, or that `tidegate cluster move` is still filling.

Such a cluster has an outdated site list and outdated commands, and no consumer reads the events that it would store.
"""

from __future__ import annotations

import asyncio
from contextlib import suppress
from typing import Final

from tidegate_bridge.errors import CoreRefused, CoreUnreachable
from tidegate_bridge.kafka.client import KafkaClient
from tidegate_bridge.kafka.internal_streams import TOPIC, StreamReader
from tidegate_wire.errors import RefusedError, TidegateError
from tidegate_wire.kafka.messages import ErrorCode
from tidegate_wire.moves import MOVES_POLL_S, MOVES_STREAM, MoveRecord, Step

UNAUTHORIZED_POLL_S: Final = 600.0
"""A bridge whose ACLs hide the stream runs without the fence. It asks rarely, because the cluster logs each denial."""


class MoveFence:
    """Follows `tidegate.moves`. It sets the client's `before_use`, so nothing is written before the first read."""

    def __init__(self, client: KafkaClient) -> None:
        self._client = client
        self._has_read = False
        self._is_authorized = True
        self._closed_by: MoveRecord | None = None
        client.before_use = self._check

    async def until_closed(self) -> RefusedError:
        """Wait until the cluster is closed, and return the error with which the bridge exits."""
        while self._closed_by is None:
            await asyncio.sleep(MOVES_POLL_S if self._is_authorized else UNAUTHORIZED_POLL_S)
            with suppress(TidegateError):  # the produce path already logs that the core is offline
                await self._read()
        is_finished = self._closed_by.step is Step.FINISHED
        remedy = "point this bridge at that cluster" if is_finished else "run `tidegate cluster move` again"
        return RefusedError(self._closed_by.describe(), hint=f"{remedy}; see docs/operate/move.md")

    async def _check(self) -> None:
        if not self._has_read:
            await self._read()
        if self._closed_by is not None:
            raise CoreUnreachable(self._closed_by.describe())

    async def _read(self) -> None:
        code = (await self._client.refresh([MOVES_STREAM])).error_of(MOVES_STREAM)
        self._is_authorized = code is not ErrorCode.topic_authorization_failed
        if self._is_authorized and code is not ErrorCode.unknown_topic_or_partition:
            if not self._client.partition_count(MOVES_STREAM):
                raise CoreUnreachable(f"topic {MOVES_STREAM}: {code.name}")
            await self._read_records()
        self._has_read = True

    async def _read_records(self) -> None:
        reader = StreamReader(self._client, MOVES_STREAM, TOPIC)
        try:
            last = MoveRecord.last_of([record.value async for records in reader.read_on() for record in records])
        except CoreRefused as error:
            if error.code is not ErrorCode.topic_authorization_failed:
                raise
            self._is_authorized = False
            return
        if last is not None:
            self._client.inherited_restored_ms = last.restored_ms
            if last.closes(self._client.cluster_id):
                self._closed_by = last
