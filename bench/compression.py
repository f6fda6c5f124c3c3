"""Measures what a stream's `compression.type` costs while a backlog of JSON readings drains, and when it is read."""

import random
import subprocess
import sys
import time
from contextlib import closing
from pathlib import Path

from confluent_kafka import OFFSET_BEGINNING, Consumer, TopicPartition
from tests.support.device import Device
from tests.support.processes import TidegatePart
from tests.support.relay import Relay

from bench.parts import EAGER, StreamEnd, bench_gateway
from bench.report import Measurement, ratio
from tidegate_devtools.local import topology
from tidegate_devtools.local.topology import STREAM
from tidegate_runtime.address import Address

DEVICES, EVENTS_EACH, WINDOW = 20, 20_000, 500
EVENTS = DEVICES * EVENTS_EACH
PARTITIONS = 4
TIMEOUT_S = 300.0

LIMIT = """With gzip, the bridge compresses each batch again. The edge sends zstd in both cases."""


def run(directory: Path) -> list[Measurement]:
    gzip, zstd = (_measure(directory / codec, codec) for codec in ("gzip", "zstd"))
    rows = []
    for subject, unit in gzip:
        values = {"gzip": gzip[subject, unit], "zstd": zstd[subject, unit]}
        rows += [Measurement(subject=f"{subject}, {codec}", value=values[codec], unit=unit) for codec in values]
        rows.append(ratio(f"{subject}, gzip / zstd", values["gzip"], values["zstd"]))
    return rows


def _measure(directory: Path, codec: str) -> dict[tuple[str, str], float]:
    directory.mkdir()
    with bench_gateway(directory) as gateway, Relay(Address.parse(gateway.bridge).port) as relay:
        gateway.start("core")
        create = [sys.executable, "-m", "tidegate", "stream", "create", STREAM, f"--partitions={PARTITIONS}"]
        create += [f"--core={gateway.core}", f"--set=compression.type={codec}"]
        subprocess.run(create, check=True, capture_output=True)
        arguments = topology.edge("bench", gateway.edge, f"127.0.0.1:{relay.port}", directory / "edge", *EAGER)
        gateway.parts["edge"] = gateway.stack.enter_context(TidegatePart(arguments, directory, name="edge"))
        gateway.parts["edge"].wait_ready()
        _fill(Address.parse(gateway.edge).port)
        with closing(StreamEnd(gateway.core)) as end:
            gateway.start("bridge")
            start_s, before = time.perf_counter(), gateway.cpu_seconds()
            seconds = end.wait_for(EVENTS, TIMEOUT_S) - start_s
        cpu_s = {name: value - before[name] for name, value in gateway.cpu_seconds().items()}
        cpu_s["consumer"] = _read(gateway.core)
        stored_bytes = sum(path.stat().st_size for path in directory.glob(f"core/{STREAM}-*/*.log"))
        return {
            ("uplink", "B/event"): (relay.bytes_up + relay.bytes_down) / EVENTS,
            ("stored", "B/event"): stored_bytes / EVENTS,
            ("draining", "events/s"): EVENTS / seconds,
            **{(f"CPU of the {name}", "us/event"): 1e6 * value / EVENTS for name, value in cpu_s.items()},
        }


def _fill(port: int) -> None:
    chance, reading = random.Random(1), b'{"celsius":%.2f,"humidity":%.1f,"battery":%d,"door":"closed"}'
    for number in range(DEVICES):
        with Device(port, f"freezer-{number}") as device:
            device.connect()
            for _ in range(EVENTS_EACH // WINDOW):
                values = [(chance.gauss(-18, 1), chance.gauss(60, 5), chance.randint(90, 99)) for _ in range(WINDOW)]
                device.publish_acknowledged([reading % one for one in values], topic=f"freezers/{number}")


def _read(core: str) -> float:
    """Return the CPU seconds in which librdkafka reads the stream."""
    with closing(Consumer({"bootstrap.servers": core, "group.id": "bench", "fetch.queue.backoff.ms": 5})) as consumer:
        start_s, count, deadline_s = time.process_time(), 0, time.monotonic() + TIMEOUT_S
        consumer.assign([TopicPartition(STREAM, index, OFFSET_BEGINNING) for index in range(PARTITIONS)])
        while count < EVENTS:
            if time.monotonic() > deadline_s:
                raise TimeoutError(f"only {count} of {EVENTS} events were read")
            count += len(consumer.consume(1_000, 1))
        return time.process_time() - start_s
