"""Measures what `Consumer(completeness=True)` costs a site's link and the consumer, and how fresh its times are.

Edges have default settings and 200 devices. Bytes are counted as in `link`. `python -m bench.completeness CORE` is one
consumer, which prints the age of the oldest site's time every second. `python -m bench.fleet --completeness` runs it.
"""

import math
import sys
import time
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack
from pathlib import Path

from tests.sdk.streams import Core

from bench.link import DAY_S, SETTLE_S, carried, edge_behind_relay, publish_reading
from bench.parts import bench_gateway
from bench.report import Measurement, medians
from bench.sdk import START_S, fill
from tidegate import BlockingConsumer
from tidegate_values.payloads import values_of
from tidegate_wire.uplink.status_report import StatusReport

SECONDS = 170
WARM_UP_S = 25
EVENTS = 400_000


def run(directory: Path) -> list[Measurement]:
    with ThreadPoolExecutor(3) as threads:
        scenes = [threads.submit(_link, directory / f"{count}-consumers", count) for count in (0, 1, 3)]
        rows = [row for scene in scenes for row in scene.result()]
    return rows + _replays(directory)


def ages_s(core: str, *streams: str) -> Iterator[dict[str, float]]:
    """Yield the age of each site's time, about once a second."""
    with BlockingConsumer(*streams, core=core, start="latest", completeness=True) as consumer:
        for _ in consumer.batches(100_000, wait_s=1, yield_empty=True):
            times = consumer.complete_up_to()
            yield {site: time.time() - at.timestamp() if at else math.inf for site, at in times.items()}


def _link(directory: Path, consumers: int) -> list[Measurement]:
    def oldest_s() -> float:
        oldest = 0.0
        for ages in ages_s(gateway.core, "idle", "busy"):
            if time.monotonic() > from_s + SECONDS:
                break
            if time.monotonic() > from_s:
                oldest = max(oldest, ages["idle"])
        return oldest

    directory.mkdir()
    with bench_gateway(directory) as gateway, ExitStack() as stack, ThreadPoolExecutor(3) as threads:
        gateway.start("core")
        gateway.start("bridge")
        kinds = {"idle": (), "busy": (), "metered": ("--metered", "--uplink-linger-ms", "0")}
        sites = {name: stack.enter_context(edge_behind_relay(gateway, name, *words)) for name, words in kinds.items()}
        for port, _ in sites.values():
            for device in range(200):
                publish_reading(port, device)
        time.sleep(SETTLE_S)
        from_s = time.monotonic() + WARM_UP_S
        followers = [threads.submit(oldest_s) for _ in range(consumers)]
        time.sleep(WARM_UP_S)
        before = {name: carried(relay) for name, (_, relay) in sites.items()}
        for step in range(1, SECONDS // 5 + 1):
            publish_reading(sites["busy"][0], 0)
            time.sleep(max(0, from_s + 5 * step - time.monotonic()))
        rows = [
            Measurement(
                subject=f"{consumers} consumers: {name} site",
                value=(carried(relay) - before[name]) * DAY_S / SECONDS / 1e6,
                unit="MB/day",
                note="an event every 5 s" if name == "busy" else "no events",
            )
            for name, (_, relay) in sites.items()
        ]
        if followers:
            subject = f"{consumers} consumers: greatest age of the idle site's time"
            rows.append(Measurement(subject=subject, value=max(one.result() for one in followers), unit="s"))
    return rows


def _replays(directory: Path) -> list[Measurement]:
    with bench_gateway(directory) as gateway:
        gateway.start("core")
        fill(gateway.core, "history", EVENTS)
        producer, end_ms = Core(gateway.core).producer(), 1000 * (START_S + EVENTS + 1)
        report = StatusReport(edge="plant-7", online=False, time_ms=end_ms, complete_ms=end_ms)
        producer.produce("tidegate.edges", report.encode(), report.edge)
        assert producer.flush(60) == 0
        return medians([[_replay(gateway.core, is_on=is_on) for is_on in (False, True)] for _ in range(5)])


def _replay(core: str, *, is_on: bool) -> Measurement:
    times, called_s, cpu_s = set(), 0.0, time.process_time()
    with BlockingConsumer("history", core=core, until_end=True, completeness=is_on) as consumer:
        for events in consumer.batches():
            for event in events:
                values_of(event)
            if is_on and time.monotonic() > called_s + 1:
                times.add(consumer.complete_up_to()["plant-7"])
                called_s = time.monotonic()
    return Measurement(
        subject=f"replay with values, completeness={is_on}: CPU time",
        value=1e6 * (time.process_time() - cpu_s) / EVENTS,
        unit="us/event",
        note=f"the time advanced {len(times - {None})} times" if is_on else "",
    )


if __name__ == "__main__":
    for found in ages_s(sys.argv[1], "events"):
        print("age", max(found.values(), default=math.inf), flush=True)
