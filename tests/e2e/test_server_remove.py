"""Tests `server remove` with real services that keep running while they are removed."""

import json

import pytest
from paho.mqtt import publish

from tests.e2e.servers import TWO_STREAMS, add_server, health
from tests.support.gateway import Gateway
from tests.support.markdown import manual
from tests.support.server import PATIENCE_S
from tests.support.waiting import wait_until
from tidegate_admin.fleet.sites.registry import SiteRegistry

pytestmark = [pytest.mark.slow, pytest.mark.timeout(900)]


@pytest.fixture(scope="module")
def gateway(tmp_path_factory):
    with Gateway(tmp_path_factory.mktemp("removal")) as gateway:
        yield gateway.install(TWO_STREAMS)


@pytest.mark.parametrize(
    ("name", "code", "reason"),
    [("1", 4, "holds the CA"), ("bridge-1", 4, "holds the CA"), ("core-9", 2, "it has bridge-1, core-1")],
)
def test_the_first_server_and_an_unknown_one_are_refused(gateway, name, code, reason):
    wait_until(lambda: "bridge-1" in gateway.server.run("version", "--all").stdout, PATIENCE_S, "the bridge reports")
    done = gateway.server.run("server", "remove", name)
    assert (done.returncode, reason in done.stderr) == (code, True), done.stderr


def test_the_site_of_a_running_bridge_fails_over_and_loses_nothing(gateway):
    server, second, site = gateway.server, gateway.machine("bridge-2"), gateway.machine("site")
    add_server(gateway, second, "bridge")
    site.must(*site.edge_join(server.token("mill")))
    known, port = site.root / "var/lib/tidegate/edge/bridges.json", str(second.ports["uplink"])
    wait_until(lambda: known.exists() and port in known.read_text(), PATIENCE_S, "the edge can fail over")

    def deliver(number):
        publish.single("flow", str(number), qos=1, hostname="127.0.0.1", port=site.ports["devices"], client_id="pump")
        count = f"--count={number + 1}"  # joining has sent an event too
        lines = server.must("tail", "events", "--from=earliest", count, "--json").stdout.splitlines()
        return [event["payload"] for event in map(json.loads, lines) if event["device"] == "pump"]

    server.must("bridge", "uninstall")
    assert deliver(1) == ["1"]
    assert "the only bridge that runs" in server.run("server", "remove", "bridge-2").stderr
    server.must("bridge", "install")
    wait_until(lambda: not server.run("server", "remove", "bridge-2", "--plan").returncode, PATIENCE_S, "both run")

    server.follow(manual("operate/remove-servers", "Remove a bridge"))
    assert deliver(2) == ["1", "2"]
    assert "bridge-2" not in server.must("status", "--all").stdout
    assert f":{second.ports['join']}" not in (gateway.pki / "sites.json").read_text()
    wait_until(lambda: port not in known.read_text(), PATIENCE_S, "the edge forgets the bridge")


def test_a_running_node_is_removed_only_once_another_can_take_its_replicas(gateway):
    server, nodes = gateway.server, {number: gateway.machine(f"core-{number}") for number in (2, 3, 4)}
    for number in (2, 3):
        add_server(gateway, nodes[number], "node")
    assert "nothing was moved" in server.run("server", "remove", "core-3").stderr
    add_server(gateway, nodes[4], "node")
    assert "core-3 would be revoked and removed" in server.must("server", "remove", "3", "--plan").stdout
    assert "core-3" not in SiteRegistry(gateway.pki).states()

    server.must("stream", "create", "single", "--replicas=1", "--partitions=1")
    server.must("stream", "move", "single", "0=3")
    nodes[3].must("core", "uninstall")
    reason = "has the only replica of partitions of single"
    wait_until(lambda: reason in server.run("server", "remove", "core-3").stderr, PATIENCE_S, "the removal is refused")
    nodes[3].must("core", "install")
    wait_until(lambda: health(gateway.server)["problems"] == [], PATIENCE_S, "the node is back")

    for _ in range(2):  # the command can be repeated
        assert "core-3 is removed" in server.must("server", "remove", "core-3").stdout
    wait_until(lambda: health(gateway.server)["problems"] == [], PATIENCE_S, "the cluster is healthy")
    report = health(gateway.server)
    assert {one["node"]: one["votes"] for one in report["nodes"]} == {1: True, 2: True, 4: True}
    assert report["fragile"] == 1, "only the stream single has fewer than three replicas"
    assert SiteRegistry(gateway.pki).states()["core-3"] == "revoked"
    context = server.must("context", "show").stdout
    assert [f":{nodes[number].ports['core']}" in context for number in (3, 4)] == [False, True]
