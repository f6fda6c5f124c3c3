"""The SDK's examples run, and its pages leave nothing of the public API out."""

import inspect
import re
import sqlite3
import subprocess
import sys
from contextlib import chdir, closing
from pathlib import Path

import pytest

import tidegate
import tidegate.errors
from tests.sdk.streams import Core
from tests.support.examples import EXAMPLES, example
from tests.support.markdown import manual, programs_of
from tests.support.processes import Process
from tests.support.waiting import wait_until
from tidegate import Consumer, ConsumerLimits, Event
from tidegate_wire.uplink.status_report import StatusReport

TEXT = "\n".join(map(manual, ("data/python", "data/pandas", "data/exactly-once", "reference/sdk")))
PRINTED = {
    "read_events.py": r"plant-7 d-0 plant/7/d-0 b'.*100}'",
    "highest_temperatures.py": r"shop-1 +freezers/1 .* -12\.5",
    "service.py": r"plant-7.*d-0.*100}",
    "store_in_sqlite.py": r"stored \d+ events",
    "last_values.py": r"plant-7 d-0 b'.*100}'",
    "count_by_minute.py": r"plant-7 d-0 2023-11-14 22:14:00\+00:00 25",
    "complete_times.py": r"the core has all that plant-7 received before 2023-11-14 22:1",
}


@pytest.fixture(scope="module")
def telemetry(core: Core) -> Core:
    core.produce("events", 100)
    producer = core.producer()
    producer.produce("events", b"open", b"door")
    for celsius in (b"-12.5", b"-18"):
        headers = {"edge": "shop-1", "topic": "freezers/1"}
        producer.produce("events", b'{"celsius": %b}' % celsius, b"freezer-1", headers=headers)
    report = StatusReport(edge="plant-7", online=False, time_ms=1_700_000_100_000)
    producer.produce("tidegate.edges", report.encode(), b"plant-7")
    assert producer.flush(20) == 0
    return core


@pytest.mark.slow
@pytest.mark.parametrize("name", sorted({file.name for file in EXAMPLES.glob("python/*.py")} - {"decode_binary.py"}))
def test_an_example_prints_what_the_stream_holds(telemetry: Core, tmp_path: Path, name: str) -> None:
    (tmp_path / "reports.properties").write_text(f"bootstrap.servers={telemetry.address}\n")
    command = [sys.executable, "-u", str(example(f"python/{name}"))]
    with chdir(tmp_path), Process(command, tmp_path / "output") as program:
        wait_until(lambda: not program.running() or re.search(PRINTED[name], program.output()), 60, "it prints")
    assert re.search(PRINTED[name], program.output())
    assert "Traceback" not in program.output()
    if name == "store_in_sqlite.py":
        with closing(sqlite3.connect(tmp_path / "readings.db")) as db:
            assert all(db.execute("SELECT (SELECT count(*) FROM readings), count(*) FROM offsets").fetchone())


@pytest.mark.slow
def test_the_fragments_on_the_pages_run() -> None:
    values, event, _ = (
        subprocess.check_output([sys.executable, "-c", fragment], text=True)
        for fragment in programs_of(TEXT + manual("reference/sensor-identity"))  # the last one asserts its result
    )
    assert [values] == programs_of(manual("data/python", "Get the values in a payload"), "text")
    assert "{'celsius': -12}" in event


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
