"""Measures how fast a backlog drains: a million events wait at an edge, and then the bridge starts."""

import subprocess
import sys
import time
from contextlib import closing
from pathlib import Path

from tests.support.processes import Process
from tests.support.waiting import wait_until

from bench.generator import Load, Outcome, generate_elsewhere
from bench.parts import BenchGateway, StreamEnd, bench_gateway
from bench.report import Measurement

EVENTS = 1_000_000
PAYLOAD_BYTES = 100
CLIENTS = 10
WINDOW = 1_000
TIMEOUT_S = 300.0
EVENTS_PER_S_IN_BACKUP = 1_000

LIMIT = """The edge's processor is the limit: it reads runs, makes records of them, and compresses these. The next cut
is encoded while one is synced and sent. Payloads of one size on one topic are cut apart in one go, *varied* ones not.
"""


def run(directory: Path) -> list[Measurement]:
    with bench_gateway(directory) as gateway:
        filled = _fill(gateway, is_varied=False)
        disk_bytes = sum(path.stat().st_size for path in (directory / "edge").rglob("*") if path.is_file())
        backup = _backup(directory, gateway.edge)
        seconds, cpu = _drain(gateway)
        resident = gateway.resident_mib()
    payload = f"{EVENTS:,} events of {PAYLOAD_BYTES} B"
    return [
        Measurement(subject="filling the edge", value=filled.per_second, unit="PUBACK/s", note=payload),
        Measurement(subject="disk of the edge", value=disk_bytes / EVENTS, unit="B/event", note="payload 100 B"),
        backup,
        Measurement(
            subject="edge -> bridge -> core",
            value=EVENTS / seconds,
            unit="events/s",
            note=f"{seconds:.1f} s from the bridge being ready to the last event committed",
        ),
        _varied(directory / "varied"),
        *(Measurement(subject=f"CPU of {name} meanwhile", value=value, unit="s") for name, value in cpu.items()),
        *(
            Measurement(subject=f"RSS of {name} afterwards", value=value, unit="MiB")
            for name, value in resident.items()
        ),
    ]


def _varied(directory: Path) -> Measurement:
    directory.mkdir()
    with bench_gateway(directory) as gateway:
        _fill(gateway, is_varied=True)
        seconds, _ = _drain(gateway)
    note = "80 to 120 B, on eight topics of each device"
    return Measurement(subject="edge -> bridge -> core, varied", value=EVENTS / seconds, unit="events/s", note=note)


def _fill(gateway: BenchGateway, *, is_varied: bool) -> Outcome:
    gateway.start("core")
    gateway.start("edge")
    load = Load(
        server=gateway.edge,
        clients=CLIENTS,
        window=WINDOW,
        payload_bytes=PAYLOAD_BYTES,
        is_varied=is_varied,
        packets=EVENTS,
    )
    return generate_elsewhere(load)


def _drain(gateway: BenchGateway) -> tuple[float, dict[str, float]]:
    """Return the seconds that the drain took, and each component's CPU seconds."""
    with closing(StreamEnd(gateway.core)) as end:
        gateway.start("bridge")
        start_s, cpu_before = time.perf_counter(), gateway.cpu_seconds()
        seconds = end.wait_for(EVENTS, TIMEOUT_S) - start_s
    return seconds, {name: value - cpu_before[name] for name, value in gateway.cpu_seconds().items()}


def _backup(directory: Path, server: str) -> Measurement:
    """`tidegate edge backup` of the backlog, while devices go on publishing."""
    tidegate, ledger, copy = [sys.executable, "-m", "tidegate"], directory / "ledger.jsonl", directory / "backup.db"
    devices = [*tidegate, "sim", "--target", f"mqtt://{server}", "--devices", str(CLIENTS), "--ledger", str(ledger)]
    devices += ["--rate", str(EVENTS_PER_S_IN_BACKUP / CLIENTS), "--seconds", str(TIMEOUT_S)]

    def acknowledged() -> int:
        return ledger.read_bytes().count(b'"acknowledged"') if ledger.exists() else 0

    with Process(devices, directory / "sim.log"):
        wait_until(lambda: acknowledged() >= EVENTS_PER_S_IN_BACKUP, 60, "devices publish")
        before, start_s = acknowledged(), time.perf_counter()
        command = [*tidegate, "edge", "backup", str(copy), "--data-dir", str(directory / "edge")]
        subprocess.run(command, check=True, capture_output=True)
        seconds = time.perf_counter() - start_s
        rate = (acknowledged() - before) / seconds
    note = f"{copy.stat().st_size / 1e6:.0f} MB, with {rate:,.0f} events/s acknowledged meanwhile"
    return Measurement(subject="backup of the filled edge", value=seconds, unit="s", note=note)
