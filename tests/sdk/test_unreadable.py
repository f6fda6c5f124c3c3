"""Tests that an unreadable record does not keep other records from being read."""

import asyncio
import sys

import pytest
from confluent_kafka import Producer

from tests.sdk.forged_batches import batch, forged, stream_of
from tests.sdk.streams import Core
from tidegate import Consumer
from tidegate.errors import IntegrityError


@pytest.mark.slow
@pytest.mark.parametrize("codec", [0, 4], ids=["malformed records", "malformed zstd"])
async def test_an_unreadable_batch_is_an_error_that_names_the_option_which_skips_it(core: Core, codec: int) -> None:
    stream = await stream_of(core, batch(), forged(codec), batch())
    async with Consumer(stream, core=core.address) as consumer:
        assert [(await anext(consumer)).offset for _ in range(2)] == [0, 1]
        with pytest.raises(IntegrityError, match="offsets 2 to 4") as raised:
            await anext(consumer)
    assert "skip_unreadable=True" in raised.value.hint
    async with Consumer(stream, core=core.address, until_end=True, skip_unreadable=True) as consumer:
        assert [event.offset async for event in consumer] == [0, 1, 5, 6]
        assert consumer.skipped_events == 3


@pytest.mark.slow
async def test_tail_skips_an_unreadable_first_batch_and_reports_it(core: Core) -> None:
    stream = await stream_of(core, forged(0), batch())
    words = ["tail", stream, "--core", core.address, "--from", "earliest", "--count", "2", "--skip-unreadable"]
    pipe = asyncio.subprocess.PIPE
    tail = await asyncio.create_subprocess_exec(sys.executable, "-m", "tidegate", *words, stdout=pipe, stderr=pipe)
    printed, reported = await tail.communicate()
    assert [line.split()[1] for line in printed.splitlines()] == [b"0:3", b"0:4"]
    assert b"skipped offsets 0 to 2" in reported


async def test_a_header_name_that_is_not_utf8_costs_only_the_headers(core: Core) -> None:
    stream = await stream_of(core, batch(50, headers=[(b"\xff", b"1")]))
    async with Consumer(stream, core=core.address, until_end=True) as consumer:
        assert [(event.edge, event.headers, event.payload) async for event in consumer] == [("", (), b"x")] * 50


async def test_a_huge_record_in_one_of_tidegates_own_streams_is_skipped(core: Core, caplog) -> None:
    producer = Producer({"bootstrap.servers": core.address, "compression.type": "zstd", "message.max.bytes": 10**8})
    for value in (b"0" * 5_000_000, b"{}"):
        producer.produce("tidegate.commands", value, partition=0)
    assert producer.flush(20) == 0
    async with Consumer("tidegate.commands", core=core.address, until_end=True) as consumer:
        assert [event.payload async for event in consumer] == [b"{}"]
    assert "skipped offsets 0 to 0 of tidegate.commands[0]" in caplog.text
