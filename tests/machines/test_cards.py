"""A site whose root becomes read-only, and a copy of its SD card."""

import json

import pytest

from tests.machines import lab as lab_module
from tests.machines.gateway import add_site, install_from_files, on_own_machines
from tests.machines.lab import PATIENCE_S, Lab
from tests.support.waiting import wait_until

pytestmark = [pytest.mark.long, pytest.mark.slow, pytest.mark.peer("systemd-nspawn"), pytest.mark.timeout(2400)]

DATA = "/var/lib/private/tidegate"
# As with an initramfs, the machine can't see the upper layer's mount. A container has no block devices.
IN_RAM = """mkdir -p ram; mount -t tmpfs tmpfs ram; mkdir ram/upper ram/work; umount root
mount -t overlay -o "lowerdir=disk/upper:$LOWER,upperdir=ram/upper,workdir=ram/work" overlayroot root
"""
WITH_PARTITION = 'mkdir -p disk/data; exec systemd-nspawn --bind="$PWD/disk/data:/srv" '


@pytest.fixture(scope="module")
def lab(tmp_path_factory, packages):
    packages.build("edge", "server", version="1.0.0")
    aliases = {"gw.example.com": "server", "apt.example.com": "test"}
    with (
        Lab(tmp_path_factory.mktemp("machines"), ["server", "plant-1", "plant-2"], aliases) as lab,
        packages.served(lab),
    ):
        lab.boot("server", "plant-1")
        install_from_files(lab, "server", packages)
        lab["server"].run("sudo tidegate server install --host gw.example.com")
        yield lab


@pytest.fixture(scope="module")
def pump(lab, packages):
    with add_site(lab, "plant-1", packages) as pump:
        yield pump


def readings_by_site(lab):
    """Return the numbers that the core has."""
    found = {}
    tail = lab["server"].attempt("sudo timeout 15 tidegate tail events --from earliest --json 2>/dev/null")
    for event in map(json.loads, tail.stdout.splitlines()):
        if event["topic"] == "sensors/pump":
            found.setdefault(event["edge"], []).append(int(event["payload"]))
    return found


def test_a_copy_never_starts_its_edge_as_the_first_site(lab, pump):
    server, first, copy = lab["server"], lab["plant-1"], lab["plant-2"]
    token = server.run("sudo tidegate site token 2>/dev/null")
    server.run("sudo systemctl stop tidegate-bridge")
    pump.wait_for_more()
    first.path("/boot/tidegate-token").write_text(f"sudo tidegate edge join {token} --set metered=true\n")
    first.run("sync")
    first.cut_power()
    copy.flash(first, hosts=f"127.0.0.1 localhost plant-2\n{lab.addresses['server']} gw.example.com\n")
    copy.boot()
    wait_until(copy.path("/boot/tidegate-join.log").exists, PATIENCE_S, "the copy has tried to join")
    assert "edge.ready" not in copy.run("sudo journalctl --boot --unit tidegate-edge")
    server.run("sudo systemctl start tidegate-bridge")
    wait_until(lambda: not copy.path("/boot/tidegate-token").exists(), PATIENCE_S, "the copy has joined")
    assert "has joined as plant-2" in copy.path("/boot/tidegate-join.log").read_text()
    server.run("sudo tidegate site logs plant-2")
    assert "plant-2" not in readings_by_site(lab)
    copy.destroy()

    first.boot()
    wait_until(lambda: not first.path("/boot/tidegate-token").exists(), PATIENCE_S, "the first site has read its token")
    assert "has joined as plant-1" in first.path("/boot/tidegate-join.log").read_text()
    pump.wait_for_more()


@on_own_machines
def test_a_root_in_ram_with_a_data_partition_loses_no_reading_and_refuses_an_upgrade(lab, pump, monkeypatch):
    server, site, script = lab["server"], lab["plant-1"], lab_module._BOOT
    monkeypatch.setattr(lab_module, "_BOOT", script.replace("exec systemd-nspawn ", WITH_PARTITION))
    lab.power_cycle("plant-1")
    site.run(f"sudo systemctl stop tidegate-edge; sudo cp -a {DATA}/edge /srv/ && sudo rm -r {DATA}/edge")
    site.run(f"echo '/srv {DATA} none bind,nofail 0 0' | sudo tee -a /etc/fstab; sync")
    monkeypatch.setattr(lab_module, "_BOOT", script.replace("exec systemd-nspawn ", IN_RAM + WITH_PARTITION))
    lab.power_cycle("plant-1")
    assert (
        "overlay that keeps its changes in RAM"
        in site.attempt(server.run("sudo tidegate site add plant-1 2>/dev/null")).stdout
    )
    server.run("sudo systemctl stop tidegate-bridge")
    pump.wait_for_more()
    lab.power_cycle("plant-1")
    pump.wait_for_more()
    acknowledged = set(pump.acknowledged)
    server.run("sudo systemctl start tidegate-bridge")
    wait_until(lambda: max(acknowledged) in readings_by_site(lab).get("plant-1", ()), PATIENCE_S, "the backlog arrives")
    assert acknowledged - set(readings_by_site(lab)["plant-1"]) == set()
    assert (
        "the next boot would undo"
        in lab["server"].attempt("sudo tidegate site upgrade 1.1.0 plant-1 --metered --wait 60").stdout
    )
