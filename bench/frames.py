"""Measures how much memory it takes to load a stream into a frame, as a multiple of the frame's own size."""

import json
import os
import re
import subprocess
import sys
import time
from itertools import product
from pathlib import Path

from tests.support.commits import CHECKOUT
from tests.support.processes import TidegatePart

from bench.parts import bench_gateway
from bench.report import Measurement, ratio
from bench.sdk import fill
from bench.sdk_loops import STREAM
from tidegate import BlockingConsumer, frames

RUNS = 1
EVENTS = 400_000
FIELDS = ("starts", "celsius", "bar", "rssi")
MIB = 1024 * 1024

LIMIT = """Each frame is built in a new process. The peak is the growth of its resident memory after the libraries are
loaded, and includes the consumer's buffers. The aim is at most twice the frame."""


def run(directory: Path) -> list[Measurement]:
    results = []
    with bench_gateway(directory) as gateway:
        gateway.start("core")
        fill(gateway.core, STREAM, EVENTS)
        for function, rows in product(("to_arrow", "to_pandas"), ("events", "values")):
            command = [sys.executable, "-m", "bench.frames", gateway.core, function, rows]
            output = subprocess.check_output(command, cwd=CHECKOUT, env=os.environ | TidegatePart.source)
            size, before, peak, cpu_s = json.loads(output)
            subject = f"{function}, rows of {rows}"
            note = (
                f"{(peak - before) / MIB:.0f} MiB for {size / MIB:.0f} MiB, above {before / MIB:.0f} MiB of libraries"
            )
            results.append(ratio(f"{subject}: peak / frame", peak - before, size, note))
            results.append(Measurement(subject=f"{subject}: CPU time", value=1e6 * cpu_s / EVENTS, unit="us/event"))
    return results


def _memory_bytes(name: str) -> int:
    return 1024 * int(re.findall(rf"{name}:\s*(\d+)", Path("/proc/self/status").read_text())[0])


def _build(core: str, function: str, rows: str) -> list[float]:
    build = getattr(frames, function)
    frames.to_pandas([])  # loads the libraries; pyarrow itself loads pandas if it is installed
    before, started_s = _memory_bytes("VmRSS"), time.process_time()
    frame = build(BlockingConsumer(STREAM, core=core, until_end=True), rows=rows, fields=FIELDS)
    peak, cpu_s = _memory_bytes("VmHWM"), time.process_time() - started_s
    assert len(frame) == EVENTS * (len(FIELDS) if rows == "values" else 1)
    return [frame.nbytes if function == "to_arrow" else int(frame.memory_usage(deep=True).sum()), before, peak, cpu_s]


if __name__ == "__main__":
    print(json.dumps(_build(*sys.argv[1:])))
