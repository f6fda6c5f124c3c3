"""Measures each component's start-up until it is ready, with compiled bytecode as in an installation."""

import os
import time
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path
from statistics import median

import psutil
from tests.support.ports import free_port
from tests.support.processes import TidegatePart

from bench.report import Measurement
from tidegate_devtools.local import topology

STARTS = 7

TURN_US = 1_000
PERIOD_US = 5_000
"""A fifth of a CPU core, in periods so short that it acts like a slow core.

For Python, that is about a Raspberry Pi 4.
"""

_CGROUPS = Path("/sys/fs/cgroup")

LIMIT = """A start is mostly imports, two thirds of them of the standard library and of packages such as typer and
pydantic. The row of the slow core moves with the load on the host. It needs the right to make a control group.
"""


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
    with _slow_core() as wrapper:
        if wrapper:
            seconds = median(_seconds(arguments["edge"], directory, wrapper) for _ in range(STARTS))
            note = f"a fifth of one of this machine's; median of {STARTS}"
            rows.append(Measurement(subject="edge, start on a slow core", value=seconds, unit="s", note=note))
    return rows


def _cpu_ms(words: list[str], directory: Path) -> float:
    with TidegatePart(words, directory) as part:
        part.wait_ready()
        times = psutil.Process(part.pid).cpu_times()
        part.terminate()
    return 1000 * (times.user + times.system)


def _seconds(words: list[str], directory: Path, wrapper: list[str]) -> float:
    start_s = time.perf_counter()
    with TidegatePart(words, directory, wrapper=wrapper) as part:
        part.wait_ready()
        seconds = time.perf_counter() - start_s
        part.terminate()
    return seconds


@contextmanager
def _slow_core() -> Iterator[list[str]]:
    """Return the command prefix that runs a program in a control group with little CPU.

    It is empty if no such group can be created.
    """
    if (_CGROUPS / "cgroup.controllers").exists():
        parent, limits = _CGROUPS, {"cpu.max": f"{TURN_US} {PERIOD_US}"}
    else:
        parent, limits = _CGROUPS / "cpu", {"cpu.cfs_period_us": f"{PERIOD_US}", "cpu.cfs_quota_us": f"{TURN_US}"}
    if not os.access(parent, os.W_OK):
        yield []
        return
    group = parent / f"tidegate-bench-{os.getpid()}"
    group.mkdir()
    try:
        for name, value in limits.items():
            (group / name).write_text(value, encoding="ascii")
        yield ["sh", "-c", 'echo $$ >"$0" && exec "$@"', str(group / "cgroup.procs")]
    finally:
        group.rmdir()
