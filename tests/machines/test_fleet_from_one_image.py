"""Three sites boot from one image, and can reach only a proxy, while devices publish."""

import json
import re
import tempfile
import time
from contextlib import ExitStack
from pathlib import Path

import pytest

from tests.machines.gateway import install_from_files, install_from_repository, install_sink
from tests.machines.lab import PATIENCE_S, TEST_ADDRESS, Lab
from tests.machines.packages import CANNOT_CONNECT, CRASHES
from tests.machines.readings import Pump, assert_table_is_complete
from tests.machines.upgrades import (
    assert_is_whole,
    longest_pause_s,
    shorten_trial,
    start_upgrade,
    wait_for_phase,
    wait_until_half_unpacked,
)
from tests.support.proxies import squid
from tests.support.waiting import wait_until
from tidegate_runtime.proxy import ProxyUrl

pytestmark = [pytest.mark.long, pytest.mark.slow, pytest.mark.peer("systemd-nspawn"), pytest.mark.timeout(2400)]

SITES = ("plant-1", "plant-2", "plant-3")
FIRST, GOOD, CRASHING, UNCONNECTED = "1.0.0", "1.1.0", "1.2.0", "1.3.0"
"""The version in the image, and the three that `later_versions` publishes."""
PROXY_PASSWORD = "s3cret @:/#ä"


@pytest.fixture(scope="module")
def lab(tmp_path_factory, packages):
    """A gateway on port 443 whose sink fills a table, and the apt repository."""
    packages.build("edge", "server", version=FIRST)
    aliases = {"gw.example.com": "server", "apt.example.com": "test"}
    names = ["server", "db", "image", *SITES]
    with Lab(tmp_path_factory.mktemp("machines"), names, aliases) as lab, packages.served(lab):
        lab.boot("server", "db", "image")
        install_from_files(lab, "server", packages)
        lab["server"].run("sudo tidegate server install --host gw.example.com --port 443")
        yield lab


@pytest.fixture(scope="module")
def proxy(lab):
    """A squid that requires a login, and opens tunnels only to port 443."""
    rules = ("acl tls port 443", "http_access deny CONNECT !tls", "cache deny all")
    with tempfile.NamedTemporaryFile("w", buffering=1) as file, ExitStack() as stack:
        file.write(f"{lab.addresses['server']} gw.example.com\n{TEST_ADDRESS} apt.example.com\n")
        Path(file.name).chmod(0o644)
        hosts = f"hosts_file {file.name}"
        with lab.network.inside():
            address = stack.enter_context(squid("plants", PROXY_PASSWORD, hosts, *rules, host=TEST_ADDRESS))
        yield ProxyUrl(address, "plants", PROXY_PASSWORD)


@pytest.fixture(scope="module")
def pumps(lab, packages, proxy):
    """Build the image, boot the sites from it, and give each a device that publishes all the time."""
    server, image = lab["server"], lab["image"]
    install_from_repository(lab, "image", packages)
    token = server.run("sudo tidegate site token --uses 3 --label region=north 2>/dev/null")
    image.path("/boot/tidegate-token").write_text(f"{token}\nproxy={proxy.secret_text}\nlisten=0.0.0.0:1883\n")
    shorten_trial(image)
    image.run("sync")
    image.cut_power()
    for site in SITES:
        lab[site].flash(image, hosts=f"127.0.0.1 localhost {site}\n")
        lab[site].allow_only(proxy.address)
    image.destroy()
    lab.boot(*SITES)
    wait_for_versions(lab, FIRST)
    with ExitStack() as stack:
        printed = {site: server.run(f"sudo tidegate device add {site}/pump") for site in SITES}
        pumps = [stack.enter_context(Pump(lab, site, re.search(r"(?m)^\S+$", printed[site])[0])) for site in SITES]
        install_sink(lab)
        yield pumps


@pytest.fixture(scope="module")
def later_versions(packages, pumps):
    """Publish three more versions, after the image has been built."""
    for version, fault in ((GOOD, None), (CRASHING, CRASHES), (UNCONNECTED, CANNOT_CONNECT)):
        packages.publish_edge(version, fault)


def wait_for_versions(lab, version):
    """Wait until all sites are online with this version."""

    def versions():
        rows = map(json.loads, lab["server"].run("sudo tidegate version --all --json 2>/dev/null").splitlines())
        return [row["version"] for row in rows if (row["part"], row["state"]) == ("edge", "online")]

    wait_until(lambda: versions() == [version] * len(SITES), PATIENCE_S, f"all sites run {version}")


def assert_nothing_is_lost(lab, pumps):
    for pump in pumps:
        assert_table_is_complete(lab, pump)


def test_sites_join_by_themselves_and_deliver_through_the_proxy(lab, pumps):
    assert_nothing_is_lost(lab, pumps)
    assert len({lab[site].run("sudo cat /var/lib/tidegate/edge/tls/site.key") for site in SITES}) == len(SITES)
    plant = lab["plant-1"]
    wait_until(lambda: not plant.path("/boot/tidegate-token").exists(), PATIENCE_S, "the token is removed")
    assert plant.attempt("getent hosts gw.example.com").returncode
    assert plant.attempt(f"timeout 2 bash -c ': </dev/tcp/{lab.addresses['server']}/443'").returncode
    assert "s3cret" not in plant.run(
        "sudo journalctl --no-pager; grep -ars '' /etc/tidegate /boot /proc/*/cmdline; true"
    )


def test_the_bridge_listens_on_port_443_without_root(lab):
    status = lab["server"].run("cat /proc/$(systemctl show --value --property=MainPID tidegate-bridge)/status")
    assert not re.search(r"Uid:\s+0\s", status)
    assert re.search(r"CapEff:\s+0+400\n", status)  # only CAP_NET_BIND_SERVICE
    assert "port 0.0.0.0:443: tidegate-bridge listens on it" in lab["server"].attempt("tidegate doctor bridge").stdout


def test_no_acknowledged_reading_is_lost_in_a_power_cut(lab, pumps):
    lab.power_cycle("server", "plant-1")
    assert_nothing_is_lost(lab, pumps)


def statuses(rollout):
    return [rollout.result()[site].partition(":")[0] for site in SITES]


def start_from(lab, *versions):
    """Bring each site to its version. If the tests run in the order of this file, the sites already have them."""
    for site, version in zip(SITES, versions, strict=True):
        if lab[site].run("tidegate --version") != f"tidegate {version}":
            assert start_upgrade(lab, f"{version} {site}").result() == {site: "upgraded"}


def assert_all_work(lab, pumps, version):
    wait_for_versions(lab, version)
    for site in SITES:
        assert_is_whole(lab[site], version)
    assert_nothing_is_lost(lab, pumps)


def print_pause(pump, since_s, what):
    print(f"{what}: the device at {pump.site} had no broker for {longest_pause_s(pump, since_s):.1f} s")  # noqa: T201


def test_a_canary_upgrades_while_its_device_publishes(lab, pumps, later_versions):
    start_from(lab, FIRST, FIRST, FIRST)
    lab["server"].run("sudo tidegate site label plant-1 ring=canary")
    began_s = time.time()
    assert start_upgrade(lab, f"{GOOD} --label ring=canary").result() == {"plant-1": "upgraded"}
    print_pause(pumps[0], began_s, "a good upgrade")


def test_the_good_version_reaches_a_site_that_loses_power_and_one_that_is_off(lab, pumps, later_versions):
    def is_offline():
        sites = json.loads(lab["server"].run("sudo tidegate status --json 2>/dev/null"))["sites"]
        return {one["name"]: one["state"] for one in sites}["plant-3"] != "online"

    start_from(lab, GOOD, FIRST, FIRST)
    lab["plant-3"].cut_power()
    wait_until(is_offline, PATIENCE_S, "plant-3 is offline")
    rollout = start_upgrade(lab, f"{GOOD} --all --at-once 1")
    wait_until_half_unpacked(lab["plant-2"])
    lab.power_cycle("plant-2")
    assert statuses(rollout) == ["in sync", "upgraded", "queued"]
    lab.boot("plant-3")
    wait_for_phase(lab["plant-3"], GOOD, "trial")
    lab.power_cycle("plant-3")
    wait_for_phase(lab["plant-3"], GOOD, "upgraded")
    assert_all_work(lab, pumps, GOOD)


def test_a_version_that_crashes_is_rolled_back_and_stops_the_rollout(lab, pumps, later_versions):
    start_from(lab, GOOD, GOOD, GOOD)
    began_s = time.time()
    rollout = start_upgrade(lab, f"{CRASHING} --all --at-once 2 --failures-max 1")
    wait_for_phase(lab["plant-2"], CRASHING, "rolling back")
    lab.power_cycle("plant-2")
    assert statuses(rollout) == ["rolled back", "rolled back", "skipped"]
    assert "this version crashes" in rollout.result()["plant-2"]
    print_pause(pumps[0], began_s, "a version that crashes")
    lab.power_cycle("server")
    assert_all_work(lab, pumps, GOOD)
    assert f"{CRASHING}: 2 rolled back" in lab["server"].run("sudo tidegate status")


def test_a_version_that_cannot_connect_is_rolled_back_with_the_backlog_of_its_trial(lab, pumps, later_versions):
    start_from(lab, GOOD, GOOD, GOOD)
    began_s = time.time()
    rollout = start_upgrade(lab, f"{UNCONNECTED} --all --failures-max 2")
    wait_for_phase(lab["plant-3"], UNCONNECTED, "trial")
    pumps[2].wait_for_more(100)
    lab.power_cycle("plant-3")
    assert statuses(rollout) == ["rolled back"] * 3
    assert f"this version cannot connect; {GOOD} connected right afterwards" in rollout.result()["plant-1"]
    print_pause(pumps[0], began_s, "a version that can't connect")
    assert_all_work(lab, pumps, GOOD)


def test_all_sites_restart_and_answer_doctor(lab, pumps):
    assert "restarted: 3" in lab["server"].run("sudo tidegate site restart --label region=north")
    assert "of 3 sites passed their checks" in lab["server"].attempt("sudo tidegate site doctor --all").stdout
    assert_nothing_is_lost(lab, pumps)
