"""Tests that the metrics of three core nodes show what happens to them."""

from collections.abc import Iterator
from pathlib import Path

import pytest

from tests.observability.scrape import get, readiness, scrape, values_in
from tests.support.cluster import Cluster
from tests.support.ports import free_ports
from tests.support.waiting import wait_until

TOPIC = "readings"


class ObservedCluster:
    def __init__(self, cluster: Cluster) -> None:
        self.cluster = cluster
        self.metrics: dict[int, str] = {}
        for node_id, port in zip(cluster.node_ids, free_ports(len(cluster.node_ids)), strict=True):
            self.metrics[node_id] = f"127.0.0.1:{port}"
            cluster.plans[node_id].options += ["--metrics-listen", self.metrics[node_id]]

    def value(self, node_id: int, name: str, **labels: str) -> float:
        """The sum over samples with these labels; 0 where the node shows none, as for partitions that others lead."""
        wanted = set(labels.items())
        samples = values_in(scrape(self.metrics[node_id])).items()
        return sum(value for (sample, has), value in samples if sample == f"tidegate_core_{name}" and wanted <= has)

    def total(self, name: str, **labels: str) -> float:
        return sum(self.value(node_id, name, **labels) for node_id in self.cluster.running())

    def is_ready(self, node_id: int) -> bool:
        return readiness(self.metrics[node_id])[0] == 200


@pytest.fixture
def observed_cluster(tmp_path: Path) -> Iterator[ObservedCluster]:
    with Cluster(tmp_path) as cluster:
        observed = ObservedCluster(cluster)
        cluster.start(*cluster.node_ids)
        cluster.create_topic(TOPIC, partitions=3)
        yield observed


@pytest.mark.slow
def test_a_node_that_dies_and_a_majority_that_is_gone_are_seen(observed_cluster: ObservedCluster) -> None:
    observed, cluster = observed_cluster, observed_cluster.cluster
    wait_until(lambda: all(map(observed.is_ready, cluster.node_ids)), 20, "all nodes are ready")
    wait_until(lambda: observed.total("leaderless_partitions") == 0, 20, "all nodes know every leader")
    wait_until(lambda: observed.total("partition_is_leader", topic=TOPIC) == 3, 60, "each partition is led")
    wait_until(lambda: observed.total("is_controller") == 1, 60, "there is a controller")
    assert observed.total("elections_won_total") >= 4
    wait_until(
        lambda: [observed.value(node_id, "registered_nodes") for node_id in cluster.node_ids] == [3, 3, 3],
        60,
        "all know all",
    )
    wait_until(lambda: observed.total("partition_replicas_behind", topic=TOPIC) == 0, 60, "all are in step")
    victim = next(node_id for node_id in cluster.node_ids if node_id != cluster.controller())
    cluster.kill(victim)
    first, second = cluster.running()
    wait_until(lambda: observed.total("partition_is_leader", topic=TOPIC) == 3, 20, "others lead its partitions")
    wait_until(lambda: observed.total("partition_replicas_behind", topic=TOPIC) == 3, 30, "its replicas are behind")
    wait_until(lambda: observed.is_ready(first), 60, "the others are ready")
    cluster.kill(second)
    wait_until(lambda: not observed.is_ready(first), 20, "the last node is not ready")
    _, fields = readiness(observed.metrics[first])
    assert "no contact with a controller" in fields["missing"][0]
    assert get(observed.metrics[first], "/healthz").status == 200
    wait_until(lambda: observed.value(first, "is_cut_off") == 1, 20, "it turns clients away")
    wait_until(lambda: observed.value(first, "leaderless_partitions") > 0, 60, "it knows no leader")
    cluster.start(second, victim)
    wait_until(lambda: all(map(observed.is_ready, cluster.node_ids)), 30, "all are ready again")
    wait_until(lambda: observed.total("partition_replicas_behind", topic=TOPIC) == 0, 30, "all are in step again")
