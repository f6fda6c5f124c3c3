"""Compares the SDK with a plain confluent-kafka loop at reading events with their edge, topic and sequence."""

from __future__ import annotations

import asyncio
import gc
import time
from collections.abc import Callable
from pathlib import Path

import confluent_kafka

from bench.parts import bench_gateway
from bench.report import Measurement, medians, ratio
from tidegate import BlockingConsumer, Consumer

EVENTS = 60_000
ROUNDS = 7
STREAM = "sdk"

LIMIT = """The SDK builds an `Event` for each record, and reads each attribute through a property. Rates are events per
second of the reading process's CPU time, librdkafka's threads included. The aim is 0.7 in batches."""


def run(directory: Path) -> list[Measurement]:
    loops = {
        "plain confluent-kafka": _plain,
        "Consumer": lambda core: asyncio.run(_single(core)),
        "Consumer.batches": lambda core: asyncio.run(_batches(core)),
        "BlockingConsumer": _blocking,
    }
    rounds = []
    with bench_gateway(directory) as gateway:
        gateway.start("core")
        _fill(gateway.core)
        for _ in range(ROUNDS):
            plain, *ours = (_rate(name, loop, gateway.core) for name, loop in loops.items())
            rounds.append([plain, *ours, *(ratio(f"{one.subject} / plain", one.value, plain.value) for one in ours)])
    return medians(rounds)


def _rate(name: str, loop: Callable[[str], int], core: str) -> Measurement:
    gc.collect()  # otherwise one loop pays for a full collection that the others have caused
    began_s = time.process_time()
    assert loop(core) == EVENTS * (EVENTS + 1) // 2
    return Measurement(subject=name, value=EVENTS / (time.process_time() - began_s), unit="events/s")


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
