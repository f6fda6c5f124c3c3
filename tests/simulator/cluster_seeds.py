"""Runs one seed with whole nodes: a cluster is created, used and disturbed, and then left to recover and checked."""

import asyncio
from collections import Counter
from collections.abc import Awaitable, Callable, Mapping
from dataclasses import dataclass, replace
from random import Random
from typing import Any, Final

from tests.simulator import group_members
from tests.simulator.clients import Clients, Place, events_of, seconds
from tests.simulator.cluster import Cluster, SimulatedNode, temporary_base
from tests.simulator.disk import Loss
from tests.simulator.invariants import ACKNOWLEDGED_STAYS, CONVERGES, Violation
from tests.simulator.network import CLIENT, Weather
from tests.simulator.virtual_loop import STARTS_AT_S, VirtualLoop, virtual_time
from tests.support.history import check
from tests.support.linearizability import explain
from tests.support.topics_history import ABSENT, topic_step
from tidegate_core.cluster.groups.records import OFFSETS_TOPIC
from tidegate_core.cluster.metadata.metadata_log import encode_snapshot
from tidegate_core.cluster.replication.transport.messages import METADATA_KEY
from tidegate_core.partition.partition import Partition
from tidegate_core.protocol.versions import Api
from tidegate_wire.identifiers import NodeId
from tidegate_wire.kafka.messages import ErrorCode
from tidegate_wire.records import BatchError, check_batch, iter_batches

TOPIC: Final = "events"
READY_WITHIN_S: Final = 30.0
CONVERGED_WITHIN_S: Final = 120.0
STEPS_MAX: Final = 2_000_000
"""Of the loop; a run takes some ten thousand."""

DAY_MS: Final = 86_400_000
CHECKED_EVERY_S: Final = 1.0
CUTS: Final = (Loss.EVERYTHING, Loss.TAIL, Loss.SECTORS)
OUTCOMES: Final = (
    "partition_moved",
    "log_damaged",
    "replica_fetched_anew",
    "node_cut_off",
    "disk_from_the_past",
    "disk_stuck",
)
"""What nodes say that tells of a fault's end."""

LINEARIZABLE: Final = "metadata is linearizable"


@dataclass(frozen=True, slots=True)
class ClusterRun:
    """What came of a seed that broke nothing."""

    virtual_s: float
    steps: int
    lives: int
    acknowledged: int
    commits: int
    topic_changes: int
    happened: Mapping[str, int]
    """How often which fault did happen, and what came of it."""
    digest: str


@dataclass(frozen=True, slots=True, kw_only=True)
class Plan:
    """What kind of run a seed is."""

    nodes: int
    voters: int
    rounds: int
    partitions: int = 3
    damages_disks: bool = False
    fails_disks: bool = False
    fills_disks: bool = False
    moves_partitions: bool = False
    changes_voters: bool = False
    members: int = 0
    """How many members of a consumer group run at once. They replace the other clients."""
    only: tuple[str, ...] = ()
    """The faults to choose from, by the names that they are counted under; by default all that the plan allows."""

    @classmethod
    def draw(cls, chance: Random) -> Plan:
        nodes = chance.choice((1, 3, 3, 3, 3, 4, 5))
        return cls(
            nodes=nodes,
            voters=min(nodes, chance.choice((3, 3, 5))) if nodes >= 5 else min(nodes, 3),
            rounds=chance.randint(4, 12),
            partitions=chance.randint(1, 4),
            damages_disks=nodes > 1 and chance.random() < 0.3,
            fails_disks=nodes > 1 and chance.random() < 0.3,
            fills_disks=chance.random() < 0.2,
            moves_partitions=nodes > 3 and chance.random() < 0.6,
        )

    def with_other_voters(self, chance: Random) -> Plan:
        """The same, but who votes on the metadata changes: from one or two voters up, or down from three."""
        voters = chance.choice((1, 1, 2, 3, 3))
        damages_disks = voters > 2 and self.damages_disks  # of one or two voters none can be spared
        nodes = chance.choice((3, 4, 5))
        return replace(
            self,
            nodes=nodes,
            voters=voters,
            partitions=1,
            damages_disks=damages_disks,
            moves_partitions=self.moves_partitions or chance.random() < 0.2,
            changes_voters=True,
        )


def run_voters_seed(seed: int, show: Callable[[str], None] | None = None) -> ClusterRun:
    """As `run_cluster_seed`, with voters that change in every seed."""
    chance = Random(f"voters {seed}")
    return run_cluster_seed(seed, show, Plan.draw(chance).with_other_voters(chance))


def run_groups_seed(seed: int, show: Callable[[str], None] | None = None) -> ClusterRun:
    """As `run_cluster_seed`, with a consumer group whose coordinator is the target of most faults."""
    chance = Random(f"groups {seed}")
    nodes = chance.choice((1, 3))  # one node is cheaper to simulate, and each restart is a change of coordinator
    plan = Plan(
        nodes=nodes,
        voters=nodes,
        rounds=chance.randint(5, 10) * (3 if nodes == 1 else 1),
        partitions=1,
        fails_disks=chance.random() < 0.2,
        fills_disks=chance.random() < 0.2,
        members=chance.randint(2, 5),
    )
    return run_cluster_seed(seed, show, plan)


def run_cluster_seed(seed: int, show: Callable[[str], None] | None = None, plan: Plan | None = None) -> ClusterRun:
    """Run one seed to its end.

    Raises:
        AssertionError: a `Violation`, or an assertion in the core.
    """
    chance = Random(f"cluster {seed}")
    drawn = Plan.draw(chance)
    plan = plan or drawn
    settings = {
        "offsets_partitions": 2,
        "topic_defaults": {"segment.bytes": str(chance.choice((4096, 16384, 65536)))},
        "shutdown_timeout_s": 2.0,
    }
    if plan.members:
        settings |= group_members.SETTINGS | {"offsets_partitions": 1}
    with temporary_base() as base, virtual_time(chance.getrandbits(32)) as loop:
        cluster = Cluster(
            loop,
            base,
            Random(chance.random()),
            count=plan.nodes,
            voter_count=plan.voters,
            settings=settings,
            show=show,
        )
        cluster.trace(f"{plan}")
        run = _Run(cluster, chance, plan)
        try:
            with cluster.running():
                loop.run(run.run())
                # The tasks that are left are cancelled in no fixed order, so their last steps must not be counted.
                return run.result()
        except BaseException as error:
            error.add_note("\n".join(cluster.trace.last_lines))
            raise


class _Run:
    def __init__(self, cluster: Cluster, chance: Random, plan: Plan) -> None:
        self.cluster = cluster
        self.loop: VirtualLoop = cluster.loop
        self.chance = chance
        self.plan = plan
        self.replicas = min(3, plan.nodes)
        places = [Place(TOPIC, index) for index in range(plan.partitions)]
        self.clients = Clients(cluster, Random(chance.random()), places=places, admin_topics=("a", "b"))
        self.members = (
            group_members.GroupMembers(cluster, self.clients, Random(chance.random())) if plan.members else None
        )
        self._checked_s = 0.0
        self._actions_done: Counter[str] = Counter()

    def result(self) -> ClusterRun:
        """What the run has done so far."""
        history = self.clients.history
        topic_operations = [operation for operations in self.clients.topics.values() for operation in operations]
        return ClusterRun(
            virtual_s=round(self.loop.time() - STARTS_AT_S, 3),
            steps=self.loop.steps,
            lives=sum(node.lives for node in self.cluster.nodes.values()),
            acknowledged=history.acknowledged,
            commits=len(history.commits),
            topic_changes=sum(operation.outcome == "done" for operation in topic_operations),
            happened=self.happened(),
            digest=self.cluster.trace.digest,
        )

    def happened(self) -> dict[str, int]:
        """How often which fault did happen, and what came of it."""
        counts = Counter(self._actions_done)
        for node in self.cluster.nodes.values():
            counts += node.disk.faults
        if self.members is not None:
            counts += self.members.happened
        for what in OUTCOMES:
            counts[what] += self.cluster.said[what]
        return dict(+counts)

    async def run(self) -> None:
        self.loop.after_step = self._check
        for node in self.cluster.nodes.values():
            await node.start()
        await self._wait(self._all_ready, READY_WITHIN_S, "the nodes are not ready")
        await self.clients.until(self._has_topic)
        producers, admins, committers = self.chance.randint(1, 4), self.chance.randint(0, 2), self.chance.choice((0, 1))
        if self.plan.changes_voters:  # it is the metadata that is to be busy
            producers, admins, committers = 1, 2, 0
        if self.members is None:
            self.clients.start(producers=producers, readers=1, admins=admins, committers=committers)
        else:
            await self.members.start(self.plan.members, self.replicas)
        await asyncio.sleep(self.chance.uniform(0, 3))
        for _ in range(self.plan.rounds):
            action = self.chance.choice(self._actions())
            what = getattr(action, "__name__", "?").strip("_").replace("_", " ")
            self._actions_done[what] += 1
            self.cluster.trace(f"--- {what}")
            await action()
            await asyncio.sleep(self.chance.expovariate(1) * self.chance.choice((0.1, 1, 3)))
        await self._converge_members()
        await self._converge()
        self.cluster.observer.check_all()
        await self._check_histories()
        if self.cluster.said["committed_records_diverged"]:
            raise Violation(ACKNOWLEDGED_STAYS, "a node says that its leader lacks committed records")
        if self.cluster.said["offsets_jumped"]:
            raise Violation(CONVERGES, "offsets jump although a majority of the disks kept everything")
        if self.cluster.said["disk_from_the_past"] and not self.plan.damages_disks and not self.plan.fails_disks:
            raise Violation(CONVERGES, "a node doubts a disk that kept everything")

    async def _has_topic(self) -> bool:
        code = await self.clients.make_topic(TOPIC, self.plan.partitions, self.replicas)
        return code in (ErrorCode.none, ErrorCode.topic_already_exists)

    def _all_ready(self) -> bool:
        return all(node.is_ready for node in self.cluster.nodes.values())

    async def _wait(self, is_reached: Callable[[], bool], within_s: float, else_what: str) -> None:
        end_s = self.loop.time() + within_s
        while not is_reached():
            if self.loop.time() > end_s:
                raise Violation(CONVERGES, "\n".join([else_what, str(self._state_of_cluster()), *self._describe()]))
            await asyncio.sleep(0.1)

    def _check(self) -> None:
        if self.loop.steps > STEPS_MAX:
            raise Violation(CONVERGES, f"{STEPS_MAX} steps, and no end")
        if self.loop.time() - self._checked_s > CHECKED_EVERY_S:
            self._checked_s = self.loop.time()
            self.cluster.observer.check_all()

    # --- faults

    def _actions(self) -> list[Callable[[], Awaitable[None]]]:
        if self.plan.only:
            return [getattr(self, "_" + name.replace(" ", "_")) for name in self.plan.only]
        actions: list[Callable[[], Awaitable[None]]] = [
            self._new_weather,
            self._new_weather,
            self._kill_one,
            self._kill_one,
            self._kill_leader,
            self._kill_leader,
            self._cut_power_of_one_in_the_middle,
            self._cut_power_of_one_in_the_middle,
            self._cut_power_of_all,
            self._start_all,
            self._start_all,
            self._stop_one_politely,
            self._cut_links,
            self._isolate_leader,
            self._heal_links,
            self._jump_clock,
            self._hang_leader,
            self._stick_a_disk,
        ]
        if self.plan.fails_disks:
            actions += [self._fail_a_sync] * 2
        if self.plan.fills_disks:
            actions += [self._fill_a_disk] * 2
        if self.plan.damages_disks:
            actions += [self._damage_a_disk] * 3 + [self._put_back_a_disk] * 2
        if self.plan.changes_voters:
            actions += [self._change_voters] * 6
        if self.plan.moves_partitions:
            actions += [self._move_a_partition] * 4
        if self.plan.members:
            actions += [self._restart_leader, self._let_members_work] * 10
        return actions

    def _any_node(self) -> SimulatedNode:
        return self.chance.choice(list(self.cluster.nodes.values()))

    def _leader(self) -> SimulatedNode:
        """Return a node that believes that it leads some partition, or the group's if there is a group."""
        leaders = [
            node
            for node in self.cluster.alive
            if node.replicas is not None
            and any(
                one.replica.is_leader and (not self.plan.members or one.partition.topic == OFFSETS_TOPIC)
                for one in node.replicas.hosted_replicas
            )
        ]
        return self.chance.choice(leaders) if leaders else self._any_node()

    async def _new_weather(self) -> None:
        chance = self.chance
        self.cluster.network.weather = Weather(
            loss=chance.choice((0, 0, 0.01, 0.1)),
            doubling=chance.choice((0, 0.1, 0.3)),
            delay_ms=chance.choice((0.2, 2, 20, 100)),
            cut=self.cluster.network.weather.cut,
        )
        self.cluster.trace(f"{self.cluster.network.weather}")

    async def _kill_one(self) -> None:
        self._any_node().kill(self.chance.choice((Loss.NOTHING, *CUTS)))

    async def _kill_leader(self) -> None:
        node = self._leader()
        node.kill(self.chance.choice((Loss.NOTHING, *CUTS)))
        if self.chance.random() < 0.5:
            await asyncio.sleep(self.chance.choice((0.0, 0.05, 1.0)))
            await node.start()

    async def _restart_leader(self) -> None:
        await self._heal_links()
        await self._kill_leader()
        await asyncio.sleep(self.chance.uniform(0, 2))
        await self._start_all()

    async def _let_members_work(self) -> None:
        await self._heal()
        await asyncio.sleep(self.chance.uniform(0, 1.5 * group_members.SESSION_S))

    async def _cut_power_of_one_in_the_middle(self) -> None:
        node = self._any_node()
        node.disk.cut_at = node.disk.operations + self.chance.randint(1, 30)
        if not node.is_alive:
            await node.start()
            node.disk.cut_at = node.disk.operations + self.chance.randint(1, 10)  # while it recovers

    async def _cut_power_of_all(self) -> None:
        loss = self.chance.choice(CUTS)
        for node in self.cluster.nodes.values():
            node.kill(loss)
        await asyncio.sleep(self.chance.uniform(0, 0.5))
        await self._start_all()

    async def _start_all(self) -> None:
        for node in self.cluster.nodes.values():
            await node.start()
            await asyncio.sleep(self.chance.choice((0.0, 0.0, 0.3)))

    async def _stop_one_politely(self) -> None:
        node = self._any_node()
        await node.stop()
        if self.chance.random() < 0.7:
            await node.start()

    async def _cut_links(self) -> None:
        names = [node.name for node in self.cluster.nodes.values()]
        share = self.chance.choice((0.1, 0.3, 0.6))
        self.cluster.network.weather.cut |= {
            (one, other) for one in names for other in names if one != other and self.chance.random() < share
        }

    async def _isolate_leader(self) -> None:
        leader = self._leader().name
        both_ways, clients_too = self.chance.random() < 0.6, self.chance.random() < 0.3
        for other in [*(node.name for node in self.cluster.nodes.values()), *([CLIENT] if clients_too else [])]:
            self.cluster.network.weather.cut.add((leader, other))
            if both_ways:
                self.cluster.network.weather.cut.add((other, leader))

    async def _heal_links(self) -> None:
        self.cluster.network.weather.cut = set()

    async def _jump_clock(self) -> None:
        self._any_node().clock_skew_ms += self.chance.choice((-1, 1)) * self.chance.choice(
            (50, 5_000, DAY_MS, 40 * DAY_MS)
        )

    async def _hang_leader(self) -> None:
        """As a whole machine does, so that no watchdog helps."""
        life = self._leader().life
        with self.loop.hanging(life):
            await asyncio.sleep(self.chance.choice((0.3, 1.2, 4.0)))

    async def _stick_a_disk(self) -> None:
        self._leader().life.stuck_until_s = self.loop.time() + self.chance.choice((0.5, 4.0, 6.0))

    async def _put_back_a_disk(self) -> None:
        """A node confirms records while a second is away, and forgets them; the second returns as the rest go."""
        nodes = list(self.cluster.nodes.values())
        if any(node.lost_disk or node.flipped_in for node in nodes):
            return
        await self._heal()
        if not await self._is_whole_within(20):
            return
        node, away, *rest = self.chance.sample(nodes, len(nodes))
        backup = node.disk.backup()
        if "seal" not in backup.entries:
            return
        away.kill(Loss.NOTHING)
        await asyncio.sleep(self.chance.uniform(0.5, 2))
        for gone in (node, *rest[: self.chance.choice((0, 1, 1))]):
            gone.kill(Loss.NOTHING)
        await asyncio.sleep(0.1)
        self.cluster.trace(f"{node.name}: its files are put back from a backup")
        node.lost_disk = True
        node.disk.restore(backup)
        await node.start()
        await away.start()
        await asyncio.sleep(2.5)
        self.loop.create_task(self._watch_repair(node))

    async def _fail_a_sync(self) -> None:
        node = self._any_node()
        node.disk.fails_at = node.disk.operations + self.chance.randint(1, 20)
        node.disk_failed = True

    async def _fill_a_disk(self) -> None:
        node = self._any_node()
        node.disk.is_full = True
        node.disk_failed = True
        await asyncio.sleep(self.chance.uniform(0, 5))
        node.disk.is_full = False

    async def _damage_a_disk(self) -> None:
        """A bit flips, or the disk is replaced: of one node, while all others are whole, until it is whole again."""
        if any(node.lost_disk for node in self.cluster.nodes.values()):
            return
        await self._heal()
        if not await self._is_whole_within(20):
            return
        flipped = [node for node in self.cluster.nodes.values() if node.flipped_in]
        node = flipped[0] if flipped else self._any_node()  # a bit that nobody read yet is not repaired yet
        node.kill(Loss.NOTHING)
        await asyncio.sleep(0.1)
        node.lost_disk = True
        if self.chance.random() < 0.3:
            self.cluster.trace(f"{node.name}: its disk is replaced by an empty one")
            node.disk.wipe()
        else:
            place = node.disk.flip(_may_flip)
            self.cluster.trace(f"{node.name}: a bit flips in {place}")
            if place is not None:
                node.flipped_in.add(place.split("/")[0].split()[0])
        if self.chance.random() < 0.7:
            await node.start()
            self.loop.create_task(self._watch_repair(node))

    async def _watch_repair(self, node: SimulatedNode) -> None:
        while node.lost_disk:
            await asyncio.sleep(0.5)
            if self._state_of_cluster() is None:
                node.lost_disk = False

    async def _move_a_partition(self) -> None:
        place = self.chance.choice(self.clients.places)
        # Of two replicas neither can be elected without the other, so a damaged one stops both.
        count = self.replicas if self.plan.damages_disks else self.chance.choice((self.replicas, self.replicas, 2))
        replicas = self.chance.sample(sorted(self.cluster.nodes), count)
        part = {"partition_index": place.partition, "replicas": replicas}
        await self.clients.ask(
            self.clients.any_node(),
            Api.ALTER_PARTITION_REASSIGNMENTS,
            timeout=seconds(3),
            topics=[{"name": place.topic, "partitions": [part]}],
        )

    def _voters(self) -> tuple[int, ...]:
        """Of the metadata, as the longest log has it."""
        logs = [
            hosted.partition
            for node in self.cluster.alive
            if node.replicas is not None and (hosted := node.replicas.hosted(METADATA_KEY)) is not None
        ]
        longest = max(logs, key=lambda log: (log.last_epoch, log.log_end_offset), default=None)
        return () if longest is None else longest.voters

    async def _change_voters(self) -> None:
        """Whoever runs the cluster lets another node vote, or one vote no more; perhaps the controller."""
        voters = self._voters()
        others = [node for node in self.cluster.nodes if node not in voters]
        fewest = 3 if self.plan.damages_disks else 1
        adds = len(voters) <= fewest or self.chance.random() < 0.6
        if not (others if adds else voters):
            return
        node = self.chance.choice(others if adds else voters)
        fields: dict[str, Any] = {"timeout": seconds(3), "listeners": []} if adds else {}
        answer = await self.clients.ask(
            self.clients.any_node(),
            Api.ADD_RAFT_VOTER if adds else Api.REMOVE_RAFT_VOTER,
            cluster_id=None,
            voter_id=node,
            voter_directory_id=None,
            **fields,
        )
        what = "no answer" if answer is None else answer.error_code.name
        self._actions_done[f"voter {'added' if adds else 'removed'}"] += what == "none"
        self.cluster.trace(f"voter {node} {'added' if adds else 'removed'}: {what}")

    # --- the end

    async def _heal(self) -> None:
        self.cluster.network.weather = Weather()
        for node in self.cluster.nodes.values():
            node.disk.is_full = False
            node.disk.cut_at = node.disk.fails_at = None
            if node.disk_failed:
                node.kill(Loss.NOTHING)  # who runs it replaces nothing, but starts it again
            await node.start()

    async def _is_whole_within(self, within_s: float) -> bool:
        """The clients pause meanwhile: while they write, the replicas are hardly ever all alike."""
        end_s = self.loop.time() + within_s
        self.clients.may_ask.clear()
        while not self._is_whole() and self.loop.time() < end_s:  # noqa: ASYNC110  # nobody tells
            await asyncio.sleep(0.1)
        self.clients.may_ask.set()
        return self._is_whole()

    async def _converge_members(self) -> None:
        if self.members is None:
            return
        self.members.is_calm = True
        end_s = self.loop.time() + CONVERGED_WITHIN_S
        while not self.members.is_settled():
            if self.loop.time() > end_s:
                owners = {member.name: sorted(member.owned) for member in self.members.running.values()}
                raise Violation(CONVERGES, f"the group does not settle: {owners}")
            await self._heal()
            await asyncio.sleep(0.1)
        await self.members.cancel()

    async def _converge(self) -> None:
        """The faults are over."""
        self.cluster.trace("--- the faults are over")
        await self._heal()
        stopping = self.loop.create_task(self.clients.stop())
        end_s = self.loop.time() + CONVERGED_WITHIN_S
        while not (stopping.done() and self._state_of_cluster() is None):
            if stopping.done():
                stopping.result()
            if self.loop.time() > end_s:
                state = self._state_of_cluster() or "clients wait for answers"
                await self.clients.cancel()
                raise Violation(CONVERGES, "\n".join([state, *self._describe()]))
            for node in self.cluster.nodes.values():
                await node.start()
            await asyncio.sleep(0.1)
        for node in self.cluster.nodes.values():
            node.lost_disk = False
        stopping.result()

    def _state_of_cluster(self) -> str | None:
        """What is not well yet; None if all is."""
        images: dict[str, str] = {}
        for node in self.cluster.nodes.values():
            if node.node is None or not node.is_ready or not node.is_alive:
                return f"{node.name} is not ready"
            images[node.name] = repr(encode_snapshot(node.node.image))
            silent = [other for other in self.cluster.nodes if not node.node.replicas.is_alive(NodeId(other))]
            if silent:
                return f"{node.name} thinks the nodes {silent} gone"
        if len(set(images.values())) > 1:
            return f"the nodes' metadata differs: {images}"
        image = next(iter(self.cluster.nodes.values())).node
        assert image is not None
        for topic in image.image.topics.values():
            for index in range(topic.partition_count):
                if topic.reassigning.get(index):
                    return f"{topic.name}-{index} is still to move to {topic.reassigning[index]}"
                problem = self._state_of_partition(topic.name, index, topic.replicas[index])
                if problem is not None:
                    return f"{topic.name}-{index}: {problem}"
        return self._state_of_metadata()

    def _describe(self) -> list[str]:
        """Every replica."""
        return [
            f"  {node.life} {one.partition.topic}-{one.partition.index}: {one.replica.role.name} in epoch"
            f" {one.replica.epoch}, leader {one.replica.leader}, voters {one.partition.voters}, offsets"
            f" {one.partition.log_start_offset} {one.partition.high_watermark} {one.partition.synced_offset}"
            f" {one.partition.log_end_offset}, {'may' if one.replica.may_vote else 'may not'} vote,"
            f" {one.partition.failure or one.partition.log.damage or 'whole'}"
            for node in self.cluster.alive
            if node.replicas is not None
            for one in node.replicas.hosted_replicas
        ]

    def _state_of_metadata(self) -> str | None:
        partitions = {node.name: node.replicas.hosted_replicas for node in self.cluster.nodes.values() if node.replicas}
        voters = {one.partition.voters for hosted in partitions.values() for one in hosted if one.key == METADATA_KEY}
        if len(voters) != 1:
            return f"the nodes don't agree who votes on the metadata: {voters}"
        for name, hosted in partitions.items():
            for one in hosted:
                if not one.replica.may_vote and one.replica.is_voter:
                    return f"{name} may not vote on {one.partition.topic}-{one.partition.index}"
        return None

    def _state_of_partition(self, topic: str, index: int, replicas: tuple[int, ...]) -> str | None:
        found: dict[int, Partition] = {}
        leaders: set[int | None] = set()
        for node in self.cluster.nodes.values():
            assert node.node is not None
            partition = node.node.replicas.partitions.get((topic, index))
            if partition is not None:
                found[node.node_id] = partition
            key = node.node.image.topics[topic].key(index)
            leadership = node.node.leaders.get(key)
            leaders.add(None if leadership is None else leadership.leader)
        if set(found) != set(replicas):
            return f"is on {sorted(found)}, not on {replicas}"
        if len(leaders) > 1 or None in leaders:
            return f"the nodes don't agree who leads: {leaders}"
        if any(set(partition.voters) != set(replicas) for partition in found.values()):
            return f"voters {[partition.voters for partition in found.values()]}, not {replicas}"
        ends = {
            node: (one.failure is None, one.log_end_offset, one.synced_offset, one.high_watermark)
            for node, one in found.items()
        }
        _, end, _, _ = ends[replicas[0]]
        if any(state != (True, end, end, end) for state in ends.values()):
            return f"replicas differ: {ends}"
        return None

    async def _check_histories(self) -> None:
        log = {number: await self._read_all(place) for number, place in enumerate(self.clients.places)}
        verdict = check(self.clients.history, log, group_is_done=False)
        self.cluster.trace(f"{verdict}")
        if not verdict.holds:
            raise Violation(ACKNOWLEDGED_STAYS, str(verdict))
        for name, operations in self.clients.topics.items():
            explanation = explain(operations, ABSENT, topic_step)
            if not explanation.holds:
                raise Violation(LINEARIZABLE, f"topic {name}: {explanation}")

    async def _read_all(self, place: Place) -> list[tuple[int, str, int]]:
        """All events of a partition, as its leader gives them; they must be the same on every replica."""
        events: list[tuple[int, str, int]] | None = None
        while events is None:
            events = await self._read_leader(place)
            if events is None:
                await self._wait(self._is_whole, CONVERGED_WITHIN_S, f"{place}: the damage is not repaired")
        for node in self.cluster.nodes.values():
            assert node.node is not None
            partition = node.node.replicas.partitions.get((place.topic, place.partition))
            if partition is None:
                continue
            found = _events_in(partition)
            is_flipped = partition.log.directory.name in node.flipped_in
            if found != events and not (is_flipped and found == events[: len(found)]):
                raise Violation(ACKNOWLEDGED_STAYS, f"{place}: {node.name} has other events than its leader")
        return events

    async def _read_leader(self, place: Place) -> list[tuple[int, str, int]] | None:
        """None: it can't give all, or there is none just now, since leadership goes back to the preferred node."""
        leader = await self.clients.leader_of(place)
        if leader is None or leader.node is None:
            await asyncio.sleep(0.1)
            return None
        end = leader.node.replicas.partitions[place].client_span[1]
        events: list[tuple[int, str, int]] = []
        offset = 0
        while offset < end:
            read = await self.clients.fetch(leader, place, offset)
            if read is None:
                return None
            events += read[1]
            if read[0] == offset:
                return None
            offset = read[0]
        return events

    def _is_whole(self) -> bool:
        return self._state_of_cluster() is None


def _events_in(partition: Partition) -> list[tuple[int, str, int]]:
    """The events in a replica's files, up to the first damaged batch."""
    events: list[tuple[int, str, int]] = []
    for segment in partition.log.segments:
        try:
            for batch in iter_batches(segment.path.read_bytes()[: segment.size_bytes]):
                check_batch(batch)
                events += [(partition.log.client_offsets.from_log(at), *event) for at, *event in events_of(batch)]
        except BatchError:
            break
    return events


def _may_flip(name: str, data: bytes) -> range:
    """Where a flipped bit must be found and repaired."""
    if name.endswith((".log", ".snapshot", "votes")) and len(data) > 200:
        return range(len(data) // 2) if name.endswith(".log") else range(len(data))
    return range(0)
