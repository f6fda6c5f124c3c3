"""A restored server changes nothing in the old server's backups until it serves sites. No service runs here."""

# ruff: noqa: F811 # the fixtures are imported

import shutil

import pytest

from tests.admin.install.server_files import alerts, folder, new, server  # noqa: F401 # fixtures
from tests.support.server import Machine, file_stamps
from tidegate_admin.trust.ca.inventory import Inventory
from tidegate_runtime.awaited_sites import AwaitedSites

pytestmark = pytest.mark.slow


def connect(machine, site):
    AwaitedSites(machine.root / "var/lib/tidegate/bridge-tls").greeted(site)


@pytest.mark.parametrize("source", ["backups", "copy"])
def test_nothing_that_a_spare_machine_does_reaches_the_backups(server, new, tmp_path, monkeypatch, source):
    server.must("server", "backup", folder := tmp_path / "backups", "--daily")
    shutil.copytree(folder, tmp_path / "copy")
    before = file_stamps(folder)
    for options in ((), ["--replace"]):
        assert "no site has connected" in new.must("server", "restore", tmp_path / source, *options).stderr
    assert "no site has connected" in new.must("site", "add", "test-bench").stderr
    connect(new, "test-bench")
    new.must("server", "backup-changes")
    for _ in range(2):
        new.must("server", "backup", tmp_path / "own")
        assert new.run("server", "backup", folder, "--keep=1").returncode == 4
    assert file_stamps(folder) == before
    assert (alerts(new, monkeypatch), alerts(new, monkeypatch, 7_200_000)) == ([], ["standby"])
    assert "rolled back" not in server.must("site", "label", "plant-1", "floor=2").stderr


@pytest.mark.parametrize("evidence", ["a site", "the operator"])
def test_the_changes_since_the_restore_reach_the_backup_at_the_takeover(server, folder, new, tmp_path, evidence):
    server.must("server", "backup", folder)
    new.must("server", "restore", folder)
    new.must("site", "label", "plant-1", "region=south")
    if evidence == "a site":
        connect(new, "plant-1")
        new.must("server", "backup-changes")
    else:
        new.must("server", "backup", folder, "--take-over")
    third = Machine(tmp_path / "third", systemd=False)
    assert "no site has connected" in third.must("server", "restore", folder).stderr
    assert Inventory(third.etc / "pki").sites()["plant-1"] == {"region": "south"}


def test_a_spare_machine_without_a_daily_timer_stays_on_standby_after_its_own_backup(server, folder, new, tmp_path):
    server.must("server", "backup", folder)
    before = file_stamps(folder)
    new.must("server", "restore", folder)
    new.must("server", "backup", tmp_path / "own")
    assert new.run("server", "backup", folder, "--keep=1").returncode == 4
    assert file_stamps(folder) == before
