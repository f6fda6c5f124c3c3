"""Drives a `Coordinator` with requests of both group protocols. The next coordinator replays its list of records."""

from dataclasses import replace
from typing import Any
from uuid import UUID

from tests.core.groups.driver import REBALANCE_MS, join_request, rules
from tidegate_core.cluster.groups.consumer.classic_format import (
    Subscription,
    encode_assignment,
    encode_subscription,
    read_assignment,
)
from tidegate_core.cluster.groups.coordinator import Coordinator, CoordinatorLimits
from tidegate_core.cluster.groups.messages import (
    ConsumerHeartbeat,
    HeartbeatResult,
    JoinResult,
    StoreGroup,
    StoreRecords,
    SyncRequest,
)
from tidegate_core.cluster.groups.records import encode_group, encode_group_key
from tidegate_core.cluster.metadata.image import Topic
from tidegate_wire.kafka.messages import ErrorCode

TOPIC_ID = UUID(int=1)
SESSION_MS = 45_000
LIMITS = CoordinatorLimits(
    groups_max=2, session_timeout_ms_min=1, session_timeout_ms_max=60_000, offsets_retention_ms=0
)


def of_t(*indexes: int) -> frozenset[tuple[str, int]]:
    return frozenset((str(TOPIC_ID), index) for index in indexes)


class Driver:
    """The group is `g`, and the topic `t` has four partitions."""

    def __init__(self, **of_rules: Any) -> None:
        self.rules = rules(**of_rules)
        self.set_topic("t", 4, TOPIC_ID)
        self.coordinator = Coordinator(self.rules, LIMITS)
        self.now_ms = 0
        self.log: list[tuple[bytes, bytes | None]] = []
        self.commits_at_once = True
        self.writes: list[tuple[Any, int, Any]] = []
        self.answers: dict[object, Any] = {}

    @property
    def group(self) -> Any:
        return self.coordinator.groups["g"]

    def set_topic(self, name: str, partitions: int, topic_id: UUID) -> None:
        self.rules.image.apply(*Topic(name=name, topic_id=topic_id, replicas=((1,),) * partitions).to_record())

    def settle(self) -> None:
        effects = self.coordinator.effects
        while effects:
            group, effect = effects.pop(0)
            if isinstance(effect, StoreGroup):
                self.writes.append((group, effect.number, [(encode_group_key("g"), encode_group(effect.group))]))
            elif isinstance(effect, StoreRecords):
                self.writes.append((group, effect.number, effect.records))
            else:
                assert effect.token not in self.answers, "answered twice"
                self.answers[effect.token] = effect.result
        if self.writes and self.commits_at_once:
            self.end_write()

    def end_write(self, error: ErrorCode = ErrorCode.none) -> None:
        group, number, records = self.writes.pop(0)
        if not error:
            self.log += records
        if group is not None:
            self.coordinator.stored(group, number, error, self.now_ms)
        self.settle()

    def move(self, **changed_rules: Any) -> None:
        """Start the next coordinator, with the committed records."""
        self.coordinator, self.writes = Coordinator(replace(self.rules, **changed_rules), LIMITS), []
        for key, value in self.log:
            self.coordinator.replay(key, value)
        list(self.coordinator.end_replay(lambda: self.now_ms))
        self.settle()

    def advance(self, time_ms: int) -> None:
        self.now_ms += time_ms
        self.coordinator.tick(self.now_ms)
        self.settle()

    def live_keys(self) -> set[bytes]:
        """The keys that compaction would keep."""
        return {key for key, value in dict(self.log).items() if value is not None}

    def commit(self, member_id: str, epoch: int) -> ErrorCode:
        return self.coordinator.check_commit("g", epoch, member_id, None, self.now_ms)

    # The consumer protocol.

    def send(self, member_id: str, epoch: int, **fields: Any) -> object:
        token = object()
        if epoch == 0:
            fields = {"rebalance_timeout_ms": REBALANCE_MS, "topic_names": frozenset("t")} | fields
        fields = {"group_id": "g", "client_id": "c", "client_host": "h"} | fields
        self.coordinator.consumer_heartbeat(
            ConsumerHeartbeat(member_id=member_id, epoch=epoch, **fields), token, self.now_ms
        )
        self.settle()
        return token

    def beat(self, member_id: str, epoch: int, **fields: Any) -> HeartbeatResult:
        return self.answers[self.send(member_id, epoch, **fields)]

    def two_members(self, **of_b: Any) -> None:
        """Make `a` own partitions 0 and 1, and `b` own 2 and 3, in epoch 2."""
        self.beat("a", 0)
        self.beat("b", 0, **of_b)
        self.beat("a", 1)
        self.beat("a", 1, owned=of_t(0, 1))
        self.beat("a", 2, owned=of_t(0, 1))
        assert self.beat("b", 2).assignment == of_t(2, 3)
        self.beat("b", 2, owned=of_t(2, 3))

    # The classic protocol.

    def join(self, member_id: str = "", owned: tuple[int, ...] = (), protocol: str = "range", **fields: Any) -> Any:
        """Return the response to a JoinGroup, or None if it has to wait."""
        token = object()
        metadata = encode_subscription(Subscription(frozenset("t"), {"t": owned} if owned else {}))
        fields = {"protocols": ((protocol, metadata),)} | fields
        self.coordinator.join(join_request(member_id=member_id, **fields), token, self.now_ms)
        self.settle()
        return self.answers.get(token)

    def sync(self, joined: JoinResult, assignment: bytes = encode_assignment({"t": range(4)})) -> Any:
        """Return the member's partitions or an error. A leader gives itself `assignment`."""
        token = object()
        request = SyncRequest(
            group_id="g",
            generation=joined.generation,
            member_id=joined.member_id,
            instance_id=None,
            protocol_type=None,
            protocol_name=None,
            assignments={joined.member_id: assignment},
        )
        self.coordinator.sync(request, token, self.now_ms)
        self.settle()
        result = self.answers[token]
        return result.error or read_assignment(result.assignment).partitions.get("t", [])

    def classic_beat(self, joined: JoinResult, instance_id: str | None = None) -> ErrorCode:
        error = self.coordinator.heartbeat("g", joined.member_id, instance_id, joined.generation, self.now_ms)
        self.settle()
        return error
