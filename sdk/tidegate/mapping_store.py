"""Reads the mappings that a gateway has now, for events that come from somewhere else than a `Consumer`."""

import asyncio
from typing import Final

from tidegate.consumer import Consumer
from tidegate.errors import UnknownStreamError, UnreachableError
from tidegate.kafka_admin import KafkaAdmin
from tidegate.mapping_records import CopiedRecords, MappingRecords
from tidegate_runtime.kafka_client.login import Login
from tidegate_values.mappings import TopicMappings
from tidegate_wire.mappings import MAPPINGS_STREAM, source_among

_TIMEOUT_S: Final = 30.0


async def read_mappings(core: str, login: Login | None = None) -> TopicMappings:
    """Return the gateway's mappings, without those that can't be parsed. Most gateways have none.

    A login that may read only some streams gets the mappings for the events in those.

    Raises:
        UnreachableError: the core did not answer in time.
        RefusedError: the gateway has mappings, and this login may not read them.
    """
    return (await read_mapping_records(core, login)).for_stored_events()


async def read_mapping_records(core: str, login: Login | None = None) -> MappingRecords:
    """Like `read_mappings`, but the result also says which records were skipped."""
    # Asking for the stream by name would be refused to logins from before the first mapping, even if there is none.
    async with KafkaAdmin(core, login=login) as admin:
        cluster = await admin.describe_cluster()
    stream = source_among({*cluster.topics, *cluster.errors}, login.name() if login else None)
    records = MappingRecords() if stream in (MAPPINGS_STREAM, None) else CopiedRecords()
    if stream is None:
        return records
    try:
        async with (
            asyncio.timeout(_TIMEOUT_S),
            Consumer(stream, core=core, login=login, until_end=True) as consumer,
        ):
            async for record in consumer:
                records.take(record)
            records.damaged = consumer.skipped_events
    except (TimeoutError, UnknownStreamError) as error:  # the latter also means that the stream has no leader
        problem = f"{core} does not deliver the gateway's mappings in {stream}"
        raise UnreachableError(problem, hint="run `tidegate cluster health`") from error
    return records
