"""Files that hold secrets are private under any umask, also those that an earlier version left readable."""

import os

import pytest

from tests.edge.support import EDGE, event, open_log
from tidegate_core.partition.data_dir import DataDir
from tidegate_edge.event_log.recovery.backup import back_up, restore
from tidegate_edge.event_log.recovery.salvage import salvage


@pytest.fixture(autouse=True)
def open_umask():
    before = os.umask(0)
    yield
    os.umask(before)


def exposed(*paths):
    return [path.name for path in paths if path.stat().st_mode & 0o077]


async def test_a_new_log_its_backup_its_restore_and_its_salvage_are_private(tmp_path):
    data_dir, restored = tmp_path / "edge", tmp_path / "restored"
    async with open_log(data_dir) as log:
        await log.append([event(1)])
        assert (data_dir / "event-log.db-wal").exists()
        assert exposed(data_dir, *data_dir.iterdir()) == []
        back_up(data_dir, tmp_path / "backup.db")
    restore(tmp_path / "backup.db", restored)
    restore(tmp_path / "backup.db", restored, replace=True)
    salvage(data_dir / "event-log.db", EDGE, "a test")
    assert exposed(*tmp_path.rglob("*")) == []


@pytest.mark.parametrize("is_shared", [False, True])
async def test_readable_files_become_private_and_a_shared_directory_keeps_its_mode(tmp_path, is_shared):
    async with open_log(tmp_path) as log:
        await log.append([event(1)])
    (tmp_path / "damaged-1").mkdir()
    (tmp_path / "wanted-settings.json").touch()
    for path in (tmp_path, *tmp_path.iterdir()):
        path.chmod(0o755)
    if is_shared:
        (tmp_path / "another-program").mkdir()
    async with open_log(tmp_path):
        assert exposed(tmp_path, *tmp_path.iterdir()) == ([tmp_path.name, "another-program"] if is_shared else [])


def test_a_core_node_makes_its_directory_private_and_leaves_the_rollback_marker_alone(tmp_path):
    data_dir = tmp_path / "core"
    DataDir.claim(data_dir, node_id=1).release()
    assert exposed(data_dir) == []
    data_dir.chmod(0o755)
    (metadata := data_dir / "__cluster_metadata-0").mkdir()
    (marker := data_dir / "seal.0").touch()
    changed_ns = marker.stat().st_ctime_ns
    DataDir.claim(data_dir, node_id=1).release()
    assert exposed(data_dir, metadata) == []
    assert marker.stat().st_ctime_ns == changed_ns
