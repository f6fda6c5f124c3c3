"""A restore finds the change sets in a real folder of backups, and gives all that it knows to its decisions."""

import pytest

from tests.admin.recovery.server_states import change_set, entries_of
from tidegate_admin.install.server.layout import ServerLayout
from tidegate_admin.recovery.backup.folder import Manifest, ServerBackup, write_files, write_manifest
from tidegate_admin.recovery.backup.last import KeptChanges, LastBackup
from tidegate_admin.recovery.backup.later import files_to_recover, files_to_restore
from tidegate_admin.recovery.backup.revisions import LostRevision
from tidegate_wire.errors import IntegrityError


@pytest.fixture
def layout(tmp_path):
    (layout := ServerLayout(tmp_path / "root")).etc.mkdir(parents=True)
    return layout


@pytest.fixture
def back_up(tmp_path):
    def write(time_ms, *, later=(), **fields):
        (path := tmp_path / "partial").mkdir()
        digest = write_files(path, entries_of({"state.toml": f"from = '{time_ms} /etc/tidegate'"}))
        known = {"host": "h", "software": "", "root": "/", "services": ["bridge"], "has_ca_key": False}
        write_manifest(path, manifest := Manifest(time_ms=time_ms, files_sha256=digest, **known, **fields))
        for revision in later:
            files = change_set({"state.toml": f"from = '{revision} /etc/tidegate'"}, revision=revision)
            (path / f"later-files.{revision}").write_bytes(files.encode())
        return ServerBackup.open(path.rename(tmp_path / manifest.name))

    return write


def state_in(combined):
    return next((entry.content.decode() for entry in combined.entries if entry.name.endswith("state.toml")), None)


def test_each_damaged_change_set_is_reported_and_the_next_older_one_is_used(layout, back_up):
    oldest, newest = back_up(1_000), back_up(2_000, later=[2_500])
    (newest.path / "server-backup.json").rename(aside := layout.root / "manifest")
    assert state_in(files_to_restore(layout, oldest)) == f"from = '2500 {layout.etc}'"
    aside.rename(newest.path / "server-backup.json")
    (newest.path / "later-files.2500").write_text("damaged")
    combined = files_to_restore(layout, oldest)
    assert state_in(combined) == f"from = '2000 {layout.etc}'"
    assert ["later-files.2500 is damaged" in notice.text for notice in combined.notices] == [True]


def test_the_backup_of_a_rolled_back_server_ranks_below_the_lost_revision_and_passes_it_on(layout, back_up):
    before, after = back_up(1_000, later=[1_500]), back_up(2_000, forgotten_order=1_500, forgotten_folder="/backups")
    for backup in (before, after):
        assert state_in(files_to_restore(layout, backup)) == f"from = '1500 {layout.etc}'"
    (before.path / "later-files.1500").unlink()
    assert files_to_restore(layout, after).still_lost == (1_500, "/backups")


def test_the_machines_own_files_win_unless_it_was_rolled_back(layout, back_up):
    backup = back_up(1_000, later=[1_500])
    (layout.etc / "state.toml").write_text("own = true")
    LastBackup(path=str(backup.path), time_ms=1_000).write(layout.etc)
    for issued, expected in (([1_500, 1_600], "own = true"), ([1_001, 1_600], f"from = '1500 {layout.etc}'")):
        KeptChanges(issued=issued).write(layout.etc)
        assert state_in(files_to_restore(layout, backup)) == expected
    assert state_in(files_to_restore(layout, backup, keeps_settings=True)) is None


def test_a_recovery_fails_if_the_lost_revision_is_damaged_or_missing(layout, back_up, tmp_path):
    backup = back_up(1_000, later=[1_500]).path
    assert state_in(files_to_recover(layout, LostRevision(1_500, str(tmp_path)), backup.name)).startswith(
        "from = '1500"
    )
    (backup / "later-files.1500").write_text("damaged")
    for folder in (tmp_path, tmp_path / "unmounted"):
        with pytest.raises(IntegrityError, match="missing, damaged, or those of another gateway"):
            files_to_recover(layout, LostRevision(1_500, str(folder)), backup.name)
