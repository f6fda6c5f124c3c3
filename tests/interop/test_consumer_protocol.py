"""librdkafka's and Java's consumers with `group.protocol=consumer` (KIP-848), against three core nodes."""

from collections.abc import Iterator
from typing import Any

import pytest
from confluent_kafka import Consumer, ConsumerGroupType, KafkaError, KafkaException, Producer
from confluent_kafka.admin import AdminClient

from tests.support.apache_kafka import DOWNLOAD_TIMEOUT_S, KafkaTools, json_lines
from tests.support.cluster import Cluster
from tests.support.processes import Process
from tests.support.waiting import wait_until

NEW = {"group.protocol": "consumer"}
TIMEOUT_S = 60


@pytest.fixture(scope="module")
def cluster(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Cluster]:
    options = ("--group-consumer-heartbeat-interval-ms", "500", "--offsets-partitions", "1")
    with Cluster(tmp_path_factory.mktemp("cluster"), options=options) as cluster:
        cluster.start()
        yield cluster
        cluster.stop(*cluster.running())
        for node in cluster.node_ids:
            assert "Traceback" not in cluster.output(node), f"node {node}"


class Group:
    """librdkafka consumers that are polled in turn. Each assignment is checked against those of the others."""

    def __init__(self, cluster: Cluster, name: str) -> None:
        self.cluster = cluster
        self.name = name
        self.owned: dict[Consumer, set[tuple[str, int]]] = {}
        self.values: list[int] = []
        self.revoked = self.lost = self.produced = 0
        self.errors: list[KafkaError] = []

    def add(self, settings: dict[str, Any], topic: str | None = None) -> Consumer:
        common = {"bootstrap.servers": self.cluster.bootstrap, "group.id": self.name, "auto.offset.reset": "earliest"}
        consumer = Consumer(common | {"log_level": 0} | settings)
        self.owned[consumer] = set()
        consumer.subscribe([topic or self.name], on_assign=self._take, on_revoke=self._revoke, on_lost=self._lose)
        return consumer

    def _take(self, consumer: Consumer, partitions: list[Any]) -> None:
        taken = {(one.topic, one.partition) for one in partitions}
        assert not any(taken & owned for owned in self.owned.values()), "a partition has two owners"
        self.owned[consumer] |= taken

    def _revoke(self, consumer: Consumer, partitions: list[Any]) -> None:
        self.revoked += len(partitions)
        self.owned[consumer] -= {(one.topic, one.partition) for one in partitions}

    def _lose(self, consumer: Consumer, partitions: list[Any]) -> None:
        self.lost += len(partitions)
        self._revoke(consumer, partitions)

    def close(self, *consumers: Consumer) -> None:
        for consumer in consumers or list(self.owned):
            consumer.close()
            del self.owned[consumer]

    def poll(self) -> None:
        for consumer in self.owned:
            while (message := consumer.poll(0.01)) is not None:
                if message.error():
                    self.errors.append(message.error())
                    break
                self.values.append(int(message.value()))

    def wait(self, is_done: Any, what: str) -> None:
        wait_until(lambda: self.poll() or is_done(), TIMEOUT_S, what)

    def wait_for_shares(self, *counts: int) -> None:
        self.wait(lambda: tuple(map(len, self.owned.values())) == counts, f"the members own {counts} partitions")

    def produce(self, partitions: int) -> None:
        producer = Producer({"bootstrap.servers": self.cluster.bootstrap, "enable.idempotence": True, "log_level": 0})
        for value in range(self.produced, self.produced + 5 * partitions):
            producer.produce(self.name, str(value), partition=value % partitions)
        self.produced += 5 * partitions
        assert producer.flush(TIMEOUT_S) == 0

    def check_reading(self, *counts: int) -> None:
        """Wait for these shares, and check that new records arrive, and that none so far was missed or read twice."""
        self.wait_for_shares(*counts)
        self.produce(sum(counts))
        self.wait(lambda: len(self.values) >= self.produced, "all records are read")
        assert (sorted(self.values), self.lost) == (list(range(self.produced)), 0)

    def described(self) -> Any:
        admin = AdminClient({"bootstrap.servers": self.cluster.bootstrap})
        return admin.describe_consumer_groups([self.name])[self.name].result(TIMEOUT_S)


@pytest.fixture
def group(cluster: Cluster, request: pytest.FixtureRequest) -> Iterator[Group]:
    """A group, and a topic of the same name with six partitions."""
    group = Group(cluster, "".join(filter(str.isalnum, request.node.name)))
    cluster.create_topic(group.name, 6)
    yield group
    group.close()


def test_members_keep_their_partitions_when_the_coordinator_is_killed(cluster: Cluster, group: Group) -> None:
    first, _ = group.add(NEW), group.add(NEW)
    group.check_reading(3, 3)
    revoked, killed = group.revoked, cluster.leader("__consumer_offsets", 0)
    cluster.kill(killed)
    group.add(NEW)
    group.check_reading(2, 2, 2)
    assert group.revoked == revoked + 2
    cluster.start(killed)
    group.close(first)
    group.check_reading(3, 3)
    # The node takes its groups back after some seconds. In a later test, librdkafka's admin client would not follow.
    cluster.wait_preferred("__consumer_offsets")
    group.check_reading(3, 3)


@pytest.mark.parametrize("assignor", ["range", "cooperative-sticky"])
def test_a_group_migrates_in_both_directions_while_it_reads(group: Group, assignor: str) -> None:
    classic = {"group.protocol": "classic", "partition.assignment.strategy": assignor, "heartbeat.interval.ms": 200}
    first = group.add(classic)
    group.check_reading(6)
    new = group.add(NEW | {"group.remote.assignor": "range"})
    group.check_reading(3, 3)
    described = group.described()
    assert (described.type, described.partition_assignor) == (ConsumerGroupType.CONSUMER, "range")
    group.close(first)
    group.add(classic)
    group.check_reading(3, 3)
    group.close(new)
    group.wait(lambda: group.described().type is ConsumerGroupType.CLASSIC, "the group is a classic one")
    group.check_reading(6)


def test_a_static_member_restarts_without_a_rebalance_and_its_id_is_not_shared(group: Group) -> None:
    static = NEW | {"group.instance.id": "line-1"}
    group.add(NEW)
    before = group.add(static)
    group.check_reading(3, 3)
    duplicate = group.add(static)
    group.wait(lambda: group.errors, "the second member with the id is refused")
    assert "instance id" in group.errors[0].str().lower()
    owned, revoked = set(group.owned[before]), group.revoked
    group.close(duplicate, before)
    after = group.add(static)
    group.check_reading(3, 3)
    assert (group.owned[after], group.revoked) == (owned, revoked + 3)


def test_a_regular_expression_picks_up_a_new_topic(cluster: Cluster, group: Group) -> None:
    group.add(NEW, f"^{group.name}.*")
    group.check_reading(6)
    cluster.create_topic(f"{group.name}-new", 1)
    group.wait_for_shares(7)


def test_a_transactional_producer_is_sent_to_apache_kafka(cluster: Cluster) -> None:
    producer = Producer({"bootstrap.servers": cluster.bootstrap, "transactional.id": "tx", "log_level": 0})
    with pytest.raises(KafkaException, match="use Apache Kafka"):
        producer.init_transactions(10)


@pytest.mark.timeout(DOWNLOAD_TIMEOUT_S + 120)
def test_javas_consumer_shares_a_group_with_a_classic_member_and_outlives_the_coordinator(
    cluster: Cluster, group: Group, tmp_path
) -> None:
    kafka = KafkaTools(cluster.bootstrap)
    options = ("--topic", group.name, "--group-id", group.name, "--group-protocol", "consumer", "--verbose")
    command = kafka.command("kafka-verifiable-consumer", *options)
    group.add({"partition.assignment.strategy": "cooperative-sticky", "heartbeat.interval.ms": 200})
    group.check_reading(6)
    with Process(command, tmp_path / "java.log") as java:

        def said(name: str) -> list[dict[str, Any]]:
            return [line for line in json_lines(java.output().rpartition("\n")[0]) if line["name"] == name]

        def committed() -> int:
            commits = [one for line in said("offsets_committed") if line["success"] for one in line["offsets"]]
            return sum({one["partition"]: one["offset"] for one in commits}.values())

        group.wait_for_shares(3)
        group.produce(6)
        group.wait(lambda: committed() == 30, "Java's consumer has committed its three partitions")
        killed = cluster.leader("__consumer_offsets", 0)
        cluster.kill(killed)
        group.produce(6)
        group.wait(lambda: committed() == 45, "Java's consumer has committed at the next coordinator")
        cluster.start(killed)
        assert not said("partitions_revoked")
        state = kafka.run("kafka-consumer-groups", "--describe", "--group", group.name, "--state")
        assert state.split()[-3:] == ["uniform", "Stable", "2"]
        java.terminate()
        read = [int(line["value"]) for line in said("record_data")]
    group.wait_for_shares(6)
    group.wait(lambda: len(group.values + read) >= 90, "all records are read")
    assert sorted(group.values + read) == list(range(90))
    cluster.wait_preferred("__consumer_offsets")
