"""Plans and carries out partition moves to or from a node of the built-in core."""

import asyncio
from collections import Counter
from collections.abc import AsyncIterator, Collection, Mapping
from typing import Final

from kio.schema.types import BrokerId
from kio.schema.unregister_broker.v0.request import UnregisterBrokerRequest

from tidegate.kafka_admin import requests
from tidegate.kafka_admin.client import KafkaAdmin
from tidegate.kafka_admin.controller import POLL_S, ask_controller, patiently, read_reassignments
from tidegate.kafka_admin.errors import RequestRefused
from tidegate.kafka_admin.health import check_health
from tidegate.kafka_admin.voters import add_voter, remove_voter
from tidegate_runtime.kafka_client.metadata import metadata_request, read_metadata
from tidegate_values.event import StreamPartition
from tidegate_wire.errors import RefusedError
from tidegate_wire.kafka.messages import ErrorCode

COPIES: Final = 3
"""How many voters and replicas a cluster needs to survive the failure of one node."""

Placement = Mapping[StreamPartition, tuple[int, ...]]
"""The nodes of each partition, the preferred leader first."""

# --- plans


def plan_drain(placement: Placement, node: int, others: Collection[int]) -> Placement:
    """Plan the moves that empty `node`. Each replica goes to the node in `others` that has the fewest.

    Raises:
        RefusedError: a partition would be left with fewer replicas.
    """
    held = Counter(one for replicas in placement.values() for one in replicas)
    moves = {}
    for partition, replicas in sorted(placement.items()):
        if node not in replicas:
            continue
        heir = min(sorted(set(others) - set(replicas)), key=held.__getitem__, default=None)
        if heir is None:
            raise RefusedError(
                f"no node that answers is left to take node {node}'s replica of"
                f" {partition.stream}[{partition.partition}]",
                hint="start another node first; nothing was moved",
            )
        held[heir] += 1
        moves[partition] = tuple(heir if one == node else one for one in replicas)
    return moves


def plan_add(placement: Placement, node: int, replicas_min: int) -> Placement:
    """Plan the moves that give `node` its share of the replicas and leaders. No data is copied to any other node.

    A partition with fewer than `replicas_min` replicas gets one more.
    """
    requested = {
        partition: (*replicas, node) if node not in replicas and len(replicas) < replicas_min else replicas
        for partition, replicas in placement.items()
    }
    partitions = sorted(
        requested, key=lambda partition: (partition.partition, partition.stream)
    )  # so that it gets some of each topic
    held = Counter(one for replicas in requested.values() for one in replicas)
    while free := [partition for partition in partitions if node not in requested[partition]]:
        giver = max(sorted({one for partition in free for one in requested[partition]}), key=held.__getitem__)
        if held[giver] <= held[node] + 1:
            break
        partition = next(partition for partition in free if giver in requested[partition])
        requested[partition] = (*(one for one in requested[partition] if one != giver), node)
        held.update({giver: -1, node: 1})
    leads = Counter(replicas[0] for replicas in requested.values())
    for partition in partitions * 2:
        first, idlest = requested[partition][0], min(requested[partition], key=leads.__getitem__)
        if leads[first] > leads[idlest] + 1:
            requested[partition] = (idlest, *(one for one in requested[partition] if one != idlest))
            leads.update({first: -1, idlest: 1})
    return {
        partition: requested[partition]
        for partition in sorted(requested)
        if requested[partition] != placement[partition]
    }


def plan_growth(placement: Placement, node: int, answering: Collection[int]) -> Placement:
    """Plan the moves that give every partition three replicas on nodes that answer, and `node` its share."""
    requested = dict(placement)
    held = Counter(one for replicas in placement.values() for one in replicas)
    for partition in sorted(requested):
        others = sorted(set(answering) - set(requested[partition]), key=lambda one: (held[one], one))
        added = others[: max(COPIES - len(requested[partition]), 0)]
        requested[partition] += tuple(added)
        held.update(added)
    requested |= plan_add(requested, node, COPIES)
    return {
        partition: requested[partition]
        for partition in sorted(requested)
        if requested[partition] != placement[partition]
    }


# --- carrying them out


async def read_placement(admin: KafkaAdmin) -> Placement:
    """Return where each partition will be once the reassignments in progress have finished."""
    moves = await _moves(admin)
    topics = read_metadata(await ask_controller(admin, metadata_request(None))).topics
    now = {
        StreamPartition(name, part.partition): part.replicas
        for name, topic in topics.items()
        for part in topic.partitions
    }
    return now | dict(moves)


async def _moves(admin: KafkaAdmin) -> Placement:
    return {partition: moving.target for partition, moving in (await read_reassignments(admin)).items()}


async def move(admin: KafkaAdmin, moves: Placement) -> AsyncIterator[str]:
    """Start the moves, and yield progress until none is left. The cluster finishes them even if the caller stops."""
    for partition, replicas in moves.items():
        request = requests.reassign_request(partition, replicas, admin.request_timeout_ms)
        requests.read_reassign(await ask_controller(admin, request), partition)
    total = len(moves)
    while left := len(await _moves(admin)):
        total = max(total, left)
        yield f"moved {total - left} of {total} partitions"
        await asyncio.sleep(POLL_S)
    yield f"moved {total} of {total} partitions"


async def grow(admin: KafkaAdmin, node: int) -> AsyncIterator[str]:
    """Put a new node to work, and yield progress. Each step can be repeated, also by another new node at once.

    Nothing changes until three nodes answer, because with two voters or replicas, either node's failure stops both.
    From then on the metadata has three voters, every partition has three replicas, and `node` has its share of them.
    """
    while True:
        nodes = (await check_health(admin)).nodes
        answering = [one.node for one in nodes if one.answers]
        if len(answering) < COPIES or node not in answering:
            return
        voters = [one.node for one in nodes if one.votes]
        if len(voters) >= COPIES:
            break
        newcomer = min(set(answering) - set(voters))
        try:
            await add_voter(admin, newcomer)
        except RequestRefused:
            await asyncio.sleep(4 * POLL_S)  # the command of another new node may be changing the voters too
            if [one.node for one in (await check_health(admin)).nodes if one.votes] == voters:
                raise
        else:
            yield f"node {newcomer} is now a voter"
    while True:  # repeat for streams that were created in the meantime
        placement = await read_placement(admin)
        async for progress in move(admin, plan_growth(placement, node, answering)):
            yield progress
        if all(len(replicas) >= COPIES for replicas in (await read_placement(admin)).values()):
            return


async def cancel_moves(admin: KafkaAdmin, stream: str) -> int:
    """Return a stream's moving partitions to their former nodes, and return how many there were."""
    partitions = [partition for partition in await _moves(admin) if partition.stream == stream]
    for partition in partitions:
        request = requests.reassign_request(partition, None, admin.request_timeout_ms)
        try:
            requests.read_reassign(await ask_controller(admin, request), partition)
        except RequestRefused as error:
            if error.code is not ErrorCode.no_reassignment_in_progress:  # it has just finished
                raise
    return len(partitions)


async def retire(admin: KafkaAdmin, node: int) -> AsyncIterator[str]:
    """Unregister a node that has no replicas. If it is a voter, remove it, and replace it if another node can vote."""
    nodes = (await check_health(admin)).nodes
    voters = [one.node for one in nodes if one.votes]
    if node in voters:
        heir = next((one.node for one in nodes if one.answers and not one.votes), None)
        if heir is not None and len(voters) % 2:
            await add_voter(admin, heir)
            yield f"node {heir} is now a voter"
        await remove_voter(admin, node)
        yield f"node {node} is no longer a voter"
    while await patiently(admin.controller) == node:  # noqa: ASYNC110  # it hands over by itself
        await asyncio.sleep(POLL_S)
    await ask_controller(admin, UnregisterBrokerRequest(broker_id=BrokerId(node)))
