"""A restored node keeps the operators' later records, and serves no client, until the cluster has committed them."""

import asyncio
from unittest.mock import AsyncMock, Mock

import pytest

from tidegate_core import catch_up
from tidegate_core.cluster.metadata.later_records import RESTORED_RECORDS_NAME, encode_copy
from tidegate_core.cluster.metadata.record_merging import Change
from tidegate_core.errors import NotLeader

STREAM = "tidegate.mappings"


@pytest.fixture
def later(tmp_path):
    (tmp_path / RESTORED_RECORDS_NAME).write_bytes(encode_copy({STREAM: [Change(1, 7, 5000, b"a", b"new")]}))
    return catch_up.LaterChanges(tmp_path, membership=AsyncMock(), network=AsyncMock())


def leader(directory, committed):
    """Return a node that leads the stream. Its log stays empty, as if another leader had truncated each append."""
    node = Mock(node_id=1, clock_ms=lambda: 9000, image=Mock(topics={STREAM: Mock()}))
    node.leaders.get.return_value.leader = 1
    node.partition.return_value = Mock(log=Mock(directory=directory), committed=committed)
    return node


async def test_clients_wait_until_the_records_are_applied(later, tmp_path):
    client = asyncio.create_task(later.caught_up())
    await asyncio.sleep(0)
    assert not client.done()
    await later.apply(leader(tmp_path, AsyncMock()))
    await asyncio.wait_for(client, 30)


async def test_the_records_are_appended_again_if_the_leader_changes_before_their_commit(later, tmp_path, monkeypatch):
    monkeypatch.setattr(catch_up, "_RETRY_S", 0)
    node = leader(tmp_path, AsyncMock(side_effect=[NotLeader("another node leads"), None]))
    await later.apply(node)
    assert (node.partition(STREAM, 0).append_as_leader.call_count, later.are_waiting) == (2, False)
