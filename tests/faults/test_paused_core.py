"""Real edges stay with their bridges while the core is paused."""

import signal
import time
from contextlib import contextmanager
from functools import partial

import pytest

from tests.observability.scrape import scrape, value_of
from tests.support.commits import V0_5_0, parts_of
from tests.support.gateway import Gateway
from tests.support.ports import free_port
from tests.support.waiting import wait_until

pytestmark = [pytest.mark.slow, pytest.mark.timeout(400)]

PAUSE_S = 45
"""An edge that hears nothing leaves after 15 s, and reconnects within 35 s. A bridge's `retry_ms` is 30 s."""


@contextmanager
def paused(part):
    part.send_signal(signal.SIGSTOP)
    try:
        yield
    finally:
        part.send_signal(signal.SIGCONT)


def bridge_options(gateway, name, metrics_at):
    return ["--advertise", gateway.address(name), "--in-flight-batches-max", "1", "--metrics-listen", metrics_at]


def test_no_edge_reconnects_or_pays_twice_during_a_pause(tmp_path):
    metrics_at = {name: f"127.0.0.1:{free_port()}" for name in ("bridge", "bridge-2")}
    with Gateway(tmp_path) as gateway:
        for name, address in metrics_at.items():
            gateway.options[name] = bridge_options(gateway, name, address)
        gateway.start("core", "bridge", "bridge-2", "edge")
        metered = gateway.add_site("metered", "metered = true\nuplink_linger_ms = 50\n")
        metered.add_relay()
        gateway.add_site("older")
        gateway.start("metered")
        with parts_of(V0_5_0.python_path()):
            gateway.start("older")
        sites = ("edge", "metered", "older")
        for name in sites:
            wait_until(
                lambda name=name: gateway.address("bridge-2") in gateway.part(name).output(), 60, "it knows both"
            )
        fleets = {name: gateway.start_fleet(devices=2, rate_hz=10, name=name, site=name) for name in sites}
        stored = partial(value_of, name="tidegate_bridge_stored_batches_total")
        wait_until(lambda: all(map(gateway.acknowledged, sites)), 60, "the devices publish")
        before = stored(scrape(metrics_at["bridge"]))
        wait_until(lambda: stored(scrape(metrics_at["bridge"])) > before + 200, 60, "the edges know their round trips")
        with paused(gateway.part("core")):
            time.sleep(6)
            sent_bytes = metered.relay.bytes_up
            time.sleep(PAUSE_S - 6)
            metrics = scrape(metrics_at["bridge"])
            assert metered.relay.bytes_up - sent_bytes < 2_000, "at most a status report"
        assert value_of(metrics, "tidegate_bridge_waiting_edges") == len(sites)
        assert value_of(metrics, "tidegate_bridge_core_wait_seconds") > PAUSE_S - 10
        for name, fleet in fleets.items():
            gateway.end_fleet(fleet, name)
        gateway.assert_holds()
        for name in sites:
            assert "uplink.disconnected" not in gateway.part(name).output(), name
        assert "the core does not answer it" in gateway.part("edge").output()
