"""Measures what `site_key_streams` costs in a bridge's record checks and in storage: `python -m bench.site_keys`."""

import json
import time
from pathlib import Path
from random import Random

from bench.report import Measurement, medians, print_table
from tidegate_bridge.uplink.batch_checks import check_form
from tidegate_bridge.uplink.record_checks import check_records
from tidegate_bridge.uplink.site_keys import SiteKeys
from tidegate_edge.event_log.batches import BatchSetPlan
from tidegate_edge.event_log.event import Event, EventEncoder
from tidegate_wire.uplink.messages import Batch

EVENTS = 5_000
BYTES_MAX = 16 * 1024 * 1024


def run(_directory: Path) -> list[Measurement]:
    random, events = Random(1), []
    for number in range(EVENTS):
        device, time_ms = f"freezer-{number % 50}", 1_700_000_000_000 + 20 * number
        payload = json.dumps({"time": time_ms, "celsius": round(random.gauss(-18, 1), 2)}).encode()
        events.append(Event("events", device, f"freezers/{device}", time_ms, time_ms, payload, 1, None))
    encoded = BatchSetPlan(1, 0, 0, 0, {}).encode(0, EventEncoder("shop-1").encode(range(1, EVENTS + 1), events))
    batch = Batch(stream="events", partition=0, record_batch=encoded.record_batch, sent_ms=0)
    return medians([_check(batch, "device keys") + _check(batch, "site keys", "events") for _ in range(21)])


def _check(batch: Batch, name: str, *patterns: str) -> list[Measurement]:
    checked, started_s = check_form("shop-1", batch, BYTES_MAX, BYTES_MAX), time.process_time()
    list(check_records(checked, SiteKeys(patterns, BYTES_MAX), to_gzip=True))
    cpu_s = time.process_time() - started_s
    return [
        Measurement(subject=f"{name}: CPU time for an event", value=1e6 * cpu_s / EVENTS, unit="µs"),
        Measurement(subject=f"{name}: stored size of an event", value=len(checked.converted) / EVENTS, unit="B"),
    ]


if __name__ == "__main__":
    started_s = time.monotonic()
    print_table("site keys", run(Path()), time.monotonic() - started_s)
