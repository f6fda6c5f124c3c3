"""A server's backup is whole or absent, and a restore that fails changes nothing. No service runs here."""

# ruff: noqa: F811 # a test's argument has the name of an imported fixture

import errno
import json
import shutil
import socket
import time
from collections import namedtuple
from dataclasses import replace
from datetime import UTC, datetime, timedelta
from pathlib import Path

import pytest

from tests.admin.install.server_files import (
    alerts,
    contents,
    folder,  # noqa: F401 # a fixture
    new,  # noqa: F401 # a fixture
    server,  # noqa: F401 # a fixture
)
from tests.admin.recovery.dumps import write_dump
from tests.support.server import Machine
from tidegate_admin.fleet.sites import bridge_client
from tidegate_admin.fleet.sites.registry import SiteRegistry
from tidegate_admin.install.server import install
from tidegate_admin.install.server.layout import ServerLayout
from tidegate_admin.recovery.backup import making
from tidegate_admin.recovery.backup.folder import find_backup, write_manifest
from tidegate_admin.recovery.backup.last import LastBackup
from tidegate_admin.recovery.backup.report import OVERDUE_MS
from tidegate_admin.trust.ca import authority
from tidegate_runtime.address import Address
from tidegate_runtime.enrolment import LOST_ROTATION
from tidegate_runtime.enrolment.signing import Statement
from tidegate_runtime.enrolment.site_list import SiteRecord, StoredSiteList
from tidegate_runtime.tls.identity import read_certificate

pytestmark = pytest.mark.slow


def test_a_restore_brings_back_every_file_with_its_mode_also_under_another_root(server, folder, new):
    (drop_in := server.root / "etc/systemd/system/tidegate-bridge.service.d").mkdir()
    (drop_in / "mine.conf").write_text("[Service]\nNice=1\n")
    (password := server.root / "srv/password").parent.mkdir()
    password.write_text("wet")
    server.must("bridge", "install", f"--set=site_list_file={password}")  # any setting that names a file elsewhere
    assert "with the CA's key" in server.must("server", "backup", folder, "--daily").stderr
    assert [path.stat().st_mode & 0o077 for path in (folder, *folder.rglob("*"))] == [0] * 6

    assert "no event is missing" in new.must("server", "restore", folder).stderr
    moved = {
        name: one
        and one.replace(bytes(server.root / "etc"), bytes(new.root / "etc")).replace(
            bytes(server.root / "var"), bytes(new.root / "var")
        )
        for name, one in server.installed().items()
    }
    last = "etc/tidegate/last-backup.json"  # the new machine has other disks, which its first backup measures
    standby = [str(find_backup(folder).path), LastBackup.read(new.etc).standby.since_ms, False]
    moved[last] = json.dumps(json.loads(moved[last]) | {"daily_usage": None, "standby": standby}).encode()
    moved["var/lib/tidegate/bridge-tls/awaited-sites"] = b"plant-1"
    record = dict.fromkeys(["etc/tidegate/last-changes.json", "etc/tidegate/pki/sites/plant-1/join-in-doubt"])
    assert new.installed() | record == moved | record
    assert (new.root / "srv/password").read_text() == "wet"
    for name in ("pki", "pki/authority.key", "tls/bridge-1.key", "tls/authority.crt"):
        assert (new.etc / name).stat().st_mode == (server.etc / name).stat().st_mode
    assert (
        f'server backup "{folder}" --keep 7\n' in (new.root / "etc/systemd/system/tidegate-backup.service").read_text()
    )


def test_the_cas_key_stays_out_on_request_or_if_it_was_moved_away(server, folder, new, tmp_path):
    key = server.etc / "pki/authority.key"
    secret = key.read_bytes()
    (server.etc / "pki/next-authority.pem").write_bytes(secret)
    assert "without the CA's key" in server.must("server", "backup", folder, "--without-ca-key").stderr
    key.symlink_to(key.rename(tmp_path / "usb.key"))
    (server.etc / "pki/next-authority.pem").unlink()
    assert "without the CA's key" in server.must("server", "backup", folder).stderr
    assert not any(secret in content for content in contents(folder).values())

    wrong = new.run("server", "restore", min(folder.glob("localhost-*")), "--ca-key", server.etc / "tls/bridge-1.key")
    assert (wrong.returncode, new.installed()) == (2, {}), wrong.stderr
    new.must("server", "restore", min(folder.glob("localhost-*")), "--ca-key", tmp_path / "usb.key")
    new.token("plant-2")


@pytest.mark.parametrize("fault", ["full before", "full during", "interrupted", "misread"])
def test_a_failed_backup_leaves_the_good_one_and_is_reported(server, folder, monkeypatch, fault):
    server.must("server", "backup", folder, "--keep=1")
    before = contents(folder)

    def fail(*_):
        raise KeyboardInterrupt if fault == "interrupted" else OSError(errno.ENOSPC, "No space left on device")

    with monkeypatch.context() as patch:
        if fault == "full before":
            patch.setattr(shutil, "disk_usage", lambda _: namedtuple("Usage", "total free")(10**9, 0))
        elif fault == "misread":
            patch.setattr(making, "_drop_from_cache", lambda staging: (staging / "files.tar").write_bytes(b"x"))
        else:
            patch.setattr(making, "write_manifest", fail)
        with pytest.raises((KeyboardInterrupt, making.TidegateError)):
            making.back_up_server(ServerLayout(server.root), folder, keep=1, with_ca_key=True)
    assert contents(folder) == before
    assert alerts(server, monkeypatch) == ["failed"] * (fault != "interrupted")
    server.must("server", "backup", folder)
    assert alerts(server, monkeypatch) == []


def test_only_this_servers_oldest_backups_are_deleted_and_a_missed_night_is_reported(server, folder, monkeypatch):
    server.must("server", "backup", folder, "--daily")
    first = find_backup(folder)
    for host, days in (("localhost", 2), ("localhost", 1), ("other", 3)):
        manifest = replace(first.manifest, host=host, time_ms=first.manifest.time_ms - days * 86_400_000)
        write_manifest(shutil.copytree(first.path, folder / manifest.name), manifest)
    (folder / "localhost.partial").mkdir()  # from a power cut
    (folder / "photos").mkdir()
    server.must("server", "backup", folder, "--keep=2")
    kept = [first.path.name, LastBackup.read(server.etc).path.rpartition("/")[2], manifest.name, "photos"]
    assert sorted(path.name for path in folder.glob("[!.]*")) == kept
    assert "the backups of 2 servers" in server.run("server", "restore", folder, "--check").stderr
    assert (alerts(server, monkeypatch), alerts(server, monkeypatch, OVERDUE_MS + 1_000)) == ([], ["overdue"])
    shutil.copy(server.etc / "pki/site-authority.crt", server.etc / "tls/authority.crt")
    shutil.rmtree(folder)
    server.must("site", "label", "plant-1")
    assert alerts(server, monkeypatch) == ["outdated", "changes"]


def test_a_restore_that_cannot_work_changes_nothing(server, folder, new):
    def refusal(machine, *words):
        before, done = machine.installed(), machine.run("server", "restore", *words)
        assert (done.returncode > 1, machine.installed()) == (True, before), done.stderr
        return done.stderr

    assert "holds no finished backup" in refusal(new, server.home)
    server.must("server", "backup", folder)
    assert "--replace" in refusal(server, folder)
    with socket.create_server(("127.0.0.1", server.ports["uplink"])):
        assert "which is in use" in refusal(new, folder)
        server.token("plant-2")
        assert "which is in use" in refusal(server, folder, "--replace")
    path = find_backup(folder).path
    (path / "files.tar").write_bytes((path / "files.tar").read_bytes().replace(b"north", b"south"))
    assert "files.tar is missing or damaged" in refusal(new, folder)
    manifest = json.loads((path / "server-backup.json").read_text())
    (path / "server-backup.json").write_text(json.dumps(manifest | {"services": []}))
    assert "server-backup.json is missing or damaged" in refusal(new, folder)
    (path / "server-backup.json").write_text(json.dumps(manifest | {"format_version": 3}))
    assert "has format 3" in refusal(new, folder)


@pytest.mark.parametrize("is_reachable", [True, False])
def test_a_revocation_after_the_backup_survives_a_restore(server, folder, new, monkeypatch, is_reachable):
    monkeypatch.setattr(bridge_client.time, "sleep", lambda _: None)
    server.must("server", "backup", folder)
    away = folder if is_reachable else folder.rename(folder.with_name("away"))
    told = server.run("site", "revoke", "plant-1").stderr
    assert ("would undo this server's latest changes" in told) != is_reachable
    server.token("plant-2")
    machine = new if is_reachable else server  # then only the machine's own files know better
    assert "has revoked" not in machine.must("server", "restore", away, "--replace").stderr
    assert StoredSiteList(machine.etc / "pki/site-list.jsonl").is_revoked("plant-1")
    assert (machine.etc / "pki/sites/plant-2").exists()


def test_an_older_backup_gets_the_revocations_of_a_newer_one(server, folder, new, monkeypatch):
    monkeypatch.setattr(bridge_client.time, "sleep", lambda _: None)
    server.must("server", "backup", folder)
    older = find_backup(folder)
    manifest = replace(older.manifest, time_ms=older.manifest.time_ms - 86_400_000)
    write_manifest(path := older.path.rename(folder / manifest.name), manifest)
    server.run("site", "revoke", "plant-1")
    server.must("server", "backup", folder)
    new.must("server", "restore", path)
    assert StoredSiteList(new.etc / "pki/site-list.jsonl").is_revoked("plant-1")


def test_the_backup_that_was_restored_passes_its_later_revocations_on(server, folder, new, monkeypatch):
    monkeypatch.setattr(bridge_client.time, "sleep", lambda _: None)
    server.must("server", "backup", folder)
    newest = find_backup(folder)
    manifest = replace(newest.manifest, time_ms=newest.manifest.time_ms - 86_400_000)
    write_manifest(older := shutil.copytree(newest.path, folder / manifest.name), manifest)
    server.must("server", "restore", older, "--replace")
    server.run("site", "revoke", "plant-1")
    new.must("server", "restore", folder)
    assert StoredSiteList(new.etc / "pki/site-list.jsonl").is_revoked("plant-1")


def test_a_single_backup_elsewhere_does_not_replace_the_daily_one(server, folder, new, tmp_path, monkeypatch):
    monkeypatch.setattr(bridge_client.time, "sleep", lambda _: None)
    server.must("server", "backup", folder, "--daily")
    last = LastBackup.read(server.etc)
    replace(last, daily_time_ms=last.time_ms - OVERDUE_MS - 1_000).write(server.etc)
    server.must("server", "backup", tmp_path / "once")
    assert alerts(server, monkeypatch) == ["overdue"]
    server.run("site", "revoke", "plant-1")
    new.must("server", "restore", folder)
    assert StoredSiteList(new.etc / "pki/site-list.jsonl").is_revoked("plant-1")


def test_the_daily_backup_fails_while_its_disk_is_not_mounted(server, folder, monkeypatch):
    is_mount = Path.is_mount
    with monkeypatch.context() as patch:
        patch.setattr(Path, "is_mount", lambda path: path == folder or is_mount(path))
        server.must("server", "backup", folder, "--daily")
    shutil.rmtree(folder)
    assert f"is not mounted at {folder}" in server.run("server", "backup", folder).stderr
    assert (folder.exists(), alerts(server, monkeypatch)) == (False, ["failed"])
    server.must("server", "backup", folder, "--daily")
    assert alerts(server, monkeypatch) == []


def test_a_restore_does_not_undo_a_ca_rotation(server, folder, new, tmp_path, monkeypatch):
    monkeypatch.setattr(bridge_client.time, "sleep", lambda _: None)
    monkeypatch.setattr(SiteRegistry, "sync", lambda _: None)
    server.must("server", "backup", folder)
    unmounted = shutil.copytree(folder, tmp_path / "unmounted")
    server.must("pki", "rotate")
    assert "pki rotate --retire" in new.must("server", "restore", shutil.copytree(folder, tmp_path / "copy")).stderr
    assert (new.etc / "pki/next-authority.pem").exists()
    server.must("pki", "rotate", "--retire", "--yes")
    server.run("site", "revoke", "plant-1")

    (new.etc / "tls/bridge-1.key").unlink()
    new.must("server", "restore", folder, "--replace")
    for name in ("tls/authority.crt", "tls/bridge-1.crt", "tls/site-authority.pem", "pki/authority.key"):
        assert (new.etc / name).read_bytes() == (server.etc / name).read_bytes()
    assert StoredSiteList(new.etc / "pki/site-list.jsonl").is_revoked("plant-1")

    (server.etc / "tls/bridge-1.key").unlink()  # the machine's own files are of no use either
    before, refused = server.installed(), server.run("server", "restore", unmounted, "--replace")
    assert ("would trust the old CA again" in refused.stderr, server.installed()) == (True, before)
    (server.etc / "pki/rotations").unlink()
    assert "has revoked plant-1;" in server.must("server", "restore", unmounted, "--replace").stderr


def test_a_restore_names_the_service_that_it_leaves_stopped(server, folder):
    server.must("server", "backup", folder)
    login = f"--set=client_properties={server.home}/kafka.properties"
    server.must("sink", "mqtt", "install", "--set=broker=mqtt://127.0.0.1:1", login)
    for file in (*folder.glob("*/later-files.*"), LastBackup.file(server.etc)):  # otherwise the sink would return
        file.unlink()
    assert "tidegate-sink-mqtt is stopped" in server.must("server", "restore", folder, "--replace").stderr


def test_nobody_waits_for_a_bridge_that_has_lost_a_rotation(server, monkeypatch):
    answer = {"closed": LOST_ROTATION, "records": [], "version": None, "unreadable": 0}
    monkeypatch.setattr(bridge_client.BridgeClient, "ask", lambda *_: answer)
    monkeypatch.setattr(install.time, "sleep", lambda _: pytest.fail("it waits"))
    join = Address("localhost", server.ports["join"])
    assert str(install.admit_sites(ServerLayout(server.root), join, [], is_restored=True)) == LOST_ROTATION


@pytest.mark.parametrize("restored", ["pki", "."])
def test_install_over_restored_files_renews_what_has_expired_or_says_that_it_cannot(tmp_path, restored):
    server = Machine(tmp_path, systemd=False)
    server.must(*server.server_install())
    pki, long_ago = server.etc / "pki", datetime.now(UTC) - timedelta(days=1_000)
    for file in authority.issue(pki, "core-1", days=365, starts=long_ago, renew=True):
        shutil.copy(file, server.etc / "tls")
    ca, started = (pki / "authority.crt").read_bytes(), read_certificate(pki / "core-1.crt").starts
    (server.etc / restored).resolve().rename(tmp_path / "copy")
    shutil.rmtree(server.root)
    shutil.copytree(tmp_path / "copy", (server.etc / restored).resolve())
    options = [one for one in server.server_install() if "bridge.listen" not in one and "join_listen" not in one]

    refused = server.run("server", "install", "--host", "127.0.0.1").stderr
    assert ("data is gone" if (server.etc / "server.json").exists() else "localhost") in refused
    if restored == ".":  # these are the settings of a server that has run
        assert "the core's data is gone" in server.run(*options).stderr
        options.append("--new-cluster")
    key = (pki / "authority.key").rename(tmp_path / "key")
    certificates = {file: file.read_bytes() for file in server.etc.glob("*/core-1.crt")}
    for file, content in certificates.items():  # without the sealed renewals, the node can't renew it by itself
        file.write_bytes(content.partition(b"\n-----END CERTIFICATE-----\n")[0] + b"\n-----END CERTIFICATE-----\n")
    assert "the certificate core-1 expired on" in server.run(*options).stderr
    key.rename(pki / "authority.key")
    assert "core-1 had expired, and is renewed" in server.must(*options).stderr
    layout = ServerLayout(server.root)
    renewed = read_certificate(layout.installation("core").settings().tls_certificate)
    assert (renewed.ends > datetime.now(UTC), renewed.starts, layout.authorities.read_bytes()) == (True, started, ca)
    assert layout.installation("bridge").settings().advertise == f"localhost:{server.ports['uplink']}"


def test_an_empty_first_node_does_not_found_a_second_cluster(tmp_path):
    server = Machine(tmp_path, systemd=False)
    server.must(*server.server_install())
    authority.issue(server.etc / "pki", "core-2", hosts=["b"], days=30, role="node")
    assert "would create a second cluster" in server.run("server", "install").stderr
    server.must("server", "install", f"--set=core.voters=1@localhost:{server.ports['core']},2@127.0.0.1:2")


def test_uninstall_removes_the_units_and_nothing_else(server, folder):
    server.must("server", "backup", folder, "--daily")
    before = {name: content for name, content in server.installed().items() if "/tidegate-" not in name}
    server.must("server", "uninstall")
    assert server.installed() == before
    assert "nothing is installed" in server.run("server", "uninstall").stderr


def test_a_backup_from_a_wrong_clock_is_reported_and_does_not_stay_the_newest(server, folder, new, monkeypatch):
    next_year_ns = time.time_ns() + 365 * 86_400 * 10**9
    with monkeypatch.context() as patch:
        patch.setattr(time, "time_ns", lambda: next_year_ns)
        server.must("server", "backup", folder, "--daily")
    misdated = find_backup(folder)
    assert alerts(server, monkeypatch) == ["unknown"]

    server.must("site", "label", "plant-1", "region=south")
    server.must("server", "backup", folder)
    second = Path(LastBackup.read(server.etc).path)
    assert (alerts(server, monkeypatch), misdated.with_newer()) == ([], [misdated.path, second])
    new.must("server", "restore", folder)
    assert "south" in (new.etc / "pki/labels.json").read_text()


def test_a_damaged_record_of_the_daily_backup_is_reported_as_unknown(server, folder, monkeypatch):
    server.must("server", "backup", folder, "--daily")
    LastBackup.file(server.etc).write_text("{")
    assert alerts(server, monkeypatch) == ["unknown"]


@pytest.mark.parametrize("is_moved", [False, True])
def test_a_backup_without_the_cas_key_reveals_no_copy_of_it(server, folder, tmp_path, is_moved):
    key = server.etc / "pki/authority.key"
    shutil.copytree(key.parent, server.etc / "pki.old")
    if is_moved:
        key.symlink_to(key.rename(tmp_path / "usb.key"))
    server.must("server", "backup", folder, *["--without-ca-key"] * (not is_moved))
    assert not any(key.read_bytes() in content for content in contents(folder).values())


@pytest.mark.parametrize("name", ["tls/bridge-1.key", "pki", "pki/sites.json", "pki/labels.json", "pki/authority.key"])
def test_the_backup_of_a_damaged_server_replaces_no_good_one(server, folder, tmp_path, monkeypatch, name):
    server.must("server", "backup", folder)
    before, path = contents(folder), server.etc / name
    path.rename(tmp_path / "intact")
    if name == "pki":
        path.symlink_to(tmp_path / "unmounted")
        assert server.run("server", "backup", folder, "--keep=1").returncode == 5
        (tmp_path / "unmounted").mkdir()  # as a container's lost volume comes back
    elif name.startswith("pki/"):
        path.write_text("{")
    done = server.run("server", "backup", folder, "--keep=1")
    assert (done.returncode, alerts(server, monkeypatch)) == (5, ["failed", "changes"]), done.stderr
    assert contents(folder) == before

    path.unlink(missing_ok=True)
    (tmp_path / "intact").rename(path)
    server.must("server", "backup", folder)


def test_the_operator_learns_of_the_new_key_that_a_restore_is_going_to_need(server, folder, monkeypatch):
    monkeypatch.setattr(bridge_client.time, "sleep", lambda _: None)
    new_key = server.etc / "pki/next-authority.pem"
    assert str(new_key) in server.must("pki", "rotate").stderr
    assert str(new_key) not in server.must("server", "backup", folder.with_name("whole")).stderr
    assert str(new_key) in server.must("server", "backup", folder, "--without-ca-key").stderr
    server.must("server", "restore", folder, "--replace")
    assert new_key.exists()


def test_a_retirement_can_be_repeated_after_a_restore_with_the_key_that_it_wrote(
    server, folder, new, tmp_path, monkeypatch
):
    monkeypatch.setattr(bridge_client.time, "sleep", lambda _: None)
    monkeypatch.setattr(SiteRegistry, "sync", lambda _: None)
    join = Statement(kind="join", name="plant-1", starts_s=1, expires_s=2**32)
    (state := server.root / "var/lib/tidegate/bridge-tls").mkdir(parents=True, exist_ok=True)
    at_bridge = StoredSiteList(state / "certificate-site-list.jsonl")
    at_bridge.add(SiteRecord(join, authority.read_authority(server.etc / "pki").state(join), "fingerprint"))
    at_bridge.save()
    server.must("pki", "rotate")
    server.must("server", "backup", folder, "--without-ca-key")
    server.must("pki", "rotate", "--retire", "--yes")

    new.must("server", "restore", folder, "--ca-key", shutil.copy(server.etc / "pki/authority.key", tmp_path))
    new.must("pki", "rotate", "--retire", "--yes")
    for name in ("tls/authority.crt", "pki/site-authority.crt"):
        assert (new.etc / name).read_bytes() == (server.etc / name).read_bytes()
    assert "plant-1" in StoredSiteList(new.etc / "pki/site-list.jsonl").joined
    new.token("plant-2")


def test_the_backups_of_a_rolled_back_server_do_not_push_out_those_that_it_lacks(server, folder, tmp_path, monkeypatch):
    server.must("server", "backup", folder, "--keep=1")
    snapshot = shutil.copytree(server.etc, tmp_path / "snapshot", symlinks=True)
    server.must("server", "backup", folder, "--keep=1")
    (better,) = folder.glob("*Z")
    dump = write_dump(better)
    shutil.copytree(snapshot, server.etc, dirs_exist_ok=True)
    monkeypatch.setattr(making, "room_bytes", lambda _: -(10**9))
    for _ in range(2):
        assert "before this server was rolled back" in server.must("server", "backup", folder, "--keep=1").stderr
        write_dump(find_backup(folder).path)
    assert (dump.path.exists(), len(list(folder.glob("*Z")))) == (True, 2)
    checked = server.must("server", "restore", folder, "--check", "--without-database")
    assert f"{better} is a backup of this cluster" in checked.stderr
