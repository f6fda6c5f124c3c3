"""One small disk holds the core, PostgreSQL and the backups, and fills up. All of them have their default settings."""

import re
import shutil
import time
from contextlib import ExitStack

import pytest

from tests.alarms.receivers import webhook
from tests.machines.gateway import add_site, install_from_files
from tests.machines.history import History
from tests.machines.lab import PATIENCE_S, Lab
from tests.machines.manual import follow
from tests.machines.readings import DATABASE_PASSWORD, assert_table_is_complete, start_database
from tests.support.waiting import wait_until

pytestmark = [pytest.mark.long, pytest.mark.slow, pytest.mark.peer("systemd-nspawn"), pytest.mark.timeout(2400)]

MIB = 1024**2
DISK_BYTES = 1280 * MIB
BACK_UP = "sudo systemctl start tidegate-backup"


@pytest.fixture
def lab(tmp_path, packages):
    packages.build("edge", "server", version="1.0.0")
    with Lab(tmp_path, ["server", "plant-1"], {"apt.example.com": "test"}) as lab, packages.served(lab):
        server = lab["server"]
        server.disk_bytes = DISK_BYTES
        lab.boot("server", "plant-1")
        install_from_files(lab, "server", packages)
        server.run(f"sudo tidegate server install --host {lab.addresses['server']}")
        start_database(server)
        server.run(f"echo {DATABASE_PASSWORD} | sudo sh -c 'umask 077; cat >/etc/tidegate/postgres.password'")
        yield lab


@pytest.fixture
def pump(lab, packages):
    with add_site(lab, "plant-1", packages) as pump:
        yield pump


@pytest.fixture
def hook(lab):
    with ExitStack() as stack:
        with lab.network.inside(1):  # on the server's loopback
            hook = stack.enter_context(webhook())
        lab["server"].path("alarms.toml").write_text(f'[[notify]]\nurl = "{hook.url}"\n')
        lab["server"].run("sudo tidegate alarms install alarms.toml")
        yield hook


def status(server):
    return " ".join(server.run("sudo tidegate status").split())


def free_bytes(server):
    return shutil.disk_usage(server.path("/var/lib")).free


def sink_log(server):
    return server.run("sudo journalctl --unit tidegate-sink-postgres")


def numbers(server, query):
    return list(map(int, server.run(f'cd /; sudo -u postgres psql -AtF " " sensors -c "{query}"').split()))


def wait_for(server, what, condition):
    began_s = time.monotonic()
    wait_until(condition, PATIENCE_S, what, every_s=2, show=lambda: f"{status(server)}\n{server.journal()}")
    print(f"{what}: after {time.monotonic() - began_s:.0f} s, {free_bytes(server) // MIB} MiB free")  # noqa: T201


def test_the_notice_comes_first_its_remedy_frees_room_and_no_reading_is_lost(lab, pump, hook):
    server = lab["server"]
    assert "grow without limit" in follow(lab, "data/postgres", "Run a sink as a service", on="server")
    server.run("sudo mkdir /srv/backup && sudo tidegate server backup /srv/backup --daily")

    def notices():
        return [one for one in hook.records() if "will be full in" in one["text"]]

    with History(lab) as history:
        wait_for(server, "the webhook has the notice", notices)
        assert "PostgreSQL grows" in notices()[0]["text"]
        assert "will be full in" in status(server)
        server.run(BACK_UP)
        assert "sink_paused" not in sink_log(server)

        wait_for(server, "the sink pauses", lambda: "sink_paused" in sink_log(server))
        wait_for(server, "status reports the pause", lambda: "is paused" in status(server))
        wait_for(server, "the backup pauses", lambda: server.attempt(BACK_UP).returncode)
        print(report := status(server))  # noqa: T201
        assert "Backups are paused" in report
        taken = len(history.acknowledged)
        wait_for(server, "the core still takes events", lambda: len(history.acknowledged) > taken)

    free_bytes_before = free_bytes(server)
    remedies = [one for one in re.findall(r"`(.*?)`", report) if re.search(r"retention|--keep", one)]
    events_days = float(re.search(r"events_retention_days=([\d.]+)", " ".join(remedies))[1])
    for command in remedies:
        server.run(command)
        wait_for(server, "the remedy frees room", lambda: free_bytes(server) > free_bytes_before + 64 * MIB)
    assert_table_is_complete(lab, pump, on="server")
    assert_is_accounted_for(server, history, events_days)
    server.run(BACK_UP)
    # The forecast may stay, because the pump alone would fill so small a disk.
    wait_for(server, "status reports no pause", lambda: "paused" not in status(server))
    assert "No space left" not in server.run("sudo journalctl; sudo cat /var/log/postgresql/*.log")


def assert_is_accounted_for(server, history, events_days):
    """The summaries count every reading once, and only raw events from before the retention are gone."""
    sent, of_site = history.acknowledged, f"edge = '{history.site}'"
    totals = f"SELECT sum(count), sum(sum)::bigint FROM readings_hourly WHERE {of_site} AND field = 'number'"
    wait_for(server, "the sink catches up", lambda: numbers(server, totals)[0] >= len(sent))
    assert numbers(server, totals) == [len(sent), sum(sent)]
    kept = set(numbers(server, f"SELECT sequence FROM readings WHERE {of_site}"))
    assert max(sent[number] for number in sent.keys() - kept) < 1000 * (time.time() - events_days * 86_400)
    assert numbers(server, "SELECT count(*) FROM readings_gaps") == [0]
