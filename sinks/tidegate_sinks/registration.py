"""Makes a sink known to `tidegate status` before it has ever reached its destination, and reads its last report.

Such a sink does not join its group, because it would take partitions from a sink that works. Instead it commits the
offsets at which it would start anyway, with its report.
"""

from collections.abc import Sequence
from typing import Literal

from tidegate import Login, StreamPartition
from tidegate.kafka_admin import EARLIEST, LATEST, KafkaAdmin
from tidegate.kafka_admin.groups import commit_offsets, describe_group
from tidegate.sink_report import SinkReport
from tidegate_admin.cluster.sink_groups import read_commits
from tidegate_runtime.disks.usage import SinkUsage


async def register(
    report: SinkReport,
    streams: Sequence[str],
    start: Literal["earliest", "latest"],
    *,
    core: str,
    login: Login,
    group: str,
) -> bool:
    """Create the group, unless it has members or offsets. Return False if no stream exists yet.

    Raises:
        TidegateError: the core does not answer, or refuses.
    """
    async with KafkaAdmin(core, login=login) as admin:
        topics = (await admin.describe_cluster()).topics
        partitions = [
            StreamPartition(name, number)
            for name in streams
            if name in topics
            for number in range(len(topics[name].partitions))
        ]
        if not partitions:
            return False
        found = await admin.list_offsets(partitions, EARLIEST if start == "earliest" else LATEST)
        described = await describe_group(admin, group)
        if described.members or described.positions:
            return True
        if found:
            await commit_offsets(admin, group, {one: at.offset for one, at in found.items()}, report.encode())
        return bool(found)


async def last_usage(*, core: str, login: Login, group: str) -> SinkUsage | None:
    """Return what the group's sinks last reported about their disk.

    Raises:
        TidegateError: the core does not answer, or refuses.
    """
    async with KafkaAdmin(core, login=login) as admin:
        texts = {metadata for _, metadata in (await read_commits(admin, group)).values()}
    reports = [one for one in map(SinkReport.decode, texts) if one and one.usage]
    return max(reports, key=lambda one: one.time_ms).usage if reports else None
