"""The life of one gateway on real machines, by the manual, while a device publishes."""

import json
import re
import time
from contextlib import ExitStack
from functools import partial

import pytest

from tests.machines.gateway import (
    MACHINES,
    add_site,
    install_from_files,
    install_from_repository,
    install_sink,
    on_own_machines,
    secure_gateway,
    three_machines,
)
from tests.machines.lab import PATIENCE_S
from tests.machines.manual import follow
from tests.machines.readings import assert_table_is_complete
from tests.machines.roots import run
from tests.support.waiting import wait_until

pytestmark = [pytest.mark.packages, pytest.mark.peer("systemd-nspawn"), pytest.mark.timeout(2400)]

FURTHER_SITES = ("plant-2", "plant-3")
"""These machines only run while the server is lost and restored."""


@pytest.fixture(scope="module")
def lab(tmp_path_factory, packages):
    packages.build("edge", "server")
    with three_machines(tmp_path_factory.mktemp("machines"), packages, FURTHER_SITES) as lab:
        yield lab


@pytest.fixture(scope="module")
def pump(lab, packages):
    install_from_files(lab, "server", packages)
    install_from_repository(lab, "plant-1", packages)
    with secure_gateway(lab) as pump:
        install_sink(lab)
        yield pump


def test_readings_reach_the_table_on_machines_without_pip_or_a_compiler(lab, pump):
    assert_table_is_complete(lab, pump)
    for machine in MACHINES:
        assert lab[machine].attempt("command -v pip pip3 cc gcc").stdout == ""


def test_a_package_brings_its_licences_and_names_the_package_with_the_other_commands(lab, pump):
    plant = lab["plant-1"]
    assert "Redistribution and use" in plant.run("cat /usr/share/doc/tidegate-edge-deps-*/copyright")
    assert "Python Software Foundation" in plant.run("cat /usr/share/doc/tidegate-edge-deps-py*/copyright")
    assert "TidegateEdgeOffline" in lab["server"].run("cat /usr/share/tidegate/prometheus/alerts.yml")
    assert plant.run("tidegate manual install/software").startswith("# Install")
    assert "(Python 3.15" in plant.run("PYTHONHOME=/usr PYTHONPATH=/usr/lib/python3.11 tidegate version")
    assert "sudo apt install tidegate-server" in plant.attempt("sudo tidegate server install --host plant-1").stdout


def wait_for_bridges(lab, *further):
    def states():
        rows = map(json.loads, lab["server"].run("sudo tidegate version --all --json").splitlines())
        return {row["name"]: row["state"] for row in rows if row["part"] == "bridge"}

    wanted = dict.fromkeys(("bridge-1", *further), "online")
    wait_until(states, PATIENCE_S, f"the bridges are {wanted}", every_s=1, holds=wanted.__eq__)


def test_the_number_of_bridges_is_raised_and_lowered(lab, pump):
    """The later tests have two bridges."""
    server = lab["server"]
    follow(lab, "operate/several-bridges", "Set the number")
    wait_for_bridges(lab, "bridge-1.2", "bridge-1.3")
    assert "running bridge-1.3: is ready" in server.run("sudo tidegate doctor bridge")
    server.run("sudo systemctl stop tidegate-bridge")
    assert ":888" not in server.run("ss -ltn")
    server.run("sudo tidegate server install --bridges 2 --set bridge.spread_window_s=1")
    wait_for_bridges(lab, "bridge-1.2")
    connections = partial(lab["plant-1"].run, "ss -tnH state established")
    wait_until(connections, PATIENCE_S, "the site is at its own bridge", every_s=1, holds=lambda text: ":8885" in text)
    assert "further_bridge_failed" not in server.run("sudo journalctl --unit tidegate-bridge")
    assert_table_is_complete(lab, pump)


def test_no_acknowledged_reading_is_lost_when_all_machines_lose_power(lab, pump):
    lab["server"].path("not-flushed").write_text("This is only in the page cache.")
    lab["server"].cut_power()
    pump.wait_for_more()  # only the edge has these
    lab["plant-1"].cut_power()
    lab["db"].cut_power()
    lab.boot(*MACHINES)
    assert "page cache" not in lab["server"].attempt("cat not-flushed").stdout
    assert_table_is_complete(lab, pump)


@pytest.mark.long
def test_the_alarm_service_works_in_its_sandbox_and_after_a_power_cut(lab, pump):
    server = lab["server"]
    server.run("sudo tidegate site label plant-1 region=north")
    rule = '[[alarm]]\nname = "pump runs"\ntopic = "sensors/pump"\nabove = 0\nlabels = {region = "north"}\n'
    # The core's metrics port rejects a POST, which shows that the request has left the sandbox.
    server.path("alarms.toml").write_text(f'{rule}[[notify]]\nurl = "http://127.0.0.1:9103/metrics"\n')
    assert "tidegate-alarms is running" in server.run("sudo tidegate alarms install alarms.toml")
    log = "sudo journalctl --boot --unit tidegate-alarms"
    wait_until(lambda: "HTTP status 405" in server.run(log), 120, "a notification is attempted")
    assert server.attempt("cat /etc/tidegate/alarms.toml").returncode
    server.run("sudo tidegate doctor alarms")
    lab.power_cycle("server")
    wait_until(lambda: "alarms_ready" in server.run(log), 120, "the service works again")
    assert "pump runs" in server.run("sudo tidegate alarms list")
    server.run("sudo tidegate alarms uninstall && sudo tidegate group delete tidegate-alarms --yes")


def back_up_every_night(lab):
    lab["server"].run("sudo mkdir -p /mnt/backup")
    follow(lab, "operate/backup", "1. Back up every night")


READ_ONE = "tidegate tail events --client-properties dashboards.properties --from earliest --count 1"


@pytest.mark.long
def test_the_only_server_is_destroyed_while_three_sites_publish_and_its_restore_loses_no_reading(
    lab, pump, packages, tmp_path
):
    server, page = lab["server"], "operate/backup"
    lab.boot(*FURTHER_SITES)
    with ExitStack() as stack:
        pumps = [pump, *(stack.enter_context(add_site(lab, site, packages)) for site in FURTHER_SITES)]
        back_up_every_night(lab)
        backed_up_s = time.time()
        server.run("sudo systemctl start tidegate-backup-changes")
        for one in pumps:
            assert_table_is_complete(lab, one)  # the table is now ahead of the backup
        server.run("sudo systemctl stop tidegate-sink-postgres")
        for one in pumps:
            one.wait_for_more(30)  # neither the backup nor the table has these
        stored = readings_in_the_stream(server)
        after_the_backup = sum(
            sent_s > backed_up_s and number in stored[one.site]
            for one in pumps
            for number, (sent_s, _) in dict(one.acknowledged).items()
        )
        run("cp", "--archive", server.path("/mnt/backup"), *server.path("").glob("dashboards*"), tmp_path)
        server.destroy()

        server.boot()
        install_from_files(lab, "server", packages)
        run("cp", "--archive", tmp_path / "backup", server.path("/mnt"))
        printed = follow(lab, page, "3. Restore a server", on="server")
        came_back = re.search(r"3 of 3 sites checked .*; ([\d,]+) events came back, none is missing", printed)
        assert came_back, printed
        assert int(came_back[1].replace(",", "")) >= after_the_backup > 60, printed
        acknowledged = {one.site: set(dict(one.acknowledged)) for one in pumps}
        for one in pumps:
            assert_table_is_complete(lab, one)
    assert lab["db"].run('cd /; sudo -u postgres psql -At sensors -c "SELECT count(*) FROM readings_gaps"') == "0"
    run("cp", "--archive", *tmp_path.glob("dashboards*"), server.path(""))
    for site, numbers in readings_in_the_stream(server).items():
        assert numbers == sorted(acknowledged[site].union(numbers)), "the stream has each reading once, and in order"
    assert server.run("systemctl is-active tidegate-backup.timer") == "active"
    for site in FURTHER_SITES:
        lab[site].destroy()
        server.run(f"sudo tidegate site remove {site} --yes")


READ_ALL = """
from tidegate import BlockingConsumer, Login
login = Login.from_properties("dashboards.properties")
for event in BlockingConsumer("events", core=login.core, login=login, until_end=True, timeout_s=60):
    if event.topic == "sensors/pump":
        print(event.edge, int(event.payload))
"""


def readings_in_the_stream(server):
    """Each site's readings, in the stream's order."""
    readings = {site: [] for site in ("plant-1", *FURTHER_SITES)}
    for site, number in re.findall(r"(?m)^(\S+) (\d+)$", server.run(f"/usr/lib/tidegate/bin/python -c '{READ_ALL}'")):
        readings[site].append(int(number))
    return readings


def versions(lab):
    rows = map(json.loads, lab["server"].run("sudo tidegate version --all --json").splitlines())
    return {row["part"]: row["version"] for row in rows if row["state"] == "online"}


def started(machine, unit):
    """Identifies the unit's current run."""
    return machine.run(f"systemctl is-active {unit} && systemctl show --property=InvocationID {unit}")


@pytest.mark.long
def test_an_upgrade_downloads_no_libraries_and_restarts_the_services_that_ran(lab, pump, packages):
    server, before = lab["server"], versions(lab)["node"]
    packages.build("edge", "server", version="99.0")
    lab["plant-1"].run("cd /etc/apt/sources.list.d && sudo mv tidegate.list by-hand.list")  # the site opts out
    printed = follow(lab, "operate/upgrade", "1. Upgrade the servers", on="plant-1", replacing={"-server": "-edge"})
    assert "restarting tidegate-edge" in printed
    assert "-deps-" not in printed
    mixed = {"node": before, "bridge": before, "edge": "99.0"}
    wait_until(lambda: versions(lab) == mixed, PATIENCE_S, "the fleet shows as mixed")

    server.run("sudo systemctl stop tidegate-sink-postgres")
    printed = install_from_files(lab, "server", packages)
    assert re.findall(r"restarting tidegate-(\S+)", printed) == ["core", "bridge"]
    assert server.attempt("systemctl is-active tidegate-sink-postgres").stdout == "inactive\n"
    server.run("sudo systemctl start tidegate-sink-postgres")
    wait_until(lambda: versions(lab) == dict.fromkeys(mixed, "99.0"), PATIENCE_S, "all run the new version")
    assert_table_is_complete(lab, pump)


@pytest.mark.long
def test_a_service_keeps_running_if_the_new_version_rejects_its_settings(lab, pump):
    plant = lab["plant-1"]
    before = started(plant, "tidegate-edge")
    plant.run("sudo sed -i '1i no_such_setting = 1' /etc/tidegate/edge.toml")
    done = plant.attempt("sudo apt install --reinstall tidegate-edge")
    assert done.returncode
    assert "no_such_setting" in done.stdout
    assert started(plant, "tidegate-edge") == before
    plant.run("sudo sed -i 1d /etc/tidegate/edge.toml")
    (drop_in := plant.path("/etc/systemd/system/tidegate-edge.service.d/former.conf")).parent.mkdir(exist_ok=True)
    drop_in.write_text("[Service]\nEnvironment=TIDEGATE_EDGE_INFLIGHT_MESSAGES_MAX=5\n")
    assert "is now called TIDEGATE_EDGE_IN_FLIGHT" in plant.attempt("sudo dpkg --configure --pending").stdout
    assert started(plant, "tidegate-edge") == before
    drop_in.unlink()
    plant.run("sudo dpkg --configure --pending")
    assert started(plant, "tidegate-edge") != before
    assert_table_is_complete(lab, pump)


@pytest.mark.long
def test_the_ca_is_replaced_without_a_visit_to_the_site(lab, pump):
    server = lab["server"]

    def have_followed():
        status = json.loads(server.run("sudo tidegate pki rotate --status --json 2>/dev/null"))
        return not {one["kind"] for one in status["dependents"]} & {"site", "node", "bridge"}

    assert "both trusted" in server.run("sudo tidegate pki rotate")
    wait_until(have_followed, PATIENCE_S, "the site and the services follow the rotation")
    assert_table_is_complete(lab, pump)
    assert "The old CA is retired" in server.run("sudo tidegate pki rotate --retire --yes")
    assert_table_is_complete(lab, pump)
    assert "certificate" in server.attempt(READ_ONE).stdout
    server.run("sudo cat /etc/tidegate/pki/handout/dashboards-ca.crt >dashboards-ca.crt")
    assert "edge/joined" in server.run(READ_ONE)
    for name in ("server", "plant-1"):
        lab[name].cut_power()
    lab.boot("server", "plant-1")
    assert_table_is_complete(lab, pump)


@pytest.mark.long
def test_removing_the_packages_keeps_the_backlog_and_installing_them_again_resumes(lab, pump, packages):
    back_up_every_night(lab)
    lab["server"].run("sudo apt remove tidegate-server")
    pump.wait_for_more()  # only the edge has these
    lab["plant-1"].run("sudo apt remove tidegate-edge")
    for name in ("server", "plant-1"):
        assert lab[name].run("systemctl list-units --no-legend 'tidegate-*'") == ""
        assert not lab[name].path("/usr/lib/tidegate").exists()
    lab["plant-1"].run("sudo apt install tidegate-edge")
    install_from_files(lab, "server", packages)
    assert lab["plant-1"].run("systemctl is-enabled tidegate-edge") == "enabled"
    assert lab["server"].run("systemctl is-active tidegate-backup.timer") == "active"
    assert_table_is_complete(lab, pump)


@pytest.mark.long
@on_own_machines
def test_a_purge_leaves_only_the_settings_and_the_data(lab, pump):
    back_up_every_night(lab)
    for name, component in (("plant-1", "edge"), ("server", "core")):
        machine = lab[name]
        follow(lab, "install/software", "Uninstall", on=name)
        assert machine.run("sudo find /usr /etc/systemd /etc/apt/apt.conf.d -name '*tidegate*'") == ""
        assert machine.path(f"/etc/tidegate/{component}.toml").exists()
        assert list(machine.path(f"/var/lib/private/tidegate/{component}").iterdir())
