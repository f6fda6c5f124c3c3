"""A restored node keeps the operators' later records, and serves no client, until the cluster has committed them."""

import asyncio
from unittest.mock import AsyncMock, MagicMock, Mock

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


async def test_clients_wait_only_so_long_for_a_leader_and_the_records_wait_until_there_is_one(
    later, tmp_path, monkeypatch
):
    monkeypatch.setattr(catch_up, "RECORDS_WAIT_S", -1)
    monkeypatch.setattr(catch_up, "_SLOW_RETRY_S", 0)
    node = leader(tmp_path, AsyncMock())
    leaders, node.leaders = node.leaders, {}
    applying = asyncio.create_task(later.apply(node))
    await asyncio.wait_for(later.caught_up(), 30)
    assert (later.are_waiting, applying.done()) == (True, False)
    node.leaders = leaders
    await asyncio.wait_for(applying, 30)
    assert node.partition(STREAM, 0).append_as_leader.call_count == 1


async def test_the_records_of_a_missing_stream_are_not_given_up_at_once(later, tmp_path, monkeypatch):
    monkeypatch.setattr(catch_up, "_RETRY_S", 0)
    node = leader(tmp_path, AsyncMock())
    node.image.topics = MagicMock(get=Mock(side_effect=[None, Mock()]))  # the stream appears at the second attempt
    await later.apply(node)
    assert node.partition(STREAM, 0).append_as_leader.call_count == 1


async def test_the_records_of_a_stream_that_stays_missing_are_given_up(later, tmp_path, monkeypatch):
    monkeypatch.setattr(catch_up, "RECORDS_WAIT_S", -1)
    await asyncio.wait_for(later.apply(Mock(image=Mock(topics={}))), 30)
    assert not later.are_waiting
