"""Compares three core nodes with three Apache Kafka brokers, which do not sync, at three replicas and acks=all."""

from pathlib import Path

from tests.support.apache_kafka import ApacheKafkaCluster
from tests.support.cluster import Cluster

from bench.apache_kafka import SERVER_OPTIONS, measure, require_java, with_ratios
from bench.report import Measurement

RUNS = 5
NODES = 3
KAFKA_SETTINGS = {
    "min.insync.replicas": "2",
    "broker.heartbeat.interval.ms": "2000",  # this and the next are Kafka's defaults
    "broker.session.timeout.ms": "9000",
}


def run(directory: Path) -> list[Measurement]:
    require_java()
    with Cluster(directory, NODES) as cluster:
        cluster.start()
        rows = measure("Tidegate", cluster.bootstrap, NODES)
    with ApacheKafkaCluster(directory, NODES, java_options=SERVER_OPTIONS, settings=KAFKA_SETTINGS) as kafka:
        return rows + with_ratios(rows, measure("Kafka", kafka.bootstrap, NODES), "Kafka")
