"""Measures what shared commits add to the latency at 40 events a second, and what they write, on each kind of disk."""

import statistics
import time
from collections import defaultdict
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack, closing
from pathlib import Path
from typing import NamedTuple

from confluent_kafka import Consumer, TopicPartition
from tests.support.device import Device
from tests.support.processes import TidegatePart
from tests.support.waiting import wait_until

from bench.parts import BenchGateway, bench_gateway, cpu_seconds
from bench.report import Measurement, ratio
from tidegate_devtools.local import topology
from tidegate_runtime.address import Address

DEVICES = 20
EVENTS_PER_S = 40
RAISED_EVERY = 5
WARM_UP_S = 12
"""The raised stream uses up an SD card's credit for bursts in this time."""
SECONDS = 20
STREAMS = {"raised": "priority 9", "events": "other events"}

CONTROL, SSD, CARD, PLAIN_CARD = "committing at once", "SSD", "SD card", "SD card without priorities"
EDGES = {
    CONTROL: (9, "--commit-interval-ms-max=0"),
    SSD: (9, "--sd-card-bytes=0"),
    CARD: (9, "--sd-card-bytes=32000000000"),
    PLAIN_CARD: (5, "--sd-card-bytes=32000000000"),
}
"""The priority of the stream `raised`, and an option. The edges run side by side, on the same real disk."""

LIMIT = """On an SD card, a raised priority moves commits and does not add them. The 8 raised events a second share five
commits at QoS 1, and one at QoS 0. The sensors are evenly spread over their period, which suits that best.
"""


class Site(NamedTuple):
    pid: int
    devices: list[Device]


def run(directory: Path) -> list[Measurement]:
    rows: list[Measurement] = []
    for qos in (0, 1):
        (home := directory / f"qos-{qos}").mkdir()
        with bench_gateway(home) as gateway, ExitStack() as stack, ThreadPoolExecutor(1) as pool:
            gateway.start("core")
            gateway.start("bridge")
            sites = {name: _start_site(gateway, stack, name) for name in EDGES}
            consumer = stack.enter_context(closing(_consumer(gateway.core)))
            costs = pool.submit(_publish, sites, qos)
            rows += _rows(qos, _medians_ms(consumer), costs.result())
    return rows


def _start_site(gateway: BenchGateway, stack: ExitStack, name: str) -> Site:
    (priority, option), edge_id = EDGES[name], name.lower().replace(" ", "-")
    config = gateway.directory / f"{edge_id}.toml"
    config.write_text(f'streams = [{{ name = "raised", topics = ["door"], priority = {priority} }}]')
    arguments = topology.edge(
        edge_id, "127.0.0.1:0", gateway.bridge, gateway.directory / edge_id, f"--config={config}", option
    )
    edge = stack.enter_context(TidegatePart(arguments, gateway.directory, name=edge_id))
    port = Address.parse(edge.wait_ready()["listen"]).port
    devices = [stack.enter_context(Device(port, f"sensor-{number}")) for number in range(DEVICES)]
    for device in devices:
        device.connect()
    return Site(edge.pid, devices)


def _consumer(core: str) -> Consumer:
    consumer = Consumer({"bootstrap.servers": core, "group.id": "bench", "log_level": 0, "enable.auto.commit": False})
    wait_until(lambda: STREAMS.keys() <= consumer.list_topics(timeout=10).topics.keys(), 60, "the streams exist")
    topics = consumer.list_topics(timeout=10).topics
    consumer.assign([TopicPartition(name, number, 0) for name in STREAMS for number in topics[name].partitions])
    return consumer


def _publish(sites: dict[str, Site], qos: int) -> dict[str, list[float]]:
    """Publish to the sites in turn. Return each one's written bytes and CPU seconds after the warm-up."""
    began_s, before = time.monotonic() + WARM_UP_S, {}
    for step in range(-EVENTS_PER_S * WARM_UP_S, EVENTS_PER_S * SECONDS):
        if not step:
            before = {name: _counters(site.pid) for name, site in sites.items()}
        for turn, site in enumerate(sites.values()):
            time.sleep(max(0, began_s + (step + turn / len(sites)) / EVENTS_PER_S - time.monotonic()))
            payload, topic = f"{turn} {step} {time.monotonic():.6f}", "meter" if step % RAISED_EVERY else "door"
            site.devices[step % DEVICES].publish(payload.encode(), qos and step % 65_535 + 1, qos=qos, topic=topic)
    return {
        name: [now - then for now, then in zip(_counters(site.pid), before[name], strict=True)]
        for name, site in sites.items()
    }


def _counters(pid: int) -> tuple[float, float]:
    io = dict(line.split(": ") for line in Path(f"/proc/{pid}/io").read_text(encoding="ascii").splitlines())
    return int(io["write_bytes"]), cpu_seconds(pid)


def _medians_ms(consumer: Consumer) -> dict[tuple[str, str], float]:
    """Return the median latency after the warm-up, by edge and stream."""
    names, latencies_ms = list(EDGES), defaultdict(list)
    for _ in range(len(EDGES) * EVENTS_PER_S * (WARM_UP_S + SECONDS)):
        record = consumer.poll(30)
        if record is None or record.error():
            raise TimeoutError(f"an event has not reached the consumer: {record and record.error()}")
        turn, step, sent_s = record.value().split()
        if int(step) >= 0:
            latencies_ms[names[int(turn)], record.topic()].append(1000 * (time.monotonic() - float(sent_s)))
    return {key: statistics.median(values) for key, values in latencies_ms.items()}


def _rows(qos: int, medians_ms: dict[tuple[str, str], float], costs: dict[str, list[float]]) -> list[Measurement]:
    rows, events = [], EVENTS_PER_S * SECONDS
    for name in (SSD, CARD):
        for stream, which in STREAMS.items():
            ours_ms, control_ms = medians_ms[name, stream], medians_ms[CONTROL, stream]
            subject = f"QoS {qos}, {name}, {which}: p50 above {CONTROL}"
            note = f"{ours_ms:.0f} ms against {control_ms:.0f}"
            rows.append(Measurement(subject=subject, value=ours_ms - control_ms, unit="ms", note=note))
    for name, (written_bytes, cpu_s) in costs.items():
        subject = f"QoS {qos}, {name}: to the disk"
        note = f"{written_bytes / SECONDS * 86_400 / 1e9:.1f} GB a day; {1000 * cpu_s / events:.1f} ms of CPU an event"
        rows.append(Measurement(subject=subject, value=written_bytes / events, unit="B/event", note=note))
    if plain_bytes := costs[PLAIN_CARD][0]:  # tmpfs counts no writes
        rows.append(
            ratio(f"QoS {qos}, {CARD}: writes with a busy raised stream / without", costs[CARD][0], plain_bytes)
        )
    return rows
