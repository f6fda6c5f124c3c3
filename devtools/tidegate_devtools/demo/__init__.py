"""Implements `tidegate demo`, which runs the whole pipeline through failures, and verifies the events.

`plan` holds the options and names, and `nodes` starts the core. `scenario` starts the other processes and injects the
failures. `counts` collects and shows the figures, and `lossy_broker` counts what a broker in between loses.
`core_loss` backs up and restores the core.
"""

import tempfile
import time
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from pathlib import Path

from tidegate_devtools.demo import nodes
from tidegate_devtools.demo.counts import INTEGRITY_EXIT_CODE, Display
from tidegate_devtools.demo.plan import DemoNames, DemoOptions
from tidegate_devtools.demo.scenario import Scenario
from tidegate_devtools.local import external_core
from tidegate_devtools.local.amqtt_broker import require_amqtt
from tidegate_devtools.local.core_access import CoreAccess
from tidegate_devtools.local.processes import Processes
from tidegate_runtime.desired.reconciler import DEMO_PREFIX

__all__ = ["DemoOptions", "run"]


async def run(options: DemoOptions) -> int:
    """Run the demo. It leaves no processes or files behind, however it ends.

    Returns:
        0 if every acknowledged event was read exactly once and in order, and otherwise 5.

    Raises:
        ConfigError: a program that an option needs is not installed.
        UnreachableError: the external core does not answer.
        RefusedError: the external core rejects the login, or does not allow a new stream.
        ComponentFailedError: a component did not start, or exited; the message shows the end of its log.
    """
    if options.via_broker:
        require_amqtt()
    if options.kafka_jars is not None:
        nodes.require_apache_kafka(options.kafka_jars)
    display = Display(to_stderr=options.json_output)
    start_s = time.monotonic()
    with tempfile.TemporaryDirectory(prefix="tidegate-demo-") as directory, display.running():
        display.headline("exactly-once delivery through crashes and an outage")
        async with _names_in(options.external_core, display) as names, Processes() as processes:
            core = await _start_core(options, Path(directory), processes, display)
            scenario = Scenario(options, core, names, directory=Path(directory), processes=processes, display=display)
            proof = await scenario.run()
    display.result(proof, time.monotonic() - start_s)
    if options.json_output:
        display.data(proof.to_json())
    return 0 if proof.holds else INTEGRITY_EXIT_CODE


@asynccontextmanager
async def _names_in(core: CoreAccess | None, display: Display) -> AsyncIterator[DemoNames]:
    """Yield the names for this run. In an external core they are new, and what has them is deleted afterwards."""
    if core is None:
        yield DemoNames()
        return
    prefix = f"{DEMO_PREFIX}{external_core.unique_tag()}"
    names = DemoNames.prefixed(prefix)
    await external_core.describe(core)
    await external_core.require_right_to_create(core, names.stream)
    display.phase(f"using the cluster at {core.addresses}; the demo's streams, group and sites are named {prefix}*")
    try:
        yield names
    finally:
        if await external_core.clean_up(core, names, display.phase, streams=names.streams, group=names.group):
            display.phase("the demo's streams, group and sites are deleted from the cluster")


async def _start_core(options: DemoOptions, directory: Path, processes: Processes, display: Display) -> nodes.Core:
    via = "an MQTT broker (amqtt), " if options.via_broker else ""
    others = f"a bridge, {via}two edges and two consumers"
    others += ", each its own process"
    if options.external_core is not None:
        display.phase(f"starting {others}")
        return nodes.Core(options.external_core)
    if options.kafka_jars is not None:
        display.phase(f"starting three Apache Kafka nodes, {others}")
        return await nodes.start_apache_kafka(options.kafka_jars, directory, processes)
    display.phase(f"starting three core nodes, {others}")
    return await nodes.start_built_in(directory, processes)
