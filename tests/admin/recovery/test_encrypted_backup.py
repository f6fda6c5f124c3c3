"""A backup without the CA's key reveals no key, and that one key restores all of them. No service runs here."""

# ruff: noqa: F811 # a test's argument has the name of an imported fixture

import json
import re
import shutil

import pytest

from tests.admin.install.server_files import contents, folder, new, server  # noqa: F401 # fixtures
from tests.support.commits import V0_3_0, V0_6_0, every_release
from tidegate_admin.fleet.sites import bridge_client
from tidegate_admin.fleet.sites.registry import SiteRegistry
from tidegate_admin.install.server.layout import ServerLayout
from tidegate_admin.recovery.backup.changes import keep_changes
from tidegate_admin.recovery.backup.last import KeptChanges
from tidegate_admin.recovery.backup.recovery import recover
from tidegate_wire.errors import RefusedError

pytestmark = pytest.mark.slow


@pytest.fixture(autouse=True)
def _no_bridge(monkeypatch):
    monkeypatch.setattr(bridge_client.time, "sleep", lambda _: None)
    monkeypatch.setattr(SiteRegistry, "sync", lambda _: None)


def keys_of(machine):
    found = contents(machine.etc).items()
    return {str(file.relative_to(machine.etc)): content for file, content in found if b"PRIVATE KEY" in content}


def copy_of_key(server, file):
    return shutil.copy(server.etc / "pki/authority.key", file)


def check_reveals_nothing(server, folder):
    assert not keep_changes(ServerLayout(server.root), timeout_s=120)
    assert list(folder.glob("*/later-files.*"))
    assert [file for file, content in contents(folder).items() if re.search(b"PRIVATE KEY|hunter2", content)] == []


@pytest.mark.parametrize("how", ["on request", "linked", "moved"])
def test_only_the_cas_key_opens_the_backup_and_its_changes(server, folder, new, tmp_path, how):
    with (server.etc / "kafka/client.properties").open("a") as file:
        file.write("# the password is hunter2\n")
    usb, key = copy_of_key(server, tmp_path / "usb.key"), server.etc / "pki/authority.key"
    server.must("pki", "issue", "laptop", "--role=admin")
    before = keys_of(server)
    if how != "on request":
        key.unlink()
    if how == "linked":
        key.symlink_to(tmp_path / "unmounted/authority.key")
    printed = server.must("server", "backup", folder, *["--without-ca-key"] * (how == "on request")).stderr
    assert "which a restore needs" in printed
    (server.etc / "later.key").write_bytes(before.setdefault("later.key", before["pki/laptop.key"]))
    check_reveals_nothing(server, folder)

    refused = new.run("server", "restore", folder)
    assert (refused.returncode, "--ca-key FILE" in refused.stderr, new.installed()) == (4, True, {}), refused.stderr
    for options in ((), ("--check",)):
        wrong = new.run("server", "restore", folder, "--ca-key", server.etc / "tls/site-authority.pem", *options)
        assert (wrong.returncode, "does not open" in wrong.stderr, new.installed()) == (2, True, {}), wrong.stderr
    assert "opens the encrypted keys" in new.must("server", "restore", folder, "--check", "--ca-key", usb).stderr
    new.must("server", "restore", folder, "--ca-key", usb)
    assert keys_of(new) == before
    assert "hunter2" in (new.etc / "kafka/client.properties").read_text()
    assert not (new.root / "encrypted-files").exists()
    new.token("plant-2")


def test_during_a_rotation_the_old_key_is_enough_to_finish_it(server, folder, new, tmp_path):
    old = copy_of_key(server, tmp_path / "old.key")
    server.must("server", "backup", folder, "--without-ca-key")
    server.must("pki", "rotate")
    check_reveals_nothing(server, folder)
    new.must("server", "restore", folder, "--ca-key", old)
    assert keys_of(new) == keys_of(server)
    for machine in (server, new):
        machine.must("pki", "rotate", "--retire", "--yes")
    assert keys_of(new)["pki/authority.key"] == keys_of(server)["pki/authority.key"]
    assert "pki/next-authority.pem" not in keys_of(new)


def test_after_a_rotation_only_the_new_key_restores_a_backup_from_before_it(server, folder, new, tmp_path):
    old = copy_of_key(server, tmp_path / "old.key")
    server.must("server", "backup", folder, "--without-ca-key")
    snapshot = shutil.copytree(server.etc, tmp_path / "snapshot")
    server.must("pki", "rotate")
    server.must("pki", "rotate", "--retire", "--yes")
    check_reveals_nothing(server, folder)
    refused = new.run("server", "restore", folder, "--ca-key", old)
    assert (refused.returncode, "that is the new key" in refused.stderr, new.installed()) == (2, True, {})
    new.must("server", "restore", folder, "--ca-key", key := copy_of_key(server, tmp_path / "new.key"))
    assert keys_of(new) == keys_of(server)
    new.token("plant-2")

    shutil.rmtree(server.etc)
    snapshot.rename(server.etc)
    with pytest.raises(RefusedError, match="only the CA's key") as raised:
        recover(ServerLayout(server.root), [])
    assert "--replace --ca-key FILE" in raised.value.hint
    server.must("server", "restore", folder, "--replace", "--ca-key", key)
    assert (keys_of(server), KeptChanges.read(server.etc).forgotten) == (keys_of(new), None)


def test_a_backup_that_has_the_key_or_its_place_opens_without_an_option(server, folder, new, tmp_path):
    server.must("server", "backup", folder)
    key, before = server.etc / "pki/authority.key", keys_of(server)
    key.symlink_to(key.rename(tmp_path / "usb.key"))
    assert not keep_changes(ServerLayout(server.root), timeout_s=120)
    assert b"PRIVATE KEY" not in next(folder.glob("*/later-files.*")).read_bytes()
    (tmp_path / "usb.key").rename(tmp_path / "away.key")
    new.must("server", "restore", folder)
    assert keys_of(new) == before

    (tmp_path / "away.key").rename(tmp_path / "usb.key")
    server.must("server", "backup", linked := tmp_path / "linked")
    shutil.rmtree(new.etc)
    new.must("server", "restore", linked, "--replace")
    assert keys_of(new) == before


def test_a_server_that_has_joined_encrypts_only_on_request(server, folder, new, tmp_path):
    key = copy_of_key(server, tmp_path / "usb.key")
    shutil.rmtree(server.etc / "pki")
    (server.etc / "server.json").unlink()
    assert "a restore needs" not in server.must("server", "backup", tmp_path / "plain").stderr
    server.must("server", "backup", folder, "--without-ca-key")
    check_reveals_nothing(server, folder)
    new.must("server", "restore", folder, "--ca-key", key)
    assert keys_of(new) == keys_of(server)


@every_release(since=V0_3_0)
def test_a_releases_backup_without_the_key_is_restored_also_with_todays_changes(server, folder, new, tmp_path, release):
    key = copy_of_key(server, tmp_path / "usb.key")
    server.env["PYTHONPATH"] = release.python_path()
    server.must("server", "backup", folder, "--without-ca-key")
    del server.env["PYTHONPATH"]
    new.must("server", "restore", shutil.copytree(folder, tmp_path / "untouched"))
    assert keys_of(new) | {"pki/authority.key": key.read_bytes()} == keys_of(server)

    server.must("pki", "issue", "laptop", "--role=admin")
    assert not keep_changes(ServerLayout(server.root), timeout_s=120)
    assert not any(keys_of(server)["pki/laptop.key"] in content for content in contents(folder).values())
    shutil.rmtree(new.etc)
    new.must("server", "restore", folder, "--replace", "--ca-key", key)
    assert keys_of(new) == keys_of(server)


def test_the_previous_release_reads_a_whole_backup_and_refuses_an_encrypted_one(server, folder, new, tmp_path):
    server.must("server", "backup", whole := tmp_path / "whole")
    server.must("server", "backup", folder, "--without-ca-key")
    assert json.loads(next(folder.glob("*/server-backup.json")).read_text())["format_version"] == 2
    new.env["PYTHONPATH"] = V0_6_0.python_path()
    assert ("has format 2" in new.run("server", "restore", folder).stderr, new.installed()) == (True, {})
    new.must("server", "restore", whole, "--check")
