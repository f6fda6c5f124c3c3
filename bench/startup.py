"""What each part costs from the command until it is ready, with its bytecode compiled as an installation has it."""

from __future__ import annotations

from pathlib import Path
from statistics import median

import psutil
from tests.support.ports import free_port
from tests.support.processes import TidegatePart

from bench.report import Measurement
from tidegate_cli.local import topology

STARTS = 7


def run(directory: Path) -> list[Measurement]:
    anywhere, nobody = "127.0.0.1:0", f"127.0.0.1:{free_port()}"
    arguments = {
        "edge": topology.edge("plant-7", anywhere, nobody, directory / "edge"),
        "bridge": topology.bridge(anywhere, nobody),
        "core": topology.core_node(1, anywhere, directory / "core"),
    }
    rows = []
    for name, words in arguments.items():
        cpu_ms = median(_cpu_ms(words, directory) for _ in range(STARTS))
        rows.append(Measurement(subject=f"{name}, start", value=cpu_ms, unit="ms of CPU", note=f"median of {STARTS}"))
    return rows


def _cpu_ms(words: list[str], directory: Path) -> float:
    with TidegatePart(words, directory) as part:
        part.wait_ready()
        times = psutil.Process(part.pid).cpu_times()
        part.terminate()
    return 1000 * (times.user + times.system)
