"""Apache Kafka itself: its command-line tools, and a broker. Maven brings the jars, once for each pom.xml."""

from __future__ import annotations

import fcntl
import hashlib
import json
import shlex
import shutil
import subprocess
from collections.abc import Sequence
from pathlib import Path
from types import TracebackType
from typing import Any, Final, Self

from tests.support.peers import peer_is_missing, require_peer
from tests.support.ports import free_ports
from tests.support.processes import Process, wait_until
from tidegate_runtime.address import Address

ROOT: Final = Path(__file__).parents[2]
POM: Final = ROOT / "tests" / "interop" / "apache_kafka" / "pom.xml"
DOWNLOAD_TIMEOUT_S: Final = 240
"""For 45 MB, and Maven's own plugins on a machine that never ran it."""

DOWNLOAD_TRIES: Final = 3

TOOL_TIMEOUT_S: Final = 60
START_TIMEOUT_S: Final = 60.0

BRIEF: Final = ("-XX:TieredStopAtLevel=1", "-XX:+UseSerialGC", "-Xmx256m")
"""For processes that live for seconds: start soon, take little."""
_SERVER: Final = "kafka.server.KafkaRaftServer"
_STARTED: Final = "Kafka Server started"

TOOLS: Final = {
    "kafka-acls": "org.apache.kafka.tools.AclCommand",
    "kafka-configs": "kafka.admin.ConfigCommand",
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
    logging = "-Dorg.slf4j.simpleLogger.defaultLogLevel=warn"
    return [java, *options, logging, "-cp", f"{maven_jars(POM, 'apache-kafka')}/*", main_class, *arguments]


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
                peer_is_missing(f"Maven can't get {name}:\n{result.stdout[-2000:]}")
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


class ApacheKafka:
    """A cluster of one node, broker and controller in one; it keeps its data and its port over restarts."""

    def __init__(
        self, directory: Path, *, java_options: Sequence[str] = BRIEF, listeners=None, properties=None, **settings: str
    ) -> None:
        """`properties` by Kafka's names, `settings` with _ for the dot; further `listeners` as ports by protocol."""
        self.directory = directory
        self._java_options = java_options
        port, controller_port = free_ports(2)
        self.address = Address("127.0.0.1", port)
        self._config = directory / "server.properties"
        ports = {"PLAINTEXT": port, "CONTROLLER": controller_port} | (listeners or {})
        properties = {
            "process.roles": "broker,controller",
            "node.id": "1",
            "listeners": ",".join(f"{name}://127.0.0.1:{number}" for name, number in ports.items()),
            "controller.listener.names": "CONTROLLER",
            "controller.quorum.voters": f"1@127.0.0.1:{controller_port}",
            "log.dirs": str(directory / "data"),
            "offsets.topic.replication.factor": "1",
            "offsets.topic.num.partitions": "1",
            "group.initial.rebalance.delay.ms": "0",
            # After kill -9 a node is let in again when its last session is over.
            "broker.heartbeat.interval.ms": "200",
            "broker.session.timeout.ms": "1000",
            **(properties or {}),
        } | {name.replace("_", "."): value for name, value in settings.items()}
        self._config.write_text("".join(f"{name}={value}\n" for name, value in properties.items()), encoding="utf-8")
        self._process: Process | None = None
        self._starts = 0

    def __enter__(self) -> Self:
        cluster_id = "VGlkZWdhdGUtdGVzdHMtMQ"
        storage = java_command(TOOLS["kafka-storage"], "format", "-t", cluster_id, "-c", str(self._config))
        subprocess.run(storage, check=True, capture_output=True, timeout=TOOL_TIMEOUT_S)
        self.start()
        return self

    def __exit__(
        self, kind: type[BaseException] | None, error: BaseException | None, trace: TracebackType | None
    ) -> None:
        if self._process is not None:
            self._process.__exit__(kind, error, trace)

    def start(self) -> None:
        """Start the node; returns when it takes requests."""
        options = [*self._java_options, f"-Dorg.slf4j.simpleLogger.log.{_SERVER}=info"]
        command = java_command("kafka.Kafka", str(self._config), options=options)
        process = self._process = Process(command, self.directory / "kafka.log")
        self._starts += 1
        wait_until(
            lambda: not process.running() or process.output().count(_STARTED) == self._starts,
            START_TIMEOUT_S,
            "Apache Kafka has started",
        )
        assert process.running(), process.output()[-4000:]

    def kill(self) -> None:
        """kill -9."""
        assert self._process is not None
        self._process.kill()

    def output(self) -> str:
        """What it has said, over all its starts: warnings and errors."""
        assert self._process is not None
        return self._process.output()


def json_lines(output: str) -> list[dict[str, Any]]:
    """What Kafka's verifiable clients print."""
    return [json.loads(line) for line in output.splitlines() if line.startswith("{")]
