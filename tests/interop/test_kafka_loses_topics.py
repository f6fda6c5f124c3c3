"""On Apache Kafka, a deleted stream comes back with its retention by arrival, and a wiped cluster is refused."""

import asyncio
from random import Random

import pytest

from tests.support.apache_kafka import RECOVERY_TIMEOUT_S, ApacheKafkaCluster
from tests.support.waiting import until
from tidegate.kafka_admin import KafkaAdmin
from tidegate.kafka_admin.streams import create_stream, delete_stream
from tidegate_admin.cluster import streams
from tidegate_admin.cluster.stream_catalog import read_returned
from tidegate_bridge.errors import CoreUnreachable
from tidegate_bridge.kafka.client import KafkaClient
from tidegate_bridge.kafka.cluster_fence import ClusterFence
from tidegate_bridge.kafka.retention_store import RetentionStore
from tidegate_bridge.uplink.batch_checks import StreamPolicy
from tidegate_bridge.uplink.stream_finder import StreamFinder
from tidegate_runtime.address import Address
from tidegate_wire.uplink.event import BRIDGES_STREAM

pytestmark = [pytest.mark.peer, pytest.mark.long]

YEAR = {"retention.ms": str(365 * 86_400_000), "segment.ms": "3600000"}


@pytest.fixture
def kafka(tmp_path):
    with ApacheKafkaCluster(tmp_path, 1, settings={}) as cluster:
        yield cluster.bootstrap


@pytest.fixture
async def client(kafka):
    client = KafkaClient([Address.parse(kafka)], request_timeout_ms=30_000, chance=Random(1).random)
    yield client
    await client.close()


async def test_a_deleted_stream_comes_back_and_a_wiped_cluster_is_refused(kafka, client, tmp_path):
    async with KafkaAdmin(kafka) as admin, asyncio.timeout(RECOVERY_TIMEOUT_S):
        client.after_creation = RetentionStore(client).record_created
        finder = StreamFinder(client, StreamPolicy(["*"], partitions=4), edge_streams_max=10)
        await client.ensure_internal(BRIDGES_STREAM)
        ClusterFence(client, tmp_path / "cluster.json")
        await create_stream(admin, "kilns", partitions=2, replicas=None, settings=YEAR)
        await finder.find("plant-1", ["kilns"])
        records = await until(
            finder.catalog.read,
            "the catalog has the stream",
            300,
            every_s=0.1,
            holds=lambda records: "kilns" in records,
        )

        await delete_stream(admin, "kilns")
        assert await finder.find("plant-1", ["kilns"]) == {"kilns": 2}
        settings = (await streams.describe(admin, "kilns")).settings
        assert {name: settings[name].value for name in YEAR} == YEAR
        assert await finder.was_deleted("kilns", records["kilns"].topic_id)
        returned = await until(
            lambda: read_returned(admin, 0), "there is a note", 300, every_s=0.1, holds=lambda returned: returned.notes
        )
        assert "2 partitions and retention 365d" in returned.notes[0]

        for name in (await admin.describe_cluster()).topics:
            await delete_stream(admin, name)
        with pytest.raises(CoreUnreachable, match="has lost the gateway's own topics"):
            await finder.find("plant-1", ["kilns"])
        assert not (await admin.describe_cluster()).topics
