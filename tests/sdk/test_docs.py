"""The programs of the SDK's page run as printed, and the page leaves nothing of the public API out."""

from __future__ import annotations

import inspect
import re
import subprocess
import sys
from pathlib import Path

import pytest

import tidegate
import tidegate.errors
from tests.sdk.streams import Core
from tests.support.markdown import manual, programs_of
from tests.support.processes import wait_until
from tidegate import Consumer, ConsumerLimits, Event
from tidegate_wire.uplink.status_report import StatusReport

TEXT = manual("data/python")
PROGRAMS = [*programs_of(TEXT), *programs_of(manual("data/completeness"))]


@pytest.fixture(scope="module")
def telemetry(core: Core) -> Core:
    core.produce("events", 100)
    producer = core.producer()
    producer.produce("events", b"open", b"door")
    report = StatusReport(edge="plant-7", online=False, time_ms=1_700_000_100_000)
    producer.produce("tidegate.edges", report.encode(), b"plant-7")
    assert producer.flush(20) == 0
    return core


@pytest.mark.slow
@pytest.mark.parametrize("number", range(len(PROGRAMS)))
def test_a_program_of_the_documentation_runs(telemetry: Core, tmp_path: Path, number: int) -> None:
    program = PROGRAMS[number]
    (tmp_path / "reports.properties").write_text(f"bootstrap.servers={telemetry.address}\n")
    output = tmp_path / "output"
    with output.open("w") as file:
        process = subprocess.Popen(
            [sys.executable, "-u", "-c", program], stdout=file, stderr=subprocess.STDOUT, cwd=tmp_path
        )
        try:
            wait_until(lambda: process.poll() is not None or output.stat().st_size > 0, 30, "the program prints")
        finally:
            process.kill()
            process.wait()
    printed = output.read_text()
    assert printed
    assert "Traceback" not in printed, printed


def test_the_documentation_has_programs() -> None:
    assert len(PROGRAMS) >= 5


@pytest.mark.parametrize("name", sorted(name for name in (*dir(Event), *dir(Consumer)) if not name.startswith("_")))
def test_every_attribute_is_documented(name: str) -> None:
    assert re.search(rf"[`.]{name}\b", TEXT)


@pytest.mark.parametrize(
    "name",
    sorted(
        name
        for callable_ in (Consumer, ConsumerLimits)
        for name in inspect.signature(callable_).parameters
        if name != "streams"
    ),
)
def test_every_parameter_is_documented(name: str) -> None:
    assert re.search(rf"[`.(, ]{name}\b", TEXT)


@pytest.mark.parametrize("name", [*tidegate.__all__, *tidegate.errors.__all__])
def test_every_public_name_is_there_and_documented(name: str) -> None:
    assert hasattr(tidegate, name) or hasattr(tidegate.errors, name)
    assert re.search(rf"\b{name}\b", TEXT)
