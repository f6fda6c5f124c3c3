"""A rolled-back server takes its lost revision from its backup. The files are real, and no service runs."""

import shutil

import pytest

from tests.admin.install.server_files import folder, server  # noqa: F401 # fixtures
from tidegate_admin.install.server.layout import ServerLayout
from tidegate_admin.recovery.backup.changes import keep_changes
from tidegate_admin.recovery.backup.last import KeptChanges
from tidegate_admin.recovery.backup.recovery import recover

# ruff: noqa: F811 # the fixtures are imported
pytestmark = pytest.mark.slow


def test_a_recovery_removes_a_reader_again_and_leaves_the_keys_that_the_backup_lacks(server, folder, tmp_path):
    layout = ServerLayout(server.root)
    layout.pki.symlink_to(volume := layout.pki.rename(tmp_path / "volume"))
    (volume / "next-authority.pem").write_text("the key of a rotation")
    (volume / "readers").mkdir(exist_ok=True)
    (reader := volume / "readers/removed").touch()
    server.must("server", "backup", folder, "--without-ca-key")
    snapshot = shutil.copy(layout.etc / KeptChanges.NAME, tmp_path)
    reader.unlink()
    (added := volume / "readers/added").touch()
    assert not keep_changes(layout, timeout_s=120)

    shutil.copy(snapshot, layout.etc)
    added.rename(reader)
    recover(layout, [])
    assert (reader.exists(), added.exists(), KeptChanges.read(layout.etc).forgotten) == (False, True, None)
    assert ((volume / "authority.key").exists(), (volume / "next-authority.pem").exists()) == (True, True)
