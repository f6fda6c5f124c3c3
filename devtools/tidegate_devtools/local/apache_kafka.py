"""Describes Apache Kafka nodes that run on this machine from a folder of jars, for the demo, tests and benchmarks.

Nothing here starts a process. For each node, call `write_properties`, run `format_command` once, and then run
`start_command`. Start all nodes before you wait for one, because no node gets ready without a majority.
"""

from collections.abc import Mapping, Sequence
from dataclasses import dataclass
from pathlib import Path
from typing import Final

from tidegate_runtime.address import Address

SHORT_LIVED: Final = ("-XX:TieredStopAtLevel=1", "-XX:+UseSerialGC", "-Xmx256m")
"""Java options for a process that runs for minutes at most. It starts sooner, and takes less memory and CPU."""

STARTED: Final = "Kafka Server started"
"""A node logs this each time that it has become ready for requests."""

_HOST: Final = "127.0.0.1"
_CLUSTER_ID: Final = "VGlkZWdhdGUtbG9jYWwtMQ"
_LOG_READINESS: Final = "-Dorg.slf4j.simpleLogger.log.kafka.server.KafkaRaftServer=info"

_QUICK_FAILOVER: Final = {
    # The controller replaces a killed leader when the leader's session ends. The node can't rejoin before that.
    "broker.heartbeat.interval.ms": "250",
    "broker.session.timeout.ms": "3000",
    "group.initial.rebalance.delay.ms": "0",
    "offsets.topic.num.partitions": "1",
}


def safe_settings(nodes: int) -> dict[str, str]:
    """Return the broker settings that keep Tidegate's promises (docs/install/own-kafka.md), if the nodes suffice."""
    return {
        "default.replication.factor": str(min(nodes, 3)),
        "min.insync.replicas": "2" if nodes >= 3 else "1",
        "log.flush.interval.messages": "1",
        "producer.id.expiration.ms": "2147483647",
    }


def class_archive(jars: Path) -> Path:
    """Return the path of an optional class data sharing (CDS) archive, which halves a node's start-up time.

    A node writes one when it stops, if it has the Java option `-XX:ArchiveClassesAtExit=PATH`.
    """
    return jars.with_name(f"{jars.name}.jsa")


def java_command(
    jars: Path, main_class: str, *arguments: str, options: Sequence[str] = SHORT_LIVED, java: str = "java"
) -> list[str]:
    """Return the command that runs a class of Apache Kafka. It logs only warnings and errors."""
    logging = "-Dorg.slf4j.simpleLogger.defaultLogLevel=warn"
    if (archive := class_archive(jars)).exists():
        # Java ignores an archive that another version of Java made, and would log that to stdout.
        options = [*options, f"-XX:SharedArchiveFile={archive}", "-Xlog:cds*=off"]
    return [java, *options, logging, "-cp", f"{jars}/*", main_class, *arguments]


@dataclass(frozen=True, slots=True, kw_only=True)
class KafkaNode:
    """One node, which is both a broker and a controller."""

    node_id: int
    address: Address
    """The address for clients."""
    jars: Path
    properties_path: Path
    properties: Mapping[str, str]

    def write_properties(self) -> None:
        """Write the file that both commands read."""
        self.properties_path.parent.mkdir(parents=True, exist_ok=True)
        lines = (f"{name}={value}\n" for name, value in self.properties.items())
        self.properties_path.write_text("".join(lines), encoding="utf-8")

    def format_command(self) -> list[str]:
        """Return the command that prepares the node's data directory. It leaves a prepared directory as it is."""
        arguments = ["--cluster-id", _CLUSTER_ID, "--config", str(self.properties_path), "--ignore-formatted"]
        return java_command(self.jars, "kafka.tools.StorageTool", "format", *arguments)

    def start_command(self, java_options: Sequence[str] = SHORT_LIVED) -> list[str]:
        """Return the command that runs the node. The node logs `STARTED` when it is ready."""
        options = [*java_options, _LOG_READINESS]
        return java_command(self.jars, "kafka.Kafka", str(self.properties_path), options=options)


def plan_cluster(
    jars: Path,
    directory: Path,
    client_ports: Sequence[int],
    controller_ports: Sequence[int],
    settings: Mapping[str, str] | None = None,
) -> list[KafkaNode]:
    """Return nodes 1 to N of a cluster on 127.0.0.1, one for each client port.

    `settings` replace the `safe_settings`. With an empty mapping, the cluster has Kafka's own unsafe defaults.
    """
    count = len(client_ports)
    voters = ",".join(f"{node_id}@{_HOST}:{port}" for node_id, port in enumerate(controller_ports, 1))
    shared = {
        "process.roles": "broker,controller",
        "controller.listener.names": "CONTROLLER",
        "controller.quorum.voters": voters,
        "offsets.topic.replication.factor": str(min(count, 3)),
        **_QUICK_FAILOVER,
        **(safe_settings(count) if settings is None else settings),
    }
    return [
        KafkaNode(
            node_id=node_id,
            address=Address(_HOST, port),
            jars=jars,
            properties_path=directory / f"kafka-{node_id}.properties",
            properties={
                "node.id": str(node_id),
                "listeners": f"PLAINTEXT://{_HOST}:{port},CONTROLLER://{_HOST}:{controller_port}",
                "log.dirs": str(directory / f"kafka-{node_id}"),
                **shared,
            },
        )
        for node_id, (port, controller_port) in enumerate(zip(client_ports, controller_ports, strict=True), 1)
    ]
