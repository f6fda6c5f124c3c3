"""A gateway of 0.6.0, which runs on the system's Python, changes to the carried interpreter and back, by the manual.

The tests are the steps of one history, during which a device publishes all the time.
"""

from dataclasses import replace
from pathlib import Path

import pytest

from tests.machines.gateway import install_release, install_sink, secure_gateway, three_machines
from tests.machines.lab import DEBIAN, PATIENCE_S
from tests.machines.manual import follow
from tests.machines.packages import CRASHES, INTERPRETER
from tests.machines.readings import assert_table_is_complete
from tests.machines.upgrades import (
    assert_is_whole,
    shorten_trial,
    start_upgrade,
    wait_for_phase,
    wait_until_half_unpacked,
)
from tests.support.commits import V0_6_0
from tests.support.waiting import wait_until
from tidegate_edge.upgrade import installer

pytestmark = [pytest.mark.long, pytest.mark.slow, pytest.mark.peer("systemd-nspawn"), pytest.mark.timeout(2400)]

RELEASE = replace(V0_6_0, commit="7bd46828")
"""The release with the corrections that were published after it."""
SYSTEM_PYTHON = {12: "/usr/bin/python3.11", 13: "/usr/bin/python3.13"}[DEBIAN]
SERVICES = ("tidegate-core", "tidegate-bridge", "tidegate-sink-postgres")
NEW_VERSION = "0.7.0"


@pytest.fixture(scope="module")
def lab(tmp_path_factory, packages):
    packages.publish_release(RELEASE)
    with three_machines(tmp_path_factory.mktemp("machines"), packages) as lab:
        yield lab


@pytest.fixture(scope="module")
def pump(lab, packages):
    install_release(lab, packages, RELEASE)
    # The site can't fetch a package from Debian, and has only those that 0.6.0 needs.
    unneeded = "python3 python3-minimal 'postgresql*' mosquitto-clients" + " tzdata" * (DEBIAN == 12)
    lab["plant-1"].run(f"sudo apt-get purge --autoremove {unneeded} && test ! -e /usr/bin/python3")
    shorten_trial(lab["plant-1"])
    with secure_gateway(lab, tree=RELEASE.tree()) as pump:
        install_sink(lab, RELEASE.tree())
        assert_table_is_complete(lab, pump)
        packages.build("edge", "server", version=NEW_VERSION)
        yield pump


def python_of(machine, unit="tidegate-edge"):
    return machine.run(f"sudo readlink /proc/$(systemctl show --value --property=MainPID {unit})/exe")


def upgrade(lab, version):
    return start_upgrade(lab, f"{version} plant-1").result()["plant-1"]


def wait_for_installer(machine, source):
    """The previous installer replaces itself after it has reported the result."""
    copy = machine.path(str(installer.PROGRAM))
    wait_until(lambda: copy.read_bytes() == source.read_bytes(), PATIENCE_S, "the installer is replaced")
    is_active = "systemctl is-active tidegate-upgrade.service"
    wait_until(lambda: machine.attempt(is_active).stdout == "inactive\n", PATIENCE_S, "the installer exits")


def test_the_server_changes_its_interpreter_and_serves_the_old_site(lab, pump):
    server = lab["server"]
    assert {python_of(server, unit) for unit in SERVICES} == {SYSTEM_PYTHON}
    follow(lab, "operate/upgrade", "1. Upgrade the servers", on="server")
    carried = server.run("ls /usr/lib/tidegate-server-deps-py*/bin/python3.15")
    assert {python_of(server, unit) for unit in SERVICES} == {carried}
    assert server.run("ls /usr/lib/tidegate/lib") == "python3.15"
    assert len(server.run("ls -d /usr/lib/tidegate-server-deps-*").split()) == 2
    assert server.run("find /etc/apt/apt.conf.d -name '*tidegate*'") == ""
    assert_table_is_complete(lab, pump)


def test_the_old_installer_rolls_back_a_version_that_crashes(lab, pump, packages):
    plant = lab["plant-1"]
    packages.publish_edge("0.6.9", CRASHES)
    assert upgrade(lab, "0.6.9").startswith("rolled back: it crashed")
    assert_is_whole(plant, "0.6.0")
    assert python_of(plant) == SYSTEM_PYTHON
    assert_table_is_complete(lab, pump)


def test_the_old_installer_survives_a_power_cut_and_upgrades_the_site(lab, pump):
    plant = lab["plant-1"]
    rollout = start_upgrade(lab, f"{NEW_VERSION} --all --at-once 20")
    wait_for_phase(plant, NEW_VERSION, "installing")
    wait_until_half_unpacked(plant)
    lab.power_cycle("plant-1")
    assert plant.run("tidegate --version") == "tidegate 0.6.0"
    assert rollout.result() == {"plant-1": "upgraded"}
    wait_for_installer(plant, Path(installer.__file__))
    assert_is_whole(plant, NEW_VERSION)
    assert python_of(plant).startswith(f"/usr/lib/{INTERPRETER}")
    for folder in plant.path("/usr/lib").glob("tidegate*"):
        assert any(folder.rglob("__init__.cpython-315.pyc")), f"{folder} has no bytecode"
    assert_table_is_complete(lab, pump)


def test_the_site_upgrades_twice_and_downloads_an_interpreter_only_when_it_changes(lab, pump, packages):
    plant = lab["plant-1"]
    first = python_of(plant)
    for version, changing in (("0.7.1", []), ("0.7.2", [INTERPRETER])):
        packages.publish_edge(version, changing=changing)
        packages.downloads.clear()
        follow(lab, "operate/upgrade", "2. Upgrade the sites", on="server", replacing={NEW_VERSION: version})
        wait_for_installer(plant, Path(installer.__file__))
        assert_is_whole(plant, version)
        assert [name[:-8] for name in packages.downloads if name != "tidegate-edge"] == changing
        assert (python_of(plant) != first) == bool(changing)
        assert_table_is_complete(lab, pump)


def test_a_rollback_brings_the_previous_interpreter_back_without_the_repository(lab, pump, packages):
    plant = lab["plant-1"]
    before = python_of(plant)
    packages.publish_edge("0.7.3", CRASHES, changing=[INTERPRETER])
    rollout = start_upgrade(lab, "0.7.3 plant-1")
    wait_for_phase(plant, "0.7.3", "installing")
    away = packages.repository.rename(packages.dist / "away")
    assert rollout.result()["plant-1"].startswith("rolled back: it crashed")
    away.rename(packages.repository)
    assert_is_whole(plant, "0.7.2")
    assert python_of(plant) == before
    assert_table_is_complete(lab, pump)


def test_the_site_and_the_server_go_back_to_the_release(lab, pump):
    server, plant = lab["server"], lab["plant-1"]
    server.run("sudo tidegate sink postgres uninstall")
    follow(lab, "operate/downgrade", "Downgrade Tidegate", on="server", replacing={"VERSION": f"0.6.0-1+deb{DEBIAN}"})
    follow(lab, "operate/downgrade", "The PostgreSQL sink", on="server")
    wait_for_installer(plant, RELEASE.tree() / "edge/tidegate_edge/upgrade/installer.py")
    assert_is_whole(plant, "0.6.0")
    assert {python_of(plant), *(python_of(server, unit) for unit in SERVICES)} == {SYSTEM_PYTHON}
    assert_table_is_complete(lab, pump, "readings2")
    lab.power_cycle("server", "plant-1")
    assert_table_is_complete(lab, pump, "readings2")
