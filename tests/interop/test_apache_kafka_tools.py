"""Apache Kafka's own command-line tools and Java clients against three core nodes."""

import json
import re
import subprocess
from collections.abc import Iterator, Mapping
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

import pytest
from confluent_kafka import Producer

from tests.cli.commands.stream_checks import Operator
from tests.support.apache_kafka import DOWNLOAD_TIMEOUT_S, KafkaTools, java_command, json_lines
from tests.support.cluster import Cluster
from tests.support.waiting import wait_until

pytestmark = pytest.mark.timeout(DOWNLOAD_TIMEOUT_S + 120)

PRODUCED = 3_000
PRODUCED_PER_S = 1_000


@pytest.fixture(scope="module")
def cluster(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Cluster]:
    """Three nodes that the tests of this module share; each test leaves them all running."""
    java_command("")  # before the nodes are started for nothing
    with Cluster(tmp_path_factory.mktemp("cluster")) as cluster:
        cluster.start()
        yield cluster
        cluster.stop(*cluster.running())
        for node in cluster.node_ids:
            for word in ("request_failed", "connection_failed", "Traceback"):
                assert word not in cluster.output(node), f"node {node}"


@pytest.fixture
def kafka(cluster: Cluster) -> KafkaTools:
    return KafkaTools(cluster.bootstrap)


def test_apache_kafkas_own_test_of_a_brokers_compatibility_passes(cluster: Cluster, kafka: KafkaTools) -> None:
    """Java's clients produce, read, look offsets up by time, make and delete topics, and describe settings."""
    cluster.create_topic("compatible", 1)  # the tool has ten seconds for all it does, and expects one order
    supported = dict.fromkeys(
        ("offsets-for-times", "cluster-id", "create-topics", "describe-configs", "idempotent-producer"), "True"
    )
    options = [word for name, value in supported.items() for word in (f"--{name}-supported", value)]
    options += ["--describe-acls-supported", "True", "--expect-record-too-large-exception", "False"]
    said = kafka.run("client-compatibility-test", "--topic", "compatible", "--num-cluster-nodes", "3", *options)
    assert "SUCCESS" in said


def test_java_reads_every_codec_that_the_core_writes(cluster: Cluster, kafka: KafkaTools) -> None:
    codecs, value = ("gzip", "snappy", "lz4", "zstd"), "several blocks " * 20_000
    producer = Producer({"bootstrap.servers": cluster.bootstrap, "enable.idempotence": True})
    for codec in codecs:
        Operator(cluster.bootstrap).run(f"stream create codec-{codec} --partitions 1 --set compression.type={codec}")
        producer.produce(f"codec-{codec}", value)
    assert producer.flush(60) == 0
    read = kafka.run("kafka-console-consumer", "--include", "codec-.*", "--from-beginning", "--max-messages", "4")
    assert read.splitlines().count(value) == len(codecs)


@pytest.mark.long
def test_topics_are_made_changed_described_and_deleted(cluster: Cluster, kafka: KafkaTools) -> None:
    kafka.run("kafka-topics", "--create", "--topic", "t", "--partitions", "2", "--config", "retention.ms=100000")
    kafka.run("kafka-topics", "--alter", "--topic", "t", "--partitions", "3")
    kafka.run("kafka-configs", "--alter", "--topic", "t", "--add-config", "cleanup.policy=[compact,delete]")
    cluster.wait_in_sync("t", 3)
    described = kafka.run("kafka-topics", "--describe", "--topic", "t")
    assert re.search(r"PartitionCount: 3\s+ReplicationFactor: 3\s+Configs: cleanup.policy=compact,delete", described)
    assert len(re.findall(r"Partition: \d\s+Leader: [123]\s+Replicas: \d,\d,\d\s+Isr: \d,\d,\d", described)) == 3
    kafka.run("kafka-topics", "--delete", "--topic", "t")


@pytest.mark.long
def test_a_groups_offsets_are_described_and_moved(kafka: KafkaTools) -> None:
    lines = "".join(f"key-{number}:value-{number}\n" for number in range(30))
    keyed = ("--property", "parse.key=true", "--property", "key.separator=:")
    kafka.run("kafka-console-producer", "--topic", "lines", *keyed, stdin=lines)
    first = ("--from-beginning", "--max-messages", "30", "--timeout-ms", "30000")
    read = kafka.run("kafka-console-consumer", "--topic", "lines", "--group", "readers", *first)
    assert sorted(line for line in read.splitlines() if line.startswith("value-")) == sorted(
        f"value-{number}" for number in range(30)
    )
    group = ("--group", "readers")
    described = kafka.run("kafka-consumer-groups", "--describe", *group)
    rows = re.findall(r"^readers +lines +\d +(\d+) +(\d+) +(\d+) ", described, re.MULTILINE)
    assert sum(int(committed) for committed, _, _ in rows) == 30
    assert {lag for _, _, lag in rows} == {"0"}
    moved = kafka.run("kafka-consumer-groups", "--reset-offsets", *group, "--all-topics", "--to-earliest", "--execute")
    assert re.findall(r"^readers +lines +\d +(\d+)", moved, re.MULTILINE) == ["0"] * len(rows)


def test_partitions_are_moved(kafka: KafkaTools, tmp_path: Path) -> None:
    plan = tmp_path / "plan.json"
    plan.write_text(json.dumps({"version": 1, "partitions": [{"topic": "moves", "partition": 0, "replicas": [3, 2]}]}))
    kafka.run("kafka-topics", "--create", "--topic", "moves", "--replica-assignment", "1:2")
    arguments = ("--reassignment-json-file", str(plan))
    assert "Successfully started" in kafka.run("kafka-reassign-partitions", "--execute", *arguments)
    wait_until(
        lambda: "moves-0 is completed" in kafka.run("kafka-reassign-partitions", "--verify", *arguments), 60, "it moved"
    )


def test_the_cluster_is_described(cluster: Cluster, kafka: KafkaTools, tmp_path: Path) -> None:
    cluster.create_topic("described", 1)
    before = tmp_path / "before.json"
    before.write_text(json.dumps({"partitions": [{"topic": "described", "partition": 0, "offset": -1}]}))
    asked: dict[str, tuple[str, ...]] = {
        "kafka-delete-records": ("--offset-json-file", str(before)),
        "kafka-get-offsets": ("--topic", "described", "--time", "earliest-local"),
        "kafka-log-dirs": ("--describe", "--topic-list", "described"),
        "kafka-metadata-quorum": ("describe", "--status"),
    }
    with ThreadPoolExecutor(2) as threads:
        answers = dict(zip(asked, threads.map(lambda tool: kafka.run(tool, *asked[tool]), asked), strict=True))
    assert "partition: described-0\tlow_watermark: 0" in answers["kafka-delete-records"]
    assert "described:0:0" in answers["kafka-get-offsets"]
    assert answers["kafka-log-dirs"].count('"partition":"described-0"') == 3
    assert re.search(r"MaxFollowerLag: +0\n", answers["kafka-metadata-quorum"])


@pytest.mark.long
def test_a_voter_on_the_metadata_is_taken_out_and_let_in_again(kafka: KafkaTools, tmp_path: Path) -> None:
    cluster_id, voters = described_voters(kafka)
    node, directory = 3, voters[3]
    removed = ("--controller-id", str(node), "--controller-directory-id", directory)
    kafka.run("kafka-metadata-quorum", "remove-controller", *removed)
    assert set(described_voters(kafka)[1]) == {1, 2}
    # The tool reads the files of a controller of Apache Kafka's.
    about = {"version": 1, "cluster.id": cluster_id, "node.id": node, "directory.id": directory}
    properties(tmp_path / "meta.properties", about)
    listener = {"controller.listener.names": "CONTROLLER", "listeners": "CONTROLLER://127.0.0.1:9093"}
    quorum = {"controller.quorum.bootstrap.servers": "127.0.0.1:9093"}
    config = {"process.roles": "controller", "node.id": node, "log.dirs": tmp_path, **listener, **quorum}
    properties(tmp_path / "controller.properties", config)
    command_config = ("--command-config", str(tmp_path / "controller.properties"))
    assert "Added controller 3" in kafka.run("kafka-metadata-quorum", *command_config, "add-controller")
    assert described_voters(kafka)[1] == voters


def described_voters(kafka: KafkaTools) -> tuple[str, dict[int, str]]:
    """The cluster's id, and the voters with the ids of their directories."""
    status = kafka.run("kafka-metadata-quorum", "describe", "--status")
    (cluster_id,) = re.findall(r"ClusterId: +(\S+)", status)
    (voters,) = re.findall(r"CurrentVoters: +(\[.*\])", status)
    return cluster_id, {one["id"]: one["directoryId"] for one in json.loads(voters)}


def properties(path: Path, values: Mapping[str, object]) -> None:
    path.write_text("".join(f"{name}={value}\n" for name, value in values.items()))


def test_what_is_not_there_is_refused_with_a_word(cluster: Cluster, kafka: KafkaTools) -> None:
    cluster.create_topic("refusing", 1)
    records = ("--topic", "refusing", "--num-records", "1", "--record-size", "1", "--throughput", "-1")
    transactional = kafka.run("kafka-producer-perf-test", *records, "--transactional-id", "t", fails=True)
    assert "Transactional Id authorization failed" in transactional


def test_javas_producer_writes_over_a_leaders_death(cluster: Cluster, kafka: KafkaTools, tmp_path: Path) -> None:
    cluster.create_topic("counted", 2)
    config = tmp_path / "producer.properties"
    config.write_text("retries=2147483647\nbatch.size=500\n")  # the tool's own choice is not to try again
    options = ("--topic", "counted", "--max-messages", str(PRODUCED), "--throughput", str(PRODUCED_PER_S))
    command = kafka.command("kafka-verifiable-producer", *options, "--producer.config", str(config))
    with subprocess.Popen(command, stdout=subprocess.PIPE, stderr=subprocess.DEVNULL, text=True) as process:
        assert process.stdout is not None
        said = [next(process.stdout) for _ in range(PRODUCED // 3)]
        killed = cluster.leader("counted", 0)
        cluster.kill(killed)
        said += process.stdout
    cluster.start(killed)
    assert json_lines(said[-1])[0]["acked"] == PRODUCED
    first = ("--from-beginning", "--max-messages", str(PRODUCED), "--timeout-ms", "30000")
    read = kafka.run("kafka-console-consumer", "--topic", "counted", *first)
    values = [int(line) for line in read.splitlines() if line.isdigit()]  # one that was stored twice hides another
    assert sorted(values) == list(range(PRODUCED))
