"""Tests that edges learn the addresses of all bridges and fail over, with a real edge, bridges and core."""

from dataclasses import replace

import pytest
from pydantic import ValidationError

from tests.bridge.conftest import stop
from tests.bridge.fake_edge import FakeEdge
from tests.bridge.real_site import EDGE, site  # noqa: F401 # a fixture
from tests.support.ports import free_port
from tests.support.waiting import until  # a fixture
from tidegate_bridge.kafka.dispatcher import Dispatcher
from tidegate_bridge.settings import BridgeSettings
from tidegate_bridge.status import bridge_directory, own_reports
from tidegate_bridge.status.bridge_directory import FORGOTTEN_MS, Advertisement, BridgeDirectory, current_bridges
from tidegate_bridge.status.edge_roster import EdgeRoster
from tidegate_bridge.uplink import service
from tidegate_bridge.uplink.overload import Overload
from tidegate_edge.uplink import failover, window
from tidegate_edge.uplink.known_bridges import KnownBridges
from tidegate_edge.uplink.reconnects import Reconnects
from tidegate_runtime.address import Address
from tidegate_wire.uplink.bridge_list import BridgeAddresses, BridgeList, ranked
from tidegate_wire.uplink.bridge_report import BridgeReport
from tidegate_wire.uplink.event import BRIDGES_STREAM, EDGES_STREAM
from tidegate_wire.uplink.status_report import StatusReport


@pytest.fixture
async def bridges(site, monkeypatch):  # noqa: F811
    """A function that starts a bridge and returns its task and its address."""
    monkeypatch.setattr(own_reports, "REPORT_INTERVAL_S", 0.2)
    monkeypatch.setattr(bridge_directory, "POLL_S", 0.1)

    async def start(port, **settings):
        address = f"127.0.0.1:{port}"
        return await site.bridge(listen=address, advertise=address, metrics_listen=None, **settings), address

    return start


def has_learned(site, *addresses):  # noqa: F811
    return any(set(line["bridges"]) == set(addresses) for line in site.said("uplink.bridges_learned"))


@pytest.mark.slow
async def test_a_connected_edge_learns_of_a_new_bridge_and_uses_it_also_after_a_restart(site, bridges):  # noqa: F811
    first, configured = await bridges(site.port)
    async with site.edge() as edge:
        await site.publish(edge, 20)
        await site.all_arrive(edge)
        _, added = await bridges(free_port())
        await until(lambda: has_learned(site, configured, added))
        assert edge.uplink.condition.connects == 1
        await site.publish(edge, 20)
        await stop(first)
        await site.publish(edge, 20)
        await site.all_arrive(edge)
    async with site.edge() as edge:
        await site.publish(edge, 20)
        await site.all_arrive(edge)
        assert str(edge.uplink.condition.bridge) == added


@pytest.mark.slow
async def test_an_edge_leaves_a_bridge_that_is_connected_but_does_not_answer(site, bridges, monkeypatch):  # noqa: F811
    monkeypatch.setattr(window, "UNANSWERED_MS", 500)
    monkeypatch.setattr(failover, "SILENCE_S", replace(failover.SILENCE_S, first=0.5))
    (_, configured), (_, other) = await bridges(site.port), await bridges(free_port())
    receive = service.UplinkService.receive

    def receive_unless_configured(self, edge, kind, payload, done=lambda: None, **more):
        is_configured = self.own_reports._advertised.uplink == configured
        return done() if is_configured else receive(self, edge, kind, payload, done, **more)

    async with site.edge() as edge:
        await until(lambda: has_learned(site, configured, other))
        monkeypatch.setattr(service.UplinkService, "receive", receive_unless_configured)
        await site.publish(edge, 20)
        await site.all_arrive(edge)
        assert str(edge.uplink.condition.bridge) == other


@pytest.mark.slow
@pytest.mark.parametrize("earlier_id", ["bridge-2", "bridge-1"], ids=["another address", "no report"])
async def test_an_edge_keeps_a_bridge_that_a_restored_core_does_not_know(site, bridges, monkeypatch, earlier_id):  # noqa: F811
    earlier, configured = await bridges(site.port, bridge_id=earlier_id)
    async with site.edge():
        await until(lambda: has_learned(site, configured))
    await stop(earlier)
    # After the core's backup, the edge has learned another address.
    port, known = free_port(), KnownBridges(site.stage.directory / "card", Address.parse(configured))
    known.replace(BridgeList((BridgeAddresses(uplink=f"127.0.0.1:{port}"), BridgeAddresses(uplink="127.0.0.1:1"))))
    await known.save()

    monkeypatch.setattr(own_reports, "REPORT_INTERVAL_S", 3600)
    _, address = await bridges(port, bridge_id="bridge-2")
    async with site.edge():
        await until(lambda: len(site.said("uplink.bridges_learned")) == 3)
    expected = [address] if earlier_id == "bridge-2" else [configured, address]
    assert site.said("uplink.bridges_learned")[-1]["bridges"] == expected
    async with site.edge() as edge:
        await site.publish(edge, 20)
        await site.all_arrive(edge)


@pytest.mark.slow
async def test_an_edge_that_does_not_offer_the_feature_gets_no_list(site, bridges, monkeypatch):  # noqa: F811
    sent, init = [], BridgeDirectory.__init__
    monkeypatch.setattr(
        BridgeDirectory, "__init__", lambda self, client, _, own: init(self, client, lambda *a: sent.append(a), own)
    )
    await bridges(site.port)
    async with FakeEdge("old", site.port) as old, site.edge():
        await old.say_hello("events")
        await bridges(free_port())
        await until(lambda: any(payload.count(b"uplink") == 2 for _, payload in sent))
    assert {edge for edge, _ in sent} == {"plant-7"}


@pytest.mark.slow
async def test_moves_with_batches_in_flight_duplicate_no_event_and_write_no_last_will(site, bridges, monkeypatch):  # noqa: F811
    both = {Address.parse((await bridges(port, spread_sites=True))[1]) for port in (site.port, free_port())}
    async with site.edge() as edge:

        def other_bridge(*_):
            is_busy = edge.log.stats.events and len(site.said("uplink.moved")) < 12
            return tuple(both - {edge.uplink.condition.bridge}) if is_busy else ()

        async def moves():
            await site.publish(edge, 20)
            return len(site.said("uplink.moved"))

        monkeypatch.setattr(Reconnects, "begin_move", other_bridge)
        await until(moves, holds=lambda count: count >= 12)
        await site.all_arrive(edge)
        reports = await site.until_read(EDGES_STREAM, bool)
        assert {(one.online, one.twin_address) for one in map(StatusReport.decode, reports)} == {(True, "")}
        assert not site.said("uplink.disconnected")


@pytest.mark.slow
async def test_an_edge_does_not_move_to_a_bridge_that_waits_for_the_core(site, bridges, monkeypatch):  # noqa: F811
    uplinks = [f"127.0.0.1:{port}" for port in (site.port, free_port())]
    own, other = (Address.parse(one).port for one in ranked(EDGE, uplinks))
    for port in (own, other):
        await bridges(port, spread_sites=True, spread_window_s=1)
    with monkeypatch.context() as stall:
        stall.setattr(Overload, "waits_for_core", True)
        async with site.edge(other) as edge:
            await until(lambda: site.said("uplink.not_moved"))
            assert edge.uplink.condition.connects == 1
            stall.undo()
            await until(lambda: site.said("uplink.moved"))
            await site.publish(edge, 20)
            await site.all_arrive(edge)
            assert all(StatusReport.decode(one).online for one in await site.until_read(EDGES_STREAM, bool))


def spread_among(site):  # noqa: F811
    return set(site.said("bridges_listed")[-1].get("spread_among", ())) if site.said("bridges_listed") else set()


@pytest.mark.slow
async def test_only_bridges_that_report_and_spread_take_sites(site, bridges):  # noqa: F811
    _, own = await bridges(site.port, spread_sites=True)
    await until(lambda: spread_among(site) == {own})
    usual = BridgeReport(bridge="", online=True, time_ms=1, spread_sites=True)
    changes = {"off": {"spread_sites": False}, "stopped": {"online": False}, "closed": {"closed_because": "old list"}}

    async def report():
        for name, change in (changes | {"up": {}}).items():
            await site.write(BRIDGES_STREAM, name, replace(usual, uplink_address=f"{name}:1", **change).encode())
        return spread_among(site)

    await until(report, holds=lambda among: "up:1" in among)
    await until(lambda: spread_among(site) == {own}, "the bridge that no longer reports takes no sites")
    listed = site.said("bridges_listed")
    assert {one for line in listed for one in line["spread_among"]} == {own, "up:1"}
    assert len(listed[-1]["bridges"]) == 5


@pytest.mark.slow
async def test_a_bridge_that_no_edge_can_choose_warns(site, bridges):  # noqa: F811
    await site.bridge(spread_sites=True)
    await site.until_read(BRIDGES_STREAM, lambda values: values and b"set advertise" in values[-1])


def test_the_bridge_that_renews_certificates_is_listed_first():
    hosts = {"bridge-2": "backup.example.com", "bridge-1": "gw.example.com"}
    advertised = {name: Advertisement(BridgeAddresses(uplink=host), 0) for name, host in hosts.items()}
    assert current_bridges(advertised, revoked=()).bridges[0].uplink == "gw.example.com"


def test_bridges_are_forgotten_after_a_week_or_soon_after_a_revocation():
    ages_ms = {"up": 0, "reissued": 5_000, "down": FORGOTTEN_MS, "gone": FORGOTTEN_MS + 1, "stolen": 61_000}
    advertised = {name: Advertisement(BridgeAddresses(uplink=name), -age_ms) for name, age_ms in ages_ms.items()}
    listed = current_bridges(advertised, revoked={"stolen", "reissued"})
    assert [bridge.uplink for bridge in listed.bridges] == ["down", "reissued", "up"]


@pytest.mark.parametrize(
    ("settings", "reason"),
    [
        ({"listen": "0.0.0.0:8883", "advertise": "0.0.0.0:8883"}, "edges can't connect"),
        ({"listen": "0.0.0.0:0", "advertise": "bridge:0"}, "edges can't connect"),
        ({"broker": "mqtt://broker", "advertise": "bridge:8883"}, "advertise needs listen"),
    ],
)
def test_an_address_that_edges_cannot_use_is_not_advertised(settings, reason):
    with pytest.raises(ValidationError, match=reason):
        BridgeSettings(core=("core:9092",), **settings)


def test_a_bridge_stops_exporting_an_edge_that_has_failed_over_until_it_returns():
    def report(session, *, online=True):
        return StatusReport(edge="plant-7", online=online, session=session, time_ms=1, started_ms=1)

    roster = EdgeRoster()
    roster.note(report("first"), 10.0)
    roster.note(report("first", online=False), 20.0)
    roster.note_written(report("earlier"), 5.0)
    roster.note_written(report("first"), 10.0)
    assert list(roster.edges) == ["plant-7"]
    roster.note_written(report("elsewhere"), 21.0)
    assert list(roster.edges) == []
    roster.note(report("back"), 30.0)
    assert list(roster.edges) == ["plant-7"]


@pytest.mark.slow
async def test_an_edge_leaves_a_bridge_whose_batches_alone_get_no_answer(site, bridges, monkeypatch):  # noqa: F811
    with monkeypatch.context() as cut_off:  # A bridge keeps the function that it finds at its start.
        cut_off.setattr(Dispatcher, "submit", lambda *_: None)
        _, configured = await bridges(site.port)
    _, other = await bridges(free_port())
    async with site.edge() as edge:
        await until(lambda: has_learned(site, configured, other))
        await site.publish(edge, 20)
        await site.all_arrive(edge)
        assert str(edge.uplink.condition.bridge) == other
    assert site.said("edges_sent_away")[0]["other_bridges"] == {other: "serving"}
    assert site.said("uplink.waiting")
