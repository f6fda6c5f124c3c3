"""Tests that a real bridge gives `acknowledgements` the facts by which it decides."""

from kio.schema.delete_topics.v4.request import DeleteTopicsRequest

from tests.bridge.batches import cut
from tests.bridge.receipt_edge import ReceiptEdge
from tests.support.waiting import until
from tidegate_bridge.kafka.client import KafkaClient
from tidegate_bridge.kafka.duplicates import Duplicates
from tidegate_bridge.uplink import rollback_fence
from tidegate_wire.kafka.messages import milliseconds
from tidegate_wire.uplink.receipts import CHECK_AGAIN


async def test_a_batch_is_refused_for_good_only_after_the_edge_has_checked_its_receipts(stage, monkeypatch):
    monkeypatch.setattr(rollback_fence, "POLL_S", 0.05)
    core = await stage.core()
    async with ReceiptEdge("edge-1", await stage.bridge_port(core, stream_partitions=1)) as edge:
        await edge.start()
        await edge.write(1)
        client = KafkaClient([core], request_timeout_ms=5_000, chance=lambda: 0.0)
        try:
            await client.call_any(DeleteTopicsRequest(topic_names=("events",), timeout=milliseconds(5_000)))
        finally:
            await client.close()
        await until(lambda: edge.check_requests, "the bridge notices the loss")
        invalid = cut(edge.producer_id, 2, [b"c"], edge="edge-2")
        assert (await edge.send_and_wait(invalid, stream="events")).error.code == CHECK_AGAIN
        await edge.start()
        assert not (await edge.send_and_wait(invalid, stream="events")).error.retriable


async def test_the_bridges_doubt_about_a_duplicate_reaches_the_edge(stage, monkeypatch):
    """Only Apache Kafka causes such a doubt, and `tests/interop/test_kafka_forgets.py` tests it there."""
    monkeypatch.setattr(Duplicates, "may_be_duplicate", lambda _, batch: batch.header.base_sequence > 0)
    async with ReceiptEdge("edge-1", await stage.bridge_port(await stage.core(), stream_partitions=1)) as edge:
        await edge.start()
        assert [(await edge.try_write()).may_be_duplicate for _ in range(2)] == [False, True]
