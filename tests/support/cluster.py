"""A core cluster of real processes: nodes that are killed, frozen, wiped and started again, each with its own port."""

import shutil
import signal
import sys
import time
from collections.abc import Iterable, Mapping, Sequence
from dataclasses import dataclass, field
from pathlib import Path
from types import TracebackType
from typing import Final, Self

from confluent_kafka import KafkaException
from confluent_kafka.admin import AdminClient
from confluent_kafka.cimpl import NewTopic

from tests.support.kafka_requests import ClusterView, view_caught_up, view_cluster
from tests.support.ports import free_ports
from tests.support.processes import READY_TIMEOUT_S, TidegatePart, accepts_connections, of_threads
from tests.support.waiting import wait_until
from tidegate_devtools.local import topology
from tidegate_runtime.address import Address
from tidegate_wire.kafka.messages import MessageError

SERVES_TIMEOUT_S: Final = 30.0
"""For a cluster to have leaders after its processes run; far above what it takes, so that only a hang fails."""

_OUTPUT_SHOWN: Final = 6_000
"""Characters of each node's output that a failure shows."""


@dataclass(slots=True, kw_only=True)
class NodePlan:
    """How a node is started; a test may change it between two starts."""

    address: Address
    data_dir: Path
    options: list[str] = field(default_factory=list)
    env: dict[str, str] = field(default_factory=dict)
    wrapper: list[str] = field(default_factory=list)
    """Command that the node's is appended to; it has to end in an exec, as `ip netns exec NAME` does."""


class Cluster:
    """Nodes 1 to `size`, all of them voters; nothing runs before `start`."""

    def __init__(
        self,
        directory: Path,
        size: int = 3,
        *,
        hosts: Mapping[int, str] | None = None,
        data_dirs: Mapping[int, Path] | None = None,
        options: Sequence[str] = (),
    ) -> None:
        hosts, data_dirs = hosts or {}, data_dirs or {}
        self.directory = directory
        self.node_ids = tuple(range(1, size + 1))
        ports = free_ports(size)
        self.plans = {
            node_id: NodePlan(
                address=Address(hosts.get(node_id, "127.0.0.1"), port),
                data_dir=data_dirs.get(node_id, directory / f"core-{node_id}"),
                options=list(options),
            )
            for node_id, port in zip(self.node_ids, ports, strict=True)
        }
        told = topology.voters({node_id: plan.address for node_id, plan in self.plans.items()})
        self.voters = told[-1]
        self._voter_options = told if size > 1 else []
        self._parts: dict[int, TidegatePart] = {}
        self._frozen: set[int] = set()

    def __enter__(self) -> Self:
        return self

    def __exit__(
        self, kind: type[BaseException] | None, error: BaseException | None, trace: TracebackType | None
    ) -> None:
        self.kill(*self.running())
        if error is None:
            return
        for node_id, part in self._parts.items():
            sys.stderr.write(f"--- end of the output of node {node_id}\n{part.output()[-_OUTPUT_SHOWN:]}\n")

    @property
    def bootstrap(self) -> str:
        """All nodes' addresses, for clients."""
        return self.addresses(self.node_ids)

    def addresses(self, node_ids: Iterable[int]) -> str:
        return ",".join(str(self.plans[node_id].address) for node_id in node_ids)

    # Processes.

    def start(self, *node_ids: int) -> None:
        """Start nodes, by default all, at once; returns when each says that it serves."""
        chosen = node_ids or self.node_ids
        for node_id in chosen:
            self.launch(node_id)
        for node_id in chosen:
            self._parts[node_id].wait_ready()

    def launch(self, node_id: int) -> TidegatePart:
        """Start a node without waiting for it."""
        assert node_id not in self.running(), f"node {node_id} runs"
        plan = self.plans[node_id]
        arguments = topology.core_node(node_id, plan.address, plan.data_dir, *self._voter_options, *plan.options)
        name = f"node-{node_id}"
        self._parts[node_id] = TidegatePart(arguments, self.directory, name=name, env=plan.env, wrapper=plan.wrapper)
        return self._parts[node_id]

    def wait_listening(self, node_id: int) -> None:
        """Return when a node that was launched takes connections; it may have nobody yet to serve them with."""
        port = self.plans[node_id].address.port
        wait_until(lambda: accepts_connections(port), READY_TIMEOUT_S, f"node {node_id} listens")

    def part(self, node_id: int) -> TidegatePart:
        return self._parts[node_id]

    def output(self, node_id: int) -> str:
        """What the node has said, over all its starts."""
        return self._parts[node_id].output()

    def running(self) -> tuple[int, ...]:
        """Nodes whose process is there, frozen ones too."""
        return tuple(node_id for node_id, part in self._parts.items() if part.running())

    def awake(self) -> set[int]:
        """Nodes that run and are not frozen."""
        return set(self.running()) - self._frozen

    def kill(self, *node_ids: int) -> None:
        """kill -9, all of them before any is waited for."""
        for node_id in node_ids:
            self._parts[node_id].send_signal(signal.SIGKILL)
        for node_id in node_ids:
            self._parts[node_id].kill()
            self._frozen.discard(node_id)

    def stop(self, *node_ids: int) -> None:
        """SIGTERM; each node has to end by itself, with exit code 0."""
        for node_id in node_ids:
            self._parts[node_id].send_signal(signal.SIGTERM)
        for node_id in node_ids:
            code = self._parts[node_id].wait(30)
            assert code == 0, f"node {node_id} ended with {code}:\n{self.output(node_id)[-_OUTPUT_SHOWN:]}"

    def freeze(self, *node_ids: int) -> None:
        """SIGSTOP; returns when the processes stand still."""
        for node_id in node_ids:
            self._parts[node_id].send_signal(signal.SIGSTOP)
            self._frozen.add(node_id)
        for node_id in node_ids:
            wait_until(lambda node_id=node_id: self._stands_still(node_id), 10, f"node {node_id} stands still")  # type: ignore[misc]  # the default argument binds the loop's value

    def _stands_still(self, node_id: int) -> bool:
        """Every thread is stopped, none is still in a system call that writes."""
        states = [stat.rpartition(")")[2].split()[0] for stat in of_threads(self._parts[node_id].pid, "stat")]
        return set(states) <= {"T", "t"}

    def thaw(self, *node_ids: int) -> None:
        """SIGCONT."""
        for node_id in node_ids:
            self._parts[node_id].send_signal(signal.SIGCONT)
            self._frozen.discard(node_id)

    def replace(self, gone: int, new: int) -> None:
        """Start a node of another number for one that is gone for good; it is told of the voters of the beginning."""
        assert gone not in self.running(), f"node {gone} runs"
        self.node_ids = tuple(node_id for node_id in self.node_ids if node_id != gone)
        self.add(new)

    def add(self, new: int) -> None:
        """Start one more node, which does not vote."""
        (port,) = free_ports(1)
        data_dir, options = self.directory / f"core-{new}", self.plans[1].options
        self.plans[new] = NodePlan(address=Address("127.0.0.1", port), data_dir=data_dir, options=list(options))
        self.node_ids += (new,)
        self.start(new)

    def wipe(self, node_id: int) -> None:
        """Remove all data of a node that does not run, as a new disk does."""
        assert node_id not in self.running(), f"node {node_id} runs"
        shutil.rmtree(self.plans[node_id].data_dir)

    # What the nodes say.

    def view(self, node_id: int, topic: str) -> ClusterView | None:
        """One node's picture; None if it gives none."""
        try:
            return view_cluster(self.plans[node_id].address, topic)
        except OSError, MessageError:
            return None

    def leaders(self, topic: str, *asked: int) -> dict[int, int]:
        """Leader by partition where one is known, from the newest epoch that any of the asked nodes tells of.

        By default all nodes that run are asked.
        """
        newest: dict[int, tuple[int, int]] = {}
        for node_id in asked or self.awake():
            view = self.view(node_id, topic)
            for index, partition in ((view and view.partitions) or {}).items():
                newest[index] = max(newest.get(index, (-1, -1)), (partition.leader_epoch, partition.leader))
        return {index: leader for index, (_, leader) in newest.items() if leader >= 0}

    def leader(self, topic: str, partition: int) -> int:
        """Who leads a partition, waited for."""
        found: dict[int, int] = {}

        def is_known() -> bool:
            found.update(self.leaders(topic))
            return found.get(partition) in self.awake()

        wait_until(is_known, SERVES_TIMEOUT_S, f"{topic}-{partition} has a leader")
        return found[partition]

    def controller(self) -> int:
        """Who leads the metadata, as most of the nodes that answer say; waited for."""
        found = -1

        def is_known() -> bool:
            nonlocal found
            views = [self.view(node_id, "") for node_id in self.awake()]
            told = [view.controller for view in views if view is not None]
            found = max(told, key=told.count, default=-1)
            return found in self.awake() and told.count(found) * 2 > len(self.node_ids)

        wait_until(is_known, SERVES_TIMEOUT_S, "most nodes know the controller")
        return found

    def wait_serving(
        self, topic: str, partitions: int, timeout_s: float = SERVES_TIMEOUT_S, *, without: Iterable[int] = ()
    ) -> None:
        """Return when each node that is awake, but for `without`, names one of them as leader of every partition."""
        excluded = set(without)

        def serves() -> bool:
            usable = self.awake() - excluded
            told = (self.leaders(topic, node_id) for node_id in usable)
            return all(len(leaders) == partitions and set(leaders.values()) <= usable for leaders in told)

        wait_until(serves, timeout_s, f"all of {topic} has leaders")

    def wait_preferred(self, topic: str) -> None:
        """Return when all nodes say that the preferred replicas lead: any other leader is about to hand over."""

        def says_so(node_id: int) -> bool:
            view = self.view(node_id, topic)
            parts = (view and view.partitions) or {}
            return bool(parts) and all(part.leader == part.replicas[0] for part in parts.values())

        wait_until(lambda: all(map(says_so, self.awake())), SERVES_TIMEOUT_S, f"the leaders of {topic} are at rest")

    def wait_in_sync(self, topic: str, partitions: int, timeout_s: float = SERVES_TIMEOUT_S) -> None:
        """Return when every node had everything of every partition at some moment after this call."""
        since_ms = int(time.time() * 1000)
        behind = set(range(partitions))

        def all_there() -> bool:
            leaders = self.leaders(topic)
            for index in behind & leaders.keys():
                try:
                    caught_up = view_caught_up(self.plans[leaders[index]].address, topic, index) or {}
                except OSError, MessageError:
                    continue
                if all(caught_up.get(node_id, -1) >= since_ms for node_id in self.node_ids):
                    behind.discard(index)
            return not behind

        wait_until(all_there, timeout_s, f"all replicas of {topic} are in step")

    # Topics.

    def create_topic(self, name: str, partitions: int, replicas: int | None = None, **settings: str) -> None:
        """Make a topic, on all nodes by default; settings by Kafka's names with _ for the dot."""
        admin = AdminClient({"bootstrap.servers": self.bootstrap})
        config = {key.replace("_", "."): value for key, value in settings.items()}
        topic = NewTopic(name, partitions, replicas or len(self.node_ids), config=config)

        def refusal():
            try:
                admin.create_topics([topic], request_timeout=10)[name].result(15)
            except KafkaException as error:  # the cluster has no controller yet, or has just lost it
                return None if error.args[0].name() == "TOPIC_ALREADY_EXISTS" else error
            return None

        wait_until(refusal, SERVES_TIMEOUT_S, f"{name} is created", every_s=0.1, holds=lambda error: error is None)
        self.wait_serving(name, partitions)
