"""Finds the partitions of which a destination has more than the core, because the core was restored from a backup.

A restored core gives the offsets after its backup to other events, which a sink would skip. The group's offsets are
restored too, so they show where the two histories still agree.
"""

from __future__ import annotations

from collections.abc import Awaitable, Callable, Mapping

from tidegate import Consumer, Event, Login, StreamPartition
from tidegate.errors import UnreachableError
from tidegate.kafka_admin import LATEST, KafkaAdmin
from tidegate.kafka_admin.client import try_again


async def rewound_offsets(
    stored: Mapping[StreamPartition, int],
    has: Callable[[Event], Awaitable[bool]],
    *,
    core: str,
    login: Login,
    group: str,
) -> dict[StreamPartition, int]:
    """Return where to read again, for each partition whose last stored event is not the core's event at that offset.

    Raises:
        TidegateError: the core does not answer, or refuses.
    """
    async with KafkaAdmin(core, login=login) as admin:

        async def ask_group() -> dict[StreamPartition, int]:
            return (await admin.committed_offsets({group: await admin.find_coordinator(group)}))[group]

        committed = await try_again(ask_group)
        ahead = {partition: offset for partition, offset in stored.items() if offset > committed.get(partition, 0)}
        ends = await admin.list_offsets(ahead, LATEST) if ahead else {}
    if unknown := ahead.keys() - ends.keys():
        raise UnreachableError("{}[{}] has no leader".format(*min(unknown)))
    rewound = {}
    for partition, offset in ahead.items():
        is_shorter = ends[partition].offset < offset
        last = None if is_shorter else await _event_at(partition, offset - 1, core, login)
        if is_shorter or (last is not None and not await has(last)):
            rewound[partition] = max(0, committed.get(partition, 0))
    return rewound


async def _event_at(partition: StreamPartition, offset: int, core: str, login: Login) -> Event | None:
    """Return None if retention or compaction has deleted the event, or it can't be read."""
    consumer = Consumer(
        partition.stream,
        core=core,
        login=login,
        until_end=True,
        skip_unreadable=True,
        on_assign=lambda partitions: {one: offset if one == partition else "latest" for one in partitions},
    )
    async with consumer:
        async for event in consumer:
            if event.partition == partition.partition:
                return event if event.offset == offset else None
    return None
