"""Runs the real alarm service with 100 rules over 100,000 series, beside a loop that only reads the same values.
100 sites have 1,000 sensors each. A sensor sends four numbers, and has a limit and a `silent_for` on one of them. One
sensor in 100 raises and clears an alarm."""

import asyncio
import json
import re
import time
from pathlib import Path
from urllib.request import urlopen

import confluent_kafka
import psutil
from tests.sdk.streams import Core
from tests.sinks.rig import create_stream
from tests.support.ports import free_port
from tests.support.processes import TidegatePart

from bench.parts import bench_gateway
from bench.report import Measurement, ratio
from tidegate import Consumer
from tidegate_values.payloads import values_of
from tidegate_wire.uplink.event import EDGES_STREAM
from tidegate_wire.uplink.status_report import StatusReport

RUNS = 1
SITES, SENSORS, KINDS, ROUNDS = 100, 1000, 50, 10
SERIES = SITES * SENSORS
EVENTS = SERIES * ROUNDS

LIMIT = """Reading the payloads, and finding the series. The ratio is of events per second of CPU time, once the
service knows all series. The aim is 0.5."""


def run(directory: Path) -> list[Measurement]:
    with bench_gateway(directory) as gateway:
        gateway.start("core")
        core, metrics, config = gateway.core, f"127.0.0.1:{free_port()}", directory / "alarms.toml"
        for stream in ("events", EDGES_STREAM):
            create_stream(Core(core), stream)
        config.write_text(
            "".join(
                f'[[alarm]]\nname = "{name} {kind}"\ntopic = "kind-{kind}/+"\nfield = "celsius"\n{condition}\n'
                for kind in range(KINDS)
                for name, condition in (("warm", 'above = -15\nfor = "2m"'), ("silent", 'silent_for = "1h"'))
            )
        )
        start_ms = round(1000 * time.time()) - 60_000 * ROUNDS
        arguments = ["alarms", "--core", core, "--config", str(config), "--metrics-listen", metrics]
        with TidegatePart(arguments, directory, name="alarms") as service:
            service.wait_ready()
            process = psutil.Process(service.pid)
            _produce(core, start_ms, range(1))
            _wait_for(metrics, "series", SERIES)
            began_s = sum(process.cpu_times()[:2])
            _produce(core, start_ms, range(1, ROUNDS + 1))
            _wait_for(metrics, "events_total", SERIES + EVENTS)
            service_s, memory = sum(process.cpu_times()[:2]) - began_s, process.memory_info().rss
            assert service.output().count("alarm_cleared") == SERIES // 100
        values_s = asyncio.run(_read_values(core))
    return [
        Measurement(subject="reading values alone", value=EVENTS / values_s, unit="events/s"),
        Measurement(subject="alarm service", value=EVENTS / service_s, unit="events/s"),
        ratio("alarm service / reading values", values_s, service_s),
        Measurement(subject="alarm service: memory", value=memory / 2**20, unit="MiB"),
    ]


def _produce(core: str, start_ms: int, rounds: range) -> None:
    producer = confluent_kafka.Producer({"bootstrap.servers": core, "queue.buffering.max.messages": 2 * SERIES})
    for turn in rounds:
        for site in (f"site-{number}" for number in range(SITES)):
            for sensor in range(SENSORS):
                time_ms = start_ms + 60_000 * turn + sensor
                celsius = -9 if sensor % 100 == 0 and 2 <= turn <= 5 else -20 - (sensor + turn) % 30 / 10
                payload = json.dumps({"starts": turn, "celsius": celsius, "bar": 3.61, "rssi": -70})
                headers = {"edge": site, "topic": f"kind-{sensor % KINDS}/{site}-{sensor}"}
                headers |= {"sequence": str(turn * SENSORS + sensor + 1), "received": str(time_ms)}
                producer.produce("events", payload, f"sensor-{sensor}", partition=0, timestamp=time_ms, headers=headers)
            assert producer.flush(120) == 0
            report = StatusReport(edge=site, online=True, time_ms=time_ms, complete_ms=time_ms, interval_ms=3_600_000)
            producer.produce(EDGES_STREAM, report.encode(), site, partition=0)
    assert producer.flush(120) == 0


def _wait_for(metrics: str, name: str, count: int) -> None:
    for _ in range(1200):
        with urlopen(f"http://{metrics}/metrics") as response:
            if float(re.findall(rf"^tidegate_alarms_{name} (.+)", response.read().decode(), re.M)[0]) == count:
                return
        time.sleep(0.5)
    raise TimeoutError(name)


async def _read_values(core: str) -> float:
    count, began_s = 0, time.process_time()
    async with Consumer("events", core=core, start={0: SERIES}, until_end=True) as consumer:
        async for events in consumer.batches():
            for event in events:
                _ = event.device, event.edge, event.topic
                count += len(values_of(event))
    assert count == 4 * EVENTS
    return time.process_time() - began_s
