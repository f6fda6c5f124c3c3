"""A node stops while the leadership of its partitions changes."""

import pytest

from tests.core.server.harness import running_cluster
from tidegate_core.cluster.replication.fetch.follower import LeaderFetcher
from tidegate_core.cluster.replication.transport.messages import METADATA_KEY
from tidegate_core.raft.messages import BeginEpoch


@pytest.mark.slow
async def test_a_node_that_learns_of_new_leaders_while_it_stops_fetches_from_none_of_them(tmp_path, monkeypatch):
    close, followed = LeaderFetcher.close, []

    async def hear_of_leaders_and_close(fetcher):
        replicas = fetcher._owner
        hosted, before = replicas.hosted(METADATA_KEY), set(replicas._fetchers)
        for leader in sorted({1, 2, 3} - {replicas.node_id}) * 2:
            hosted.replica.on_begin_epoch(BeginEpoch(leader, hosted.replica.epoch + 1), replicas.now_ms())
            replicas.settle(hosted)
            followed.append(hosted.replica.leader)
        await close(fetcher)
        assert set(replicas._fetchers) == before

    async with running_cluster(tmp_path) as cluster:
        follower = await cluster.controller() % 3 + 1
        with monkeypatch.context() as patched:
            patched.setattr(LeaderFetcher, "close", hear_of_leaders_and_close)
            await cluster.stop(follower)
    assert set(followed) == {1, 2, 3} - {follower}
