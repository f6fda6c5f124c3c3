"""Makes `monitor.svg`: the real monitor on a real three-node cluster, a consumer group, and an outage of one site.

make picture
"""

from __future__ import annotations

import asyncio
import json
import subprocess
import sys
import tempfile
import time
from contextlib import ExitStack
from pathlib import Path

from tidegate_devtools.dev import control, remote
from tidegate_devtools.dev.data_dir import DataDir

PICTURE = Path(__file__).with_name("monitor.svg")
TIDEGATE = [sys.executable, "-m", "tidegate"]
CALM_S = 50.0
"""What the picture shows before the outage: rates of the last minute."""
OUTAGE_S = 300
"""Longer than the rest of the run, so that the outage is in the picture however slow the machine is."""
WATCHED_S = 70.0


def main() -> None:
    """Start all of it, and wait for the picture."""
    with tempfile.TemporaryDirectory() as directory, ExitStack() as stack:
        data = Path(directory) / "data"
        here = ["--data-dir", str(data)]
        dev = subprocess.Popen([*TIDEGATE, "dev", "--devices", "40", "--rate", "2", *here], stdout=subprocess.DEVNULL)
        stack.callback(dev.wait, 60)
        stack.callback(dev.terminate)
        core = _core(here)
        member = [sys.executable, "-m", "tidegate_devtools.demo.group_member", core, "dashboards", "events"]
        reader = subprocess.Popen([*member, str(Path(directory) / "read.txt")])
        stack.callback(reader.wait, 30)
        stack.callback(reader.terminate)
        monitor = subprocess.Popen(
            [*TIDEGATE, "tui", "--core", core, "--screenshot", str(PICTURE), "--seconds", str(WATCHED_S)]
        )
        time.sleep(CALM_S)
        asyncio.run(remote.ask(DataDir(data).socket, control.CutUplink(seconds=OUTAGE_S)))
        if monitor.wait(120):
            raise SystemExit("the monitor made no picture")


def _core(here: list[str]) -> str:
    end_s = time.monotonic() + 60
    while time.monotonic() < end_s:
        status = subprocess.run(
            [*TIDEGATE, "dev", "status", "--json", *here], capture_output=True, text=True, check=False
        )
        if status.returncode == 0:
            return str(json.loads(status.stdout)["kafka"])
        time.sleep(0.5)
    raise SystemExit("the cluster did not come up")


if __name__ == "__main__":
    main()
