"""Checks the health of a cluster's nodes, and plans and carries out partition moves to or from a node."""

from __future__ import annotations

import asyncio
import contextlib
from collections import Counter, defaultdict
from collections.abc import AsyncIterator, Awaitable, Callable, Collection, Iterable, Mapping
from dataclasses import dataclass
from datetime import timedelta
from functools import partial
from typing import Any, Final, TypeVar

from kio.schema.describe_quorum.v2 import request as describe_quorum
from kio.schema.list_partition_reassignments.v0.request import ListPartitionReassignmentsRequest
from kio.schema.types import BrokerId, TopicName
from kio.schema.unregister_broker.v0.request import UnregisterBrokerRequest
from kio.static.primitive import i32, i32Timedelta

from tidegate.kafka_admin import requests
from tidegate.kafka_admin.client import KafkaAdmin
from tidegate.kafka_admin.errors import CoreUnreachable, RequestRefused
from tidegate.kafka_admin.values import Place
from tidegate.kafka_admin.voters import PROBE_S, add_voter, describe_voters, probe_replicas, remove_voter
from tidegate_runtime.kafka_client.rights import ALTER_CLUSTER, DESCRIBE_CLUSTER
from tidegate_wire.errors import RefusedError
from tidegate_wire.kafka.messages import ErrorCode

T = TypeVar("T")

POLL_S: Final = 0.25

ELECTION_S: Final = 10.0
"""How long a cluster without a controller is waited for."""

BEHIND_MS: Final = 2_000
"""A replica that has not caught up for this long is lagging. The ISR in Metadata takes ten seconds to show that."""

COPIES: Final = 3
"""How many voters and replicas a cluster needs to survive the failure of one node."""

Placement = Mapping[Place, tuple[int, ...]]
"""The nodes of each partition, the preferred leader first."""

_ELECTING: Final = frozenset({ErrorCode.not_controller, ErrorCode.not_leader_or_follower, ErrorCode.request_timed_out})
_METADATA: Final = Place(requests.METADATA_TOPIC, 0)


@dataclass(frozen=True, slots=True, kw_only=True)
class NodeHealth:
    """The health of one node. The numbers count partitions."""

    node: int
    address: str | None
    answers: bool
    votes: bool
    leads: int
    replicas: int
    behind: int


@dataclass(frozen=True, slots=True, kw_only=True)
class Health:
    """The health of a cluster at one moment."""

    controller: int
    nodes: tuple[NodeHealth, ...]
    moving: int
    """The number of partitions that are being reassigned."""
    fragile: int
    """The number of partitions with fewer than three replicas, which are unavailable while one of their nodes is down.
    """
    problems: tuple[str, ...]
    """One line for each problem. It is empty if a node can safely be stopped."""


async def check_health(admin: KafkaAdmin) -> Health:
    """Probe every node, and ask every leader how far its followers lag.

    Raises:
        CoreUnreachable, RequestRefused: no node answers, or there is no controller.
    """
    await admin.describe_cluster()
    quorum = await probe_replicas(admin, await _patiently(partial(describe_voters, admin)))
    cluster = await admin.known_cluster()
    parts = {Place(name, part.partition): part for name, topic in cluster.topics.items() for part in topic.partitions}
    led: dict[int | None, list[Place]] = defaultdict(list, {quorum.leader: [_METADATA]})
    for place, part in parts.items():
        led[part.leader].append(place)
    asked = [_ask_leader(admin, one.node, led[one.node]) for one in quorum.replicas if one.answers and led[one.node]]
    served = [behind for answer in await asyncio.gather(*asked) for behind in answer]
    known = {one.node: one for one in quorum.replicas}
    held = Counter(node for part in parts.values() for node in part.replicas)
    nodes = tuple(
        NodeHealth(
            node=node,
            address=known[node].address if node in known else None,
            answers=node in known and bool(known[node].answers),
            votes=node in known and known[node].votes,
            leads=sum(place != _METADATA for place in led[node]),
            replicas=held[node],
            behind=sum(node in behind for behind in served),
        )
        for node in sorted({*known, *held})
    )
    problems = [f"node {one.node} does not answer" for one in nodes if not one.answers]
    problems += [f"node {one.node} is behind in {one.behind} partitions" for one in nodes if one.answers and one.behind]
    if leaderless := len(parts) + 1 - len(served):
        problems.append(f"{leaderless} partitions have no leader")
    return Health(
        controller=quorum.leader,
        nodes=nodes,
        moving=len(await _moves(admin)),
        fragile=sum(len(part.replicas) < 3 for part in parts.values()),
        problems=tuple(problems),
    )


async def _ask_leader(admin: KafkaAdmin, leader: int, places: Iterable[Place]) -> list[set[int]]:
    """Return the lagging replicas of each partition that this node really leads."""
    topics = tuple(
        describe_quorum.TopicData(
            topic_name=TopicName(topic), partitions=(describe_quorum.PartitionData(partition_index=i32(index)),)
        )
        for topic, index in places
    )
    try:
        response = await admin.call_node(leader, describe_quorum.DescribeQuorumRequest(topics=topics))
    except CoreUnreachable:
        return []
    parts = (part for topic in response.topics for part in topic.partitions)
    return [_behind(part.current_voters) for part in parts if not part.error_code and part.high_watermark >= 0]


def _behind(voters: Collection[Any]) -> set[int]:
    now_ms = max(voter.last_caught_up_timestamp for voter in voters)  # by the leader's own clock
    return {voter.replica_id for voter in voters if now_ms - voter.last_caught_up_timestamp > BEHIND_MS}


async def until_healthy(admin: KafkaAdmin) -> AsyncIterator[str]:
    """Yield a description of what is still being waited for, until the cluster is healthy."""
    while True:
        try:
            problems = (await check_health(admin)).problems
        except (CoreUnreachable, RequestRefused) as error:
            problems = (str(error),)
        if not problems:
            return
        yield f"waiting: {'; '.join(problems)}"
        await asyncio.sleep(POLL_S)


async def until_gone(admin: KafkaAdmin, node: int) -> None:
    """Wait until a node is unreachable, probing often enough not to miss a quick restart."""
    with contextlib.suppress(CoreUnreachable):
        while True:
            with contextlib.suppress(TimeoutError):
                await asyncio.wait_for(admin.probe(node), PROBE_S)
            await asyncio.sleep(POLL_S / 5)


# --- plans


def plan_drain(placement: Placement, node: int, others: Collection[int]) -> Placement:
    """Plan the moves that empty `node`. Each replica goes to the node in `others` that has the fewest.

    Raises:
        RefusedError: a partition would be left with fewer replicas.
    """
    held = Counter(one for replicas in placement.values() for one in replicas)
    moves = {}
    for place, replicas in sorted(placement.items()):
        if node not in replicas:
            continue
        heir = min(sorted(set(others) - set(replicas)), key=held.__getitem__, default=None)
        if heir is None:
            raise RefusedError(
                f"no node that answers is left to take node {node}'s replica of {place.topic}[{place.partition}]",
                hint="start another node first; nothing was moved",
            )
        held[heir] += 1
        moves[place] = tuple(heir if one == node else one for one in replicas)
    return moves


def plan_add(placement: Placement, node: int, replicas_min: int) -> Placement:
    """Plan the moves that give `node` its share of the replicas and leaders. No data is copied to any other node.

    A partition with fewer than `replicas_min` replicas gets one more.
    """
    wanted = {
        place: (*replicas, node) if node not in replicas and len(replicas) < replicas_min else replicas
        for place, replicas in placement.items()
    }
    places = sorted(wanted, key=lambda place: (place.partition, place.topic))  # so that it gets some of each topic
    held = Counter(one for replicas in wanted.values() for one in replicas)
    while free := [place for place in places if node not in wanted[place]]:
        giver = max(sorted({one for place in free for one in wanted[place]}), key=held.__getitem__)
        if held[giver] <= held[node] + 1:
            break
        place = next(place for place in free if giver in wanted[place])
        wanted[place] = (*(one for one in wanted[place] if one != giver), node)
        held.update({giver: -1, node: 1})
    leads = Counter(replicas[0] for replicas in wanted.values())
    for place in places * 2:
        first, idlest = wanted[place][0], min(wanted[place], key=leads.__getitem__)
        if leads[first] > leads[idlest] + 1:
            wanted[place] = (idlest, *(one for one in wanted[place] if one != idlest))
            leads.update({first: -1, idlest: 1})
    return {place: wanted[place] for place in sorted(wanted) if wanted[place] != placement[place]}


def plan_growth(placement: Placement, node: int, answering: Collection[int]) -> Placement:
    """Plan the moves that give every partition three replicas on nodes that answer, and `node` its share."""
    wanted = dict(placement)
    held = Counter(one for replicas in placement.values() for one in replicas)
    for place in sorted(wanted):
        others = sorted(set(answering) - set(wanted[place]), key=lambda one: (held[one], one))
        added = others[: max(COPIES - len(wanted[place]), 0)]
        wanted[place] += tuple(added)
        held.update(added)
    wanted |= plan_add(wanted, node, COPIES)
    return {place: wanted[place] for place in sorted(wanted) if wanted[place] != placement[place]}


# --- carrying them out


async def read_placement(admin: KafkaAdmin) -> Placement:
    """Return where each partition will be once the reassignments in progress have finished."""
    moves = await _moves(admin)
    topics = requests.read_metadata(await _ask_controller(admin, requests.metadata_request(None))).topics
    now = {Place(name, part.partition): part.replicas for name, topic in topics.items() for part in topic.partitions}
    return now | dict(moves)


async def _moves(admin: KafkaAdmin) -> Placement:
    timeout = i32Timedelta.parse(timedelta(milliseconds=admin.request_timeout_ms))
    response = await _ask_controller(admin, ListPartitionReassignmentsRequest(timeout=timeout, topics=None))
    return {
        Place(topic.name, part.partition_index): tuple(
            one for one in part.replicas if one not in part.removing_replicas
        )
        for topic in response.topics
        for part in topic.partitions
    }


async def _ask_controller(admin: KafkaAdmin, request: Any) -> Any:
    async def ask() -> Any:
        response = await admin.call_node(await admin.controller(), request)
        code = getattr(response, "error_code", ErrorCode.none)
        needs = DESCRIBE_CLUSTER if isinstance(request, ListPartitionReassignmentsRequest) else ALTER_CLUSTER
        requests.check(code, "the controller", getattr(response, "error_message", None), needs=needs)
        return response

    return await _patiently(ask)


async def _patiently(ask: Callable[[], Awaitable[T]]) -> T:
    """Call `ask`, and keep retrying during a controller election."""
    loop = asyncio.get_running_loop()
    end_s = loop.time() + ELECTION_S
    while loop.time() < end_s:
        try:
            return await ask()
        except (CoreUnreachable, RequestRefused) as error:
            if isinstance(error, RequestRefused) and error.code not in _ELECTING:
                raise
        await asyncio.sleep(POLL_S)
    return await ask()


async def move(admin: KafkaAdmin, moves: Placement) -> AsyncIterator[str]:
    """Start the moves, and yield progress until none is left. The cluster finishes them even if the caller stops."""
    for place, replicas in moves.items():
        request = requests.reassign_request(place, replicas, admin.request_timeout_ms)
        requests.read_reassign(await _ask_controller(admin, request), place)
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
    places = [place for place in await _moves(admin) if place.topic == stream]
    for place in places:
        request = requests.reassign_request(place, None, admin.request_timeout_ms)
        try:
            requests.read_reassign(await _ask_controller(admin, request), place)
        except RequestRefused as error:
            if error.code is not ErrorCode.no_reassignment_in_progress:  # it has just finished
                raise
    return len(places)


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
    while await _patiently(admin.controller) == node:  # noqa: ASYNC110  # it hands over by itself
        await asyncio.sleep(POLL_S)
    await _ask_controller(admin, UnregisterBrokerRequest(broker_id=BrokerId(node)))
