"""Tests that a real bridge gives `acknowledgements` the facts by which it decides."""

import time

from kio.schema.delete_topics.v4.request import DeleteTopicsRequest

from tests.bridge.batches import cut
from tests.bridge.receipt_edge import ReceiptEdge
from tests.support.waiting import until
from tidegate_bridge.kafka.client import KafkaClient
from tidegate_bridge.kafka.dispatcher import Dispatcher
from tidegate_bridge.kafka.duplicates import Duplicates
from tidegate_bridge.uplink import rollback_fence
from tidegate_bridge.uplink.batch_intake import BatchIntake
from tidegate_wire.kafka.messages import milliseconds
from tidegate_wire.uplink.messages import AckError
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


async def test_the_wait_for_the_core_does_not_begin_again_when_a_batch_is_given_up(stage, monkeypatch):
    submitted, intakes, receive = [], [], BatchIntake.receive
    monkeypatch.setattr(Dispatcher, "submit", lambda _self, _batch, settled: submitted.append(settled))
    monkeypatch.setattr(BatchIntake, "receive", lambda self, *message: (receive(self, *message), intakes.append(self)))
    timed_out = AckError(code="request_timed_out", reason="the core does not answer", retriable=True)
    port = await stage.bridge_port(await stage.core(), stream_partitions=1, in_flight_batches_max=1)
    async with ReceiptEdge("edge-1", port) as edge:
        await edge.start()
        for sequence in range(2):
            edge.send(cut(edge.producer_id, sequence, [b"a"]), stream="events")
        await until(lambda: len(submitted) == 1 and len(intakes) == 2, "one batch is in flight, and the other waits")
        given_up_s = time.monotonic()
        submitted[0](None, timed_out)
        await until(lambda: len(submitted) == 2, "the other is in flight")
        assert intakes[0].oldest_in_flight_s < given_up_s
        submitted[1](None, timed_out)
        assert intakes[0].oldest_in_flight_s is None
