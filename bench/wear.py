"""Measures an event's SD card writes and CPU time on an edge at a real site's rate, compared with mosquitto, and the
bridge's CPU time for each batch.
"""

import os
import re
import sqlite3
import subprocess
import sys
import time
from contextlib import closing
from pathlib import Path
from urllib.request import urlopen

from tests.support.peers import require_peer
from tests.support.ports import free_port
from tests.support.processes import Process, TidegatePart, accepts_connections
from tests.support.waiting import wait_until

from bench.parts import bench_gateway, cpu_seconds
from bench.report import Measurement, ratios
from tidegate_devtools.local import topology

DEVICES = 20
EVENTS_PER_S = 40
WARM_UP_S = 5
SECONDS = 10
RUNS = 5

EDGES = {
    "default settings": (),
    "disk_write_budget_gb_day = 0": ("--disk-write-budget-gb-day", "0"),
}
KEEP_DELIVERED_S = (3, 0)
"""Further edges. With 3, kept events expire every second instead of about hourly, so that row is an upper bound."""

LIMIT = """An event that is committed alone pays for a whole commit, batch and acknowledgement. The edge wakes up four
times for it, with cold CPU caches, and no function stands out. Events that share a commit share nearly all of that.
"""


def run(directory: Path) -> list[Measurement]:
    mosquitto = _mosquitto(directory)
    rows, card = list(mosquitto), _card_options()
    with bench_gateway(directory) as gateway:
        gateway.start("core")
        arguments = topology.bridge(gateway.bridge, gateway.core, "--metrics-listen", "127.0.0.1:0")
        bridge = gateway.stack.enter_context(TidegatePart(arguments, directory, name="bridge"))
        metrics = bridge.wait_ready()["metrics"]
        for number, (how, options) in enumerate(_edges(directory).items()):
            name = f"edge-{number}"
            arguments = topology.edge(name, "127.0.0.1:0", gateway.bridge, directory / name, *card, *options)
            with TidegatePart(arguments, directory, name=name) as edge:
                listen = edge.wait_ready()["listen"]
                batches, cpu_s = _batches(metrics), cpu_seconds(bridge.pid)
                ours = _measure(directory, f"tidegate edge, {how}", listen, edge.pid)
                rows += [*ours, *ratios(ours, mosquitto, "mosquitto")]
                batch_ms = 1000 * (cpu_seconds(bridge.pid) - cpu_s) / (_batches(metrics) - batches)
                rows.append(Measurement(subject=f"its bridge, {how}: CPU", value=batch_ms, unit="ms/batch"))
                subject, note = f"its event log, {how}: in use", "it grows if delivered events are kept"
                rows.append(Measurement(subject=subject, value=_log_kb(directory / name), unit="kB", note=note))
    return rows


def _card_options() -> tuple[str, ...]:
    """Declare the disk an SD card. An earlier commit's edge that lacks the option treats every disk as one."""
    command = [sys.executable, "-c", "from tidegate_edge.settings import EdgeSettings as s; print(*s.model_fields)"]
    settings = subprocess.check_output(command, env=os.environ | TidegatePart.source, text=True).split()
    return ("--sd-card-bytes", "32000000000") if "sd_card_bytes" in settings else ()


def _edges(directory: Path) -> dict[str, tuple[str, ...]]:
    """The options of each edge. Another commit's edge may not know `keep_delivered_s`."""
    edges = dict(EDGES)
    for seconds in () if TidegatePart.source else KEEP_DELIVERED_S:
        config = directory / f"keep-{seconds}.toml"
        config.write_text(f'streams = [{{ name = "events", topics = ["#"], keep_delivered_s = {seconds} }}]')
        edges[f"keep_delivered_s = {seconds}"] = ("--config", str(config))
    return edges


def _log_kb(data_dir: Path) -> float:
    with closing(sqlite3.connect(f"file:{data_dir}/event-log.db?mode=ro", uri=True)) as log:
        pages, free, size_bytes = (
            log.execute(f"PRAGMA {name}").fetchone()[0] for name in ("page_count", "freelist_count", "page_size")
        )
    return (pages - free) * size_bytes / 1000


def _batches(metrics: str) -> float:
    with urlopen(f"http://{metrics}/metrics", timeout=10) as response:
        (count,) = re.findall(rb"^tidegate_bridge_batches_total (\S+)", response.read(), re.MULTILINE)
    return float(count)


def _mosquitto(directory: Path) -> list[Measurement]:
    """Measure mosquitto with the closest durability that it offers: it saves after every change, and a persistent
    session receives the events.
    """
    port, config = free_port(), directory / "mosquitto.conf"
    config.write_text(
        f"listener {port} 127.0.0.1\nallow_anonymous true\nuser root\nlog_dest none\npersistence true\n"
        f"persistence_location {directory}/\nautosave_on_changes true\nautosave_interval 1\n"
    )
    subscriber = [
        require_peer("mosquitto_sub"),
        "-h",
        "127.0.0.1",
        "-p",
        str(port),
        "-c",
        "-i",
        "up",
        "-q",
        "1",
        "-t",
        "#",
    ]
    with Process([require_peer("mosquitto"), "-c", str(config)], directory / "mosquitto.log") as broker:
        wait_until(lambda: accepts_connections(port), 10, "mosquitto listens")
        with Process(subscriber, directory / "subscriber.log"):
            return _measure(directory, "mosquitto, saving at each change", f"127.0.0.1:{port}", broker.pid)


def _measure(directory: Path, name: str, server: str, pid: int) -> list[Measurement]:
    ledger = directory / f"ledger-{pid}.jsonl"
    command = [sys.executable, "-m", "tidegate", "sim", "--target", f"mqtt://{server}", "--trace", "bundled"]
    command += ["--devices", str(DEVICES), "--rate", str(EVENTS_PER_S / DEVICES), "--ledger", str(ledger)]
    with Process([*command, "--seconds", str(WARM_UP_S + SECONDS + 1)], directory / "sim.log"):
        wait_until(ledger.exists, 60, "the devices have started")
        time.sleep(WARM_UP_S)
        before = _counters(pid, ledger)
        time.sleep(SECONDS)
        events, *costs = (now - then for now, then in zip(_counters(pid, ledger), before, strict=True))
    note = f"{EVENTS_PER_S} events/s from {DEVICES} devices"
    kinds = (("to the disk", "B/event"), ("write calls", "calls/event"), ("CPU", "ms/event"))
    return [
        Measurement(subject=f"{name}: {what}", value=cost / events, unit=unit, note=note)
        for (what, unit), cost in zip(kinds, costs, strict=True)
    ]


def _counters(pid: int, ledger: Path) -> tuple[float, ...]:
    """Events acknowledged, bytes sent to the block device, write calls, CPU in ms."""
    io = dict(line.split(": ") for line in Path(f"/proc/{pid}/io").read_text(encoding="ascii").splitlines())
    acknowledged = ledger.read_text(encoding="utf-8").count('"acknowledged"')
    return acknowledged, int(io["write_bytes"]), int(io["syscw"]), 1000 * cpu_seconds(pid)
