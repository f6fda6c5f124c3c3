"""Commits that librdkafka does not finish."""

import asyncio
import signal
import threading

import pytest

from tests.sdk.streams import Core, numbers
from tests.support.gateway import Gateway
from tests.support.waiting import until
from tidegate import Consumer
from tidegate.errors import UnreachableError
from tidegate.reading import reader_connection


async def has_committed(consumer):
    try:
        await consumer.commit()
    except UnreachableError:
        return False
    return True


async def test_an_automatic_commit_does_not_keep_a_consumer_from_polling_while_the_core_is_dead(tmp_path, monkeypatch):
    monkeypatch.setattr("tidegate.consumer._AUTO_COMMIT_INTERVAL_S", 0)
    with Gateway(tmp_path, options={"core": ["--group-initial-delay-ms", "0"]}) as gateway:
        gateway.start("core")
        core = Core(gateway.address("core"))
        core.produce(stream := core.new_stream(1), 1, partitions=1)
        async with Consumer(stream, core=core.address, group="g", auto_commit=True, timeout_s=4) as consumer:
            await anext(consumer)
            gateway.part("core").send_signal(signal.SIGSTOP)
            polling = asyncio.ensure_future(anext(consumer.batches(yield_empty=True)))
            await asyncio.sleep(1)
            gateway.kill("core")
            assert await asyncio.wait_for(polling, 40) == []
            gateway.start("core")
            # librdkafka may wait for longer than `timeout_s` before it reconnects.
            await until(lambda: has_committed(consumer), "a commit")


@pytest.fixture
def first_commit_hangs(monkeypatch):
    """No core can cause this on purpose."""
    lost, released = [], threading.Event()

    class Client(reader_connection.KafkaConsumer):
        def commit(self, *, offsets, asynchronous):
            if lost:
                return super().commit(offsets=offsets, asynchronous=asynchronous)
            lost.append(offsets)
            released.wait(0 if asynchronous else 60)
            return None

    monkeypatch.setattr(reader_connection, "KafkaConsumer", Client)
    monkeypatch.setattr("tidegate.reading.commit_watch.STUCK_S", 0)
    yield released
    released.set()


async def test_a_commit_that_hangs_although_the_core_works_fails_and_the_consumer_continues(core, first_commit_hangs):
    core.produce(stream := core.new_stream(1), 1, partitions=1)
    async with asyncio.timeout(90), Consumer(stream, core=core.address, group=stream, timeout_s=4) as consumer:
        first = await anext(consumer)
        with pytest.raises(UnreachableError, match="may or may not have been stored"):
            await consumer.commit()
        again = await anext(consumer)
        assert numbers([again]) == numbers([first])
        first_commit_hangs.set()  # the old client closes, and must not revoke the new one's partition
        await asyncio.sleep(1)
        await consumer.commit(again)


@pytest.mark.long
@pytest.mark.usefixtures("first_commit_hangs")
async def test_a_member_whose_commit_of_revoked_partitions_hangs_joins_again(core, monkeypatch, caplog):
    monkeypatch.setattr("tidegate.consumer._AUTO_COMMIT_INTERVAL_S", 1000)
    core.produce(stream := core.new_stream(2), 2, partitions=2)
    options = {"core": core.address, "group": stream, "timeout_s": 4}
    async with asyncio.timeout(90), Consumer(stream, auto_commit=True, **options) as first:
        await anext(first)
        await anext(first)
        async with Consumer(stream, **options) as second:
            while "has not finished a commit" not in caplog.text or not first.next_offsets:
                for member in (first, second):
                    await anext(member.batches(yield_empty=True))
