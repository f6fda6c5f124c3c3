"""Implements `tidegate demo`, which runs the whole pipeline through crashes and an outage, and verifies the events.

`scenario` starts the processes and injects the failures. `counts` collects and shows the figures.
"""

from __future__ import annotations

import tempfile
import time
from pathlib import Path

from tidegate_cli.demo.counts import INTEGRITY_EXIT_CODE, Display
from tidegate_cli.demo.scenario import DemoOptions, Scenario
from tidegate_cli.local.processes import Processes
from tidegate_cli.local.relay import Relay

__all__ = ["DemoOptions", "run"]


async def run(options: DemoOptions) -> int:
    """Run the demo. It leaves no processes or files behind, however it ends.

    Returns:
        0 if every acknowledged event was read exactly once and in order, and otherwise 5.

    Raises:
        ComponentFailedError: a component did not start, or exited; the message shows the end of its log.
    """
    display = Display(to_stderr=options.json_output)
    start_s = time.monotonic()
    with tempfile.TemporaryDirectory(prefix="tidegate-demo-") as directory, display.running():
        async with Processes() as processes, Relay() as relay:
            proof = await Scenario(options, Path(directory), processes, relay, display).run()
    display.result(proof, time.monotonic() - start_s)
    if options.json_output:
        display.data(proof.to_json())
    return 0 if proof.holds else INTEGRITY_EXIT_CODE
