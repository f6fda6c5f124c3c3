"""Compares three core nodes with three Apache Kafka brokers, which do not sync, at three replicas and acks=all."""

from __future__ import annotations

from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack
from pathlib import Path

from tests.support.apache_kafka import ApacheKafka
from tests.support.cluster import Cluster
from tests.support.ports import free_ports

from bench.apache_kafka import SERVER_OPTIONS, measure, require_java
from bench.report import Measurement

NODES = 3


def run(directory: Path) -> list[Measurement]:
    require_java()
    with Cluster(directory, NODES) as cluster:
        cluster.start()
        rows = measure("Tidegate", cluster.bootstrap, NODES)
    ports = dict(enumerate(free_ports(NODES), 1))
    kafkas = [_kafka(directory / f"kafka-{node}", node, ports) for node in ports]
    with ExitStack() as stack:
        for kafka in kafkas:
            stack.push(kafka)  # also one that never gets ready
        with ThreadPoolExecutor(NODES) as starting:  # none is ready without another
            list(starting.map(ApacheKafka.__enter__, kafkas))
        return rows + measure("Kafka", ",".join(str(kafka.address) for kafka in kafkas), NODES)


def _kafka(home: Path, node: int, controller_ports: dict[int, int]) -> ApacheKafka:
    home.mkdir()
    return ApacheKafka(
        home,
        java_options=SERVER_OPTIONS,
        listeners={"CONTROLLER": controller_ports[node]},
        node_id=str(node),
        controller_quorum_voters=",".join(f"{one}@127.0.0.1:{port}" for one, port in controller_ports.items()),
        min_insync_replicas="2",
        broker_heartbeat_interval_ms="2000",  # this and the next are Kafka's defaults
        broker_session_timeout_ms="9000",
    )
