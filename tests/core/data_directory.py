"""Opens a node's data directory, and creates partitions in it."""

from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from pathlib import Path
from uuid import uuid5

from tests.core.log.support import ALONE, NOW_MS, TOPIC_ID, lead_alone
from tidegate_core.log.config import LogConfig
from tidegate_core.partition.data_dir import DataDir
from tidegate_core.partition.log_manager import LogManager
from tidegate_core.partition.partition import Partition
from tidegate_wire.identifiers import NodeId


@asynccontextmanager
async def manager_at(
    path: Path,
    *,
    node_id: int = 1,
    config: LogConfig | None = None,
    upkeep_interval_s: float = 3600.0,
) -> AsyncIterator[LogManager]:
    async with await LogManager.open(
        DataDir.claim(path, node_id=NodeId(node_id)),
        config_of=lambda topic: config or LogConfig(),
        clock_ms=lambda: NOW_MS,
        upkeep_interval_s=upkeep_interval_s,
    ) as manager:
        for partition in manager.partitions.values():
            lead_alone(partition)
        yield manager


def made(manager: LogManager, topic: str, index: int) -> Partition:
    """A new partition that this node alone has, and leads."""
    partition = manager.create(topic, index, LogConfig(), uuid5(TOPIC_ID, topic), ALONE)
    lead_alone(partition)
    return partition
