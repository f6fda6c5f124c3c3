"""Upgrades one site under every fault that the installer must survive."""

import re

import pytest

from tests.machines.gateway import (
    install_from_files,
    install_from_repository,
    install_sink,
    on_own_machines,
    secure_gateway,
    three_machines,
)
from tests.machines.lab import DEBIAN, PATIENCE_S
from tests.machines.packages import ACCEPTS_NOTHING, CRASHES, INTERPRETER, LIBRARIES, STORES_NOTHING
from tests.machines.readings import assert_table_is_complete
from tests.machines.roots import CODENAMES
from tests.machines.upgrades import (
    assert_is_whole,
    shorten_trial,
    slow_clock,
    start_upgrade,
    wait_for_phase,
    wait_until_half_unpacked,
)
from tests.support.waiting import wait_until

pytestmark = [pytest.mark.long, pytest.mark.slow, pytest.mark.peer("systemd-nspawn"), pytest.mark.timeout(2400)]

FAULTS = {
    "RuntimeError: this version crashes": CRASHES,
    "it hung": ("tidegate_edge/service.py", "import time\ntime.sleep(3600)\n"),
    "it could not be installed": ("tidegate_edge/settings.py", "this is not Python\n"),
    "failed on a device's reading": ACCEPTS_NOTHING,
    "writes its event log in format 99": ("tidegate_edge/event_log/storage/schema.py", "SCHEMA_VERSION = 99\n"),
}
HOLD_DPKG_LOCK = (
    "import fcntl, time; lock = open('/var/lib/dpkg/lock-frontend', 'a'); fcntl.lockf(lock, fcntl.LOCK_EX);"
    " time.sleep(3600)"
)


@pytest.fixture(scope="module")
def lab(tmp_path_factory, packages):
    packages.build("edge", "server", version="1.0.0")
    with three_machines(tmp_path_factory.mktemp("machines"), packages) as lab:
        yield lab


@pytest.fixture(scope="module")
def pump(lab, packages):
    install_from_files(lab, "server", packages)
    install_from_repository(lab, "plant-1", packages)
    shorten_trial(lab["plant-1"])
    with secure_gateway(lab) as pump:
        install_sink(lab)
        yield pump


def upgrade(lab, version):
    return start_upgrade(lab, f"{version} plant-1").result()["plant-1"]


def installed(lab):
    return lab["plant-1"].run("tidegate --version").split()[-1]


def wait_for_status(lab, words):
    wait_until(lambda: words in lab["server"].attempt("sudo tidegate status --json").stdout, PATIENCE_S, words)


def test_a_site_refuses_what_it_may_not_or_cannot_install(lab, pump, packages):
    plant, before = lab["plant-1"], installed(lab)
    for version in ("0.9", "2.0"):
        packages.publish_edge(version)
    assert upgrade(lab, "0.9").startswith("failed: it is below the site's minimum version 1.0.0")
    assert upgrade(lab, "7.7").startswith("failed: the repository has no such version")

    plant.run("sudo fallocate --length $(($(df --output=avail -B1 / | tail -1) - 300000000)) /var/ballast")
    assert re.match(r"failed: the disk has \d+ MB free", upgrade(lab, "2.0"))
    plant.run("sudo rm /var/ballast")

    index = packages.repository / f"dists/{CODENAMES[DEBIAN]}/InRelease"
    packages.publish_edge("2.1")
    index.write_text((signed := index.read_text()).replace("Label: Tidegate", "Label: Changed"))
    assert upgrade(lab, "2.1").startswith("failed: ")
    index.write_text(signed)
    assert_is_whole(plant, before)


@pytest.mark.parametrize("words", FAULTS)
def test_a_broken_version_is_rolled_back(lab, pump, packages, words):
    version, before = f"3.{list(FAULTS).index(words)}", installed(lab)
    packages.publish_edge(version, FAULTS[words])
    assert re.match(f"rolled back: .*{words}", upgrade(lab, version))
    assert_is_whole(lab["plant-1"], before)
    assert_table_is_complete(lab, pump)


def test_apt_upgrade_does_not_install_a_version_that_was_rolled_back(lab, pump, packages):
    plant, before = lab["plant-1"], installed(lab)
    packages.publish_edge("3.7", CRASHES)
    assert upgrade(lab, "3.7").startswith("rolled back: ")
    plant.run("sudo apt update && sudo apt upgrade -y")
    assert_is_whole(plant, before)
    assert_table_is_complete(lab, pump)


@pytest.mark.debian_13  # Debian 12 ignores a signature's date, and lacks modernize-sources
def test_a_site_with_modernized_sources_waits_for_its_slow_clock(lab, pump, packages):
    plant, drop_in = lab["plant-1"], "/run/systemd/system/tidegate-upgrade.service.d"
    plant.run("sudo apt modernize-sources && test ! -e /etc/apt/sources.list.d/tidegate.list")
    plant.path(drop_in).mkdir()
    plant.path(f"{drop_in}/clock.conf").write_text(f"[Service]\nEnvironment={slow_clock('-20m')}\n")
    plant.run("sudo systemctl daemon-reload")
    packages.publish_edge("3.8")
    rollout = start_upgrade(lab, "3.8 plant-1")
    wait_for_status(lab, "clock is behind: at")
    plant.run(f"sudo rm -r {drop_in} && sudo systemctl daemon-reload")
    assert rollout.result() == {"plant-1": "upgraded"}
    assert_is_whole(plant, "3.8")


def test_an_upgrade_waits_for_another_package_manager_and_survives_power_cuts(lab, pump, packages):
    plant, before = lab["plant-1"], installed(lab)
    packages.publish_edge("4.0", changing=(INTERPRETER, LIBRARIES))
    plant.run(f'sudo systemd-run --unit=other-apt python3 -c "{HOLD_DPKG_LOCK}"')
    rollout = start_upgrade(lab, "4.0 plant-1")
    wait_for_status(lab, "another program is installing packages")
    plant.run("sudo systemctl stop other-apt")
    wait_until_half_unpacked(plant)
    lab.power_cycle("plant-1")
    assert plant.run("tidegate --version") == f"tidegate {before}"
    wait_for_phase(plant, "4.0", "trial")
    lab.power_cycle("plant-1")
    assert rollout.result() == {"plant-1": "upgraded"}
    assert_is_whole(plant, "4.0")
    assert_table_is_complete(lab, pump)


def test_a_rollback_survives_a_power_cut_and_needs_no_repository(lab, pump, packages):
    plant, before = lab["plant-1"], installed(lab)
    packages.publish_edge("5.0", CRASHES)
    rollout = start_upgrade(lab, "5.0 plant-1")
    wait_for_phase(plant, "5.0", "installing")
    away = packages.repository.rename(packages.dist / "away")
    wait_for_phase(plant, "5.0", "rolling back")
    wait_until_half_unpacked(plant)
    lab.power_cycle("plant-1")
    assert rollout.result()["plant-1"].startswith("rolled back: it crashed")
    away.rename(packages.repository)
    assert_is_whole(plant, before)
    assert_table_is_complete(lab, pump)


def test_a_good_version_gets_another_trial_after_an_outage(lab, pump, packages):
    plant, server = lab["plant-1"], lab["server"]
    packages.publish_edge("6.0")
    rollout = start_upgrade(lab, "6.0 plant-1")
    wait_for_phase(plant, "6.0", "installing")
    server.run("sudo systemctl stop tidegate-bridge")
    record = plant.path("/var/lib/private/tidegate/edge/upgrade.json")
    wait_until(lambda: "could not connect either" in record.read_text(), PATIENCE_S, "the edge notices the outage")
    server.run("sudo systemctl start tidegate-bridge")
    assert rollout.result() == {"plant-1": "upgraded"}
    assert_is_whole(plant, "6.0")
    assert_table_is_complete(lab, pump)


def test_a_download_keeps_to_the_rate_cap_and_resumes_after_a_power_cut(lab, pump, packages):
    plant = lab["plant-1"]
    plant.run("sudo tidegate edge install --set uplink_bytes_per_s_max=20480")
    assert_table_is_complete(lab, pump)
    packages.publish_edge("7.0")
    rollout = start_upgrade(lab, "7.0 plant-1")

    def partial_bytes():
        files = plant.path("/var/lib/tidegate-upgrade/cache/archives/partial").glob("*.deb")
        return sum(file.stat().st_size for file in files)

    wait_until(lambda: partial_bytes() > 100_000, PATIENCE_S, "the download is under way")
    assert "Dl-Limit=20" in plant.run("cat /proc/[0-9]*/cmdline 2>/dev/null | tr '\\0' ' '; true")
    plant.run("sudo sed -i /uplink_bytes_per_s_max/d /etc/tidegate/edge.toml && sync")
    lab.power_cycle("plant-1")
    assert rollout.result() == {"plant-1": "upgraded"}
    assert packages.resumed_bytes > 100_000


def test_an_operator_can_go_back_to_the_minimum_and_restart_the_site(lab, pump, packages):
    if installed(lab) == "1.0.0":
        packages.publish_edge("1.5")
        assert upgrade(lab, "1.5") == "upgraded"
    assert upgrade(lab, "1.0.0") == "upgraded"
    assert "plant-1: restarted" in lab["server"].run("sudo tidegate site restart --all")
    assert_is_whole(lab["plant-1"], "1.0.0")
    assert_table_is_complete(lab, pump)


@on_own_machines
def test_a_version_that_acknowledges_readings_and_stores_none_is_rolled_back(lab, pump, packages):
    before = installed(lab)
    packages.publish_edge("8.0", STORES_NOTHING)
    assert re.match("rolled back: .*it stored no readings.*flowed again", upgrade(lab, "8.0"))
    assert_is_whole(lab["plant-1"], before)
