"""Provides a fake edge that keeps receipts for one partition, for tests against the built-in core and Apache Kafka."""

from typing import Any

from tests.bridge.batches import cut
from tests.bridge.fake_edge import FakeEdge
from tidegate_wire.uplink.messages import Ack, Feature, Welcome
from tidegate_wire.uplink.receipts import CHECK_AGAIN, Receipt, Sample, StreamReceipts
from tidegate_wire.uplink.resumption import OPEN_END, Epoch, StreamLog

LOG = StreamLog(0, False, (Epoch("epoch", 1, OPEN_END),))


class ReceiptEdge(FakeEdge):
    """Writes batches of two records to partition 0 of `stream`, and samples every one."""

    stream = "events"
    producer_id = -1
    records = 0
    samples: tuple[Sample, ...] = ()
    cluster = topic_id = ""

    async def start(self, stream: str = "events") -> Welcome:
        """Take a new producer id."""
        self.stream, self.records, self.samples = stream, 0, ()
        welcome = await self.say_hello(stream, features=(Feature.RECEIPTS,), logs={stream: LOG})
        assert welcome.producer_id is not None
        self.producer_id, self.cluster, self.topic_id = welcome.producer_id, welcome.cluster, welcome.topic_ids[stream]
        return welcome

    async def try_write(self) -> Ack:
        batch = cut(self.producer_id, self.records, [b"a", b"b"], edge=self.edge)
        ack = await self.send_and_wait(batch, stream=self.stream)
        if ack.offset is not None:
            self.samples += (Sample(self.records, ack.offset),)
            self.records += 2
        return ack

    async def write(self, batches: int) -> None:
        for _ in range(batches):
            assert (await self.try_write()).error is None

    async def write_until_settled(self) -> str | None:
        """Send a batch until it is stored or needs a check of the receipts, and return the last error's code."""
        for _ in range(100):
            error = (await self.try_write()).error
            if error is None or error.code == CHECK_AGAIN:
                break
        return error and error.code

    def receipt(self, samples: slice = slice(-1, None)) -> Receipt:
        return Receipt(0, self.producer_id, self.records, self.samples[samples])

    async def check(self, *receipts: Receipt, **changes: Any) -> Welcome:
        """Shake hands with these receipts, by default with the newest sample of the current producer."""
        fields = {"cluster": self.cluster, "wants_producer_id": False} | changes
        own = {self.stream: StreamReceipts(fields.pop("topic_id", self.topic_id), receipts or (self.receipt(),))}
        return await self.say_hello(self.stream, features=(Feature.RECEIPTS,), receipts=own, **fields)

    async def verdict(self, *receipts: Receipt, **changes: Any) -> tuple[tuple[int, ...], str] | None:
        """Return the numbers and the cause, or None if everything holds exactly."""
        verdict = (await self.check(*receipts, **changes)).verdicts.get(self.stream)
        return verdict and verdict[:2]
