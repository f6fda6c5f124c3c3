"""Keeps a copy of the erasures in the core, because a dump from before an erase has the readings and lacks the record.

A record's key is `ADDRESS/KEY`, and its value is the erasure's text. The address is a digest of the server, database
and table in which the readings were erased. A server's backup keeps each new record, so a restored core has it too.

A sink deletes rows because of these records. So its login may only read them, and an operator's login writes them.

A record names a stream and a period, and a site's name can be checked against its digest. So a reader of some streams
gets no right to `tidegate.erasures`. The records for its sink are in a stream for that login and that address.
"""

import asyncio
import time
from collections.abc import Iterable
from contextlib import suppress
from typing import Final

from tidegate import Consumer, Login, StreamPartition
from tidegate.errors import RefusedError, UnknownStreamError, UnreachableError
from tidegate.kafka_admin import KafkaAdmin
from tidegate.kafka_admin.access import list_acls
from tidegate.kafka_admin.client import try_again
from tidegate.kafka_admin.streams import create_internal
from tidegate_admin.trust.contexts import store
from tidegate_admin.trust.contexts.login import LoginOptions
from tidegate_admin.trust.readers.erasure_rights import read_right
from tidegate_admin.trust.readers.exposure import exposures
from tidegate_admin.trust.readers.grants import add_acls_by_hand
from tidegate_sinks.postgres.erasing.erasure import Erasure
from tidegate_sinks.postgres.settings import PostgresSettings
from tidegate_wire.internal_streams import erasures_prefix
from tidegate_wire.kafka.acls import AclFilter
from tidegate_wire.records import Compression, RecordBatchBuilder

ERASURES_STREAM: Final = "tidegate.erasures"
_TIMEOUT_S: Final = 30.0

Copies = dict[tuple[str, str], Erasure]
"""By address and key."""


async def read_copies(core: str, login: Login) -> Copies:
    """Return the erasures of all tables. Most gateways have none, and a login that may not see the stream gets none.

    Raises:
        UnreachableError: the core did not answer in time.
        RefusedError: the login may see the stream, but not read it.
    """
    async with KafkaAdmin(core, login=login) as admin:
        cluster = await admin.describe_cluster()
    listed = {*cluster.topics, *cluster.errors}
    own = [one for one in listed if one.startswith(erasures_prefix(login.name() or ""))]
    copies: Copies = {}
    for stream in own:
        copies |= await _read(stream, core, login)
    if ERASURES_STREAM in listed:
        with suppress(*[RefusedError] if own else []):  # a wildcard shows the stream also to a login that has its own
            copies |= await _read(ERASURES_STREAM, core, login)
    return copies


async def _read(stream: str, core: str, login: Login) -> Copies:
    copies: Copies = {}
    try:
        async with (
            asyncio.timeout(_TIMEOUT_S),
            Consumer(stream, core=core, login=login, until_end=True, mappings="ignored") as consumer,
        ):
            async for record in consumer:
                if erasure := Erasure.decode(record.payload):
                    copies[record.device.partition("/")[0], erasure.key] = erasure
    except (TimeoutError, UnknownStreamError) as error:  # the latter also means that the stream has no leader
        raise UnreachableError(f"{core} does not deliver {stream}", hint="run `tidegate cluster health`") from error
    return copies


async def write_copies(
    admin: KafkaAdmin, address: str, erasures: Iterable[Erasure], stream: str = ERASURES_STREAM
) -> None:
    """Write erasures, and create the stream for the first. Raises `TidegateError`."""
    await create_internal(admin, stream)
    for erasure in erasures:
        builder = RecordBatchBuilder(compression=Compression.ZSTD)
        builder.append(time.time_ns() // 1_000_000, f"{address}/{erasure.key}".encode(), erasure.text.encode())

        async def write(batch: bytes = builder.build()) -> None:
            await admin.describe_cluster()  # the leader may have changed since the last attempt
            timeout_ms = admin.request_timeout_ms * 4 // 5
            await admin.produce_batch(StreamPartition(stream, 0), batch, timeout_ms=timeout_ms)

        await try_again(write)


async def share(settings: PostgresSettings, address: str, erasures: Iterable[Erasure]) -> None:
    """Make sure that the sink finds these erasures in the core. If its login can't do that, use the current context's.

    Raises:
        TidegateError: the core does not answer, or refuses.
    """
    core, login = ",".join(settings.core), settings.login()

    async def missing() -> list[Erasure]:
        copies = await read_copies(core, login)
        return [one for one in erasures if (address, one.key) not in copies]

    async with KafkaAdmin(core, login=login) as admin:
        cluster_id = (await admin.describe_cluster()).cluster_id
        try:
            if lacking := await missing():
                await write_copies(admin, address, lacking)
        except RefusedError:
            if not await _write_as_operator(cluster_id, address, erasures, login):
                raise
    deadline_s = time.monotonic() + 5  # a new ACL takes a moment to reach every node
    while await missing():
        if time.monotonic() > deadline_s:
            raise RefusedError(f"the sink's login may not read {ERASURES_STREAM}")
        await asyncio.sleep(0.5)


async def _write_as_operator(cluster_id: str, address: str, erasures: Iterable[Erasure], sink: Login) -> bool:
    """Return False if no context is current, or if it is that of another cluster."""
    if (context := store.find()) is None:
        return False
    async with KafkaAdmin(context.core, login=LoginOptions(context.completed({})).resolve()) as admin:
        if (await admin.describe_cluster()).cluster_id != cluster_id:
            return False
        stream, name = ERASURES_STREAM, sink.name()
        if name:
            acls = [*await list_acls(admin, AclFilter()), read_right(stream, name)]
            if any(one.name == name and stream in one.streams for one in exposures(acls, None)):
                stream = erasures_prefix(name) + address[:8]
        await write_copies(admin, address, erasures, stream)
        if name:
            await add_acls_by_hand(admin, [read_right(stream, name)])
    return True
