"""Who leads each partition: what this node heard of the others, and what it tells them.

Nothing here is on a disk. Leaders say at once what changed, and everything again after a node was out of reach.
"""

from __future__ import annotations

import asyncio
import contextlib
from collections.abc import Callable, Collection, Iterable
from typing import Final
from uuid import UUID

from tidegate_core.cluster.replication.transport.messages import Channel, Leadership, Leaderships
from tidegate_core.cluster.replication.transport.peers import PeerError, PeerNetwork, PeerRefused, PeerUnreachable
from tidegate_core.raft.messages import ReplicaKey
from tidegate_runtime.address import Address
from tidegate_wire.identifiers import LeaderEpoch, NodeId

IDLE_S: Final = 1.0
"""Between two words to a node when there is no news: a node that started again meanwhile, or thought this one gone, is
found by it, since it refuses them."""

RETRY_S: Final = 0.1
"""Before the next try to reach a node."""

ROLL_CALL_S: Final = 0.05
"""How long a roll call waits: by then the replicas here have seen the connections of a dead node end."""

SILENT_S: Final = 5.0
"""A node that answers nothing for so long is taken for dead: elections are over by then, and a restart mostly too."""

LEADERSHIPS_MAX: Final = 5000
"""In one message; the rest follows in the next."""


class LeaderDirectory:
    """The newest epoch wins; within one, what came last."""

    def __init__(self) -> None:
        self._leaderships: dict[ReplicaKey, Leadership] = {}
        self._lost: dict[ReplicaKey, LeaderEpoch] = {}
        """Partitions whose leader of this epoch, and all before, is known to be gone."""
        self._given_up: dict[ReplicaKey, LeaderEpoch] = {}
        """Partitions whose next leader was waited for long enough, by the epoch of the lost one."""
        self.version = 0
        """Grows with every change: what is derived from the directory may be kept while it stays."""
        self._waits: dict[asyncio.Event, set[ReplicaKey]] = {}
        """Of each who waits in `known`, the partitions that have had no leader yet."""

    def get(self, key: ReplicaKey) -> Leadership | None:
        """Who leads; None if nobody is known to."""
        leadership = self._leaderships.get(key)
        return leadership if leadership and self._lost.get(key, -1) < leadership.epoch else None

    async def known(self, keys: Iterable[ReplicaKey], timeout_s: float) -> bool:
        """Return when all these partitions have a leader, or after `timeout_s`; says which."""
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
        """Somebody says who leads; returns whether that was new."""
        key = leadership.key
        known = self._leaderships.get(key)
        if known is not None and (known.epoch > leadership.epoch or known == leadership):
            return False
        self._leaderships[key] = leadership
        self._changed(key)
        return True

    def followed(self, leadership: Leadership) -> None:
        """A replica here follows this leader, and nobody said yet who is in step: what the leader says is better."""
        known = self._leaderships.get(leadership.key)
        if known is None or known.epoch < leadership.epoch:
            self.heard(leadership)

    def lost(self, key: ReplicaKey, epoch: LeaderEpoch) -> None:
        """The leader of `epoch` leads no more."""
        if self._lost.get(key, -1) < epoch:
            was_known = self.get(key) is not None
            self._lost[key] = epoch
            if was_known and self.get(key) is None:
                self._changed(key)

    def is_being_elected(self, key: ReplicaKey) -> bool:
        """Whether a leader is gone, and the next one may be there in a moment."""
        lost = self._lost.get(key)
        return lost is not None and self.get(key) is None and self._given_up.get(key, -1) < lost

    def give_up(self, keys: Iterable[ReplicaKey]) -> None:
        """Whoever waited for these partitions' next leaders has waited long enough; others need not."""
        for key in keys:
            if self.is_being_elected(key):
                self._given_up[key] = self._lost[key]

    def found_again(self, key: ReplicaKey, epoch: LeaderEpoch) -> None:
        """The leader of `epoch` was thought gone, and does lead; nothing is said of newer ones."""
        if self._lost.get(key) == epoch:
            del self._lost[key]
            self._changed(key)

    def forget_topics(self, topic_ids: Collection[UUID]) -> None:
        """These topics are deleted."""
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
    """One task a node. `leaderships` gives those of the keys that this node leads; all of them for None.

    `address` is where other nodes reach this one.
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
        """Set when the node answers the next word that is sent."""
        self._down: set[NodeId] = set()
        self._silent_since_s: dict[NodeId, float] = {}
        """When the first word went unanswered since the node answered last."""

    def set_nodes(self, nodes: Iterable[NodeId]) -> None:
        """Whom to tell."""
        wanted = set(nodes)
        for node in sorted(wanted - self._tasks.keys()):
            self._news[node] = {}
            self._has_news[node] = asyncio.Event()
            self._tasks[node] = asyncio.create_task(self._run(node), name=f"announce to {node}")
        for node in sorted(self._tasks.keys() - wanted):
            self._tasks.pop(node).cancel()
            self._down.discard(node)
            self._silent_since_s.pop(node, None)
            self._called.pop(node, None)
            del self._news[node], self._has_news[node]

    def changed(self, key: ReplicaKey) -> None:
        """There is something new to say of a partition that this node leads."""
        for node, news in self._news.items():
            news[key] = None
            self._has_news[node].set()

    async def probe_leaders(self) -> None:
        """Return when all nodes that answered so far have done so once more, or after `ROLL_CALL_S`."""
        lately_s = asyncio.get_running_loop().time() - ROLL_CALL_S
        answers = []
        for node, has_news in self._has_news.items():
            if self._silent_since_s.get(node, lately_s) >= lately_s:
                answers.append(self._called.setdefault(node, asyncio.Event()))
                has_news.set()
        with contextlib.suppress(TimeoutError):
            async with asyncio.timeout(ROLL_CALL_S):
                for answer in answers:
                    await answer.wait()

    def is_down(self, node: NodeId) -> bool:
        """Whether no process was there when the node was last told something: its address refused."""
        return node in self._down

    def is_silent(self, node: NodeId) -> bool:
        """Whether the node has answered nothing for `SILENT_S`, though it was asked again and again."""
        since_s = self._silent_since_s.get(node)
        return since_s is not None and asyncio.get_running_loop().time() - since_s >= SILENT_S

    async def close(self) -> None:
        """Stop."""
        tasks, self._tasks = list(self._tasks.values()), {}
        for task in tasks:
            task.cancel()
        await asyncio.gather(*tasks, return_exceptions=True)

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
