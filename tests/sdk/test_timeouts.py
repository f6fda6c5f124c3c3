"""Calls keep their timeouts while the core is frozen or dead."""

import asyncio
import signal
import subprocess
import sys
from contextlib import AsyncExitStack

import pytest

import tidegate
from tests.sdk.streams import Core
from tests.support.gateway import Gateway
from tests.support.waiting import until
from tidegate import Consumer, ConsumerLimits, StreamPartition, Table
from tidegate.errors import CommitRefusedError, UnreachableError

pytestmark = pytest.mark.slow

TIMEOUT_S = 4
PATIENCE_S = 25
"""Less than the default timeout of `tidegate.Gateway`. The other calls would wait for ever without their deadlines."""

_NEVER_CLOSES = """
import os, signal, sys, threading
from tidegate import BlockingConsumer
from tidegate.errors import UnreachableError
stream, core, pid = sys.argv[1:]
consumer = BlockingConsumer(stream, core=core, group="g", timeout_s=4).__enter__()
next(iter(consumer))
os.kill(int(pid), signal.SIGSTOP)
threading.Timer(1, os.kill, (int(pid), signal.SIGKILL)).start()
try:
    consumer.commit()
except UnreachableError:
    print("timed out")
"""


@pytest.fixture
def gateway(tmp_path):
    with Gateway(tmp_path, options={"core": ["--group-initial-delay-ms", "0"]}) as gateway:
        gateway.start("core")
        yield gateway


async def kill_during(gateway, *calls):
    """Return each call's result or error. The core dies after it has received their requests."""
    gateway.part("core").send_signal(signal.SIGSTOP)
    running = asyncio.gather(*calls, return_exceptions=True)
    await asyncio.sleep(1)
    gateway.kill("core")
    return await asyncio.wait_for(running, PATIENCE_S)


async def test_a_consumer_outlives_the_calls_that_time_out(gateway):
    core = Core(gateway.address("core"))
    core.produce(stream := core.new_stream(1), 4, partitions=1)
    options = {"core": core.address, "timeout_s": TIMEOUT_S}
    async with AsyncExitStack() as stack:

        async def member(group, **further):
            consumer = await stack.enter_async_context(Consumer(stream, group=group, **options, **further))
            return consumer, [await anext(consumer) for _ in range(3)]

        (committing, events), (stopping, _), (closing, _), (seeking, _) = await asyncio.gather(
            member("commits"), member("stops"), member("closes", auto_commit=True), member("seeks")
        )
        sender = await stack.enter_async_context(tidegate.Gateway(core.address))
        *errors, of_command = await kill_during(
            gateway,
            committing.commit(),
            committing.annotate("queued after the commit"),
            stopping.commit(),
            closing.__aexit__(None, None, None),
            seeking.seek(StreamPartition(stream, 0), "latest"),
            sender.command("plant-7", "valve", timeout_s=1),
        )
        assert all(isinstance(error, UnreachableError) for error in errors), errors
        assert (isinstance(of_command, TimeoutError), isinstance(of_command, UnreachableError)) == (True, True)
        assert "send it again with the id" in of_command.hint
        stopping.stop()
        with pytest.raises((UnreachableError, CommitRefusedError)):
            await stopping.commit()

        gateway.start("core")

        async def commit():
            return await asyncio.gather(committing.commit(events[0]), return_exceptions=True)

        await until(commit, "the commit succeeds", 90, every_s=0.1, holds=lambda errors: errors == [None])
    async with asyncio.timeout(90), Consumer(stream, group="commits", core=core.address) as successor:
        assert (await anext(successor)).offset == 3


async def test_a_table_does_not_wait_for_a_core_that_dies_while_it_loads(gateway):
    core = Core(gateway.address("core"))
    core.produce(stream := core.new_stream(1), 50_000, partitions=1)

    def key(event):
        if event.offset == 0:
            gateway.kill("core")
        return event.offset

    limits = ConsumerLimits(fetch_bytes_max=65_536, partition_fetch_bytes_max=65_536)
    with pytest.raises(UnreachableError):
        await asyncio.wait_for(Table(stream, key=key, core=core.address, timeout_s=4, limits=limits).__aenter__(), 60)


def test_a_program_exits_although_its_commit_still_hangs(gateway):
    core = Core(gateway.address("core"))
    core.produce(stream := core.new_stream(1), 1, partitions=1)
    command = [sys.executable, "-c", _NEVER_CLOSES, stream, core.address, str(gateway.part("core").pid)]
    done = subprocess.run(command, capture_output=True, text=True, timeout=90, check=False)
    assert (done.returncode, done.stdout) == (0, "timed out\n"), done.stderr
