"""Tests `spread_sites` with real edges, bridges and a core."""

import json
import socket
from collections import Counter
from contextlib import suppress
from itertools import count

import pytest

from tests.support.gateway import Gateway
from tests.support.site import PATIENCE_S
from tests.support.waiting import wait_until
from tidegate_wire.uplink.bridge_list import ranked
from tidegate_wire.uplink.bridge_report import BridgeProcess, BridgeReport
from tidegate_wire.uplink.event import BRIDGES_STREAM, EDGES_STREAM
from tidegate_wire.uplink.status_report import StatusReport

pytestmark = [pytest.mark.slow, pytest.mark.timeout(400)]

A, B, C = "bridge", "bridge-2", "bridge-3"
SPREAD = ("--spread-sites", "--spread-window-s", "2s")


@pytest.fixture
def gateway(tmp_path):
    with Gateway(tmp_path) as gateway:
        gateway.start("core")
        yield gateway


def start_bridge(gateway, name, *options, advertise=None):
    gateway.options[name] = ["--bridge-id", name, "--advertise", advertise or gateway.address(name), *options]
    gateway.start(name)


def site_with_order(gateway, *addresses, prefix="plant"):
    """Return a site whose name ranks the addresses in this order. Its `uplink` is the first bridge."""
    names = (f"{prefix}-{number}" for number in count())
    return gateway.add_site(next(name for name in names if ranked(name, addresses) == list(addresses)))


def logged(site, event):
    lines = (json.loads(line) for line in site.edge.output().split("\n")[:-1] if line.startswith("{"))
    return [line for line in lines if line["event"] == event]


def reports(gateway):
    """Return each site's state and its bridge, for every record of `tidegate.edges`."""
    events = gateway.read(EDGES_STREAM)
    return [(StatusReport.decode(one.payload), BridgeProcess.from_headers(one.headers).bridge) for one in events]


def wait_at(gateway, expected):
    """Wait until each site is online at its expected bridge, and no other bridge counts it."""

    def observed():
        at = {report.edge: report.online and bridge for report, bridge in reports(gateway)}
        last = {one.device: BridgeReport.decode(one.device, one.payload, 0) for one in gateway.read(BRIDGES_STREAM)}
        return at, +Counter({name: one.edges_online for name, one in last.items() if gateway.part(name).running()})

    wanted = {site.id: bridge for site, bridge in expected.items()}, Counter(expected.values())
    wait_until(observed, PATIENCE_S, f"the sites are at {wanted}", every_s=0.5, holds=wanted.__eq__)


def test_only_the_share_of_a_bridge_moves_when_it_is_added_is_lost_and_comes_back(gateway):
    a, b, c = map(gateway.address, (A, B, C))
    sites = at_a, at_b, c_then_a, c_then_b = [
        site_with_order(gateway, *order) for order in ((a, c, b), (b, c, a), (c, a, b), (c, b, a))
    ]
    start_bridge(gateway, A, *SPREAD)
    start_bridge(gateway, B, *SPREAD)
    gateway.start(*(site.name for site in sites))
    fleets = {one.name: gateway.start_fleet(devices=2, rate_hz=25, name=one.name, site=one.name) for one in sites[2:]}
    without_c = {at_a: A, at_b: B, c_then_a: A, c_then_b: B}
    with_c = without_c | {c_then_a: C, c_then_b: C}
    wait_at(gateway, without_c)

    start_bridge(gateway, C, *SPREAD)
    wait_at(gateway, with_c)
    gateway.kill(C)
    wait_at(gateway, without_c)
    gateway.start(C)
    wait_at(gateway, with_c)

    assert [len(logged(site, "uplink.moved")) for site in sites] == [0, 1, 2, 3]
    assert [len(logged(site, "uplink.disconnected")) for site in sites] == [0, 0, 1, 1]
    assert all(report.online and not report.twin_address for report, _ in reports(gateway))
    for name, fleet in fleets.items():
        gateway.end_fleet(fleet, name)
    gateway.assert_holds()

    gateway.restart(c_then_b.name)
    c_then_b.deliver(1)
    assert [line["address"] for line in logged(c_then_b, "uplink.connected")] == [c]


def test_a_site_that_reaches_one_address_keeps_its_connection(gateway):
    firewall = gateway.enter_context(socket.create_server(("127.0.0.1", 0)))
    firewall.settimeout(PATIENCE_S)
    a, blocked = gateway.address(A), f"127.0.0.1:{firewall.getsockname()[1]}"
    site = site_with_order(gateway, blocked, a)
    start_bridge(gateway, A, *SPREAD)
    start_bridge(gateway, B, *SPREAD, advertise=blocked)
    site.start()
    with firewall.accept()[0]:
        site.deliver(20)  # while the attempt hangs
        firewall.close()
    site.edge.wait_for_log("uplink.not_moved", PATIENCE_S, times=3)
    site.deliver(20)
    assert len(logged(site, "uplink.connected")) == 1

    gateway.restart(site.name)
    site.deliver(20)
    assert (logged(site, "uplink.unreachable"), site.stored()) == ([], site.acknowledged["events"])


def test_a_site_that_reaches_its_own_bridge_at_another_address_stays(gateway):
    a, b = gateway.address(A), gateway.address(B)
    stays, moves = site_with_order(gateway, a, b), site_with_order(gateway, b, a)
    for site in (stays, moves):
        site.add_relay()
    start_bridge(gateway, A, *SPREAD)
    gateway.start(stays.name, moves.name)
    start_bridge(gateway, B, *SPREAD)
    wait_at(gateway, {stays: A, moves: B})
    assert len(logged(stays, "uplink.connected")) == 1


def test_a_site_whose_own_bridge_is_full_uses_the_next(gateway):
    a, b, c = map(gateway.address, (A, B, C))
    first, second = (site_with_order(gateway, c, b, a, prefix=prefix) for prefix in ("first", "second"))
    start_bridge(gateway, A, *SPREAD)
    start_bridge(gateway, B, *SPREAD)
    start_bridge(gateway, C, *SPREAD, "--connections-max", "1")
    first.start()
    wait_at(gateway, {first: C})
    second.start()
    wait_at(gateway, {first: C, second: B})
    assert "busy" in logged(second, "uplink.not_moved")[0]["reason"].lower()
    assert not logged(second, "uplink.disconnected")


def saved_bridges(gateway, site):
    with suppress(FileNotFoundError):
        entries = json.loads((gateway.data_dir(site.name) / "bridges.json").read_bytes())["addresses"]
        return [entry for entry in entries if "uplink" in entry]
    return []
