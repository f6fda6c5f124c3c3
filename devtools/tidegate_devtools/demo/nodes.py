"""Starts the demo's three nodes, of the built-in core or of Apache Kafka."""

import asyncio
import re
import shutil
import subprocess
import time
from collections.abc import Sequence
from contextlib import suppress
from pathlib import Path
from typing import Final, NamedTuple

from tidegate.kafka_admin import KafkaAdmin
from tidegate_devtools.local import apache_kafka, topology
from tidegate_devtools.local.core_access import CoreAccess
from tidegate_devtools.local.processes import ComponentProcess, Process, Processes, free_ports
from tidegate_devtools.local.topology import NODES
from tidegate_runtime.address import Address
from tidegate_runtime.hints import by_platform
from tidegate_wire.errors import ConfigError, UnreachableError

JAVA_VERSION_MIN: Final = 17
KAFKA_READY_TIMEOUT_S: Final = 180.0
"""Three nodes start in a quarter of a minute on two cores, and take several times as long on a busy machine."""

_POLL_INTERVAL_S: Final = 0.2


class KafkaProcess(Process):
    """The process of one Apache Kafka node."""

    def __init__(self, node: apache_kafka.KafkaNode, directory: Path) -> None:
        # A killed JVM leaves its temporary files, so they go into the demo's directory.
        options = (*apache_kafka.SHORT_LIVED, "-XX:-UsePerfData", f"-Djava.io.tmpdir={directory}")
        super().__init__(node.start_command(options), directory / f"kafka-{node.node_id}.log")
        self._node = node

    async def ready(self) -> Address:
        """Wait until the node reports that it is a member of the cluster, and return its address.

        Raises:
            ComponentFailedError: it exited, or is not ready in time.
        """
        deadline_s = time.monotonic() + KAFKA_READY_TIMEOUT_S
        while self.running():
            with suppress(UnreachableError):
                async with KafkaAdmin(str(self._node.address)) as admin:
                    if self._node.node_id in (await admin.describe_cluster()).nodes:
                        return self._node.address
            if time.monotonic() > deadline_s:
                raise self.failure(f"is not ready after {KAFKA_READY_TIMEOUT_S:.0f} s")
            await asyncio.sleep(_POLL_INTERVAL_S)
        raise self.failure("exited before it was ready")

    async def stop(self) -> None:
        """Kill the node. Its data is thrown away, and a clean shutdown would wait for nodes that are gone already."""
        if self.running():
            self.kill()


class Core(NamedTuple):
    """Holds the core on which the demo runs."""

    access: CoreAccess
    nodes: Sequence[ComponentProcess | KafkaProcess] = ()
    """The nodes that the demo started, in the order of their ids from 1. It may kill only these."""
    data_dirs: Sequence[Path] = ()
    """Those nodes' data directories, if they are nodes of the built-in core. The demo may destroy only these."""


async def start_built_in(directory: Path, processes: Processes) -> Core:
    """Start three nodes of the built-in core, and wait until they are ready."""
    addresses = {number: Address("127.0.0.1", port) for number, port in enumerate(free_ports(NODES), start=1)}

    def node(number: int) -> ComponentProcess:
        name = f"core-{number}"
        arguments = topology.core_node(number, addresses[number], directory / name, *topology.voters(addresses))
        return ComponentProcess(arguments, directory, name=name)

    core = await _start([node(number) for number in addresses], processes)
    return core._replace(data_dirs=[directory / one.name for one in core.nodes])


async def start_apache_kafka(jars: Path, directory: Path, processes: Processes) -> Core:
    """Format and start three Apache Kafka nodes with the settings of docs/install/own-kafka.md, and wait for them."""
    ports = free_ports(2 * NODES)
    nodes = apache_kafka.plan_cluster(jars, directory, ports[:NODES], ports[NODES:])
    formatters = [Process(node.format_command(), directory / f"kafka-storage-{node.node_id}.log") for node in nodes]
    for node, formatter in zip(nodes, formatters, strict=True):
        node.write_properties()
        processes.start(formatter)
    for formatter in formatters:
        if await formatter.ended() != 0:
            raise formatter.failure("could not format the node's data directory")
    return await _start([KafkaProcess(node, directory) for node in nodes], processes)


async def _start(nodes: Sequence[ComponentProcess | KafkaProcess], processes: Processes) -> Core:
    for node in nodes:
        processes.start(node)
    return Core(CoreAccess(",".join([str(await node.ready()) for node in nodes])), nodes)


def require_apache_kafka(jars: Path) -> None:
    """Raise ConfigError unless the folder has Apache Kafka's jars, and a Java that can run them is installed."""
    if not any(jars.glob("kafka_2.*.jar")):
        raise ConfigError(
            f"--apache-kafka: {jars} is not a folder with Apache Kafka's jars",
            hint="give the folder `libs` of Apache Kafka 4, or run `make demo-kafka`, which downloads the jars",
        )
    how = "and put it first in PATH"
    how += by_platform(packages="; on Debian, `apt install default-jre-headless`", container="")
    needs = f"Apache Kafka needs Java {JAVA_VERSION_MIN} or later"
    if (java := shutil.which("java")) is None:
        raise ConfigError(f"{needs}, and there is no `java` in PATH", hint=f"install Java {how}")
    printed = subprocess.run([java, "-version"], capture_output=True, text=True, errors="replace", check=False).stderr
    if (found := re.search(r'version "(?:1\.)?(\d+)', printed)) and int(found[1]) < JAVA_VERSION_MIN:
        raise ConfigError(f"{needs}, but {java} is Java {found[1]}", hint=f"install a newer Java {how}")
