"""Queries the core about streams. A core that does not answer in time counts as having none."""

import asyncio
from collections import Counter
from collections.abc import Mapping, Sequence
from contextlib import suppress
from typing import Final

from tidegate.kafka_admin import LATEST, KafkaAdmin, PartitionInfo, TopicInfo
from tidegate.kafka_admin.jumps import read_jumps_below
from tidegate_devtools.local.core_access import CoreAccess
from tidegate_values.event import StreamPartition
from tidegate_wire.errors import TidegateError
from tidegate_wire.kafka.offset_jumps import count_offsets

REQUEST_TIMEOUT_S: Final = 2.0
PATIENT_TIMEOUT_S: Final = 5.0


class CoreView:
    """A read-only client of the core. Call `aclose` last."""

    def __init__(self, core: CoreAccess) -> None:
        self._admin = KafkaAdmin(core.addresses, login=core.login(), request_timeout_ms=int(REQUEST_TIMEOUT_S * 1000))

    async def streams(self, *, timeout_s: float = PATIENT_TIMEOUT_S) -> Mapping[str, TopicInfo]:
        """Return all streams by name."""
        with suppress(TidegateError, TimeoutError):
            async with asyncio.timeout(timeout_s):
                return (await self._admin.describe_cluster()).topics
        return {}

    async def partitions(self, stream: str, *, timeout_s: float = REQUEST_TIMEOUT_S) -> tuple[PartitionInfo, ...]:
        """Return the partitions of a stream, or none if there is no such stream."""
        topic = (await self.streams(timeout_s=timeout_s)).get(stream)
        return () if topic is None else topic.partitions

    async def committed(self, stream: str) -> int:
        """Count the stream's committed records. Return 0 unless every partition's leader answers."""
        return sum((await self.committed_by_partition(stream)).values())

    async def committed_by_partition(self, stream: str) -> dict[int, int]:
        """Count each partition's committed records. Return nothing unless every partition's leader answers."""
        partitions = [StreamPartition(stream, part.partition) for part in await self.partitions(stream)]
        with suppress(TidegateError):
            found = await self._admin.list_offsets(partitions, LATEST) if partitions else {}
            ends = {partition: one.offset for partition, one in found.items() if not one.error_code}
            jumps = await read_jumps_below(self._admin, ends)
            if len(jumps) == len(partitions):
                return {one.partition: count_offsets(jumps[one], 0, end) for one, end in ends.items()}
        return {}

    async def aclose(self) -> None:
        """Close the connections."""
        await self._admin.__aexit__(None, None, None)


def busiest_leader(partitions: Sequence[PartitionInfo]) -> int | None:
    """Return the node that leads the most partitions (the lowest id in a tie), or None if none has a leader."""
    leaders = Counter(part.leader for part in partitions if part.leader is not None)
    return min(leaders, key=lambda node: (-leaders[node], node)) if leaders else None
