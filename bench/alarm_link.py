"""Measures what a limit rule and a silence rule cost a site's link, and how soon a due alarm is raised.

Four gateways run side by side: with and without the alarm service, and with and without TLS. Edges have default
settings and 20 sensors. Every TCP segment counts, also an empty acknowledgement, as it does on a SIM card's bill. The
run is too short for the hourly status reports.
"""

import statistics
import time
from collections.abc import Callable, Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack, contextmanager
from pathlib import Path
from typing import NamedTuple

from tests.support.certificates import tls_options
from tests.support.device import Device
from tests.support.gateway import Gateway
from tests.support.processes import TidegatePart
from tests.support.relay import Relay

from bench.link import DAY_S, SEGMENT_BYTES, SETTLE_S, edge_behind_relay, publish_reading
from bench.parts import bench_gateway
from bench.report import Measurement, ratio

RUNS = 1
SENSORS = 20
LOADS = {"idle": (90, 0), "an event a minute": (120, 2), "an event every 5 s": (120, 24)}
"""The seconds that are measured, and the events in them. An idle site is measured for two keep-alives."""
DOORS, OPEN_S = 7, 5
PATIENCE_S = 120
RULES = f"""alarm = [
  {{ name = "hot", topic = "sensors/+", field = "value", above = 50, for = "10m" }},
  {{ name = "silent", topic = "sensors/+", silent_for = "30m" }},
  {{ name = "door", topic = "doors/+", state = "open", for = "{OPEN_S}s" }},
]"""


class _Server(NamedTuple):
    login: list[str]
    start_site: Callable[[str], tuple[int, Relay]]
    """Starts an edge, and returns its devices' port and the relay on its uplink."""


def run(directory: Path) -> list[Measurement]:
    with ThreadPoolExecutor(4) as threads:
        scenes = {
            (has_tls, has_rules): threads.submit(_scene, directory, has_tls=has_tls, has_rules=has_rules)
            for has_tls in (False, True)
            for has_rules in (False, True)
        }
    rows, waits_s = [], []
    for has_tls in (False, True):
        (without, _), (with_rules, own_s) = scenes[has_tls, False].result(), scenes[has_tls, True].result()
        waits_s += own_s
        for load in LOADS:
            name = f"{load}, {'with' if has_tls else 'without'} TLS"
            rows += [
                Measurement(subject=f"{name}: no rules", value=without[load], unit="MB/day"),
                Measurement(subject=f"{name}: both rules", value=with_rules[load], unit="MB/day"),
                ratio(f"{name}: both rules / no rules", with_rules[load], without[load]),
            ]
    note = f"the median of {len(waits_s)} alarms that no later value confirms; the slowest took {max(waits_s):.1f} s"
    return [*rows, Measurement(subject="from due to raised", value=statistics.median(waits_s), unit="s", note=note)]


def _scene(directory: Path, *, has_tls: bool, has_rules: bool) -> tuple[dict[str, float], list[float]]:
    """Return the MB a day of each load, and the alarms' delays."""
    folder = directory / f"{'tls' if has_tls else 'plain'}-{'rules' if has_rules else 'alone'}"
    folder.mkdir()
    with (_secured if has_tls else _plain)(folder) as server, ExitStack() as stack, ThreadPoolExecutor(3) as threads:
        sites = {}
        for number, load in enumerate(LOADS):
            sites[load] = port, _ = server.start_site(f"site-{number}")
            for sensor in range(SENSORS):
                publish_reading(port, sensor)
        if has_rules:
            doors_port, _ = server.start_site("doors")
            _set_door(doors_port, 0, b"closed")
            (config := folder / "alarms.toml").write_text(RULES)
            arguments = ["alarms", "--config", str(config), *server.login]
            service = stack.enter_context(TidegatePart(arguments, folder, name="alarms"))
            service.wait_ready(PATIENCE_S)
        time.sleep(SETTLE_S)
        costs = {load: threads.submit(_mb_a_day, *site, *LOADS[load]) for load, site in sites.items()}
        waits_s = [_alarm_delay_s(doors_port, door, service) for door in range(DOORS)] if has_rules else []
        return {load: cost.result() for load, cost in costs.items()}, waits_s


@contextmanager
def _plain(folder: Path) -> Iterator[_Server]:
    with bench_gateway(folder) as gateway:
        gateway.start("core")
        gateway.start("bridge")
        yield _Server(
            ["--core", gateway.core], lambda name: gateway.stack.enter_context(edge_behind_relay(gateway, name))
        )


@contextmanager
def _secured(folder: Path) -> Iterator[_Server]:
    def start_site(name: str) -> tuple[int, Relay]:
        gateway.enrolled(name, folder / name)
        relay = gateway.enter_context(Relay(gateway.ports["bridge-2"], is_tls=True))
        gateway.launch(name, "--uplink", f"mqtts://127.0.0.1:{relay.port}").wait_ready(PATIENCE_S)
        return gateway.ports[name], relay

    with Gateway(folder) as gateway:
        gateway.secure()
        yield _Server(["--core", gateway.nodes[0], *tls_options(gateway.admin)], start_site)


def _mb_a_day(port: int, relay: Relay, seconds: int, events: int) -> float:
    if events:  # an event restarts the keep-alive, so all runs begin at the same point of it
        publish_reading(port, 0)
        time.sleep(2)
    from_s, before = time.monotonic(), _billed_bytes(relay)
    for number in range(1, events + 1):
        time.sleep(max(0, from_s + number * seconds / events - 2 - time.monotonic()))
        publish_reading(port, number % SENSORS)
    time.sleep(max(0, from_s + seconds - time.monotonic()))
    return (_billed_bytes(relay) - before) * DAY_S / seconds / 1e6


def _billed_bytes(relay: Relay) -> int:
    return relay.bytes_up + relay.bytes_down + SEGMENT_BYTES * relay.segments


def _set_door(port: int, door: int, state: bytes) -> None:
    with Device(port, f"door-{door}") as device:
        device.connect()
        device.publish_acknowledged([state], topic=f"doors/{door}")


def _alarm_delay_s(port: int, door: int, service: TidegatePart) -> float:
    time.sleep(door / DOORS)  # otherwise each alarm would be due at the same point of the service's tick
    due_s = time.monotonic() + OPEN_S
    _set_door(port, door, b"open")
    service.wait_for_log(f"doors/{door}", PATIENCE_S)
    return time.monotonic() - due_s
