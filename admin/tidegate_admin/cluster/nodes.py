"""Adds, drains and restarts the nodes of a cluster, and changes its voters.

The long procedures yield a line of progress at each step, and may repeat a line while they wait.
"""

import asyncio
import shlex
from collections.abc import AsyncIterator, Iterator
from typing import Final

from tidegate.kafka_admin import KafkaAdmin, nodes, voters
from tidegate.kafka_admin.health import Health, NodeHealth, check_health, until_gone, until_healthy
from tidegate_runtime.address import Address
from tidegate_wire.errors import RefusedError, UnreachableError

GONE_S: Final = 30.0
"""How long a node may take to stop after the command that restarts it has exited."""

_REASSIGN: Final = "kafka-reassign-partitions.sh, which can throttle the moves and knows about racks"


async def add_node(admin: KafkaAdmin, node: int, *, replicas: int, only_plan: bool) -> AsyncIterator[str]:
    """Move a fair share of the partitions to a running node."""
    await _require_built_in_core(admin, "server rebalance", kafka_tool=_REASSIGN)
    if not _find(await check_health(admin), node).answers:
        raise UnreachableError(f"node {node} does not answer", hint="start it first; nothing was moved")
    placement = await nodes.read_placement(admin)
    moves = nodes.plan_add(placement, node, replicas)
    for line in _describe_plan(placement, moves):
        yield line
    if not only_plan:
        async for line in nodes.move(admin, moves):
            yield line
        yield f"node {node} now has its share of the partitions"


async def drain_node(admin: KafkaAdmin, node: int, *, only_plan: bool) -> AsyncIterator[str]:
    """Move everything off a node, and remove it from the cluster."""
    await _require_built_in_core(admin, "server remove NODE", kafka_tool=_REASSIGN)
    found = await check_health(admin)
    is_dead = not _find(found, node).answers
    others = [one.node for one in found.nodes if one.answers and one.node != node]
    for problem in found.problems:
        yield f"note: {problem}"
    while True:  # repeat for streams that were created in the meantime
        placement = await nodes.read_placement(admin)
        moves = nodes.plan_drain(placement, node, others)  # its refusal comes first, since its remedy deletes nothing
        if is_dead and (stranded := sorted({one.stream for one, ids in placement.items() if set(ids) == {node}})):
            raise RefusedError(
                f"node {node} does not answer, and has the only replica of partitions of {', '.join(stranded[:10])}",
                hint="start or restore it, or give these streams up with `tidegate stream delete`; nothing was moved",
            )
        for line in _describe_plan(placement, moves):
            yield line
        if only_plan:
            return
        async for line in nodes.move(admin, moves):
            yield line
        if not any(node in replicas for replicas in (await nodes.read_placement(admin)).values()):
            break
    async for line in nodes.retire(admin, node):
        yield line


async def restart_nodes(admin: KafkaAdmin, command: str | None) -> AsyncIterator[str]:
    """Do a rolling restart, with the controller last. Without a shell `command`, the operator restarts each node."""
    found = await check_health(admin)
    if found.fragile:
        yield (
            f"note: {found.fragile} partitions have fewer than three replicas, and are unavailable while their"
            " nodes restart"
        )
    brokers = [one for one in found.nodes if one.is_broker]
    if others := ", ".join(str(one.node) for one in found.nodes if not one.is_broker):
        yield f"note: restart the nodes that are only controllers yourself, one at a time: {others}"
    for one in sorted(brokers, key=lambda one: one.node == found.controller):
        async for line in until_healthy(admin):
            yield line
        address = (await admin.known_cluster()).nodes[one.node]
        yield f"node {one.node} at {address} may be restarted now"
        gone = asyncio.create_task(until_gone(admin, one.node))
        try:
            await (gone if command is None else _restart_by(command, one.node, address, gone))
        finally:
            gone.cancel()
    async for line in until_healthy(admin):
        yield line
    yield f"all {len(brokers)} nodes were restarted, and are in sync"


async def describe_quorum(admin: KafkaAdmin) -> voters.MetadataQuorum:
    """Return the metadata quorum, and which of its nodes answer."""
    return await voters.probe_replicas(admin, await voters.describe_voters(admin))


async def set_voter(admin: KafkaAdmin, node: int, *, votes: bool) -> voters.MetadataQuorum:
    """Add a node to the voters or remove it, and return the resulting quorum."""
    await _require_built_in_core(admin, "server quorum add|remove", kafka_tool="kafka-metadata-quorum.sh")
    await (voters.add_voter if votes else voters.remove_voter)(admin, node)
    return await describe_quorum(admin)


async def _require_built_in_core(admin: KafkaAdmin, command: str, *, kafka_tool: str) -> None:
    """Raise `RefusedError` unless the cluster is the built-in core."""
    if not await admin.is_built_in_core():
        raise RefusedError(
            f"`tidegate {command}` is for the built-in core only, and this is another Kafka cluster",
            hint=f"use Apache Kafka's {kafka_tool}; nothing was changed",
        )


async def _restart_by(command: str, node: int, address: Address, gone: asyncio.Task[None]) -> None:
    filled = command.replace("{node}", str(node)).replace("{host}", shlex.quote(address.host))
    hint = "the remaining nodes were not restarted"
    if code := await (await asyncio.create_subprocess_shell(filled)).wait():
        raise RefusedError(f"`{filled}` exited with code {code}", hint=hint)
    try:
        await asyncio.wait_for(gone, GONE_S)
    except TimeoutError:
        raise RefusedError(f"`{filled}` did not stop node {node}", hint=hint) from None


def _find(found: Health, node: int) -> NodeHealth:
    for one in found.nodes:
        if one.node == node:
            return one
    raise RefusedError(
        f"there is no node {node}; the cluster has {', '.join(str(one.node) for one in found.nodes)}",
        hint="a node joins when it is started with the cluster's nodes in its `voters`",
    )


def _describe_plan(placement: nodes.Placement, moves: nodes.Placement) -> Iterator[str]:
    for partition, replicas in moves.items():
        before, after = (",".join(map(str, ids)) for ids in (placement[partition], replicas))
        yield f"{partition.stream}[{partition.partition}]: {before} -> {after}"
    yield f"{len(moves)} partitions to move"
