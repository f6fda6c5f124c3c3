"""A bridge that remembers its cluster stays off a wiped or different one, except after a planned move."""

import asyncio
from random import Random

import pytest

from tests.bridge.conftest import Stage
from tidegate.kafka_admin import KafkaAdmin
from tidegate.kafka_admin.streams import delete_stream
from tidegate_bridge.errors import CoreUnreachable
from tidegate_bridge.kafka.client import KafkaClient
from tidegate_bridge.kafka.cluster_fence import ClusterFence
from tidegate_bridge.kafka.internal_streams import CompactedWriter
from tidegate_runtime.cluster_file import RememberedCluster
from tidegate_wire.moves import MOVES_STREAM, MoveRecord, Step
from tidegate_wire.uplink.event import BRIDGES_STREAM


@pytest.fixture
async def core(stage: Stage):
    return await stage.core()


@pytest.fixture
async def client(core):
    client = KafkaClient([core], request_timeout_ms=5_000, chance=Random(1).random)
    yield client
    await client.close()


async def test_another_cluster_is_refused_before_anything_is_written(client, tmp_path):
    RememberedCluster("earlier").write(file := tmp_path / "cluster.json")
    fence = ClusterFence(client, file)
    with pytest.raises(CoreUnreachable, match="belongs to cluster earlier"):
        await client.ensure_internal(BRIDGES_STREAM)
    assert not (await client.describe(None)).topics
    assert "--new-cluster" in (await fence.until_closed()).hint
    assert "wiped or replaced" in RememberedCluster.read(file).refusal


@pytest.mark.parametrize(("remembered", "passes"), [("first", True), ("second", True), ("unrelated", False)])
async def test_only_a_move_of_this_gateway_leads_to_another_cluster(client, tmp_path, remembered, passes):
    cluster = (await client.refresh(())).cluster_id
    move = MoveRecord(gateway="first", step=Step.FINISHED, old_cluster="second", new_cluster=cluster, new_address="")
    await CompactedWriter(client, MOVES_STREAM, chance=Random(1).random).write({"move": move.encode()})
    RememberedCluster(remembered, refusal="of an earlier start").write(file := tmp_path / "cluster.json")
    ClusterFence(client, file)
    (found,) = await asyncio.gather(client.ensure_internal(BRIDGES_STREAM), return_exceptions=True)
    assert (found == 1, RememberedCluster.read(file) == RememberedCluster(cluster)) == (passes, passes)


async def test_a_kafka_that_was_wiped_under_the_same_id_is_refused(core, client, tmp_path, monkeypatch):
    await client.ensure_internal(BRIDGES_STREAM)
    monkeypatch.setattr(client, "is_built_in_core", lambda: asyncio.sleep(0, False))
    ClusterFence(client, tmp_path / "cluster.json")
    await client.ensure_internal(BRIDGES_STREAM)
    async with KafkaAdmin(str(core)) as admin:
        await delete_stream(admin, BRIDGES_STREAM)
    with pytest.raises(CoreUnreachable, match="has lost the gateway's own topics"):
        await client.ensure_internal(BRIDGES_STREAM)
