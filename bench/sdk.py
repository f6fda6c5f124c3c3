"""Compares the SDK with a plain confluent-kafka loop at reading events with their edge, topic and sequence. It also
measures reading their values, which are four numbers in flat JSON."""

import json
import os
import subprocess
import sys
from datetime import UTC, datetime
from pathlib import Path

import confluent_kafka
from tests.sdk.streams import Core
from tests.sinks.rig import create_stream
from tests.support.commits import CHECKOUT
from tests.support.processes import TidegatePart

from bench.parts import bench_gateway
from bench.report import Measurement, medians, ratio
from bench.sdk_loops import EVENTS, PLAIN, STREAM, TIMED_STREAM

RUNS = 5
START_S = 1_700_000_000

LIMIT = """The SDK builds an `Event` for each record, and reads each attribute through a property. CPU time is that of
the reading process, librdkafka's threads included. The ratios are of events per second of CPU time, and the aim is 0.7
in batches."""


def run(directory: Path) -> list[Measurement]:
    with bench_gateway(directory) as gateway:
        gateway.start("core")
        fill(gateway.core, STREAM)
        fill(gateway.core, TIMED_STREAM)
        command = [sys.executable, "-m", "bench.sdk_loops", gateway.core]
        rounds = json.loads(subprocess.check_output(command, cwd=CHECKOUT, env=os.environ | TidegatePart.source))
    return medians([_rows(seconds) for seconds in rounds])


def _rows(seconds: dict[str, list[float]]) -> list[Measurement]:
    rows = []
    for name, (wall_s, cpu_s) in seconds.items():
        rows.append(Measurement(subject=name, value=EVENTS / wall_s, unit="events/s"))
        rows.append(Measurement(subject=f"{name}: CPU time", value=1e6 * cpu_s / EVENTS, unit="us/event"))
        if name != PLAIN:
            rows.append(ratio(f"{name} / plain", seconds[PLAIN][1], cpu_s))
    return rows


def fill(core: str, stream: str, events: int = EVENTS) -> None:
    # With further, empty partitions, the first fetch may wait half a second for those.
    create_stream(Core(core), stream)
    producer = confluent_kafka.Producer({"bootstrap.servers": core, "queue.buffering.max.messages": events})
    for number in range(1, events + 1):
        time_s = START_S + number
        reading: dict[str, float | str] = {"starts": number, "celsius": 20 + number % 97 / 10, "bar": 3.61, "rssi": -70}
        if stream == TIMED_STREAM:
            reading["time"] = datetime.fromtimestamp(time_s, UTC).isoformat()
        headers = {"edge": "plant-7", "topic": "plant/7/boiler", "sequence": str(number), "received": f"{time_s}000"}
        producer.produce(
            stream, json.dumps(reading), b"boiler", partition=0, timestamp=1000 * time_s, headers=list(headers.items())
        )
    assert producer.flush(60) == 0
