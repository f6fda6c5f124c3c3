"""A server with its own PostgreSQL is rehearsed, destroyed, and restored after the site's keeping time."""

import re
import time
from contextlib import ExitStack

import pytest

from tests.alarms.receivers import webhook
from tests.machines.gateway import add_site, install_from_files
from tests.machines.lab import DEBIAN, PATIENCE_S, Lab
from tests.machines.manual import follow
from tests.machines.readings import DATABASE_PASSWORD, assert_table_is_complete, start_database
from tests.machines.roots import run
from tests.support.server import file_stamps
from tests.support.waiting import wait_until

pytestmark = [pytest.mark.long, pytest.mark.slow, pytest.mark.peer("systemd-nspawn"), pytest.mark.timeout(2400)]

PAGE = "operate/backup"
KEEP_DELIVERED_S = 90


@pytest.fixture
def lab(tmp_path, packages):
    packages.build("edge", "server", version="1.0.0")
    with Lab(tmp_path, ["server", "plant-1", "spare"], {"apt.example.com": "test"}) as lab, packages.served(lab):
        lab.boot("plant-1")
        server = prepare(lab, "server", packages)
        server.run(f"sudo tidegate server install --host {lab.addresses['server']}")
        start_database(server)
        sql(server, "CREATE EXTENSION timescaledb" if DEBIAN >= 13 else "")
        server.run(f"echo {DATABASE_PASSWORD} | sudo sh -c 'umask 077; cat >/etc/tidegate/postgres.password'")
        follow(lab, "data/postgres", "Run a sink as a service", on="server")
        sql(server, "CREATE USER grafana PASSWORD 'graphs'; GRANT SELECT ON readings TO grafana")
        yield lab


def prepare(lab, name, packages, backups=None):
    """Boot a bare machine, and give it the software and a copy of the backups."""
    (machine := lab[name]).boot()
    install_from_files(lab, name, packages)
    if DEBIAN >= 13:
        machine.run("sudo pg_conftool set shared_preload_libraries timescaledb")
    if backups:
        run("cp", "--archive", backups, machine.path("/mnt"))
    return machine


def sql(machine, statement):
    return machine.run(f'cd /; sudo -u postgres psql -At sensors -c "{statement}"')


def outlive_the_retention(lab, pump):
    """Leave the first readings only in the table."""
    server, first = lab["server"], "sudo tidegate tail events --from earliest --count 1"
    assert_table_is_complete(lab, pump, on="server")
    stored = max(pump.acknowledged)
    server.run("sudo tidegate stream alter events --retention 30s --yes")

    def have_expired():
        time.sleep(5)
        return int((re.findall(r"sensors/pump (\d+)", server.run(first)) or [0])[0]) > stored

    wait_until(have_expired, PATIENCE_S, "the retention deletes the first readings")
    server.run("sudo tidegate stream alter events --retention 7d")


def test_every_reading_is_in_sql_once_after_a_drill_and_a_late_restore(lab, packages, tmp_path):
    server, plant = lab["server"], lab["plant-1"]
    with ExitStack() as stack:
        pump = add_site(lab, "plant-1", packages)
        with plant.path("/etc/tidegate/edge.toml").open("a") as file:
            file.write(f'\n[[streams]]\nname = "events"\ntopics = ["#"]\nkeep_delivered_s = {KEEP_DELIVERED_S}\n')
        plant.run("sudo systemctl restart tidegate-edge")
        stack.enter_context(pump)
        with lab.network.inside(3):  # on the spare machine's loopback, where a restored alarm service would reach it
            hook = stack.enter_context(webhook())
        rule = '[[alarm]]\nname = "pump runs"\ntopic = "sensors/pump"\nabove = 0\n'
        server.path("alarms.toml").write_text(f'{rule}[[notify]]\nurl = "{hook.url}"\n')
        server.run("sudo tidegate alarms install alarms.toml && sudo mkdir /mnt/backup")
        outlive_the_retention(lab, pump)
        print(follow(lab, PAGE, "1. Back up every night"))  # noqa: T201

        spare = prepare(lab, "spare", packages, server.path("/mnt/backup"))
        before = file_stamps(spare.path("/mnt/backup"))
        print(follow(lab, PAGE, "2. Rehearse the restore"))  # noqa: T201
        assert (file_stamps(spare.path("/mnt/backup")), hook.paths) == (before, [])
        assert spare.run("sudo find /etc/systemd /var/lib /var/tmp -maxdepth 2 -name 'tidegate*'") == ""
        spare.destroy()

        server.run("sudo systemctl start tidegate-backup")
        pump.wait_for_more(30)
        assert_table_is_complete(lab, pump, on="server")  # only the site will have these
        run("cp", "--archive", server.path("/mnt/backup"), tmp_path)
        server.destroy()
        lost_s = time.monotonic()
        plant.run("sudo systemctl restart tidegate-edge")
        prepare(lab, "server", packages, tmp_path / "backup").run("sudo systemctl enable --now postgresql")
        time.sleep(max(0, lost_s + KEEP_DELIVERED_S + 15 - time.monotonic()))
        restored_at = time.time()
        print(printed := follow(lab, PAGE, "3. Restore a server", on="server"))  # noqa: T201
        assert int(re.search(r"([\d,]+) events came back, none is missing", printed)[1].replace(",", "")) >= 30
        assert_table_is_complete(lab, pump, on="server")
        # Until the sink has read the site's report, the period before the restore is rightly an unknown gap.
        complete = f"SELECT edge FROM readings_complete WHERE complete_up_to > to_timestamp({restored_at})"
        wait_until(lambda: sql(server, complete) == "plant-1", PATIENCE_S, "the table is complete beyond the restore")
    assert sql(server, "SELECT * FROM readings_gaps") == ""
    rows = server.run("psql -At postgresql://grafana:graphs@127.0.0.1/sensors -c 'SELECT count(*) FROM readings'")
    print(f"{len(pump.acknowledged)} readings were acknowledged, and the table has {rows} rows")  # noqa: T201
    assert "includes the PostgreSQL database" in server.run("sudo tidegate server backup /mnt/backup")
