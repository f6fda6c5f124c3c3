"""Tests how a real bridge's batches wait for the check of a topic's id.

Only Apache Kafka needs that check, and `tests/interop/test_shared_kafka.py` tests its verdicts there.
"""

import asyncio
from contextlib import AsyncExitStack

import pytest

from tests.bridge.receipt_edge import ReceiptEdge
from tests.support.waiting import until
from tidegate_bridge.errors import CoreUnreachable
from tidegate_bridge.kafka.dispatcher import Dispatcher
from tidegate_bridge.kafka.ownership import StreamOwnership

EDGES = 5


@pytest.mark.parametrize("fails_first", [False, True])
async def test_all_waiting_batches_share_one_check_of_the_topics_id(stage, monkeypatch, fails_first):
    submitted, checks, answered, submit = [], [], asyncio.Event(), Dispatcher.submit
    confirmed = set()

    async def confirm(_self, stream):
        checks.append(stream)
        await answered.wait()
        if fails_first and len(checks) == 1:
            raise CoreUnreachable("the owners can't be read")
        confirmed.add(stream)

    monkeypatch.setattr(Dispatcher, "submit", lambda *batch: (submit(*batch), submitted.append(batch)))
    port = await stage.bridge_port(await stage.core(), stream_partitions=1)
    async with AsyncExitStack() as stack:
        edges = [await stack.enter_async_context(ReceiptEdge(f"edge-{number}", port)) for number in range(EDGES)]
        for edge in edges:
            await edge.start()
            await edge.write(1)
        monkeypatch.setattr(StreamOwnership, "confirm", confirm)
        monkeypatch.setattr(StreamOwnership, "is_confirmed", lambda _self, stream: stream in confirmed)
        submitted.clear()
        writes = [asyncio.create_task(edge.try_write()) for edge in edges]
        await until(lambda: len(submitted) == EDGES and checks, "all batches wait")
        assert checks == ["events"]
        assert not any(write.done() for write in writes)

        answered.set()
        acks = await asyncio.gather(*writes)
    assert [ack.error for ack in acks] == [None] * EDGES
    assert len(checks) == 1 + fails_first
    assert len({ack.offset for ack in acks}) == EDGES
