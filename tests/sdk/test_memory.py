"""Tests that events which compress very well can't make a consumer hold much memory."""

import subprocess
import sys

import pytest
from confluent_kafka import Producer

from tests.sdk.streams import Core
from tidegate import Consumer, ConsumerLimits, Event
from tidegate.reading.batching import BatchLimits, BatchMeter

EVENTS = 600
PADDING = bytes(900_000)

READER = """
import asyncio, re, sys
from tidegate import Consumer

def peak_mib():
    return int(re.search(r"VmHWM:\\s*(\\d+)", open("/proc/self/status").read())[1]) // 1024

async def read():
    offsets, before_mib = [], peak_mib()
    async with Consumer(sys.argv[2], core=sys.argv[1], until_end=True) as consumer:
        async for events in consumer.batches(wait_s=30):
            if not offsets:
                await asyncio.sleep(0.5)  # the consumer reads ahead as far as it may
            offsets += [event.offset for event in events]
    assert offsets == list(range(len(offsets)))
    print(len(offsets), peak_mib() - before_mib)

asyncio.run(read())
"""


def padded_stream(core: Core, count: int, place: str) -> str:
    stream = core.new_stream(1)
    producer = Producer({"bootstrap.servers": core.address, "compression.type": "zstd"})
    for number in range(count):
        producer.produce(stream, **({"value": PADDING} if place == "payload" else {"headers": [("pad", PADDING)]}))
        if number % 20 == 0:
            producer.flush(20)
    assert producer.flush(20) == 0
    return stream


@pytest.mark.slow
@pytest.mark.parametrize("place", ["payload", "header"])
def test_a_consumer_holds_a_small_part_of_a_padded_stream(core: Core, place: str) -> None:
    command = [sys.executable, "-c", READER, core.address, padded_stream(core, EVENTS, place)]
    count, grown_mib = map(int, subprocess.check_output(command, timeout=120).split())
    assert count == EVENTS
    assert grown_mib < 200, "the stream decompresses to 515 MiB"


@pytest.mark.slow
async def test_polls_of_a_slow_application_stop_adding_events_and_lose_none(
    core: Core, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("tidegate.consumer._POLL_INTERVAL_S", -1.0)  # as if every event took a second
    limits = ConsumerLimits(batch_events_max=5, buffered_bytes_max=len(PADDING))
    async with Consumer(padded_stream(core, 20, "header"), core=core.address, until_end=True, limits=limits) as it:
        assert [event.offset async for event in it] == list(range(20))


def event(payload_bytes: int = 0, headers: tuple[tuple[str, bytes], ...] = ()) -> Event:
    payload = bytes(payload_bytes)
    return Event(stream="s", partition=0, offset=0, device="", event_time_ms=0, payload=payload, headers=headers)


@pytest.mark.parametrize(
    ("one", "count"),
    [
        (event(50), 2),
        (event(40, (("a", bytes(99)),)), 2),
        (event(101), 1),
        (event(0, (("a", bytes(299)),)), 3),
        (event(0, (("a", b""), ("a", bytes(298)))), 3),
    ],
)
def test_a_list_is_full_by_its_payloads_or_by_its_headers(one: Event, count: int) -> None:
    assert BatchMeter(BatchLimits(10, 100, 0, False, 1000)).fit([one] * 10, 0) == (count, True)


def test_a_list_is_measured_again_when_a_rebalance_has_removed_events() -> None:
    meter, events = BatchMeter(BatchLimits(10, 100, 1, False, 1000)), [event(80), event(10), event(10), event(10)]
    assert meter.fit(events[:2], 0) == (2, False)
    assert meter.fit(events[1:], 0) == (3, False)
