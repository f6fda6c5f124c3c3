"""Finds the obstacles to a move: missing rights, running bridges, and another gateway's state. It changes nothing."""

import asyncio
import time
from collections.abc import Iterable, Iterator
from contextlib import suppress
from typing import Final, NamedTuple

from tidegate_admin.fleet.sites.sync import some_names
from tidegate_admin.recovery.move.cluster import Cluster
from tidegate_admin.recovery.move.comparison import Comparison
from tidegate_admin.recovery.move.copy_rules import identifies_gateway, kind_of
from tidegate_runtime.kafka_client.rights import Right
from tidegate_wire.internal_streams import FAMILIES, INTERNAL_STREAMS
from tidegate_wire.moves import MOVES_STREAM
from tidegate_wire.records import Record
from tidegate_wire.uplink.event import BRIDGES_STREAM
from tidegate_wire.uplink.json_fields import UplinkMessageError, from_json

REPORT_WAIT_S: Final = 12.0
"""A running bridge reports every 5 seconds. Watching for a report works whatever the machines' clocks say."""
_LONG_AGO_MS: Final = 86_400_000
_POLL_S: Final = 0.25
_ANY_NAME: Final = "any-name"


class Obstacle(NamedTuple):
    """Why the move can't run, and what to do about it."""

    problem: str
    remedy: str


class Bridges(NamedTuple):
    """The bridges of a cluster that have not reported a clean stop."""

    running: set[str]
    crashed: set[str]


async def missing_right(cluster: Cluster, operation: str, streams: Iterable[str]) -> list[Obstacle]:
    """Check one operation. A name that ends in * stands for all streams with that prefix."""
    denied = tuple([one for one in streams if not await cluster.may(operation, one.replace("*", _ANY_NAME))])
    if not denied:
        return []
    problem = f"{cluster.name} does not allow this login to {operation} {some_names(set(denied))}"
    return [Obstacle(problem, cluster.grant_hint(Right(operation, denied)))]


async def missing_read_rights(cluster: Cluster) -> list[Obstacle]:
    """Check that the login may read the copied streams. A cluster hides the others, so they would seem empty."""
    carried = filter(kind_of, [*INTERNAL_STREAMS, *(f"{prefix}*" for prefix in FAMILIES)])
    return await missing_right(cluster, "read", [*carried, BRIDGES_STREAM, MOVES_STREAM])


async def find_bridges(cluster: Cluster) -> Bridges:
    """Find the running bridges. This takes some seconds unless all bridges have stopped cleanly."""
    if (stream := (await cluster.streams()).get(BRIDGES_STREAM)) is None:
        return Bridges(set(), set())
    positions: dict[int, int] = {}

    async def read_on() -> dict[str, Record]:
        read = [one async for _, records in cluster.read(stream, positions) for one in records]
        return {(one.key or b"").decode(errors="replace"): one for one in read}

    last, running = await read_on(), set[str]()
    since_ms, give_up_s = time.time_ns() // 1_000_000 - _LONG_AGO_MS, time.monotonic() + REPORT_WAIT_S
    while True:
        online = {name for name, record in last.items() if record.timestamp_ms > since_ms and _is_online(record)}
        if online <= running or time.monotonic() > give_up_s:
            return Bridges(running & online, online - running)
        await asyncio.sleep(_POLL_S)
        news = await read_on()
        last |= news
        running |= news.keys()


def _is_online(report: Record) -> bool:
    with suppress(UplinkMessageError):
        return from_json(report.value or b"", "bridge report").get("online") is True
    return False


def foreign_state(comparison: Comparison, streams: Iterable[str]) -> Iterator[Obstacle]:
    """Look for sites, commands and mappings that only the new cluster has."""
    found = [
        f"{count:,} in {stream}"
        for stream in sorted(streams)
        if identifies_gateway(kind_of(stream)) and (count := sum(1 for _ in comparison.only_in_new(stream)))
    ]
    if found:
        yield Obstacle(
            f"the new cluster has records that seem to belong to another gateway: {', '.join(found)}",
            "use another cluster, or delete those streams if they are left from a trial; if they are an older copy of "
            "this gateway's, add --merge",
        )
