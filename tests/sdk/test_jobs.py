"""Ordinary jobs: a nightly run, batches by size and time, offsets in the user's database, and stopping."""

import asyncio
import signal
import subprocess
import sys

import confluent_kafka
import pytest

from tests.sdk.streams import Core, numbers
from tidegate import Consumer, StreamPartition
from tidegate.errors import ConfigError, StreamTruncatedError
from tidegate.kafka_settings import configuration


async def test_a_nightly_job_reads_what_came_since_its_last_run(core: Core) -> None:
    stream, first = core.new_stream(), 1
    for count in (30, 0, 2):
        core.produce(stream, count, first=first)
        async with Consumer(stream, core=core.address, group=stream, until_end=True, auto_commit=True) as consumer:
            core.produce(stream, 0 if count != 2 else 5, first=100)  # too late for this run
            assert sorted(numbers([event async for event in consumer])) == list(range(first, first + count))
        first += count


async def test_batches_are_limited_by_count_and_by_bytes(core: Core) -> None:
    stream = core.new_stream(1)
    core.produce(stream, 9, partitions=1)  # each payload has 32 bytes
    for limits, sizes in (({"events_max": 4}, [4, 4, 1]), ({"bytes_max": 100}, [3, 3, 3]), ({"bytes_max": 1}, [1] * 9)):
        async with Consumer(stream, core=core.address, until_end=True) as consumer:
            assert [len(events) async for events in consumer.batches(**limits, wait_s=60)] == sizes


async def test_a_batch_waits_for_more_events_until_its_time_is_over(core: Core) -> None:
    stream = core.new_stream(1)
    core.produce(stream, 2, partitions=1)
    async with Consumer(stream, core=core.address) as consumer:
        with pytest.raises(TimeoutError):
            await asyncio.wait_for(anext(consumer.batches(3, wait_s=60)), 0.3)
        core.produce(stream, 2, partitions=1, first=3)
        assert numbers(await anext(consumer.batches(3, wait_s=60))) == [1, 2, 3]
        assert consumer.next_offsets == {(stream, 0): 3}
        assert numbers(await anext(consumer.batches(3, wait_s=0.05))) == [4]
        assert await anext(consumer.batches(3, yield_empty=True)) == []


@pytest.mark.parametrize("group", [None, "own-offsets"])
async def test_on_assign_says_where_each_partition_starts(core: Core, group: str | None) -> None:
    stream = core.new_stream(3)
    core.produce(stream, 9, partitions=3)

    async def stored(partitions):
        assert partitions == [(stream, 0), (stream, 1), (stream, 2)]
        return {partitions[0]: 2, partitions[1]: "latest"}

    async with Consumer(stream, core=core.address, group=group, until_end=True, on_assign=stored) as consumer:
        assert sorted(numbers([event async for event in consumer])) == [2, 5, 8, 9]
        assert consumer.next_offsets == {(stream, 0): 3, (stream, 1): 3, (stream, 2): 3}


async def test_a_stored_offset_past_the_end_is_an_error(core: Core) -> None:
    stream = core.new_stream(1)
    async with Consumer(stream, core=core.address, until_end=True, on_assign=lambda new: {new[0]: 7}) as consumer:
        with pytest.raises(StreamTruncatedError):
            await anext(consumer)


@pytest.mark.slow
async def test_the_hooks_follow_a_partition_to_another_member(core: Core) -> None:
    stream, revoked, moved = core.new_stream(2), [], asyncio.Queue()
    core.produce(stream, 2, partitions=2)
    async with Consumer(stream, core=core.address, group=stream, on_revoke=revoked.extend) as first:
        await anext(first), await anext(first)
        async with Consumer(stream, core=core.address, group=stream, on_assign=moved.put) as second:
            waiting = asyncio.ensure_future(anext(first, None))
            event = await anext(second)
            first.stop()
            assert await waiting is None
    assert revoked == moved.get_nowait() == [(stream, event.partition)]


async def test_seek_drops_what_was_buffered_and_the_commit_follows_it(core: Core) -> None:
    stream = core.new_stream(1)
    core.produce(stream, 9, partitions=1)
    partition = StreamPartition(stream, 0)
    async with Consumer(stream, core=core.address, group=stream) as consumer:
        await anext(consumer)
        for position, offset in ((6, 6), ("earliest", 0), (3, 3)):
            await consumer.seek(partition, position)
            assert (await anext(consumer)).offset == offset
            await consumer.commit()
        with pytest.raises(ConfigError, match="not assigned"):
            await consumer.seek(StreamPartition(stream, 1), 0)
        with pytest.raises(ConfigError, match="not a position"):
            await consumer.seek(partition, -1)
    async with Consumer(stream, core=core.address, group=stream) as consumer:
        assert (await anext(consumer)).offset == 4


async def test_cluster_and_streams_have_ids(core: Core) -> None:
    one, other = core.new_stream(1), core.new_stream(1)
    async with Consumer(one, other, "missing", core=core.address, wait_for_streams=True) as consumer:
        ids = await consumer.stream_ids()
        assert await consumer.cluster_id()
    assert ids.keys() == {one, other}
    assert "" != ids[one] != ids[other]


SERVICE = """
import asyncio, sys, time, tidegate

async def main():
    async with tidegate.Consumer(sys.argv[1], core=sys.argv[2], group=sys.argv[1], auto_commit=True) as consumer:
        async for event in consumer:
            if event.offset == 3:
                print("busy", flush=True)
                time.sleep(600)

asyncio.run(main())
"""


@pytest.mark.slow
async def test_sigterm_commits_what_was_handled_and_leaves_the_group(core: Core) -> None:
    handler = signal.getsignal(signal.SIGTERM)
    stream = core.new_stream(1)
    core.produce(stream, 9, partitions=1)
    service = await asyncio.create_subprocess_exec(
        sys.executable, "-c", SERVICE, stream, core.address, stdout=subprocess.PIPE
    )
    assert await service.stdout.readline() == b"busy\n"
    service.terminate()
    await service.communicate()
    assert service.returncode == -signal.SIGTERM
    async with asyncio.timeout(30), Consumer(stream, core=core.address, group=stream) as consumer:  # a session is 45 s
        assert (await anext(consumer)).offset == 3
    assert signal.getsignal(signal.SIGTERM) == handler


@pytest.mark.parametrize("chosen", [{}, {"group.protocol": "consumer"}])
def test_the_group_protocol_is_named_and_librdkafka_accepts_either(chosen) -> None:
    settings = configuration(Consumer("a", core="127.0.0.1:1", group="g", client_options=chosen)._options)
    assert settings["group.protocol"] == chosen.get("group.protocol", "classic")
    confluent_kafka.Consumer(settings | {"bootstrap.servers": "", "log_level": 0}).close()
