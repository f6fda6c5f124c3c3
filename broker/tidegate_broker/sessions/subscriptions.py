"""Indexes the subscriptions of all sessions, and finds the sessions that receive a topic.

A session gets one copy of a message however many of its filters match, at their highest QoS and with all their
identifiers (MQTT 5, section 3.3.4). In a shared subscription, one member gets the message (section 4.8.2).
"""

from collections.abc import Iterable, Sequence
from dataclasses import dataclass, field
from typing import Final, Protocol

from tidegate_wire.mqtt.packets import Subscription
from tidegate_wire.mqtt.topics import SHARE_PREFIX, TopicTree, split_shared

_CACHED_ROUTES_MAX: Final = 8_192
"""The most topics whose route is cached. Any change of subscriptions clears the cache."""
_CACHED_TARGETS_MAX: Final = 100_000
"""The most targets in all cached routes. With a thousand subscribers to everything, that is a hundred topics."""


class Subscriber(Protocol):
    """What routing needs of a session. Subscribers are compared by identity."""

    client_id: str

    @property
    def is_connected(self) -> bool:
        """Whether a message would go out now."""

    def may_hear(self, topic: str) -> bool:
        """Whether the subscriber may receive the messages of the topic."""


@dataclass(frozen=True, slots=True)
class Grant:
    """A subscription as it was granted."""

    qos: int
    no_local: bool = False
    retain_as_published: bool = False
    identifiers: tuple[int, ...] = ()

    @classmethod
    def of(cls, subscription: Subscription, identifiers: tuple[int, ...]) -> Grant:
        """Grant everything that `subscription` asks for."""
        return cls(subscription.qos, subscription.no_local, subscription.retain_as_published, identifiers)


def _is_exact(topic_filter: str) -> bool:
    return not ("+" in topic_filter or "#" in topic_filter or topic_filter.startswith(SHARE_PREFIX))


def _merged(grants: Iterable[Grant]) -> Grant | None:
    """Merge the grants of all matching filters into one. Returns None if there are none."""
    listed = list(grants)
    if len(listed) < 2:
        return listed[0] if listed else None
    return Grant(
        max(grant.qos for grant in listed),
        False,
        any(grant.retain_as_published for grant in listed),
        tuple(identifier for grant in listed for identifier in grant.identifiers),
    )


@dataclass(slots=True)
class Target[S: Subscriber]:
    """A session that a route leads to."""

    subscriber: S
    grant: Grant
    """The grant for the messages of other clients."""
    own_grant: Grant | None
    """The grant for the subscriber's own messages. It is None if every filter has No Local."""


@dataclass(slots=True)
class ShareGroup[S: Subscriber]:
    """The members of one `$share/{group}/{filter}`. They receive its messages in rotation."""

    name: str
    """The whole filter."""
    members: dict[S, Grant] = field(default_factory=dict)
    _turn: int = -1
    """The position of the member that got the last message."""

    def next(self, listeners: Sequence[S]) -> tuple[S, Grant]:
        """Return the next member among `listeners`. An offline member is chosen only if all are offline."""
        for _ in listeners:
            self._turn = (self._turn + 1) % len(listeners)
            if listeners[self._turn].is_connected:
                break
        else:
            self._turn = (self._turn + 1) % len(listeners)
        return listeners[self._turn], self.members[listeners[self._turn]]


@dataclass(slots=True)
class Route[S: Subscriber]:
    """Where a topic's messages go."""

    targets: list[Target[S]]
    groups: list[tuple[ShareGroup[S], Sequence[S]]]
    """The shared subscriptions, each with the members that may receive the topic. There is at least one in each."""


class Subscriptions[S: Subscriber]:
    """The subscriptions of every session of an endpoint."""

    def __init__(self) -> None:
        self._exact: dict[str, dict[S, Grant]] = {}
        """The filters without wildcards, which need no tree."""
        self._plain: TopicTree[dict[S, Grant]] = TopicTree()
        self._shared: TopicTree[dict[str, ShareGroup[S]]] = TopicTree()
        self._size = 0
        self._routes: dict[str, Route[S]] = {}
        self._routed_targets = 0

    def __len__(self) -> int:
        return self._size

    def add(self, subscriber: S, topic_filter: str, grant: Grant) -> bool:
        """Add or change a subscription. Returns whether it is new."""
        self._forget_routes_of(topic_filter)
        shared = split_shared(topic_filter)
        if _is_exact(topic_filter):
            members = self._exact.setdefault(topic_filter, {})
        elif shared is None:
            members = self._plain.get(topic_filter) or {}
            self._plain.set(topic_filter, members)
        else:
            groups = self._shared.get(shared.topic_filter)
            if groups is None:
                groups = {}
                self._shared.set(shared.topic_filter, groups)
            members = groups.setdefault(shared.group, ShareGroup(topic_filter)).members
        is_new = subscriber not in members
        self._size += is_new
        members[subscriber] = grant
        return is_new

    def remove(self, subscriber: S, topic_filter: str) -> bool:
        """Remove a subscription. Returns whether it existed."""
        self._forget_routes_of(topic_filter)
        shared = split_shared(topic_filter)
        if shared is None:
            members = self._exact.get(topic_filter) or self._plain.get(topic_filter)
            if members is None or members.pop(subscriber, None) is None:
                return False
            self._size -= 1
            if not members and self._exact.pop(topic_filter, None) is None:
                self._plain.remove(topic_filter)
            return True
        groups = self._shared.get(shared.topic_filter)
        group = None if groups is None else groups.get(shared.group)
        if groups is None or group is None or group.members.pop(subscriber, None) is None:
            return False
        self._size -= 1
        if not group.members:
            del groups[shared.group]
            if not groups:
                self._shared.remove(shared.topic_filter)
        return True

    def route(self, topic: str) -> Route[S]:
        """Return the subscribers of a topic."""
        route = self._routes.get(topic)
        if route is None:
            routes_max = max(_CACHED_ROUTES_MAX, len(self._exact))  # at a bridge, each site has topics of its own
            if len(self._routes) >= routes_max or self._routed_targets >= _CACHED_TARGETS_MAX:
                self.forget_routes()
            route = self._routes[topic] = self._find(topic)
            self._routed_targets += len(route.targets) + sum(len(listeners) for _, listeners in route.groups)
        return route

    def forget_routes(self) -> None:
        """Clear the cached routes, because subscriptions or access rules have changed."""
        self._routes.clear()
        self._routed_targets = 0

    def group(self, topic_filter: str) -> ShareGroup[S] | None:
        """The members of a shared subscription, or None for any other filter."""
        shared = split_shared(topic_filter)
        return None if shared is None else (self._shared.get(shared.topic_filter) or {}).get(shared.group)

    def crowd(self, subscriber: S, topic: str) -> int:
        """Return how many subscribers, including this one, get a topic through the same filter."""
        return max((len(members) for members in self._matching(topic) if subscriber in members), default=1)

    def _matching(self, topic: str) -> tuple[dict[S, Grant], ...]:
        return (self._exact.get(topic, {}), *(self._plain.matching(topic) if self._plain else ()))

    def _forget_routes_of(self, topic_filter: str) -> None:
        if _is_exact(topic_filter):
            self._routes.pop(topic_filter, None)
        else:
            self.forget_routes()

    def _find(self, topic: str) -> Route[S]:
        grants: dict[S, list[Grant]] = {}
        for members in self._matching(topic):
            for subscriber, grant in members.items():
                if subscriber.may_hear(topic):
                    grants.setdefault(subscriber, []).append(grant)
        targets = []
        for subscriber, matching in grants.items():
            merged = _merged(matching)
            assert merged is not None
            own = _merged(single for single in matching if not single.no_local)
            targets.append(Target(subscriber, merged, own))
        groups: list[tuple[ShareGroup[S], Sequence[S]]] = []
        for by_name in self._shared.matching(topic) if self._shared else ():
            for group in by_name.values():
                listeners = [member for member in group.members if member.may_hear(topic)]
                if listeners:
                    groups.append((group, listeners))
        return Route(targets, groups)
