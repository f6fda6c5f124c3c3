"""What the PostgreSQL sink's benchmarks share: the servers, the sensors' events, and the layouts of the history.

TIDEGATE_BENCH_SINK_SCALE multiplies the number of events. For example, 0.05 is enough to try a benchmark.
"""

import json
import math
import os
import random
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from dataclasses import dataclass
from pathlib import Path

from tests.sdk.streams import Core
from tests.sinks.rig import running_core, sink
from tests.support.postgres import Postgres, postgres_programs, query
from tests.support.processes import TidegatePart

from bench.report import Skipped

SCALE = float(os.environ.get("TIDEGATE_BENCH_SINK_SCALE", "1"))
START_S = 1_700_006_400  # midnight in UTC
DAY_S = 86_400
COMPACT = "--compact-history"

Reading = Callable[[int, int, int], dict[str, float]]
"""Makes a payload from the event's number, its sensor's number, and its time in ms."""


def scaled(count: int) -> int:
    return max(1, round(count * SCALE))


@dataclass(frozen=True, slots=True, kw_only=True)
class Sensors:
    """Sensors that take turns, so that their events are interleaved. Each sends one event in a period."""

    count: int
    sites: int
    reading: Reading
    period_s: int = 60
    has_jitter: bool = False
    """Whether the sensors are spread over the period, and each event is late by a random time of up to 0.5 s."""

    def events_in(self, seconds: int) -> int:
        return self.count * (seconds // self.period_s)

    def produce(self, core: Core, stream: str, numbers: range) -> None:
        """The payloads have no time, so an event's time is its receive time, as it is at an edge."""
        producer, draw = core.producer(), random.Random(numbers.start)
        slot_ms = 1000 * self.period_s // self.count
        for number in numbers:
            period, sensor = divmod(number, self.count)
            time_ms = 1000 * (START_S + self.period_s * period)
            time_ms += sensor * slot_ms + draw.randrange(min(500, slot_ms)) if self.has_jitter else sensor % 1000
            device, payload = f"sensor-{sensor}", json.dumps(self.reading(number, sensor, time_ms))
            headers = {"edge": f"plant-{sensor % self.sites}", "topic": f"sensors/{device}"}
            headers |= {"sequence": str(number // self.sites + 1), "received": str(time_ms)}
            producer.produce(stream, payload, device, timestamp=time_ms, headers=headers)
            if number % 20_000 == 0:
                assert producer.flush(120) == 0
        assert producer.flush(120) == 0


def freezer_reading(number: int, sensor: int, time_ms: int) -> dict[str, float]:
    """The sizing page's message of about 50 bytes. Two values swing and have noise, and the battery runs down."""
    draw, hours = random.Random(number), (time_ms / 1000 - START_S) / 3600
    swing = math.sin(5 * hours + sensor)
    return {
        "celsius": round(-20 + 1.5 * swing + draw.gauss(0, 0.1), 2),
        "humidity": round(52 + 4 * swing + draw.gauss(0, 1)),
        "battery": 97 - sensor % 30 - int(hours / 200),
    }


@contextmanager
def core_and_database(directory: Path) -> Iterator[tuple[Core, Postgres]]:
    if postgres_programs() is None:
        raise Skipped("PostgreSQL is not installed")
    with Postgres() as postgres, running_core(directory) as core:
        yield core, postgres


def copy_all(core: Core, stream: str, dsn: str, directory: Path, *options: str) -> None:
    """Run the sink until it has stored all events and finished its upkeep."""
    with sink("postgres", core, stream, directory, "--dsn", dsn, "--until-end", *options) as process:
        assert process.wait(3600) == 0, process.output()


def has_compact_history(directory: Path) -> bool:
    """Whether the sink under test has the option. That of 0.5.0 does not."""
    with TidegatePart(["sink", "postgres", COMPACT, "--help"], directory, name="help") as process:
        return process.wait(120) == 0


def packed_note(dsn: str, values: int) -> str:
    """Describe how many of a compact history's values are packed. It fails if none are."""
    packed = query(dsn, "SELECT sum(cardinality(offsets)) FROM readings_packed")[0][0]
    assert packed, "the sink has packed nothing"
    return f"{packed / values:.1%} of the values are packed"
