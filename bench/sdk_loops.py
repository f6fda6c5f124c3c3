"""The loops that `sdk` times. They run in a process of their own, so that the SDK can be another commit's.

`python -m bench.sdk_loops CORE` prints, as JSON, each loop's seconds by the clock and of CPU time in each round.
"""

import asyncio
import gc
import json
import sys
import time
from collections.abc import Callable

import confluent_kafka

from tidegate import BlockingConsumer, Consumer
from tidegate_values.payloads import values_of

EVENTS = 60_000
TOTAL = EVENTS * (EVENTS + 1) // 2
ROUNDS = 3
STREAM = "sdk"
TIMED_STREAM = "sdk-timed"
"""Its payloads also have their own time, as ISO 8601 text."""
PLAIN = "plain confluent-kafka"


def main(core: str) -> None:
    loops: dict[str, Callable[[], float]] = {
        PLAIN: lambda: _plain(core),
        "Consumer": lambda: asyncio.run(_single(core)),
        "Consumer.batches": lambda: asyncio.run(_batches(core)),
        "BlockingConsumer": lambda: _blocking(core),
        "Consumer.batches and values_of": lambda: asyncio.run(_values(core, STREAM)),
        "the same with a time in the payload": lambda: asyncio.run(_values(core, TIMED_STREAM)),
    }
    print(json.dumps([{name: _seconds(loop) for name, loop in loops.items()} for _ in range(ROUNDS)]))


def _seconds(loop: Callable[[], float]) -> tuple[float, float]:
    """A loop returns the time of its last event. After that it only waits for a fetch to show the stream's end."""
    gc.collect()  # otherwise one loop pays for a full collection that the others have caused
    began_s, began_cpu_s = time.perf_counter(), time.process_time()
    return loop() - began_s, time.process_time() - began_cpu_s


def _plain(core: str) -> float:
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
    ended_s = time.perf_counter()
    consumer.close()
    assert total == TOTAL
    return ended_s


async def _single(core: str) -> float:
    total = 0
    async with Consumer(STREAM, core=core, until_end=True) as consumer:
        async for event in consumer:
            _ = event.device, event.payload, event.edge, event.topic
            total += event.sequence or 0
            if total == TOTAL:
                ended_s = time.perf_counter()
    return ended_s


async def _batches(core: str) -> float:
    total = 0
    async with Consumer(STREAM, core=core, until_end=True) as consumer:
        async for events in consumer.batches():
            for event in events:
                _ = event.device, event.payload, event.edge, event.topic
                total += event.sequence or 0
                if total == TOTAL:
                    ended_s = time.perf_counter()
    return ended_s


def _blocking(core: str) -> float:
    total = 0
    for event in BlockingConsumer(STREAM, core=core, until_end=True):
        _ = event.device, event.payload, event.edge, event.topic
        total += event.sequence or 0
        if total == TOTAL:
            ended_s = time.perf_counter()
    return ended_s


async def _values(core: str, stream: str) -> float:
    total = 0
    async with Consumer(stream, core=core, until_end=True) as consumer:
        async for events in consumer.batches():
            for event in events:
                _ = event.device, event.edge, event.topic
                total += int(values_of(event)[0].number or 0)
                if total == TOTAL:
                    ended_s = time.perf_counter()
    return ended_s


if __name__ == "__main__":
    main(sys.argv[1])
