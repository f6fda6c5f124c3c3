"""Whether an edge with default settings is as fast after ten minutes at full load as in its first seconds.

One edge gets 1, 20 and 200 devices in turn, without a pause, and its uplink is down. mosquitto is measured before and
after, which shows how much the machine's own speed has drifted.
"""

from __future__ import annotations

import statistics
import time
from pathlib import Path

from tests.support.peers import require_peer
from tests.support.processes import mosquitto_broker

from bench.puback import TURN_S, WARM_UP_S, offline_edge
from bench.report import Measurement, ratio
from bench.site_load import SiteLoad, pubacks_per_second
from tidegate_runtime.address import Address

LOADS = tuple(SiteLoad(devices=count) for count in (1, 20, 200))
MINUTES = 10
ROUNDS = 5


def run(directory: Path) -> list[Measurement]:
    config = "set_tcp_nodelay true\nlog_dest none"
    with (
        offline_edge(directory) as address,
        mosquitto_broker(require_peer("mosquitto"), directory, extra_config=config) as mosquitto,
    ):
        edge, peer_first = Address.parse(address).port, _rates(mosquitto)
        end_s = time.monotonic() + 60 * MINUTES
        first = _rates(edge)
        while time.monotonic() < end_s:
            _rates(edge)
        last, peer_last = _rates(edge), _rates(mosquitto)
    rows = []
    for load in LOADS:
        subject, drift = f"{load}, after {MINUTES} minutes", f"mosquitto: {peer_last[load] / peer_first[load]:.2f}"
        rows += [
            Measurement(subject=f"{load}, at first", value=first[load], unit="PUBACK/s"),
            Measurement(subject=subject, value=last[load], unit="PUBACK/s"),
            ratio(f"{subject} / at first", last[load], first[load], drift),
            ratio(f"{subject} / mosquitto", last[load], peer_last[load], "mosquitto is in memory"),
        ]
    return rows


def _rates(port: int) -> dict[SiteLoad, float]:
    """The median rate of each load, from several rounds."""
    rounds = [
        {load: pubacks_per_second(load, port, None, seconds=TURN_S, warm_up_s=WARM_UP_S) for load in LOADS}
        for _ in range(ROUNDS)
    ]
    return {load: statistics.median(rates[load] for rates in rounds) for load in LOADS}
