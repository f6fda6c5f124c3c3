"""Compares the SDK with a plain confluent-kafka loop at reading events with their edge, topic and sequence."""

from __future__ import annotations

import asyncio
import gc
import statistics
import time
from operator import truediv
from pathlib import Path

import confluent_kafka

from bench.parts import bench_gateway
from bench.report import Measurement
from tidegate import BlockingConsumer, Consumer

EVENTS = 60_000
ROUNDS = 7
STREAM = "sdk"

LIMIT = """The SDK builds an `Event` for each record, and reads each attribute through a property. Rates are events per
second of the reading process's CPU time, librdkafka's threads included. A ratio is the median of the rounds' ratios.
The aim is 0.7 in batches."""


def run(directory: Path) -> list[Measurement]:
    loops = {
        "plain confluent-kafka": _plain,
        "Consumer": lambda core: asyncio.run(_single(core)),
        "Consumer.batches": lambda core: asyncio.run(_batches(core)),
        "BlockingConsumer": _blocking,
    }
    rates: dict[str, list[float]] = {name: [] for name in loops}
    with bench_gateway(directory) as gateway:
        gateway.start("core")
        _fill(gateway.core)
        for _ in range(ROUNDS):
            for name, loop in loops.items():
                gc.collect()  # otherwise one loop pays for a full collection that the others have caused
                began_s = time.process_time()
                assert loop(gateway.core) == EVENTS * (EVENTS + 1) // 2
                rates[name].append(EVENTS / (time.process_time() - began_s))
    plain = rates["plain confluent-kafka"]
    ratios = {name: statistics.median(map(truediv, values, plain)) for name, values in rates.items()}
    return [
        Measurement(
            subject=name, value=statistics.median(values), unit="events/s", note=f"{ratios[name]:.2f} of the plain loop"
        )
        for name, values in rates.items()
    ]


def _fill(core: str) -> None:
    producer = confluent_kafka.Producer({"bootstrap.servers": core, "queue.buffering.max.messages": EVENTS})
    for number in range(1, EVENTS + 1):
        headers = {"edge": "plant-7", "topic": "plant/7/boiler", "sequence": str(number), "received": "1700000000000"}
        producer.produce(STREAM, b"x" * 100, b"boiler", partition=0, headers=list(headers.items()))
    assert producer.flush(60) == 0


def _plain(core: str) -> int:
    settings = {"bootstrap.servers": core, "group.id": "plain", "check.crcs": True, "fetch.queue.backoff.ms": 5}
    consumer = confluent_kafka.Consumer(settings | {"enable.auto.commit": False})
    consumer.assign([confluent_kafka.TopicPartition(STREAM, 0, 0)])
    total = count = 0
    while count < EVENTS:
        messages = consumer.consume(min(1000, EVENTS - count), 0.1)
        count += len(messages)
        for message in messages:
            assert message.error() is None
            headers = dict(message.headers())
            _ = message.key().decode(), message.value(), headers["edge"].decode(), headers["topic"].decode()
            total += int(headers["sequence"])
    consumer.close()
    return total


async def _single(core: str) -> int:
    total = 0
    async with Consumer(STREAM, core=core, until_end=True) as consumer:
        async for event in consumer:
            _ = event.device, event.payload, event.edge, event.topic
            total += event.sequence or 0
    return total


async def _batches(core: str) -> int:
    total = 0
    async with Consumer(STREAM, core=core, until_end=True) as consumer:
        async for events in consumer.batches():
            for event in events:
                _ = event.device, event.payload, event.edge, event.topic
                total += event.sequence or 0
    return total


def _blocking(core: str) -> int:
    total = 0
    for event in BlockingConsumer(STREAM, core=core, until_end=True):
        _ = event.device, event.payload, event.edge, event.topic
        total += event.sequence or 0
    return total
