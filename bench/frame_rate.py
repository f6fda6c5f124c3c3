"""Compares the rate at which `to_arrow` and `to_pandas` build a frame of values with that of release 0.5.0. The events
are in memory, and each has four numbers in flat JSON."""

import gc
import json
import os
import subprocess
import sys
import time
from datetime import UTC, datetime
from itertools import product
from pathlib import Path

from tests.support.commits import CHECKOUT, V0_5_0

from bench.report import Measurement, Skipped, ratio
from tidegate import Event, frames
from tidegate_values.mappings import TopicMappings

RUNS = 3
EVENTS_BY_SENSORS = {100: 30_000, 30_000: 150_000}
FUNCTIONS = ("to_arrow", "to_pandas")
START_MS = 1_700_000_000_000

LIMIT = """The ratios are of events per second of CPU time, and the aim is 2. They leave out the consumer, which the
benchmark `frames` includes. Python handles each event once, to parse it and to find its sensor. A sensor's first event
costs several times as much as a later one."""


def run(_directory: Path) -> list[Measurement]:
    try:
        released = {"PYTHONPATH": V0_5_0.python_path()}
    except LookupError as error:
        raise Skipped(str(error)) from error
    results = []
    for sensors, payload in product(EVENTS_BY_SENSORS, ("flat", "with an ISO time")):
        command = [sys.executable, "-m", "bench.frame_rate", str(sensors), payload]
        theirs, ours = (
            json.loads(subprocess.check_output(command, cwd=CHECKOUT, env=os.environ | more)) for more in (released, {})
        )
        for name in FUNCTIONS:
            note = f"{ours[name]:.1f} us an event, against {theirs[name]:.1f}"
            results.append(ratio(f"{name}, {sensors:,} sensors, {payload} / 0.5.0", theirs[name], ours[name], note))
    return results


def _event(number: int, sensor: int, mappings: TopicMappings, *, has_time: bool) -> Event:
    time_ms = START_MS + 10 * number
    reading: dict[str, float | str] = {"starts": number, "celsius": 20 + number % 97 / 10, "bar": 3.61, "rssi": -70}
    if has_time:
        reading["time"] = datetime.fromtimestamp(time_ms / 1000, UTC).isoformat(timespec="milliseconds")
    edge, device, topic = f"plant-{sensor // 3}", f"boiler-{sensor}", f"boilers/{sensor}"
    event = Event.of(reading, edge=edge, device=device, topic=topic, time=time_ms, sequence=number, mappings=mappings)
    assert event.edge  # indexes the headers, which the first function would otherwise do for the second
    return event


def _measure(sensors: int, *, has_time: bool) -> dict[str, float]:
    """Return each function's CPU time for an event in us, as the least of three rounds."""
    count, mappings = EVENTS_BY_SENSORS[sensors], TopicMappings()
    events = [_event(number, number % sensors, mappings, has_time=has_time) for number in range(1, count + 1)]
    frames.to_pandas(events[:1], rows="values")  # loads the libraries
    gc.freeze()  # a consumer holds few events, so the collector must not visit these
    rounds: dict[str, list[float]] = {name: [] for name in FUNCTIONS}
    for name in 3 * FUNCTIONS:
        gc.collect()
        started_s = time.process_time()
        rows = len(getattr(frames, name)(events, rows="values"))
        rounds[name].append(1e6 * (time.process_time() - started_s) / count)
        assert rows == count * (4 + has_time)
    return {name: min(times_us) for name, times_us in rounds.items()}


if __name__ == "__main__":
    print(json.dumps(_measure(int(sys.argv[1]), has_time=sys.argv[2] != "flat")))
