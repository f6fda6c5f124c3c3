"""A restored server changes nothing in the old server's backups until it serves sites. No service runs here."""

# ruff: noqa: F811 # the fixtures are imported

import pytest

from tests.admin.install.server_files import alerts, folder, new, server  # noqa: F401 # fixtures
from tests.support.server import Machine, file_stamps
from tidegate_admin.install import systemd
from tidegate_admin.install.server.layout import ServerLayout
from tidegate_admin.recovery.backup.last import LastBackup, Standby
from tidegate_admin.recovery.backup.takeover import await_sites, check_may_write, is_own_backup, settle
from tidegate_admin.trust.ca.inventory import Inventory
from tidegate_runtime.awaited_sites import AwaitedSites
from tidegate_runtime.readiness import WORKING
from tidegate_wire.errors import RefusedError


def connect(machine, site):
    AwaitedSites(machine.root / "var/lib/tidegate/bridge-tls").greeted(site)


def put_on_standby(machine, folder, *, rejoins_cluster=False):
    """Leave the files that a restore from this folder leaves."""
    layout, backup = ServerLayout(machine.root), str(folder / "gw-20260301T020000Z")
    for needed in (layout.etc, machine.root / "var/lib/tidegate/bridge-tls"):
        needed.mkdir(parents=True, exist_ok=True)
    await_sites(layout)
    LastBackup(path=backup, standby=Standby(backup, 0, rejoins_cluster)).write(layout.etc)
    return layout


def test_a_site_that_connected_before_a_restore_does_not_end_its_standby(new, folder):
    put_on_standby(new, folder)
    connect(new, "plant-1")
    layout = put_on_standby(new, folder)
    assert (settle(layout) is not None, is_own_backup(layout, folder / "gw-20260302T020000Z")) == (True, False)
    connect(new, "plant-1")
    assert (settle(layout), is_own_backup(layout, folder / "gw-20260302T020000Z")) == (None, True)


def test_a_working_core_ends_the_standby_only_of_a_node_that_rejoins_its_cluster(folder, tmp_path, monkeypatch):
    machine = Machine(tmp_path)
    for rejoins_cluster, status, goes_on in ((False, WORKING, True), (True, "", True), (True, WORKING, False)):
        monkeypatch.setattr(systemd, "systemctl", lambda *_, status=status: f"StatusText={status}")
        assert (settle(put_on_standby(machine, folder, rejoins_cluster=rejoins_cluster)) is not None) is goes_on


def test_a_server_on_standby_adds_nothing_to_the_old_folder_or_to_a_copy(new, folder, tmp_path):
    layout = put_on_standby(new, folder)
    check_may_write(layout, copy := tmp_path / "copy")
    (copy / "gw-20260301T020000Z").mkdir(parents=True)
    (copy / "gw-20260301T020000Z/server-backup.json").touch()
    for refused in (folder, copy):
        with pytest.raises(RefusedError, match="may belong to a server that still runs"):
            check_may_write(layout, refused)


@pytest.mark.slow
def test_nothing_that_a_spare_machine_does_reaches_the_backups(server, folder, new, tmp_path, monkeypatch):
    server.must("server", "backup", folder, "--daily")
    before = file_stamps(folder)
    for options in ((), ["--replace"]):
        assert "no site has connected" in new.must("server", "restore", folder, *options).stderr
    assert "no site has connected" in new.must("site", "add", "test-bench").stderr
    connect(new, "test-bench")
    new.must("server", "backup-changes")
    for _ in range(2):
        new.must("server", "backup", tmp_path / "own")
        assert new.run("server", "backup", folder, "--keep=1").returncode == 4
    assert file_stamps(folder) == before
    assert (alerts(new, monkeypatch), alerts(new, monkeypatch, 7_200_000)) == ([], ["standby"])
    assert "rolled back" not in server.must("site", "label", "plant-1", "floor=2").stderr


@pytest.mark.slow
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


@pytest.mark.slow
def test_a_spare_machine_without_a_daily_timer_stays_on_standby_after_its_own_backup(server, folder, new, tmp_path):
    server.must("server", "backup", folder)
    before = file_stamps(folder)
    new.must("server", "restore", folder)
    new.must("server", "backup", tmp_path / "own")
    assert new.run("server", "backup", folder, "--keep=1").returncode == 4
    assert file_stamps(folder) == before
