"""Tracks the leader of each partition, and announces this node's leaderships to the other nodes.

None of this is stored on disk. A leader announces each change at once, and sends its full list to a node that has been
unreachable.
"""

import asyncio
import contextlib
from collections.abc import Callable, Collection, Iterable
from typing import Final
from uuid import UUID

from tidegate_core.cluster.replication.transport.messages import Channel, Leadership, Leaderships
from tidegate_core.cluster.replication.transport.peers import PeerError, PeerNetwork, PeerRefused, PeerUnreachable
from tidegate_core.raft.messages import ReplicaKey
from tidegate_runtime.address import Address
from tidegate_runtime.tasks import cancel_and_wait, spawn
from tidegate_wire.identifiers import LeaderEpoch, NodeId

IDLE_S: Final = 1.0
"""The interval of empty announcements.

A node that has restarted, or considered this one dead, refuses them and so gets the full list.
"""

RETRY_S: Final = 0.1
"""The pause before the next attempt to reach a node."""

PROBE_TIMEOUT_S: Final = 0.05
"""How long a liveness probe waits. By then the local replicas have seen a dead node's connections close."""

SILENT_S: Final = 5.0
"""A node that is silent for this long counts as dead. Elections, and most restarts, are over by then."""

LEADERSHIPS_MAX: Final = 5000
"""The most leaderships in one message. The rest follow in the next."""


class LeaderDirectory:
    """The known leader of each partition. The newest epoch wins, and within an epoch the latest report."""

    def __init__(self) -> None:
        self._leaderships: dict[ReplicaKey, Leadership] = {}
        self._lost: dict[ReplicaKey, LeaderEpoch] = {}
        """Partitions whose leaders up to the given epoch are known to be gone."""
        self._given_up: dict[ReplicaKey, LeaderEpoch] = {}
        """Partitions for which requests no longer wait for an election, with the epoch of the lost leader."""
        self.version = 0
        """Increases with every change, so that derived data can be cached."""
        self._waits: dict[asyncio.Event, set[ReplicaKey]] = {}
        """For each caller that waits in `known`, the partitions that still have no leader."""

    def get(self, key: ReplicaKey) -> Leadership | None:
        """Return a partition's leadership, or None if no leader is known."""
        leadership = self._leaderships.get(key)
        return leadership if leadership and self._lost.get(key, -1) < leadership.epoch else None

    async def known(self, keys: Iterable[ReplicaKey], timeout_s: float) -> bool:
        """Wait up to `timeout_s` until all these partitions have leaders, and return whether they do."""
        missing = {key for key in keys if self.get(key) is None}
        if not missing:
            return True
        done = asyncio.Event()
        self._waits[done] = missing
        try:
            async with asyncio.timeout(timeout_s):
                return await done.wait()
        except TimeoutError:
            return False
        finally:
            del self._waits[done]

    def heard(self, leadership: Leadership) -> bool:
        """Record an announced leadership, and return whether it was new."""
        key = leadership.key
        known = self._leaderships.get(key)
        if known is not None and (known.epoch > leadership.epoch or known == leadership):
            return False
        self._leaderships[key] = leadership
        self._changed(key)
        return True

    def followed(self, leadership: Leadership) -> None:
        """Record the leader that a local replica follows, until that leader announces its in-sync replicas."""
        known = self._leaderships.get(leadership.key)
        if known is None or known.epoch < leadership.epoch:
            self.heard(leadership)

    def lost(self, key: ReplicaKey, epoch: LeaderEpoch) -> None:
        """Record that the leader of `epoch` no longer leads."""
        if self._lost.get(key, -1) < epoch:
            was_known = self.get(key) is not None
            self._lost[key] = epoch
            if was_known and self.get(key) is None:
                self._changed(key)

    def is_being_elected(self, key: ReplicaKey) -> bool:
        """Return whether the partition has lost its leader and a new one is expected shortly."""
        lost = self._lost.get(key)
        return lost is not None and self.get(key) is None and self._given_up.get(key, -1) < lost

    def give_up(self, keys: Iterable[ReplicaKey]) -> None:
        """Stop later requests from waiting for these partitions' elections, which have taken too long."""
        for key in keys:
            if self.is_being_elected(key):
                self._given_up[key] = self._lost[key]

    def found_again(self, key: ReplicaKey, epoch: LeaderEpoch) -> None:
        """Record that the leader of `epoch`, which was considered lost, still leads. Newer epochs are unaffected."""
        if self._lost.get(key) == epoch:
            del self._lost[key]
            self._changed(key)

    def forget_topics(self, topic_ids: Collection[UUID]) -> None:
        """Forget deleted topics."""
        for of_partitions in (self._lost, self._given_up):
            for key in [key for key in of_partitions if key.topic_id in topic_ids]:
                del of_partitions[key]
        for key in [key for key in self._leaderships if key.topic_id in topic_ids]:
            del self._leaderships[key]
            self._changed(key)

    def _changed(self, key: ReplicaKey) -> None:
        self.version += 1
        if self.get(key) is not None:
            for done, missing in self._waits.items():
                missing.discard(key)
                if not missing:
                    done.set()


class Announcer:
    """Announces this node's leaderships, with one task per other node.

    `leaderships` returns those of the given keys that this node leads, or all of them for None. `address` is where
    other nodes reach this one.
    """

    def __init__(
        self,
        network: PeerNetwork,
        leaderships: Callable[[Iterable[ReplicaKey] | None], list[Leadership]],
        timeout_ms: int,
        address: Address | None = None,
    ) -> None:
        self._network = network
        self._leaderships = leaderships
        self._timeout_s = timeout_ms / 1000
        self._address = address
        self._news: dict[NodeId, dict[ReplicaKey, None]] = {}
        self._has_news: dict[NodeId, asyncio.Event] = {}
        self._tasks: dict[NodeId, asyncio.Task[None]] = {}
        self._called: dict[NodeId, asyncio.Event] = {}
        """Set when the node answers the next announcement."""
        self._down: set[NodeId] = set()
        self._silent_since_s: dict[NodeId, float] = {}
        """The time of the first unanswered announcement since the node's last response."""

    def set_nodes(self, nodes: Iterable[NodeId]) -> None:
        """Set the nodes that receive announcements."""
        wanted = set(nodes)
        for node in sorted(wanted - self._tasks.keys()):
            self._news[node] = {}
            self._has_news[node] = asyncio.Event()
            self._tasks[node] = spawn(self._run(node), name=f"announce to {node}")
        for node in sorted(self._tasks.keys() - wanted):
            self._tasks.pop(node).cancel()
            self._down.discard(node)
            self._silent_since_s.pop(node, None)
            self._called.pop(node, None)
            del self._news[node], self._has_news[node]

    def changed(self, key: ReplicaKey) -> None:
        """Schedule an announcement for a partition that this node leads."""
        for node, news in self._news.items():
            news[key] = None
            self._has_news[node].set()

    async def probe_leaders(self) -> None:
        """Probe all responsive nodes, and return when they have answered or after `PROBE_TIMEOUT_S`."""
        lately_s = asyncio.get_running_loop().time() - PROBE_TIMEOUT_S
        answers = []
        for node, has_news in self._has_news.items():
            if self._silent_since_s.get(node, lately_s) >= lately_s:
                answers.append(self._called.setdefault(node, asyncio.Event()))
                has_news.set()
        with contextlib.suppress(TimeoutError):
            async with asyncio.timeout(PROBE_TIMEOUT_S):
                for answer in answers:
                    await answer.wait()

    def is_down(self, node: NodeId) -> bool:
        """Return whether the node's address refused the last connection, which means that no process runs there."""
        return node in self._down

    def is_silent(self, node: NodeId) -> bool:
        """Return whether the node has left all announcements unanswered for `SILENT_S`."""
        since_s = self._silent_since_s.get(node)
        return since_s is not None and asyncio.get_running_loop().time() - since_s >= SILENT_S

    async def close(self) -> None:
        """Stop the announcements."""
        tasks, self._tasks = list(self._tasks.values()), {}
        await cancel_and_wait(tasks)

    async def _run(self, node: NodeId) -> None:
        news, has_news = self._news[node], self._has_news[node]
        knows_nothing = True
        while True:
            has_news.clear()
            said, called = dict(news), self._called.pop(node, None)
            news.clear()
            leaderships = self._leaderships(None if knows_nothing else said)
            try:
                for first in range(0, max(len(leaderships), 1), LEADERSHIPS_MAX):
                    begins = knows_nothing and first == 0
                    part = Leaderships(leaderships[first : first + LEADERSHIPS_MAX], begins, self._address)
                    await self._network.request(node, Channel.CONTROL, part, self._timeout_s)
            except PeerError as error:
                knows_nothing = True
                if isinstance(error, PeerUnreachable) and error.is_down:
                    self._down.add(node)
                if isinstance(error, PeerRefused):
                    self._silent_since_s.pop(node, None)
                else:
                    self._silent_since_s.setdefault(node, asyncio.get_running_loop().time())
                await asyncio.sleep(RETRY_S)
                continue
            knows_nothing = False
            if called is not None:
                called.set()
            self._down.discard(node)
            self._silent_since_s.pop(node, None)
            try:
                async with asyncio.timeout(IDLE_S):
                    await has_news.wait()
            except TimeoutError:
                pass
