"""What each part costs from the command until it is ready, with its bytecode compiled as an installation has it."""

from __future__ import annotations

from pathlib import Path
from statistics import median

import psutil
from tests.support.ports import free_port
from tests.support.processes import TidegatePart

from bench.report import Measurement

STARTS = 7


def run(directory: Path) -> list[Measurement]:
    nobody = f"127.0.0.1:{free_port()}"
    options = {
        "edge": ["--id", "plant-7", "--uplink", f"mqtt://{nobody}", "--data-dir", str(directory / "edge")],
        "bridge": ["--core", nobody],
        "core": ["--data-dir", str(directory / "core")],
    }
    rows = []
    for name, own in options.items():
        cpu_ms = median(_cpu_ms([name, "--listen", "127.0.0.1:0", *own], directory) for _ in range(STARTS))
        rows.append(Measurement(subject=f"{name}, start", value=cpu_ms, unit="ms of CPU", note=f"median of {STARTS}"))
    return rows


def _cpu_ms(words: list[str], directory: Path) -> float:
    with TidegatePart(words, directory) as part:
        part.wait_ready()
        times = psutil.Process(part.pid).cpu_times()
        part.terminate()
    return 1000 * (times.user + times.system)
