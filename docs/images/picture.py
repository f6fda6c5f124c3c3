"""Makes the pictures of the monitor, from a real gateway with a consumer group, a pump's logger and one site's outage.

make picture
"""

import asyncio
import json
import math
import subprocess
import sys
import tempfile
import time
from collections.abc import Iterator
from contextlib import ExitStack
from pathlib import Path
from typing import Any
from urllib.parse import urlsplit

import structlog
from paho.mqtt import publish
from textual.pilot import Pilot

from tidegate_admin.observe.state.kafka_feed import KafkaFeed
from tidegate_devtools.dev import control, remote
from tidegate_devtools.dev.data_dir import DataDir
from tidegate_tui.app import SIZE, MonitorApp, screenshot_of

FOLDER = Path(__file__).parent
TIDEGATE = [sys.executable, "-m", "tidegate"]
SMALL = (100, 24)
CALM_S = 50.0
"""What the overview shows before the outage: rates of the last minute."""
OUTAGE_S = 900
"""Longer than the rest of the run, so that the outage is in the pictures however slow the machine is."""
OUTAGE_SHOWN_S = 20.0
PATIENCE_S = 180.0
PUMP_FIELDS = ("level unit=%", "pumped kind=counter wraps_at=100 max_rate=20/h unit=m³", "state kind=state")


def main() -> None:
    """Start all of it, and wait for the pictures."""
    structlog.configure(logger_factory=structlog.ReturnLoggerFactory())
    with tempfile.TemporaryDirectory() as directory, ExitStack() as stack:
        data = Path(directory) / "data"
        here = ["--data-dir", str(data)]
        dev = subprocess.Popen([*TIDEGATE, "dev", "--devices", "40", "--rate", "2", *here], stdout=subprocess.DEVNULL)
        stack.callback(dev.wait, 60)
        stack.callback(dev.terminate)
        addresses = _addresses(here)
        core = addresses["kafka"]
        member = [sys.executable, "-m", "tidegate_devtools.demo.group_member", core, "dashboards", "events"]
        reader = subprocess.Popen([*member, str(Path(directory) / "read.txt")])
        stack.callback(reader.wait, 30)
        stack.callback(reader.terminate)
        fields = [f"--field={field}" for field in PUMP_FIELDS]
        subprocess.run([*TIDEGATE, "mapping", "set", "pump", *fields, "--core", core], check=True)
        port = urlsplit(addresses["second_mqtt"]).port
        publish.multiple([("pump", json.dumps(one), 1) for one in _pump_readings()], "127.0.0.1", port, "pump")
        asyncio.run(_photograph(core, DataDir(data)))


def _addresses(here: list[str]) -> Any:
    end_s = time.monotonic() + PATIENCE_S
    while time.monotonic() < end_s:
        status = subprocess.run(
            [*TIDEGATE, "dev", "status", "--json", *here], capture_output=True, text=True, check=False
        )
        if status.returncode == 0:
            return json.loads(status.stdout)
        time.sleep(0.5)
    raise SystemExit("the cluster did not come up")


def _pump_readings() -> Iterator[dict[str, float | str]]:
    """A day from the buffer of a pump that empties a well. It trips once, and its meter rolls over.

    The consumer group needs a device and a sequence in each payload.
    """
    now_s, level, pumped, state = int(time.time()), 40.0, 70.0, "STOP"
    for minute in range(0, 24 * 60, 5):
        if 900 <= minute < 1020:
            state = "TRIPPED"
        else:
            state = "RUN" if level > 70 else "STOP" if level < 25 else state.replace("TRIPPED", "RUN")
        level += 1.1 + 0.3 * math.sin(minute / 200) - 3 * (state == "RUN")
        pumped += 0.9 * (state == "RUN")
        readings = {"level": round(level, 1), "pumped": round(pumped % 100, 1), "state": state}
        yield {"device": "pump", "sequence": minute // 5, "ts": now_s - 60 * (24 * 60 - 5 - minute), **readings}


async def _photograph(core: str, data: DataDir) -> None:
    app = MonitorApp(KafkaFeed(core), core=core)
    async with app.run_test(size=SIZE) as pilot:
        await asyncio.sleep(CALM_S)
        await remote.ask(data.socket, control.CutUplink(seconds=OUTAGE_S))
        await asyncio.sleep(OUTAGE_SHOWN_S)
        await _save(pilot, "monitor.svg", "has been offline")
        await pilot.resize_terminal(*SMALL)
        await pilot.press("2")
        await _save(pilot, "monitor-sites.svg", "1 offline")
        await pilot.press("a")
        await _save(pilot, "monitor-alarms.svg", "boiler too hot")
        await pilot.press("0", "slash", *"pump", "space", *"-sensors", "enter")
        await _shown(pilot, "3 of ")
        await pilot.press("g", "x", "G", "x", "up", "x", "p", "r")
        await _shown(pilot, "Last 30 d")
        await pilot.press("home", *["down"] * 5, "enter")
        await _shown(pilot, "TRIPPED")
        await asyncio.sleep(3)  # the rest of the range is being read
        await _save(pilot, "monitor-plot.svg", "counter, increase")


async def _shown(pilot: Pilot[None], words: str) -> str:
    """Return a screenshot as soon as it has these words."""
    assert isinstance(pilot.app, MonitorApp)
    end_s = time.monotonic() + PATIENCE_S
    while words.replace(" ", "&#160;") not in (svg := screenshot_of(pilot.app)):
        if time.monotonic() > end_s:
            raise SystemExit(f"the monitor did not show {words!r}")
        await asyncio.sleep(0.5)
    return svg


async def _save(pilot: Pilot[None], name: str, words: str) -> None:
    await pilot.pause(1)
    (FOLDER / name).write_text(await _shown(pilot, words), encoding="utf-8")


if __name__ == "__main__":
    main()
