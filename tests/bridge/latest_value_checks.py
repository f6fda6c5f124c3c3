"""Checks the copies of latest values, on the built-in core or on Apache Kafka."""

from tests.bridge.batches import TIME_MS
from tests.bridge.fake_edge import FakeEdge
from tests.support.waiting import until
from tidegate import Consumer, Table
from tidegate_wire.records import RecordBatchBuilder
from tidegate_wire.uplink.latest import BATCH_BYTES_MAX, latest_stream

SIDE = latest_stream("boilers")


def batch(edge, *sequences, producer_id=0, base=0, device=b"hall/1%2F", padding=b""):
    builder = RecordBatchBuilder(producer_id, 0, base)
    for sequence in sequences:
        own = {"edge": edge, "topic": "t/c", "sequence": sequence, "received": TIME_MS + sequence}
        headers = [(name.encode(), str(value).encode()) for name, value in own.items()]
        builder.append(TIME_MS, device, b"%d%b" % (sequence, padding), headers)
    return builder.build()


async def check_latest_values(core, port):
    async with FakeEdge("north", port) as north, FakeEdge("south", port) as south:
        welcome = await north.say_hello("boilers")

        async def send(edge, data, stream=SIDE):
            ack = await edge.send_and_wait(data, stream=stream)
            return ack.error and ack.error.code

        def table():
            return Table("boilers", core=str(core), key=lambda event: str(event.device_id))

        def values(of):
            return {key: (event.json(), event.offset) for key, event in of.items()}

        assert not await send(north, batch("north", 1, producer_id=welcome.producer_id), "boilers")
        async with table() as live:
            assert not await send(north, batch("north", 3))
            assert not await send(south, batch("south", 7, device=b"../north"))
            assert await send(south, batch("north", 99)) == "wrong_edge"
            assert await send(south, batch("south", 8), latest_stream("tidegate.edges")) == "stream_not_allowed"
            assert await send(south, batch("south", 8), latest_stream("__consumer_offsets")) == "stream_not_allowed"
            assert await send(south, batch("south", 8, padding=bytes(BATCH_BYTES_MAX))) == "message_too_large"
            assert not await send(north, batch("north", 2, producer_id=welcome.producer_id, base=1), "boilers")
            ahead = {"north/hall/1%2F": (3, -1), "south/../north": (7, -1)}
            await until(lambda: values(live) == ahead, "the table has the copies")
            async with table() as fresh:
                assert values(fresh) == ahead
            assert not await send(north, batch("north", 3, producer_id=welcome.producer_id, base=2), "boilers")
            await until(lambda: values(live)["north/hall/1%2F"] == (3, 2), "the event replaces its copy")
        async with table() as fresh:
            assert values(fresh)["north/hall/1%2F"] == (3, 2)
    async with Consumer(SIDE, core=str(core), until_end=True) as consumer:
        assert [one.device async for one in consumer] == ["north/hall%2F1%252F/t/c", "south/..%2Fnorth/t/c"]
