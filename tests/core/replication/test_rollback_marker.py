"""Tests that a node can distinguish the files that it wrote from copies of them."""

import shutil
from uuid import UUID

import pytest

from tests.support.waiting import wait_until
from tidegate_core.cluster.replication.hosted_replica import Committed
from tidegate_core.cluster.replication.rollback.marker import RollbackMarker, changed_ns
from tidegate_core.raft.messages import ReplicaKey

COMMITTED = {ReplicaKey(UUID(int=7), 3): Committed(2, 100)}


@pytest.fixture
def data(tmp_path):
    (tmp_path / "data").mkdir()
    assert not RollbackMarker(tmp_path / "data").is_broken
    RollbackMarker(tmp_path / "data").renew(COMMITTED, {2: 1})

    def has_ticked():
        (tmp_path / "now").touch()
        return changed_ns(tmp_path / "now") > changed_ns(tmp_path / "data" / "seal")

    wait_until(has_ticked, 10, "the file system's clock goes on")
    return tmp_path / "data"


def test_a_directory_that_was_only_renamed_is_trusted(data):
    seal = RollbackMarker(data.rename(data.with_name("moved")))
    assert (seal.is_broken, seal.committed, seal.feature_levels) == (False, COMMITTED, {2: 1})


def test_a_copy_is_noticed_at_each_start_until_it_is_sealed_anew(data):
    copy = shutil.copytree(data, data.with_name("copy"))
    assert RollbackMarker(copy).is_broken
    RollbackMarker(copy).renew(COMMITTED, {})
    assert not RollbackMarker(copy).is_broken


@pytest.mark.parametrize("renewals", [1, 2])
def test_old_files_that_are_written_over_the_new_ones_are_noticed(data, renewals):
    old = (data / "seal").read_bytes()
    for _ in range(renewals):
        RollbackMarker(data).renew(COMMITTED, {})
    (data / "seal").write_bytes(old)
    assert RollbackMarker(data).is_broken


@pytest.mark.parametrize("text", [b"", b"[]", b"\xff", b'{"turn": 0, "committed": [[1]]}'])
def test_a_seal_that_can_not_be_read_is_broken(data, text):
    (data / "seal").write_bytes(text)
    assert RollbackMarker(data).is_broken
