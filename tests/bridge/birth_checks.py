"""Checks Sparkplug births, on the built-in core or on Apache Kafka."""

import pickle

import pytest

from tests.bridge.batches import TIME_MS
from tests.bridge.fake_edge import FakeEdge
from tidegate import Consumer, StreamPartition
from tidegate.errors import PayloadError
from tidegate_wire.records import RecordBatchBuilder
from tidegate_wire.sparkplug.codec import encode
from tidegate_wire.sparkplug.message import Metric

DATA = ("NDATA", encode([Metric(None, "Int16", -12, alias=1)]))


def birth(name):
    return "NBIRTH", encode([Metric(name, "Int16", 0, alias=1)])


async def publish(port, edge, *messages, claims=None):
    async with FakeEdge(edge, port) as uplink:
        builder = RecordBatchBuilder((await uplink.say_hello("telemetry")).producer_id, 0, 0)
        for sequence, (kind, payload) in enumerate(messages, start=1):
            own = {"edge": claims or edge, "topic": f"spBv1.0/g/{kind}/n", "sequence": sequence, "received": TIME_MS}
            headers = [*own.items(), ("stream", "a user property")]
            builder.append(TIME_MS, b"n", payload, [(name.encode(), str(value).encode()) for name, value in headers])
        return await uplink.send_and_wait(builder.build())


async def check_aliases_resolve(core, port):
    """Offsets 0 to 4 are of plant-1, and 5 and 6 are of plant-2, whose node has the same name."""
    await publish(port, "plant-1", birth("old"), DATA, birth("new"), ("NDATA", b"\xff"), DATA)
    await publish(port, "plant-2", birth("other"), DATA)
    assert (await publish(port, "plant-2", birth("forged"), claims="plant-1")).error.code == "wrong_edge"
    async with Consumer("telemetry", core=str(core), start={0: 3}, sparkplug=True) as consumer:
        malformed, new, _, other = [await anext(consumer) for _ in range(4)]
        await consumer.seek(StreamPartition("telemetry", 0), 1)
        old = await anext(consumer)
    with pytest.raises(PayloadError, match="offset 3: the payload is not Sparkplug B"):
        malformed.sparkplug()
    found = [event.sparkplug().values for event in (old, pickle.loads(pickle.dumps(new)), other)]
    assert found == [{"old": -12}, {"new": -12}, {"other": -12}]
