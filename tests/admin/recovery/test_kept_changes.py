"""Changes after a backup are kept with it, and a restore applies the newest ones. No service runs here."""

import os
import shutil
from dataclasses import replace

import pytest
from typer.testing import CliRunner

from tests.admin.install.server_files import alerts, contents, folder, new, server  # noqa: F401 # fixtures
from tests.support.server import Machine
from tidegate_admin.fleet.accounts.changes import AccountEditor, Target
from tidegate_admin.install.server.layout import ServerLayout
from tidegate_admin.recovery.backup import changes
from tidegate_admin.recovery.backup.changes import keep_changes
from tidegate_admin.recovery.backup.folder import find_backup, write_manifest
from tidegate_admin.recovery.backup.schedule import Schedule
from tidegate_admin.trust.ca.inventory import Inventory
from tidegate_cli.commands import make_app
from tidegate_runtime.desired.declarations import id_at
from tidegate_wire.errors import UnreachableError
from tidegate_wire.uplink.device_accounts import Account

# ruff: noqa: F811 # the fixtures are imported
pytestmark = pytest.mark.slow


def region(machine):
    return Inventory(machine.etc / "pki").sites()["plant-1"]["region"]


def made_yesterday(folder):
    backup = find_backup(folder)
    manifest = replace(backup.manifest, time_ms=backup.manifest.time_ms - 86_400_000)
    write_manifest(path := backup.path.rename(folder / manifest.name), manifest)
    return path


def test_an_older_backup_gets_the_newest_changes_and_settings_of_its_own_gateway(server, folder, new, tmp_path):
    server.must("server", "backup", folder, "--without-ca-key")
    older = made_yesterday(folder)
    server.must("server", "backup", folder, "--without-ca-key")
    server.must("bridge", "install", "--set=site_certificate_days=77")
    server.must("site", "label", "plant-1", "region=south")
    secret = (server.etc / "pki/authority.key").read_bytes()
    assert not any(secret in content for content in contents(folder).values())
    (find_backup(folder).path / "server-backup.json").write_text("damaged")

    other = Machine(tmp_path / "other", systemd=False)
    other.must(*other.server_install("--client-properties", server.home / "kafka.properties", core=False))
    other.token("plant-1", "--label", "region=elsewhere")
    other.must("server", "backup", tmp_path / "others")
    (path := find_backup(tmp_path / "others").path).rename(folder / f"{path.name[:-5]}9999Z")

    printed = new.must("server", "restore", older, "--ca-key", server.etc / "pki/authority.key").stderr
    assert "bridge.toml has its latest changes" in printed
    assert region(new) == "south"
    assert ["= 77" in (new.etc / name).read_text() for name in ("bridge.toml", "bridge.toml.earlier")] == [True, False]
    assert (new.etc / "pki/labels.json").stat().st_mode & 0o777 == 0o600


def test_a_backup_of_0_3_0_is_restored_with_its_amendments_and_damaged_changes_are_reported(server, folder, new):
    server.must("server", "backup", folder)
    backup = find_backup(folder).path
    (backup / "later-sites").write_text("plant-9\n")
    next(backup.glob("later-files.*")).write_text("damaged")
    assert "is damaged, so its changes are lost" in new.must("server", "restore", folder).stderr
    assert sorted(Inventory(new.etc / "pki").sites()) == ["plant-1", "plant-9"]


def roll_back(server, folder, tmp_path, *, past_a_backup=False):
    server.must("server", "backup", folder)
    snapshot = shutil.copytree(server.etc, tmp_path / "snapshot")
    server.must("site", "label", "plant-1", "region=south")
    if past_a_backup:
        server.must("server", "backup", folder, "--keep=1")
    shutil.rmtree(server.etc)
    snapshot.rename(server.etc)


def test_a_rolled_back_server_neither_overwrites_nor_deletes_the_newer_changes(
    server, folder, new, tmp_path, monkeypatch
):
    roll_back(server, folder, tmp_path)
    for _ in range(2):
        assert "probably rolled back" in server.must("server", "backup", folder, "--keep=1").stderr
    assert len(list(folder.glob("localhost-*"))) == 2
    assert "probably rolled back" in server.must("site", "label", "plant-1", "floor=2").stderr
    assert alerts(server, monkeypatch) == ["rolled back"]
    assert "could admit a revoked site" in server.run("site", "sync").stderr
    for machine in (server, new):
        machine.must("server", "restore", folder, "--replace")
        assert (region(machine), alerts(machine, monkeypatch)) == ("south", [])


def test_a_rollback_is_noticed_although_the_lost_changes_are_with_an_older_backup(
    server, folder, new, tmp_path, monkeypatch
):
    server.must("server", "backup", folder)
    older = made_yesterday(folder)
    server.must("server", "backup", folder)
    snapshot = shutil.copytree(server.etc, tmp_path / "snapshot")
    server.must("server", "restore", older, "--replace")
    server.must("site", "label", "plant-1", "region=south")
    shutil.rmtree(server.etc)
    snapshot.rename(server.etc)

    assert "probably rolled back" in server.must("site", "label", "plant-1", "floor=2").stderr
    assert alerts(server, monkeypatch) == ["rolled back"]
    server.must("server", "backup", folder, "--keep=1")
    new.must("server", "restore", folder)
    assert region(new) == "south"


def test_the_warning_outlasts_a_restore_without_the_newer_changes_until_they_are_given_up(
    server, folder, new, tmp_path, monkeypatch
):
    roll_back(server, folder, tmp_path, past_a_backup=True)
    server.must("server", "backup", tmp_path / "usb")
    assert "probably rolled back" in server.must("server", "restore", tmp_path / "usb", "--replace").stderr
    server.must("server", "backup", folder, "--use-own-accounts")
    assert alerts(server, monkeypatch) == []
    new.must("server", "restore", folder)
    assert region(new) == "north"


@pytest.mark.parametrize("command", ["backup", "restore"])
def test_a_command_does_not_touch_the_share_before_it_knows_that_it_answers(tmp_path, monkeypatch, command):
    share, touched, stat = tmp_path / "share", [], os.stat

    def refuse(*_, **__):
        raise UnreachableError("it hangs")

    monkeypatch.setattr("tidegate_cli.commands.server_backup.check_share_answers", refuse)
    monkeypatch.setattr(changes, "check_share_answers", refuse)
    monkeypatch.setattr(os, "stat", lambda path, **options: touched.append(str(path)) or stat(path, **options))
    result = CliRunner().invoke(make_app(called=["server"]), ["server", command, str(share), f"--root={tmp_path}"])
    assert ("it hangs" in f"{result.output}{result.exception}", str(share) in touched) == (True, False)


def test_a_share_that_hangs_is_reported_and_gets_the_changes_once_it_is_back(server, folder, new, monkeypatch):
    server.must("server", "backup", folder)
    manifest = find_backup(folder).path / "server-backup.json"
    content = manifest.read_bytes()
    manifest.unlink()
    os.mkfifo(manifest)  # nobody writes to it, so opening it blocks
    Inventory(server.etc / "pki").change_labels({"plant-1": {"region": "south"}})
    (notice,) = keep_changes(ServerLayout(server.root), timeout_s=0.5)
    assert "hangs, and the latest changes are not with the backup yet" in notice.text
    assert alerts(server, monkeypatch) == ["hangs"]

    manifest.unlink()
    manifest.write_bytes(content)
    server.must("context", "list")
    assert alerts(server, monkeypatch) == []
    new.must("server", "restore", folder)
    assert region(new) == "south"


def test_the_accounts_of_a_site_that_was_removed_after_the_backup_stay_deleted(server, folder, new):
    editor = AccountEditor(Inventory(server.etc / "pki"))
    editor.add(Target("plant-1/pump"), Account(), has_certificate=True)
    editor.save(id_at(1), digest_at=lambda _site: "")
    server.must("server", "backup", folder)
    assert "plant-1" in Inventory(server.etc / "pki").sites_with_accounts()
    Inventory(server.etc / "pki").forget("plant-1")
    assert not keep_changes(ServerLayout(server.root), timeout_s=120)
    new.must("server", "restore", folder)
    assert "plant-1" not in Inventory(new.etc / "pki").sites_with_accounts()


@pytest.mark.parametrize(
    ("line", "has_command"), [("[broken", True), ("lisen = 1", True), ('site_list_file = "relative"', False)]
)
def test_settings_that_were_broken_by_hand_stop_neither_other_changes_nor_the_restore(
    server, folder, new, line, has_command
):
    server.must("server", "backup", folder)
    server.must("bridge", "install", "--set=site_certificate_days=77")
    (file := server.etc / "bridge.toml").write_text(f"{line}\n{file.read_text()}")
    server.must("site", "label", "plant-1", "region=south")
    printed = new.must("server", "restore", folder).stderr
    text = (new.etc / "bridge.toml").read_text()
    assert (region(new), line in text, "= 77" in text) == ("south", False, has_command)
    assert has_command or "bridge.toml.later" in printed


def test_sinks_and_the_daily_backup_are_as_they_were_last_but_no_retention_is_shortened(server, folder, new):
    def sink(name, *settings):
        service = ServerLayout(server.root).installation(name)
        values = {
            "client_properties": str(server.etc / "kafka/client.properties"),
            "dsn": "postgresql://127.0.0.1:1/x",
        } | dict(settings)
        service.install(service.settings_with(values, {}))
        return service

    sink("sink-postgres", ("values_retention_days", "30"))
    removed = sink("sink-postgres_old")
    server.must("server", "backup", folder, "--daily")
    older = made_yesterday(folder)
    server.must("server", "backup", folder, "--daily", "--keep=3")
    sink("sink-postgres", ("values_retention_days", "90"), ("events_retention_days", "7"))
    sink("sink-postgres_new")
    server.must("server", "backup-changes")
    removed.uninstall()
    server.must("server", "backup-changes")
    printed = new.must("server", "restore", older).stderr
    assert ServerLayout(new.root).installed() == ["bridge", "sink-postgres", "sink-postgres_new"]
    assert "--keep 3" in Schedule(new.root).service.read_text()
    settings = ServerLayout(new.root).installation("sink-postgres").settings()
    assert (settings.events_retention_days, settings.values_retention_days) == (None, 90)
    assert "`sudo tidegate sink postgres install --set events_retention_days=7`" in printed


def test_a_recovery_opens_no_bridge_while_the_backup_is_not_mounted(server, folder, tmp_path):
    roll_back(server, folder, tmp_path)
    folder.rename(tmp_path / "unmounted")
    assert "mount its disk, and run this again" in server.run("site", "sync", "--recover").stderr


def test_changes_are_not_kept_while_the_servers_files_could_not_be_restored(server, folder, tmp_path):
    def warning():
        (notice,) = keep_changes(ServerLayout(server.root), timeout_s=120)
        return notice.text

    server.must("server", "backup", folder)
    (pki := server.etc / "pki").rename(tmp_path / "pki")
    pki.symlink_to(tmp_path / "unmounted")
    assert warning().startswith(f"the CA's folder {pki} is gone, so later changes are not kept with the backup; mount")

    pki.unlink()
    (tmp_path / "pki").rename(pki)
    ServerLayout(server.root).installation("bridge").settings().tls_key.unlink()
    assert "a removed device or reader, because the server's own files are damaged: " in warning()
