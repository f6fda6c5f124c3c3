"""Runs the real programs of earlier releases among current ones."""

import asyncio
import json
import os
from importlib.metadata import version

import pytest

import tidegate
from tests.cli.commands.tidegate import in_process
from tests.support.commits import V0_1_0, V0_3_0, V0_6_0, parts_of
from tests.support.gateway import Gateway
from tests.support.site import PATIENCE_S
from tests.support.waiting import wait_until
from tidegate_wire.uplink.commands import RefusalCode, Status
from tidegate_wire.uplink.upgrade import UPGRADE_HANDLER, UpgradeRequest

pytestmark = [pytest.mark.slow, pytest.mark.timeout(400)]

TODAY = version("tidegate")
INSTALLER_IN = """
from pathlib import Path
from tidegate_edge.upgrade import installer
installer.PROGRAM = installer.SOURCES = Path(__file__)
installer.STATE, installer.REQUEST = (Path(__file__).with_name(name) for name in ("state.json", "request"))
"""
"""As `sitecustomize`, this moves the files that an edge shares with its installer into the test's folder."""


@pytest.fixture
def gateway(tmp_path):
    with Gateway(tmp_path) as gateway:
        gateway.site.add_relay()
        yield gateway


def start(gateway, release, *names):
    with parts_of(release.python_path()):
        gateway.start(*names)


def wait_for_report(site, **fields):
    def reported():
        report = site.report()
        return {name: getattr(report, name) for name in fields}

    wait_until(reported, PATIENCE_S, f"the edge reports {fields}", holds=fields.__eq__)


def publish_without_acks(site, number):
    """Leave a batch that the core has stored, and that the edge must send again."""
    dropped = site.relay.packets_dropped
    site.relay.drop_publishes(b"/ack")
    site.publish(number)
    wait_until(lambda: site.relay.packets_dropped > dropped, PATIENCE_S, "an ack is lost")


def assert_all_arrives(site):
    site.wait_drained()
    assert site.stored() == site.acknowledged["events"]
    assert site.gateway.losses() == []


def ask_edge(gateway, topic, payload=b""):
    """Send a command to the edge itself, and return its final outcome."""

    async def ask():
        async with tidegate.Gateway(gateway.address("core"), timeout_s=PATIENCE_S) as client:
            sent = await client.send(gateway.site.id, None, payload, topic=topic, answer=True)
            return [outcome async for outcome in sent.outcomes(PATIENCE_S)][-1]

    return asyncio.run(ask())


@pytest.mark.parametrize("old", [("edge",), ("core", "bridge")], ids=["edge", "server"])
def test_a_site_and_a_server_work_together_if_one_of_them_runs_0_6_0(gateway, old):
    site = gateway.site
    start(gateway, V0_6_0, *old)
    gateway.start(*{"core", "bridge", "edge"}.difference(old))
    site.deliver(300)
    software = f"tidegate-edge {'0.6.0' if 'edge' in old else TODAY}"
    wait_for_report(site, software=software, has_receipts=True, tries_readings=True, watched=False)
    gateway.settled()
    assert ask_edge(gateway, "ping", b"hello").answer == b"hello"
    assert ask_edge(gateway, "dance").code == RefusalCode.UNKNOWN_HANDLER

    (fleet := gateway.directory / "fleet.toml").write_text('[all]\nlocal = ["lamps/#"]\n')
    gateway.must("config", "apply", fleet, "--site=edge-1", "--hold=1s", "--may-stop-readings", f"--wait={PATIENCE_S}")
    wait_for_report(site, settings_version=1)

    publish_without_acks(site, 300)
    for name in old:
        gateway.kill(name)
    site.relay.mend()
    gateway.start(*old)
    assert_all_arrives(site)
    wait_for_report(site, software=f"tidegate-edge {TODAY}")


def test_a_site_rolls_back_to_0_6_0_with_its_data_and_refuses_to_go_further(gateway):
    site, gateway.options["edge"] = gateway.site, ["--allow-anonymous"]
    gateway.start("core", "bridge", "edge")
    site.deliver(100)
    gateway.must("device", "add", "edge-1/pump", f"--dir={gateway.directory}", f"--wait={PATIENCE_S}")
    settings = {"local": ["lamps/#"]}
    document = {"version": 1, "settings": settings, "hold_s": 1, "may_stop_readings": True}
    assert ask_edge(gateway, "settings", document).status is Status.ANSWERED
    astray = document | {"version": 2, "settings": settings | {"uplink": "mqtt://127.0.0.1:1"}, "trial_s": 2}
    rolled_back = ask_edge(gateway, "settings", astray)
    assert rolled_back.code == RefusalCode.ROLLED_BACK
    refused = ask_edge(gateway, UPGRADE_HANDLER, UpgradeRequest(version="0.5.0").encode())
    assert (refused.status, "the oldest version for it is 0.6.0" in refused.reason) == (Status.REFUSED, True)
    publish_without_acks(site, 100)
    gateway.kill("edge")
    site.relay.mend()

    start(gateway, V0_6_0, "edge")
    site.publish(100)
    assert_all_arrives(site)
    stored = {"settings_version": 1, "settings_trouble": rolled_back.reason, "accounts": "present"}
    wait_for_report(site, software="tidegate-edge 0.6.0", **stored)
    assert not list(gateway.data_dir("edge").glob("damaged*"))


def test_an_edge_of_0_3_0_returns_with_its_backlog_and_takes_an_upgrade(gateway):
    site, home = gateway.site, gateway.directory / "installer"
    home.mkdir()
    (home / "sitecustomize.py").write_text(INSTALLER_IN)
    path = f"{home}{os.pathsep}{V0_3_0.python_path()}"
    gateway.environments["edge"] = {"PYTHONPATH": path, "STATE_DIRECTORY": str(home)}
    start(gateway, V0_3_0, "core", "bridge", "edge")
    site.deliver(100)
    publish_without_acks(site, 100)
    gateway.kill("bridge")
    gateway.stop("core")
    site.publish(2_000)
    site.relay.mend()

    gateway.start("core", "bridge")
    assert_all_arrives(site)
    wait_for_report(site, software="tidegate-edge 0.3.0", online=True)
    in_process("site", "upgrade", "9.1.0", "edge-1", "--wait=1s", "--core", gateway.address("core"))
    wait_until((home / "request").exists, PATIENCE_S, "the edge asks its installer for the download")
    assert (home / "request").read_text().split()[:2] == ["download", "9.1.0"]


def test_an_edge_before_0_2_0_is_refused_its_streams_and_keeps_its_events(gateway):
    site = gateway.site
    start(gateway, V0_1_0, "core", "bridge", "edge")
    publish_without_acks(site, 100)
    gateway.kill("bridge")
    gateway.stop("core")
    site.relay.mend()
    gateway.start("core", "bridge")
    site.publish(100)
    site.edge.wait_for_log("older than 0.2.0", PATIENCE_S)
    wait_until(lambda: "older than 0.2.0" in json.dumps(gateway.status()), PATIENCE_S, "status shows the reason")
    assert (site.backlog(), 0 < len(site.stored()) <= 100) == (200, True)

    gateway.restart("edge")
    assert_all_arrives(site)
    assert "may_store_twice" not in site.edge.output()


def test_an_edge_waits_for_the_upgrade_of_a_bridge_that_checks_no_receipts(gateway):
    site = gateway.site
    start(gateway, V0_3_0, "core", "bridge")
    site.start("--reconnect-delay-s-max=0.2")
    site.publish(100)
    site.edge.wait_for_log("the bridge is too old for this edge", PATIENCE_S, times=2)
    assert (site.backlog(), site.stored()) == (100, [])
    gateway.restart("core", "bridge")
    assert_all_arrives(site)
