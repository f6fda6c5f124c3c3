"""Runs Apache Kafka's command-line tools and clusters. Maven fetches the jars, once for each pom.xml."""

import fcntl
import hashlib
import json
import shlex
import shutil
import signal
import subprocess
from collections import Counter
from collections.abc import Callable, Sequence
from contextlib import ExitStack, suppress
from dataclasses import replace
from functools import cache
from pathlib import Path
from tempfile import TemporaryDirectory
from types import TracebackType
from typing import Any, Final, Self

import pytest
from kio.schema.describe_quorum.v1.request import DescribeQuorumRequest, PartitionData, TopicData
from kio.schema.types import TopicName
from kio.static.primitive import i32

from tests.support.kafka_requests import PartitionView, ask, view_cluster
from tests.support.peers import require_peer
from tests.support.ports import free_ports
from tests.support.processes import Process
from tests.support.waiting import wait_until
from tidegate_devtools.local import apache_kafka
from tidegate_devtools.local.apache_kafka import STARTED, class_archive, plan_cluster
from tidegate_wire.kafka.messages import MessageError

ROOT: Final = Path(__file__).parents[2]
POM: Final = ROOT / "tests" / "interop" / "apache_kafka" / "pom.xml"
DOWNLOAD_TIMEOUT_S: Final = 240
"""For 45 MB, and Maven's own plugins on a machine that never ran it."""

DOWNLOAD_TRIES: Final = 3

TOOL_TIMEOUT_S: Final = 60
START_TIMEOUT_S: Final = 60.0

RECOVERY_TIMEOUT_S: Final = 120.0
"""For an election, or for a replica to catch up. It is far above what they take, so that only a hang fails."""

BRIEF: Final = apache_kafka.SHORT_LIVED

TOOLS: Final = {
    "kafka-acls": "org.apache.kafka.tools.AclCommand",
    "kafka-configs": "org.apache.kafka.tools.ConfigCommand",
    "kafka-console-consumer": "org.apache.kafka.tools.consumer.ConsoleConsumer",
    "kafka-console-producer": "org.apache.kafka.tools.ConsoleProducer",
    "kafka-consumer-groups": "org.apache.kafka.tools.consumer.group.ConsumerGroupCommand",
    "kafka-delete-records": "org.apache.kafka.tools.DeleteRecordsCommand",
    "kafka-get-offsets": "org.apache.kafka.tools.GetOffsetShell",
    "kafka-log-dirs": "org.apache.kafka.tools.LogDirsCommand",
    "kafka-metadata-quorum": "org.apache.kafka.tools.MetadataQuorumCommand",
    "kafka-producer-perf-test": "org.apache.kafka.tools.ProducerPerformance",
    "kafka-reassign-partitions": "org.apache.kafka.tools.reassign.ReassignPartitionsCommand",
    "kafka-topics": "org.apache.kafka.tools.TopicCommand",
    "kafka-verifiable-consumer": "org.apache.kafka.tools.VerifiableConsumer",
    "kafka-verifiable-producer": "org.apache.kafka.tools.VerifiableProducer",
    "client-compatibility-test": "org.apache.kafka.tools.ClientCompatibilityTest",
    "kafka-storage": "kafka.tools.StorageTool",
}
"""Kafka's scripts, and what each of them starts."""


def java_command(main_class: str, *arguments: str, options: Sequence[str] = BRIEF) -> list[str]:
    """What starts a class of Apache Kafka; skips the test where there is no Java, or no way to the jars."""
    java = require_peer("java")
    return apache_kafka.java_command(kafka_jars(), main_class, *arguments, options=options, java=java)


@cache
def kafka_jars() -> Path:
    """The folder with Apache Kafka's jars. The first caller also makes the archive that speeds up every later start."""
    jars = maven_jars(POM, "apache-kafka")
    with (jars.parent / "apache-kafka.lock").open("w") as lock:
        fcntl.flock(lock, fcntl.LOCK_EX)
        if not class_archive(jars).exists():
            _archive_classes(jars)
    return jars


def _archive_classes(jars: Path) -> None:
    """Start and stop one node, which then writes the classes that it loaded."""
    require_peer("java")
    with TemporaryDirectory(dir=jars.parent) as temporary:
        directory = Path(temporary)
        (node,) = plan_cluster(jars, directory, free_ports(1), free_ports(1))
        node.write_properties()
        subprocess.run(node.format_command(), check=True, capture_output=True, timeout=TOOL_TIMEOUT_S)
        archive = directory / "classes.jsa"
        command = node.start_command([*BRIEF, f"-XX:ArchiveClassesAtExit={archive}"])
        with Process(command, directory / "kafka.log") as process:
            wait_until(lambda: STARTED in process.output() or not process.running(), START_TIMEOUT_S, "Kafka starts")
            process.terminate(RECOVERY_TIMEOUT_S)
            archive.rename(class_archive(jars))


def maven_jars(pom: Path, name: str) -> Path:
    """The folder with the jars. Several test processes may ask at once: the first gets them, the others wait."""
    wanted = hashlib.sha256(pom.read_bytes()).hexdigest()[:12]
    jars = ROOT / "build" / f"{name}-{wanted}"
    if jars.exists():
        return jars
    maven = require_peer("mvn")
    jars.parent.mkdir(exist_ok=True)
    with (jars.parent / "apache-kafka.lock").open("w") as lock:
        fcntl.flock(lock, fcntl.LOCK_EX)
        if not jars.exists():
            partial = jars.with_suffix(".part")
            shutil.rmtree(partial, ignore_errors=True)
            command = [maven, "--quiet", "--batch-mode", "--file", str(pom), "dependency:copy-dependencies"]
            for _ in range(DOWNLOAD_TRIES):  # Maven keeps what it has, and gets the rest
                result = subprocess.run(
                    [*command, f"-DoutputDirectory={partial}"],
                    capture_output=True,
                    text=True,
                    check=False,
                    timeout=DOWNLOAD_TIMEOUT_S,
                )
                if result.returncode == 0:
                    break
            else:
                pytest.skip(f"Maven can't get {name}:\n{result.stdout[-2000:]}")
            partial.rename(jars)
    return jars


def install_tools(directory: Path, *tools: str) -> Path:
    """Make commands of Kafka's names in a folder, which is to be in PATH."""
    directory.mkdir()
    for tool in tools:
        command = directory / tool
        command.write_text(f'#!/bin/sh\nexec {shlex.join(java_command(TOOLS[tool]))} "$@"\n', encoding="utf-8")
        command.chmod(0o755)
    return directory


class KafkaTools:
    """Kafka's command-line tools, on one cluster; `config` is the file that tells them who they are."""

    def __init__(self, bootstrap: str, config: Path | None = None) -> None:
        self._bootstrap = bootstrap
        self._config = config

    def command(self, tool: str, *arguments: str) -> list[str]:
        """What starts a tool, by the name of Kafka's script."""
        cluster = ["--bootstrap-server", self._bootstrap]
        if self._config is not None:
            cluster += ["--command-config", str(self._config)]
        if tool == "kafka-producer-perf-test":
            cluster = ["--producer-props", f"bootstrap.servers={self._bootstrap}"]
        return java_command(TOOLS[tool], *cluster, *arguments)

    def run(self, tool: str, *arguments: str, stdin: str = "", fails: bool = False) -> str:
        """What a tool prints. It has to end by itself, and without a stack trace unless it `fails` as expected."""
        result = subprocess.run(
            self.command(tool, *arguments),
            input=stdin,
            stdout=subprocess.PIPE,
            stderr=subprocess.STDOUT,
            text=True,
            check=False,
            timeout=TOOL_TIMEOUT_S,
        )
        said = f"{tool} {' '.join(arguments)} ended with {result.returncode}:\n{result.stdout}"
        if not fails:
            assert result.returncode == 0, said
            assert "Exception" not in result.stdout, said
        return result.stdout


class ApacheKafkaCluster:
    """Nodes 1 to `size`, which run inside the `with`. Each keeps its data and its port over restarts.

    `settings` replace the safe settings of docs/install/own-kafka.md. With an empty mapping, Kafka's defaults apply.
    """

    def __init__(self, directory: Path, size: int = 3, *, java_options: Sequence[str] = BRIEF, settings=None) -> None:
        require_peer("java")
        self.directory = directory
        self._java_options = java_options
        planned = plan_cluster(kafka_jars(), directory, free_ports(size), free_ports(size), settings)
        self.nodes = {node.node_id: node for node in planned}
        self.node_ids = tuple(self.nodes)
        self.bootstrap = ",".join(str(node.address) for node in planned)
        self._processes: dict[int, Process] = {}
        self._starts: Counter[int] = Counter()

    def __enter__(self) -> Self:
        with ExitStack() as stack:
            formatting = []
            for node_id, node in self.nodes.items():
                node.write_properties()
                formatting.append(stack.enter_context(Process(node.format_command(), self._log_path(node_id))))
            for process in formatting:
                assert process.wait(TOOL_TIMEOUT_S) == 0
            stack.push(self)  # to kill the nodes if one of them does not get ready
            self.start()
            stack.pop_all()
        return self

    def __exit__(
        self, kind: type[BaseException] | None, error: BaseException | None, trace: TracebackType | None
    ) -> None:
        for process in self._processes.values():
            process.__exit__(kind, error, trace)

    def start(self, *node_ids: int) -> None:
        """Start these nodes, by default all that are down, and wait until they take requests."""
        self.launch(*node_ids)
        self.wait_started()

    def launch(self, *node_ids: int) -> None:
        """Start these nodes, by default all that are down, without waiting for them."""
        for node_id in node_ids or set(self.node_ids) - set(self.running()):
            assert node_id not in self.running(), f"node {node_id} runs"
            self._starts[node_id] = self.output(node_id).count(STARTED)
            command = self.nodes[node_id].start_command(self._java_options)
            self._processes[node_id] = Process(command, self._log_path(node_id))

    def wait_started(self) -> None:
        """Wait until each node that was launched, and not killed since, takes requests."""

        def have_started() -> bool:
            for process in self._processes.values():
                assert process.running(), process.output()[-4000:]
            return all(self.output(node_id).count(STARTED) > self._starts[node_id] for node_id in self._processes)

        wait_until(have_started, START_TIMEOUT_S * len(self.nodes), "Apache Kafka has started")

    def running(self) -> tuple[int, ...]:
        return tuple(sorted(node_id for node_id, process in self._processes.items() if process.running()))

    def pid(self, node_id: int) -> int:
        return self._processes[node_id].pid

    def kill(self, *node_ids: int) -> None:
        """kill -9 these nodes, by default all, at the same moment."""
        doomed = [self._processes.pop(node_id) for node_id in node_ids or self.running()]
        for process in doomed:
            process.send_signal(signal.SIGKILL)
        for process in doomed:
            process.kill()

    def restart_all(self) -> None:
        """kill -9 all nodes, and start them again."""
        self.kill()
        self.start()

    def output(self, *node_ids: int) -> str:
        """The warnings and errors of these nodes, by default of all, over all their starts."""
        paths = map(self._log_path, node_ids or self.node_ids)
        return "".join(path.read_text(encoding="utf-8", errors="replace") for path in paths if path.exists())

    def partitions(self, topic: str) -> dict[int, PartitionView]:
        """A topic's partitions, as the first node that knows the topic reports them."""
        for node_id in self.running():
            with suppress(OSError, MessageError):
                if partitions := view_cluster(self.nodes[node_id].address, topic).partitions:
                    return partitions
        return {}

    def leader(self, topic: str, partition: int = 0) -> int:
        """Wait until a running node leads the partition, and return that node."""
        return self._wait_for_node(
            lambda: found.leader if (found := self.partitions(topic).get(partition)) else None,
            f"{topic}-{partition} has a leader",
        )

    def controller(self) -> int:
        """Wait for an active controller, and return it. Kafka's Metadata reports a random broker instead."""
        metadata_log = TopicData(
            topic_name=TopicName("__cluster_metadata"), partitions=(PartitionData(partition_index=i32(0)),)
        )

        def active() -> int | None:
            with suppress(OSError, MessageError):
                answer = ask(self.nodes[self.running()[0]].address, DescribeQuorumRequest(topics=(metadata_log,)), 5)
                if answer.topics and not answer.topics[0].partitions[0].error_code:
                    return int(answer.topics[0].partitions[0].leader_id)
            return None

        return self._wait_for_node(active, "Kafka has a controller")

    def wait_in_sync(self, topic: str) -> None:
        """Wait until all replicas of the topic run and are in sync."""

        def in_sync() -> bool:
            partitions, running = self.partitions(topic).values(), set(self.running())
            return bool(partitions) and all(set(one.replicas) == set(one.in_sync) & running for one in partitions)

        wait_until(in_sync, RECOVERY_TIMEOUT_S, f"all replicas of {topic} are in sync")

    def _wait_for_node(self, find: Callable[[], int | None], what: str) -> int:
        found = None

        def is_running() -> bool:
            nonlocal found
            found = find()
            return found in self.running()

        wait_until(is_running, RECOVERY_TIMEOUT_S, what)
        assert found is not None
        return found

    def _log_path(self, node_id: int) -> Path:
        return self.directory / f"kafka-{node_id}.log"


class ApacheKafka(ApacheKafkaCluster):
    """A cluster of one node, with Kafka's own defaults."""

    def __init__(
        self, directory: Path, *, java_options: Sequence[str] = BRIEF, listeners=None, properties=None, **settings: str
    ) -> None:
        """`properties` by Kafka's names, `settings` with _ for the dot; further `listeners` as ports by protocol."""
        chosen = (properties or {}) | {name.replace("_", "."): value for name, value in settings.items()}
        super().__init__(directory, 1, java_options=java_options, settings=chosen)
        node = self.nodes[1]
        self.address = node.address
        further = "".join(f",{name}://127.0.0.1:{port}" for name, port in (listeners or {}).items())
        self.nodes[1] = replace(
            node, properties={**node.properties, "listeners": node.properties["listeners"] + further}
        )


def json_lines(output: str) -> list[dict[str, Any]]:
    """What Kafka's verifiable clients print."""
    return [json.loads(line) for line in output.splitlines() if line.startswith("{")]
