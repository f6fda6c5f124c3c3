"""Computes which member should own which partition, with the server-side assignors `uniform` and `range`.

An assignor is a pure function. When it is given its own result, it returns that result again.
"""

import heapq
from collections.abc import Callable, Sequence
from typing import Final, NamedTuple

from tidegate_core.cluster.groups.consumer.partitions import PartitionId, Partitions


class TopicShape(NamedTuple):
    """What an assignor knows about a topic."""

    topic_id: str
    partition_count: int


class Subscriber(NamedTuple):
    """What an assignor knows about a member."""

    topics: frozenset[TopicShape]
    previous: Partitions
    """The member's previous target assignment."""


Assignor = Callable[[Sequence[Subscriber]], list[Partitions]]
"""Returns the partitions of each member, in the order of the members."""


def assign_ranges(members: Sequence[Subscriber]) -> list[Partitions]:
    """Give each subscriber of a topic one range of its partitions.

    If topics have the same subscribers and partition count, a member gets the same indexes of each.
    """
    assigned: list[list[PartitionId]] = [[] for _ in members]
    for subscribers, topics in _pools(members):
        for topic_id, count in topics:
            share, extra = divmod(count, len(subscribers))
            start = 0
            for rank, member in enumerate(subscribers[:count]):
                end = start + share + (rank < extra)
                assigned[member] += [(topic_id, index) for index in range(start, end)]
                start = end
    return [frozenset(partitions) for partitions in assigned]


def assign_uniformly(members: Sequence[Subscriber]) -> list[Partitions]:
    """Give all members about the same number of partitions, and move as few partitions as that allows.

    In the result, no member has a partition that another member with at least two partitions fewer could take.
    """
    previous_owner = {partition: number for number, member in enumerate(members) for partition in member.previous}
    loads = [0] * len(members)
    pools = [_Pool(subscribers, topics, previous_owner, loads) for subscribers, topics in _pools(members)]
    for pool in pools:
        pool.assign_unowned()
    while sum(pool.balance() for pool in pools):  # each move lowers the sum of the loads' squares, so this ends
        pass
    assigned: list[list[PartitionId]] = [[] for _ in members]
    for pool in pools:
        for member, partitions in pool.owned.items():
            assigned[member] += partitions
    return [frozenset(partitions) for partitions in assigned]


DEFAULT_ASSIGNOR: Final = "uniform"
ASSIGNORS: Final[dict[str, Assignor]] = {DEFAULT_ASSIGNOR: assign_uniformly, "range": assign_ranges}


def _pools(members: Sequence[Subscriber]) -> list[tuple[list[int], list[TopicShape]]]:
    """Group the topics that have the same subscribers. The topics with the fewest subscribers come first.

    Members usually share one subscription, so this works on distinct subscriptions and not on members.
    """
    by_subscription: dict[frozenset[TopicShape], list[int]] = {}
    for number, member in enumerate(members):
        by_subscription.setdefault(member.topics, []).append(number)
    subscriptions_of: dict[TopicShape, list[int]] = {}
    for subscription, topics in enumerate(by_subscription):
        for topic in topics:
            subscriptions_of.setdefault(topic, []).append(subscription)
    topics_of: dict[tuple[int, ...], list[TopicShape]] = {}
    for topic in sorted(subscriptions_of):
        topics_of.setdefault(tuple(subscriptions_of[topic]), []).append(topic)
    members_of = list(by_subscription.values())
    pools = [
        (sorted(number for subscription in subscriptions for number in members_of[subscription]), topics)
        for subscriptions, topics in topics_of.items()
    ]
    return sorted(pools, key=lambda pool: len(pool[0]))


class _Pool:
    """The partitions of topics that have the same subscribers. `loads` counts each member's partitions in all pools."""

    def __init__(
        self, subscribers: list[int], topics: list[TopicShape], previous_owner: dict[PartitionId, int], loads: list[int]
    ) -> None:
        self.owned: dict[int, list[PartitionId]] = {}
        """Each member's partitions. The last one is the first to be given away."""
        self._subscribers = subscribers
        self._loads = loads
        self._unowned: list[PartitionId] = []
        is_subscriber = set(subscribers).__contains__
        # In the order of indexes, so that a member gives away some partitions of each topic and not one whole topic.
        for index, topic_id in sorted((index, topic_id) for topic_id, count in topics for index in range(count)):
            owner = previous_owner.get((topic_id, index), -1)
            if is_subscriber(owner):
                self._give(owner, (topic_id, index))
            else:
                self._unowned.append((topic_id, index))

    def assign_unowned(self) -> None:
        """Give each partition without an owner to the subscriber that has the fewest partitions."""
        takers = self._takers()
        for partition in sorted(self._unowned):
            load, taker = takers[0]
            self._give(taker, partition)
            heapq.heapreplace(takers, (load + 1, taker))

    def balance(self) -> int:
        """Move partitions from the members with the most to those with the fewest. Return how many were moved."""
        takers = self._takers()
        givers = [(-self._loads[member], member) for member, partitions in self.owned.items() if partitions]
        heapq.heapify(givers)
        moves = 0
        while givers:
            giver, taker = givers[0][1], takers[0][1]
            if self._loads[giver] - self._loads[taker] < 2:
                break
            self._give(taker, self.owned[giver].pop())
            self._loads[giver] -= 1
            moves += 1
            heapq.heapreplace(takers, (self._loads[taker], taker))
            if self.owned[giver]:
                heapq.heapreplace(givers, (-self._loads[giver], giver))
            else:
                heapq.heappop(givers)
        return moves

    def _takers(self) -> list[tuple[int, int]]:
        takers = [(self._loads[member], member) for member in self._subscribers]
        heapq.heapify(takers)
        return takers

    def _give(self, member: int, partition: PartitionId) -> None:
        self.owned.setdefault(member, []).append(partition)
        self._loads[member] += 1
