"""Measures the bytes that an event takes on the uplink, beside a mosquitto bridge: alone, at 40/s, and in a backlog.

Bytes are counted as in `link`. Twenty sensors send either 30 bytes or a zigbee2mqtt reading, with QoS 1. At 40 events/s
the disk matters, because the events of one commit share a batch. A busy machine also makes larger batches.
"""

import json
import random
import shutil
import time
from collections.abc import Callable, Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import AbstractContextManager, ExitStack, contextmanager
from pathlib import Path

from tests.support.device import Device
from tests.support.relay import Relay
from tests.support.waiting import wait_until

from bench.link import SETTLE_S, carried, edge_behind_relay, mosquitto_behind_relay, small_reading
from bench.parts import EAGER, bench_gateway
from bench.report import Measurement, Skipped, ratios

RUNS = 1
SENSORS = 20
RATE_HZ = 40
STEADY_S = 20
LONE_INTERVAL_S = 1.0
BACKLOG_EVENTS = 10_000
QUIET_S = 2.0
CARD = ("--sd-card-bytes", "32000000000")
LINGER = ("--uplink-linger-ms", "100")

LIMIT = """A batch and its acknowledgement take 104 B of TCP/IP headers, as mosquitto's PUBLISH and PUBACK do."""

Site = AbstractContextManager[tuple[int, Relay]]


def zigbee_reading() -> bytes:
    fields = {
        "battery": random.randint(60, 100),
        "humidity": round(random.uniform(30, 60), 2),
        "linkquality": random.randint(20, 200),
        "power_outage_count": 7,
        "pressure": round(random.uniform(990, 1020), 1),
        "temperature": round(random.uniform(18, 24), 2),
        "update": {"installed_version": 8704, "latest_version": 8704, "state": "idle"},
        "voltage": random.randrange(2900, 3100, 5),
    }
    return json.dumps(fields, separators=(",", ":")).encode()


def run(directory: Path) -> list[Measurement]:
    if (program := shutil.which("mosquitto")) is None:
        raise Skipped("mosquitto is not installed")
    rows: list[Measurement] = []
    with bench_gateway(directory) as gateway, ThreadPoolExecutor(4) as threads:
        gateway.start("core")
        gateway.start("bridge")
        for name, reading in (("small", small_reading), ("zigbee2mqtt", zigbee_reading)):
            sites = {
                "mosquitto's bridge": mosquitto_behind_relay(program, directory / f"mosquitto-{name}"),
                "Tidegate": edge_behind_relay(gateway, f"disk-{name}", *EAGER),
                "Tidegate on a card": edge_behind_relay(gateway, f"card-{name}", *EAGER, *CARD),
                "Tidegate with linger": edge_behind_relay(gateway, f"linger-{name}", *EAGER, *LINGER),
            }
            theirs, *ours = (threads.submit(_measure, f"{who}, {name}", site, reading) for who, site in sites.items())
            rows += theirs.result()
            for one in ours:
                rows += [*one.result(), *ratios(one.result(), theirs.result(), "mosquitto")]
    return rows


def _measure(who: str, site: Site, reading: Callable[[], bytes]) -> list[Measurement]:
    rows: list[Measurement] = []
    with site as (port, relay), ExitStack() as stack:

        @contextmanager
        def counted(load: str, events: int) -> Iterator[None]:
            before = _quiet_bytes(relay)
            yield
            rows.append(Measurement(subject=f"{who}: {load}", value=(_quiet_bytes(relay) - before) / events, unit="B"))

        sensors = [stack.enter_context(Device(port, f"sensor-{number:04}")) for number in range(SENSORS)]
        for sensor in sensors:
            sensor.connect()
        _publish(sensors, reading, RATE_HZ * SETTLE_S, 1 / RATE_HZ)
        with counted(f"at {RATE_HZ} events/s", RATE_HZ * STEADY_S):
            _publish(sensors, reading, RATE_HZ * STEADY_S, 1 / RATE_HZ)
        with counted("alone", SENSORS):
            _publish(sensors, reading, SENSORS, LONE_INTERVAL_S)
        with counted("in a backlog, with the reconnect", BACKLOG_EVENTS):
            relay.cut()
            _publish(sensors, reading, BACKLOG_EVENTS, 0.001)
            connections = relay.connections
            relay.mend()
            wait_until(lambda: relay.connections > connections, 60, "the uplink is back")
    return rows


def _publish(sensors: list[Device], reading: Callable[[], bytes], events: int, interval_s: float) -> None:
    """The sensors take turns. Their PUBACKs fit into their sockets' buffers."""
    start_s = time.monotonic()
    for number in range(events):
        time.sleep(max(0.0, start_s + number * interval_s - time.monotonic()))
        sensors[number % SENSORS].publish(reading(), 1 + number, topic=f"sensors/{number % SENSORS}")


def _quiet_bytes(relay: Relay) -> int:
    """Return what the link has carried, once it is quiet."""
    before = -1
    while before != (before := carried(relay)):
        time.sleep(QUIET_S)
    return before
