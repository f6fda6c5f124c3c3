"""The service's connection to the gateway."""

import time
from collections.abc import Iterable
from typing import Any

from tidegate import Consumer, StreamPartition
from tidegate.kafka_admin import KafkaAdmin
from tidegate_admin.settings.reader_settings import ReaderSettings


class Cluster:
    """Makes the clients. The caller closes `admin`, with `async with`."""

    def __init__(self, settings: ReaderSettings) -> None:
        self.core, self.login = ",".join(settings.core), settings.login()
        self.admin = KafkaAdmin(self.core, login=self.login, request_timeout_ms=10_000)

    def consumer(self, *streams: str, **options: Any) -> Consumer:
        """Return a consumer that neither a missing stream nor a damaged batch stops.

        Missing mappings do stop it. The service then reports that it can't work, and judges those events later.
        """
        options.setdefault("mappings", "required")
        return Consumer(
            *streams, core=self.core, login=self.login, wait_for_streams=True, skip_unreadable=True, **options
        )

    async def read_id(self) -> str:
        """Return the cluster's id, which a restore keeps."""
        return (await self.admin.describe_cluster()).cluster_id or ""

    async def partitions(self, streams: Iterable[str]) -> list[StreamPartition]:
        """Return the partitions of those streams that exist."""
        topics = (await self.admin.describe_cluster()).topics
        return [
            StreamPartition(name, one.partition)
            for name in streams
            if name in topics
            for one in topics[name].partitions
        ]


def wall_ms() -> int:
    """The service's clock."""
    return time.time_ns() // 1_000_000
