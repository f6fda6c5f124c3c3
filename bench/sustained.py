"""Whether an edge with default settings is as fast after ten minutes at full load as in its first seconds.

One edge gets 1, 20 and 200 devices in turn, without a pause, and its uplink is down. A machine's speed drifts in that
time. So the edge then takes turns with one that has just started, and with mosquitto.
"""

import time
from pathlib import Path

from tests.support.peers import require_peer
from tests.support.processes import mosquitto_broker

from bench.puback import TURN_S, WARM_UP_S, offline_edge
from bench.report import Measurement, medians, ratio
from bench.site_load import SiteLoad, pubacks_per_second
from tidegate_runtime.address import Address

LOADS = tuple(SiteLoad(devices=count) for count in (1, 20, 200))
MINUTES = 10
ROUNDS = 11


def run(directory: Path) -> list[Measurement]:
    config = "set_tcp_nodelay true\nlog_dest none"
    with (
        offline_edge(directory) as address,
        mosquitto_broker(require_peer("mosquitto"), directory, extra_config=config) as mosquitto,
    ):
        edge, end_s = Address.parse(address).port, time.monotonic() + 60 * MINUTES
        while time.monotonic() < end_s:
            for load in LOADS:
                _rate(load, edge)
        return medians([_round(directory / f"round-{number}", edge, mosquitto) for number in range(ROUNDS)])


def _round(directory: Path, edge: int, mosquitto: int) -> list[Measurement]:
    directory.mkdir()
    rows = []
    with offline_edge(directory) as new_edge:
        for load in LOADS:
            new, aged, peer = (_rate(load, port) for port in (Address.parse(new_edge).port, edge, mosquitto))
            subject = f"{load}, after {MINUTES} minutes"
            rows += [
                Measurement(subject=subject, value=aged, unit="PUBACK/s"),
                ratio(f"{subject} / a new edge", aged, new),
                ratio(f"{subject} / mosquitto", aged, peer, "mosquitto is in memory"),
            ]
    return rows


def _rate(load: SiteLoad, port: int) -> float:
    return pubacks_per_second(load, port, None, seconds=TURN_S, warm_up_s=WARM_UP_S)
