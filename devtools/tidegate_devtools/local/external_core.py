"""Checks a cluster that `dev` or `demo` did not start, and afterwards removes what they created in it."""

import asyncio
import secrets
from collections.abc import Awaitable, Callable, Sequence
from functools import partial
from typing import Final

from confluent_kafka import KafkaError, KafkaException, Producer

from tidegate.kafka_admin import KafkaAdmin
from tidegate.kafka_admin.groups import delete_group
from tidegate.kafka_admin.streams import delete_stream
from tidegate.kafka_settings import login_settings
from tidegate_devtools.local.core_access import CoreAccess
from tidegate_devtools.local.topology import Names
from tidegate_runtime.kafka_client.metadata import ClusterInfo
from tidegate_runtime.kafka_client.stream_creation import create_topic_request, read_created
from tidegate_runtime.kafka_client.topic_settings import StreamOptions
from tidegate_wire.errors import RefusedError, TidegateError, UnreachableError
from tidegate_wire.kafka.messages import ErrorCode
from tidegate_wire.uplink.event import BRIDGES_STREAM, EDGES_STREAM, partition_for

REQUEST_TIMEOUT_MS: Final = 10_000
CLEAN_UP_TIMEOUT_S: Final = 15.0
_TOMBSTONE_TIMEOUT_MS: Final = 5_000


def unique_tag() -> str:
    """Return a part for names that keeps them apart from those of other runs and other users of the cluster."""
    return secrets.token_hex(4)


async def describe(core: CoreAccess) -> ClusterInfo:
    """Return the cluster's id, nodes and streams.

    Raises:
        UnreachableError: the cluster does not answer, or its nodes advertise addresses that can't be reached.
        RefusedError: it rejects the login.
    """
    async with _admin(core) as admin:
        cluster = await admin.describe_cluster()
        probes = await asyncio.gather(*map(admin.probe, cluster.nodes), return_exceptions=True)
    if probes and all(isinstance(probe, BaseException) for probe in probes):
        raise UnreachableError(
            f"the cluster at {core.addresses} answers, but none of the addresses that it advertises does: {probes[0]}",
            hint="make the nodes advertise addresses that this machine can reach (in Kafka, advertised.listeners)",
        )
    return cluster


async def require_right_to_create(core: CoreAccess, stream: str) -> None:
    """Raise RefusedError if the cluster would not let the bridge create this stream. Nothing is created."""
    request = create_topic_request(stream, 1, StreamOptions(), timeout_ms=5_000, only_check=True)
    async with _admin(core) as admin:
        answer = read_created(await admin.call_node(await admin.controller(), request))
    if answer.code in (ErrorCode.topic_authorization_failed, ErrorCode.cluster_authorization_failed):
        hint = (
            "use a login that may create, write and read streams; `tidegate manual start/try-it` lists the permissions"
        )
        raise RefusedError(f"the cluster does not allow this login to create the stream {stream}", hint=hint)


async def clean_up(
    core: CoreAccess, names: Names, tell: Callable[[str], None], *, streams: Sequence[str] = (), group: str = ""
) -> bool:
    """Remove the stopped edges and bridge from the cluster's monitors and alerts, and delete `streams` and `group`.

    Whatever can't be removed is reported through `tell`. Return whether everything was removed.
    """
    async with _admin(core) as admin:
        steps = {f"the status of {', '.join((*names.edges, names.bridge))}": partial(_forget, admin, core, names)}
        if group:
            steps[f"the group {group}"] = partial(delete_group, admin, group)
        steps |= {f"the stream {stream}": partial(delete_stream, admin, stream) for stream in streams}
        failures = await asyncio.gather(*map(_failure_of, steps.values()))
    for what, failure in zip(steps, failures, strict=True):
        if failure:
            tell(f"{what} stays in the cluster: {failure}")
    return not any(failures)


async def _failure_of(step: Callable[[], Awaitable[None]]) -> str:
    try:
        async with asyncio.timeout(CLEAN_UP_TIMEOUT_S):
            await step()
    except TimeoutError:
        return f"there was no answer within {CLEAN_UP_TIMEOUT_S:.0f} s"
    except (TidegateError, KafkaException) as error:
        return str(error)
    return ""


async def _forget(admin: KafkaAdmin, core: CoreAccess, names: Names) -> None:
    """Write a tombstone for each status report, as docs/operate/by-hand-changes.md describes."""
    topics = (await admin.describe_cluster()).topics
    keys = [*((EDGES_STREAM, edge) for edge in names.edges), (BRIDGES_STREAM, names.bridge)]
    tombstones = [(name, key, partition_for(key, len(topics[name].partitions))) for name, key in keys if name in topics]
    await asyncio.to_thread(_write_tombstones, core, tombstones)


def _write_tombstones(core: CoreAccess, tombstones: Sequence[tuple[str, str, int]]) -> None:
    settings = {"bootstrap.servers": core.addresses, "log_level": 0, "message.timeout.ms": _TOMBSTONE_TIMEOUT_MS}
    producer = Producer(settings | login_settings(core.login()))
    errors: list[KafkaError | None] = []
    for stream, key, partition in tombstones:
        producer.produce(stream, key=key, partition=partition, on_delivery=lambda error, _: errors.append(error))
    producer.flush()
    if error := next((error for error in errors if error is not None), None):
        raise RefusedError(error.str())


def _admin(core: CoreAccess) -> KafkaAdmin:
    return KafkaAdmin(core.addresses, login=core.login(), request_timeout_ms=REQUEST_TIMEOUT_MS)
