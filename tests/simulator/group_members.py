"""Simulates the members of one consumer group, of both protocols, and checks that no partition has two owners.

Members join, leave, crash, pause and change their subscriptions. A member counts as an owner for `LEASE_S` after it has
sent a request that the coordinator accepted. After that the coordinator may have removed it, so it is a zombie: it
still believes that it owns its partitions, and its commits must be refused once another member has taken them.
"""

import asyncio
from abc import ABC, abstractmethod
from collections import Counter
from random import Random
from typing import Any, Final
from uuid import UUID

from tests.simulator.clients import Clients, Place, seconds
from tests.simulator.cluster import Cluster, SimulatedNode
from tests.simulator.invariants import NO_EXCEPTIONS, ONE_OWNER, ZOMBIES_ARE_FENCED, Violation
from tidegate_core.cluster.groups.consumer.classic_format import (
    Subscription,
    encode_assignment,
    encode_subscription,
    read_assignment,
    read_subscription,
)
from tidegate_core.protocol.versions import Api
from tidegate_wire.kafka.messages import ErrorCode

GROUP: Final = "members"
SESSION_S: Final = 6.0
HEARTBEAT_S: Final = 0.4
LEASE_S: Final = 3.0
"""Shorter than the session by the time in which a coordinator notices that it has lost its majority."""

SETTINGS: Final = {
    "group_consumer_session_timeout_ms": int(SESSION_S * 1000),
    "group_consumer_heartbeat_interval_ms": int(HEARTBEAT_S * 1000),
}

_MOVED: Final = (ErrorCode.not_coordinator, ErrorCode.coordinator_not_available, ErrorCode.coordinator_load_in_progress)
_REMOVED: Final = (ErrorCode.unknown_member_id, ErrorCode.fenced_member_epoch, ErrorCode.illegal_generation)


class GroupMembers:
    """All members. Each of the `count` slots runs one member after the other."""

    def __init__(self, cluster: Cluster, clients: Clients, chance: Random) -> None:
        self.cluster = cluster
        self.clients = clients
        self.chance = chance
        self.partition_counts = {"left": 3, "right": 2}
        self.topic_names: dict[UUID, str] = {}
        self.running: dict[int, Member] = {}
        self.happened: Counter[str] = Counter()
        self.is_calm = False
        self._classic_share = chance.choice((0.0, 0.5, 0.5, 0.8))
        self._count = 0
        self._tasks: list[asyncio.Task[None]] = []

    async def start(self, count: int, replicas: int) -> None:
        for name, partitions in self.partition_counts.items():
            while name not in self.topic_names.values():
                await self.clients.make_topic(name, partitions, replicas)
                asked = {"topics": [{"name": name}], "allow_auto_topic_creation": False}
                answer = await self.clients.ask(self.clients.any_node(), Api.METADATA, **asked)
                if answer is not None and not answer.topics[0].error_code:
                    self.topic_names[answer.topics[0].topic_id] = name
        self._count = count
        self._tasks = [asyncio.create_task(self._run_slot(slot)) for slot in range(count)]
        self._tasks.append(asyncio.create_task(self._add_partitions()))
        for task in self._tasks:
            task.add_done_callback(self._ended)

    def _ended(self, task: asyncio.Task[None]) -> None:
        if not task.cancelled() and (error := task.exception()) is not None:
            self.cluster.loop.fail(error)

    async def cancel(self) -> None:
        for task in self._tasks:
            task.cancel()
        await asyncio.gather(*self._tasks, return_exceptions=True)

    async def _add_partitions(self) -> None:
        await asyncio.sleep(self.chance.uniform(0, 10))
        wanted = [{"name": "right", "count": 4, "assignments": None}]
        while self.partition_counts["right"] < 4:
            node = self.clients.any_node()
            answer = await self.clients.ask(node, Api.CREATE_PARTITIONS, topics=wanted, timeout=seconds(2))
            if answer is not None and answer.results[0].error_code in (ErrorCode.none, ErrorCode.invalid_partitions):
                self.partition_counts["right"] = 4
            await asyncio.sleep(0.2)

    async def _run_slot(self, slot: int) -> None:
        chance = self.chance
        instance_id = f"static-{slot}" if chance.random() < 0.3 else None
        while True:
            kind = ClassicMember if chance.random() < self._classic_share else NewMember
            member = self.running[slot] = kind(self, instance_id)
            end_s = self.cluster.loop.time() + chance.expovariate(1 / 8)
            while self.is_calm or self.cluster.loop.time() < end_s:
                await member.step()
                pauses = not self.is_calm and chance.random() < 0.02
                if pauses:
                    await asyncio.sleep(chance.uniform(0.5, 2) * SESSION_S)
                if pauses or chance.random() < 0.1:
                    await member.commit()
            del self.running[slot]
            if chance.random() < 0.8:
                await member.leave()
            await asyncio.sleep(chance.expovariate(1))

    def is_settled(self) -> bool:
        """Return whether every subscribed partition has exactly one owner, and every member is in the group."""
        members = list(self.running.values())
        topics = {topic for member in members for topic in member.topics}
        wanted = [Place(topic, index) for topic in topics for index in range(self.partition_counts[topic])]
        owned = [place for member in members for place in member.owned]
        is_complete = len(members) == self._count and all(member.has_lease for member in members)
        return is_complete and self._tasks[-1].done() and sorted(owned) == sorted(wanted)


class Member(ABC):
    """What members of both protocols have in common."""

    def __init__(self, group: GroupMembers, instance_id: str | None) -> None:
        self.group = group
        self.chance = group.chance
        self.name = f"{type(self).__name__}-{self.chance.getrandbits(32):08x}"
        self.instance_id = instance_id
        self.member_id = ""
        self.epoch = 0
        self.topics = self.draw_topics()
        self.owned: dict[Place, float] = {}
        """Its partitions, and when it took each."""
        self._lease_until_s = 0.0
        self._sent_s = 0.0
        self._coordinator: SimulatedNode | None = None
        self._last_coordinator: SimulatedNode | None = None

    def draw_topics(self) -> list[str]:
        return self.chance.choice((["left", "right"], ["left", "right"], ["left"], ["right"]))

    @property
    def has_lease(self) -> bool:
        return self.group.cluster.loop.time() < self._lease_until_s

    @abstractmethod
    async def step(self) -> None:
        """Send the next request, and act on its response."""

    @abstractmethod
    async def leave(self) -> None:
        """Tell the coordinator that the member stops."""

    async def ask(self, api: Api, **fields: Any) -> Any:
        """Return the coordinator's response, or None if the request has to be repeated."""
        self._coordinator = self._coordinator or await self.group.clients.coordinator(GROUP)
        answer = None
        if self._coordinator is not None:
            self._sent_s = self.group.cluster.loop.time()
            answer = await self.group.clients.ask(self._coordinator, api, group_id=GROUP, **fields)
        if answer is None or getattr(answer, "error_code", None) in _MOVED:
            self._coordinator = None
            await asyncio.sleep(0.1)
            return None
        return answer

    def own(self, places: set[Place]) -> None:
        """Own exactly these partitions, after the coordinator has accepted the last request."""
        now_s = self.group.cluster.loop.time()
        if places != self.owned.keys():
            self.group.cluster.trace(f"{self.name} owns {sorted(map(tuple, places))} in epoch {self.epoch}")
        if self.owned.keys() & places and self._last_coordinator is not self._coordinator:
            self.group.happened["partitions kept across coordinators"] += 1
        self._last_coordinator = self._coordinator
        self.owned = {place: self.owned.get(place, now_s) for place in sorted(places)}
        self._lease_until_s = self._sent_s + LEASE_S
        for other in self.group.running.values():
            shared = self.owned.keys() & other.owned.keys()
            if shared and other is not self and other.has_lease and self.has_lease:
                raise Violation(ONE_OWNER, f"{self.name} and {other.name} both own {sorted(shared)}")
            if other.has_lease and self.owned and other.owned and type(other) is not type(self):
                self.group.happened["both protocols at once"] += 1

    def lose_all(self, error: ErrorCode) -> None:
        if error not in _REMOVED:
            raise Violation(NO_EXCEPTIONS, f"{self.name} gets {error.name}")
        self.group.cluster.trace(f"{self.name} is removed: {error.name}")
        self.owned, self.epoch, self._lease_until_s = {}, 0, 0.0

    async def commit(self) -> None:
        if not self.owned:
            return
        place = self.chance.choice(list(self.owned))
        is_zombie = any(other.owned.get(place, 0) > self.owned[place] for other in self.group.running.values())
        answer = await self.ask(
            Api.OFFSET_COMMIT,
            generation_id_or_member_epoch=self.epoch,
            member_id=self.member_id,
            topics=[{"name": place.topic, "partitions": [{"partition_index": place.partition}]}],
        )
        if answer is not None and is_zombie:
            if answer.topics[0].partitions[0].error_code is ErrorCode.none:
                raise Violation(ZOMBIES_ARE_FENCED, f"{self.name} commits {place}, which another member has taken")
            self.group.happened["zombie's commit refused"] += 1


class NewMember(Member):
    """A member that uses ConsumerGroupHeartbeat. Like real clients, it sends only the fields that have changed."""

    def __init__(self, group: GroupMembers, instance_id: str | None) -> None:
        super().__init__(group, instance_id)
        self.member_id = self.name
        self._uses_pattern = self.chance.random() < 0.3
        self._assignor = self.chance.choice((None, "uniform", "range"))
        self._sends_all = True
        self._reported: set[Place] = set()

    async def step(self) -> None:
        fields: dict[str, Any] = {"topic_partitions": None}
        if not self.group.is_calm and self.chance.random() < 0.02:
            self.topics, self._sends_all = self.draw_topics(), True
        if self._sends_all:
            fields |= {"instance_id": self.instance_id, "rebalance_timeout": seconds(SESSION_S)}
            fields["server_assignor"] = self._assignor
            pattern = {"subscribed_topic_regex": "|".join(self.topics)}
            fields |= pattern if self._uses_pattern else {"subscribed_topic_names": self.topics}
        owned = set(self.owned)
        if self._sends_all or owned != self._reported:
            fields["topic_partitions"] = [
                {"topic_id": topic_id, "partitions": [place.partition for place in self.owned if place.topic == name]}
                for topic_id, name in self.group.topic_names.items()
            ]
        answer = await self.ask(
            Api.CONSUMER_GROUP_HEARTBEAT, member_id=self.member_id, member_epoch=self.epoch, **fields
        )
        self._sends_all = answer is None or bool(answer.error_code)
        if answer is None:
            return
        if answer.error_code is ErrorCode.none:
            self._reported, self.epoch = owned, answer.member_epoch
            await self._follow(answer.assignment)
        elif answer.error_code is not ErrorCode.unreleased_instance_id:
            self.lose_all(answer.error_code)
        if self.owned.keys() == self._reported or answer.error_code:
            await asyncio.sleep(HEARTBEAT_S)

    async def _follow(self, assignment: Any) -> None:
        assigned = set(self.owned)
        if assignment is not None:
            names = self.group.topic_names
            topics = assignment.topic_partitions
            assigned = {Place(names[topic.topic_id], index) for topic in topics for index in topic.partitions}
        if self.owned.keys() - assigned:
            self.own(assigned | self.owned.keys())
            await asyncio.sleep(self.chance.uniform(0, 1.5))  # it finishes its work on the revoked partitions
        self.own(assigned)

    async def leave(self) -> None:
        epoch = -1 if self.instance_id is None else -2
        fields = {"member_id": self.member_id, "instance_id": self.instance_id, "topic_partitions": None}
        await self.ask(Api.CONSUMER_GROUP_HEARTBEAT, member_epoch=epoch, **fields)


class ClassicMember(Member):
    """A member that uses JoinGroup. An eager one revokes everything first, and a cooperative one only what it loses."""

    def __init__(self, group: GroupMembers, instance_id: str | None) -> None:
        super().__init__(group, instance_id)
        self._is_eager = self.chance.random() < 0.5
        self._must_join = True
        self._partition_counts: dict[str, int] = {}

    def _identity(self) -> dict[str, Any]:
        return {"member_id": self.member_id, "group_instance_id": self.instance_id}

    async def step(self) -> None:
        if self._must_join or self._partition_counts != self.group.partition_counts:
            self._must_join = True
            await self._rejoin()
            return
        answer = await self.ask(Api.HEARTBEAT, generation_id=self.epoch, **self._identity())
        if self._is_accepted(answer):
            self.own(set(self.owned))
            await asyncio.sleep(HEARTBEAT_S)

    def _is_accepted(self, answer: Any) -> bool:
        if answer is None:
            return False
        if answer.error_code is ErrorCode.member_id_required:
            self.member_id = answer.member_id
        elif answer.error_code not in (ErrorCode.none, ErrorCode.rebalance_in_progress):
            self.lose_all(answer.error_code)
            self.member_id = "" if answer.error_code is ErrorCode.unknown_member_id else self.member_id
        self._must_join |= bool(answer.error_code)
        return not answer.error_code

    async def _rejoin(self) -> None:
        if self._is_eager:
            self.owned = {}
        self._partition_counts = dict(self.group.partition_counts)
        metadata = encode_subscription(Subscription(frozenset(self.topics), _by_topic(list(self.owned))))
        joined = await self.ask(
            Api.JOIN_GROUP,
            session_timeout=seconds(SESSION_S),
            rebalance_timeout=seconds(2 * SESSION_S),
            protocol_type="consumer",
            protocols=[{"name": "simulated", "metadata": metadata}],
            **self._identity(),
        )
        if not self._is_accepted(joined):
            return
        if joined.leader and self.epoch and self.group.happened["both protocols at once"]:
            self.group.happened["classic again"] += 1
        self.member_id, self.epoch = joined.member_id, joined.generation_id
        assignments = self._assign(joined.members)
        synced = await self.ask(Api.SYNC_GROUP, generation_id=self.epoch, assignments=assignments, **self._identity())
        if not self._is_accepted(synced):
            return
        assigned = _places(read_assignment(bytes(synced.assignment)).partitions)
        self._must_join = bool(self.owned.keys() - assigned)
        if self._must_join:
            self.own(assigned | self.owned.keys())
            await asyncio.sleep(self.chance.uniform(0, 1.5))
        self.own(assigned)

    def _assign(self, members: Any) -> list[dict[str, Any]]:
        """Assign in turns, as the leader. A partition that another member owns is held back until it is revoked."""
        subscriptions = {member.member_id: read_subscription(bytes(member.metadata)) for member in members}
        owners = {place: name for name, one in subscriptions.items() for place in _places(one.owned)}
        assigned: dict[str, list[Place]] = {name: [] for name in subscriptions}
        for topic, count in self._partition_counts.items():
            takers = sorted(name for name, one in subscriptions.items() if topic in one.topics)
            for index in range(count if takers else 0):
                taker = takers[index % len(takers)]
                if owners.get(Place(topic, index), taker) == taker:
                    assigned[taker].append(Place(topic, index))
        return [{"member_id": name, "assignment": encode_assignment(_by_topic(one))} for name, one in assigned.items()]

    async def leave(self) -> None:
        if self.instance_id is None:
            await self.ask(Api.LEAVE_GROUP, members=[self._identity()])


def _by_topic(places: list[Place]) -> dict[str, list[int]]:
    return {topic: [place.partition for place in places if place.topic == topic] for topic, _ in places}


def _places(indexes: Any) -> set[Place]:
    return {Place(topic, index) for topic, of_topic in indexes.items() for index in of_topic}
