"""Measures how many events and bytes report by exception saves on the recorded traces: `python -m bench.deadband`."""

import csv
import json
import time
from datetime import UTC, datetime
from pathlib import Path

from bench.report import Measurement, print_table
from tidegate_edge.devices.screening import Screening
from tidegate_edge.event_log.batches import BatchSetPlan
from tidegate_edge.event_log.event import Event, EventEncoder
from tidegate_edge.stream_settings import StreamSettings
from tidegate_sim.signals import bundled_traces

DEADBANDS = (0.5, 1.0, 2.0)
INTERVAL_S_MAX = 6 * 3600


def run(_directory: Path) -> list[Measurement]:
    rows = []
    for path in bundled_traces():
        events = _events_of(path)
        for deadband in DEADBANDS:
            passed = _passed(events, deadband)
            name = f"{path.stem.partition('_')[0]} temperature, deadband {deadband:g}"
            rows += [
                _saving(f"{name}: events", len(passed), len(events)),
                _saving(f"{name}: bytes", _batch_bytes(passed), _batch_bytes(events)),
            ]
    return rows


def _saving(subject: str, left: int, before: int) -> Measurement:
    note = f"{left:,} of {before:,} remain"
    return Measurement(subject=f"{subject} saved", value=100 * (1 - left / before), unit="%", note=note)


def _events_of(path: Path) -> list[Event]:
    events = []
    with path.open() as file:
        for row in csv.DictReader(file):
            time_ms = round(1000 * datetime.fromisoformat(row["timestamp"]).replace(tzinfo=UTC).timestamp())
            payload = json.dumps({"time": time_ms, "temperature": float(row["value"])}).encode()
            events.append(Event("climate", "sensor-1", "climate/sensor-1", time_ms, time_ms, payload, 1, None))
    return events


def _passed(events: list[Event], deadband: float) -> list[Event]:
    stream = StreamSettings(
        name="climate", topics=("#",), deadband={"temperature": deadband}, interval_s_max=INTERVAL_S_MAX
    )
    screening = Screening({stream.name: stream.intake_policy})
    return [event for event in events if screening.apply([event], event.event_time_ms / 1000).passed]


def _batch_bytes(events: list[Event]) -> int:
    """The size of one compressed batch, as after an outage."""
    rows = EventEncoder("plant-7").encode(range(1, len(events) + 1), events)
    return len(BatchSetPlan(1, 0, 0, 0, {0: 0}).encode(0, rows).record_batch)


if __name__ == "__main__":
    started_s = time.monotonic()
    print_table("deadband", run(Path()), time.monotonic() - started_s)
