"""Drives the send window step by step."""

from collections.abc import Iterator
from dataclasses import replace
from itertools import count
from typing import Any

from tidegate_edge.event_log import RecordedBatch
from tidegate_edge.uplink.outputs import BuildBatchSet, Output, SendHello, TakeProducer
from tidegate_edge.uplink.window import Window
from tidegate_wire.identifiers import BatchSequence, EventSequence, ProducerEpoch, ProducerId
from tidegate_wire.uplink.messages import Ack, AckError, StreamInfo, Welcome

LINGER_MS = 50.0


def a_batch(
    number: int, *, base: int = 0, records: int = 10, producer_id: int = 9, stream: str = "events"
) -> RecordedBatch:
    return RecordedBatch(
        number=number,
        cut=number,
        stream=stream,
        partition=0,
        device_partitions=0,
        first_sequence=EventSequence(number * 100),
        last_sequence=EventSequence(number * 100 + records - 1),
        producer_id=ProducerId(producer_id),
        producer_epoch=ProducerEpoch(0),
        base_sequence=BatchSequence(base),
        record_count=records,
        size_bytes=1000,
        crc=0,
    )


class Script:
    """A window, and the clock."""

    def __init__(self, *in_flight: RecordedBatch, streams: tuple[str, ...] = ("events",), **fields: Any) -> None:
        self.now_ms = 1000.0
        self.window = Window(
            streams=[(name, False) for name in streams], in_flight=in_flight, linger_ms=LINGER_MS, **fields
        )
        self.streams = streams
        self._numbers: Iterator[int] = count(50)

    def outputs(self) -> list[Output]:
        return self.window.take_outputs()

    def connect(self) -> SendHello:
        self.window.connected(self.now_ms, "word")
        (hello,) = self.outputs()
        assert isinstance(hello, SendHello)
        return hello

    def welcome(self, hello: SendHello, *, producer_id: int | None = None, **fields: Any) -> list[Output]:
        welcome = Welcome(
            session=hello.session,
            producer_id=producer_id,
            producer_epoch=0,
            streams=tuple(StreamInfo(name=name, partitions=1) for name in self.streams),
            batch_bytes_max=100_000,
            window_batches_max=5,
        )
        self.window.welcome(self.now_ms, replace(welcome, **fields))
        return self.outputs()

    def greet(self, producer_id: int = 10) -> None:
        outputs = self.welcome(self.connect(), producer_id=producer_id)
        assert outputs == [TakeProducer(producer_id=ProducerId(producer_id), producer_epoch=ProducerEpoch(0))]
        self.window.producer_taken(self.now_ms)
        assert self.outputs() == []

    def rows(self, rows: int, stream: str = "events") -> list[Output]:
        self.window.rows_available(self.now_ms, stream, rows)
        return self.outputs()

    def cut(self, wanted: Output, left: int = 0, records: int = 10) -> tuple[RecordedBatch, list[Output]]:
        assert isinstance(wanted, BuildBatchSet)
        batch = a_batch(
            next(self._numbers),
            base=wanted.base_sequences.get(0, 0),
            records=records,
            producer_id=wanted.producer_id,
            stream=wanted.stream,
        )
        self.window.rows_available(self.now_ms, wanted.stream, left)
        self.window.batches_built(self.now_ms, wanted.stream, [batch], 1000)
        return batch, self.outputs()

    def ack(
        self, batch: RecordedBatch, code: str | None = None, *, retriable: bool = False, records: int | None = None
    ) -> list[Output]:
        error = None if code is None else AckError(code=code, reason="a test", retriable=retriable)
        ack = Ack(
            stream=batch.stream,
            partition=batch.partition,
            producer_id=batch.producer_id,
            producer_epoch=batch.producer_epoch,
            base_sequence=batch.base_sequence,
            offset=1,
            error=error,
            records=records or batch.record_count,
        )
        self.window.ack(self.now_ms, ack)
        return self.outputs()

    def confirm(self, batch: RecordedBatch) -> None:
        self.window.confirmed(self.now_ms, batch.number)

    def wait(self, ms: float) -> list[Output]:
        self.now_ms += ms
        self.window.tick(self.now_ms)
        return self.outputs()
