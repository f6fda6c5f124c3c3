"""Turns on compaction for the internal streams whose state a retention could end, on a shared cluster (ADR 0089).

Earlier versions kept the site list under an unlimited retention, which a provider may cap, and an administrator may
have created any of these streams by hand. A bridge that may not change them leaves that to `tidegate stream fix`.
"""

import time
from collections.abc import Mapping
from contextlib import suppress
from typing import Final

import structlog

from tidegate_bridge.errors import CoreRefused
from tidegate_bridge.kafka.client import KafkaClient
from tidegate_bridge.kafka.internal_streams import CompactedWriter, StreamReader
from tidegate_bridge.kafka.limits import change_topic_setting
from tidegate_runtime.enrolment import SITES_STREAM
from tidegate_runtime.kafka_client import topic_settings
from tidegate_runtime.kafka_client.topic_settings import CLEANUP_POLICY
from tidegate_wire.internal_streams import COMPACTION_LAG, find_internal
lazy from tidegate_runtime.enrolment.lasting_keys import Uncopied

REFUSED_PAUSE_S: Final = 3_600.0

_log = structlog.get_logger()


class LastingState:
    """One bridge's part in that. Several bridges may do it side by side."""

    def __init__(self, client: KafkaClient) -> None:
        self._client = client
        self._sites = StreamReader(client, SITES_STREAM, self._forget_sites)
        self._uncopied: Uncopied | None = None
        self._refused_until_s: dict[str, float] = {}

    async def follow(self, settings: Mapping[str, Mapping[str, str]]) -> None:
        """Act on the present settings of the gateway's streams.

        Raises:
            CoreUnreachable: the cluster does not answer.
        """
        for name, values in settings.items():
            if (
                not values
                or not topic_settings.must_last(name)
                or time.monotonic() < self._refused_until_s.get(name, 0)
            ):
                continue
            try:
                if _needs_compaction(name, values):
                    await self._compact(name)
            except CoreRefused:  # if a promise depends on it, the check of the stream's settings says so
                self._refused_until_s[name] = time.monotonic() + REFUSED_PAUSE_S

    async def _compact(self, name: str) -> None:
        call = self._client.call_any
        await change_topic_setting(call, name, CLEANUP_POLICY, "compact", only_check=True)
        if name == SITES_STREAM:
            await self._copy_sites()
        if lag := _compaction_lag(name):
            with suppress(CoreRefused):
                await change_topic_setting(call, name, COMPACTION_LAG, lag)
        await change_topic_setting(call, name, CLEANUP_POLICY, "compact")
        _log.info("stream_compacted", stream=name)

    async def _copy_sites(self) -> None:
        async for records in self._sites.read_on():
            self._uncopied = self._uncopied or Uncopied()
            for record in records:
                self._uncopied.take(record)
        if self._uncopied and (copies := self._uncopied.copies()):
            await CompactedWriter(self._client, SITES_STREAM, chance=lambda: 0.0).write(copies, partition=0)

    def _forget_sites(self) -> None:
        self._uncopied = None


def _compaction_lag(name: str) -> str | None:
    row = find_internal(name)
    return row.optional_settings.get(COMPACTION_LAG) if row else None


def _needs_compaction(name: str, settings: Mapping[str, str]) -> bool:
    """A stream that earlier versions did not compact is changed even while its retention is unlimited."""
    was_permanent = _compaction_lag(name) is not None
    is_at_risk = any(one.setting == CLEANUP_POLICY for one in topic_settings.table_problems(name, settings))
    return is_at_risk or (was_permanent and topic_settings.deletes(settings))
