"""The code that reads a folder of backups passes what it finds to the decisions. The files are small and real."""

import shutil
from dataclasses import replace

import pytest

from tests.admin.recovery.dumps import write_dump
from tidegate_admin.recovery.backup import history
from tidegate_admin.recovery.backup.database.dumps import dumps_for
from tidegate_admin.recovery.backup.database.keeping import FolderDumps
from tidegate_admin.recovery.backup.folder import (
    MANIFEST_NAME,
    Entry,
    Manifest,
    ServerBackup,
    backups_of,
    find_backup,
    write_files,
    write_manifest,
)
from tidegate_admin.recovery.backup.last import Coverage
from tidegate_admin.recovery.backup.selection import Place
from tidegate_admin.recovery.backup.share import Share, superseded
from tidegate_runtime.disks.rates import DAY_MS
from tidegate_wire.errors import ConfigError, IntegrityError


def write_backup(folder, day, host="gw", **fields):
    values = {"software": "0.5.0", "root": "/", "services": ["bridge"], "has_ca_key": True, "files_sha256": ""}
    manifest = Manifest(host=host, time_ms=day * DAY_MS, **values, **fields)
    (path := folder / manifest.name).mkdir()
    sha256 = write_files(path, [Entry("etc/tidegate/tls/authority.crt", 0o644, b"ca")])
    write_manifest(path, replace(manifest, files_sha256=sha256))
    return ServerBackup.open(path)


def test_unfinished_damaged_and_other_servers_backups_are_not_among_a_servers_backups(tmp_path):
    misdated = write_backup(tmp_path, 900)
    newest = write_backup(tmp_path, 2, previous_order=misdated.manifest.order)
    write_backup(tmp_path, 3, host="gw-2")
    write_backup(tmp_path, 4).path.rename(tmp_path / "gw.partial")
    (write_backup(tmp_path, 5).path / MANIFEST_NAME).write_text("{")
    shutil.copytree(newest.path, tmp_path / f"{newest.path.name}.copy")
    assert backups_of(tmp_path, "gw") == [misdated, newest]
    assert (misdated.with_newer(), newest.with_newer()) == ([misdated.path, newest.path], [newest.path])


def test_a_restore_passes_over_an_unfinished_backup_but_not_a_damaged_one(tmp_path):
    older, newest = write_backup(tmp_path, 1), write_backup(tmp_path, 2)
    unfinished = write_backup(tmp_path, 3).path.rename(tmp_path / "gw.partial")
    assert (find_backup(tmp_path), find_backup(older.path)) == (newest, older)
    with pytest.raises(ConfigError, match="holds no finished backup"):
        find_backup(unfinished)
    (newest.path / MANIFEST_NAME).write_text("{")
    with pytest.raises(IntegrityError):
        find_backup(tmp_path)
    assert history.other_backups(older) == [newest.path], "its offsets may be the highest"


def test_the_server_counts_its_backups_and_keeps_its_count_if_it_cannot_write(tmp_path):
    first = history.take_place(tmp_path, [])
    assert history.take_place(tmp_path, []) == Place(first.history, 2)
    ahead = write_backup(tmp_path, 1, history=first.history, number=3)
    assert history.take_place(tmp_path, [ahead]).history not in ("", first.history)
    assert history.take_place(tmp_path / "unmounted", []) == Place()


def test_backups_without_a_history_are_summarized_with_their_cas(tmp_path):
    old, damaged, new = write_backup(tmp_path, 1), write_backup(tmp_path, 2), write_backup(tmp_path, 3, history="A")
    (damaged.path / "files.tar").write_bytes(b"")
    (old.path / "later-files.77").touch()
    found = [(summary.trusted_cas, summary.revisions) for summary in history.summarize([old, damaged, new])]
    assert found == [(b"ca", [77]), (None, []), (b"ca", [])]


def test_a_late_write_of_changes_deletes_older_ones_and_never_newer_ones(tmp_path):
    names = [
        "later-files.9",
        "later-files.9.x",
        "later-files.10",
        "later-files.10.x",
        "later-files.11.x",
        "later-files.x",
    ]
    assert superseded(names, 10) == names[:2]
    share = Share(backup := write_backup(tmp_path, 1).path, root=tmp_path, timeout_s=60)
    for order in (9, 11, 10):
        share.write(order, str(order).encode())
    assert {file.name: file.read_text() for file in backup.glob("later-files.*")} == {"later-files.11": "11"}


def test_the_dump_from_before_a_loss_outlasts_keep_and_lack_of_room_until_its_rows_are_back(tmp_path):
    def back_up(name, rows):
        dumps = FolderDumps(sorted(tmp_path.iterdir()))
        dumps.make_room(10**9)
        write_dump(tmp_path / name, rows=rows)
        needed = dumps.added(tmp_path / name)
        return [path.name for path in needed], sorted(path.parent.name for path in tmp_path.glob("*/*"))

    assert back_up("1", {0: 100}) == ([], ["1"])
    assert back_up("2", {}) == (["1"], ["1", "2"])
    assert back_up("3", {}) == (["1"], ["1", "2", "3"])
    assert back_up("4", {0: 100}) == ([], ["1", "3", "4"])
    assert back_up("5", {0: 100}) == ([], ["4", "5"])


def test_only_as_many_dumps_are_deleted_as_the_copy_of_the_core_needs(tmp_path):
    written = [write_dump(tmp_path / name, size_bytes=10) for name in "1234"]
    dumps = FolderDumps(sorted(tmp_path.iterdir()))
    for lacking_bytes, left in ((-5, 4), (0, 4), (11, 2)):
        dumps.make_room(lacking_bytes)
        assert sorted(tmp_path.glob("*/*")) == [kept.path for kept in written[-left:]]


def test_the_last_good_dump_stays_while_its_database_cannot_be_dumped(tmp_path):
    write_dump(tmp_path / "1")
    dumps = FolderDumps([tmp_path / "1"])
    dumps.coverage = {"sink-postgres_sensors": Coverage("it is down", is_failure=True)}
    assert dumps.added(tmp_path / "2") == {tmp_path / "1"}


def test_a_backup_whose_dump_was_deleted_is_restored_with_the_next_newer_dump(tmp_path):
    backups = [write_backup(tmp_path, day, dumped_sinks=["sink-postgres_sensors"]) for day in range(4)]
    dumps = [write_dump(backup.path) for backup in backups]
    write_dump(write_backup(tmp_path, 9, host="other").path)
    for expected in (1, 2, 3, 0):
        assert dumps_for(backups[1]) == [dumps[expected]]
        shutil.rmtree(dumps[expected].path)
    with pytest.raises(IntegrityError, match="no longer has the database of sink-postgres_sensors"):
        dumps_for(backups[1])
