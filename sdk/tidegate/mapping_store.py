"""Reads the mappings that a gateway has now, for events that come from somewhere else than a `Consumer`."""

from __future__ import annotations

import asyncio
from typing import Final

from tidegate.consumer import Consumer
from tidegate.errors import UnknownStreamError, UnreachableError
from tidegate.kafka_admin import KafkaAdmin
from tidegate.mapping_records import MappingRecords
from tidegate.mappings import TopicMappings
from tidegate_runtime.kafka_client.login import Login
from tidegate_wire.mappings import MAPPINGS_STREAM

_TIMEOUT_S: Final = 30.0


async def read_mappings(core: str, login: Login | None = None) -> TopicMappings:
    """Return the gateway's mappings, without those that can't be parsed. Most gateways have none.

    Raises:
        UnreachableError: the core did not answer in time.
        RefusedError: the gateway has mappings, and this login may not read them.
    """
    return (await read_mapping_records(core, login)).mappings()


async def read_mapping_records(core: str, login: Login | None = None) -> MappingRecords:
    """Like `read_mappings`, but the result also says which records were skipped."""
    records = MappingRecords()
    # Asking for the stream by name would be refused to logins from before the first mapping, even if there is none.
    async with KafkaAdmin(core, login=login) as admin:
        cluster = await admin.describe_cluster()
    if MAPPINGS_STREAM not in cluster.topics and MAPPINGS_STREAM not in cluster.errors:
        return records
    try:
        async with (
            asyncio.timeout(_TIMEOUT_S),
            Consumer(MAPPINGS_STREAM, core=core, login=login, until_end=True) as consumer,
        ):
            async for record in consumer:
                records.take(record)
            records.damaged = consumer.skipped_events
    except (TimeoutError, UnknownStreamError) as error:  # the latter also means that the stream has no leader
        problem = f"{core} does not deliver the gateway's mappings in {MAPPINGS_STREAM}"
        raise UnreachableError(problem, hint="run `tidegate cluster health`") from error
    return records
