"""`Consumer(completeness=True)` against a core node. The tests write the events and the status reports."""

import asyncio
import os
import shutil
import signal
import subprocess
import sys
import threading

import pytest

from tests.sdk.streams import Core
from tests.support.ports import free_ports
from tests.support.processes import TidegatePart
from tests.support.waiting import until, wait_until
from tidegate import BlockingConsumer, CompletenessTracker, Consumer, StreamPartition
from tidegate.errors import ConfigError
from tidegate_devtools.local import topology
from tidegate_wire.uplink.status_report import StatusReport

pytestmark = pytest.mark.slow

ZERO_S = 1_700_000_000


def deliver(core, stream, *received_s, partition=0):
    """Write each event in a batch of its own."""
    producer = core.producer()
    for at_s in received_s:
        headers = {"edge": "oslo", "sequence": str(at_s), "received": str(1000 * (ZERO_S + at_s))}
        producer.produce(stream, str(at_s), partition=partition, headers=headers)
        assert producer.flush(20) == 0


def report(core, complete_s):
    """With None, remove the site."""
    producer, time_ms = core.producer(), 1000 * (ZERO_S + (complete_s or 0))
    status = StatusReport(edge="oslo", online=True, time_ms=time_ms, complete_ms=time_ms)
    producer.produce("tidegate.edges", complete_s and status.encode(), "oslo")
    assert producer.flush(20) == 0


def seconds(times):
    return times["oslo"] and times["oslo"].timestamp() - ZERO_S if "oslo" in times else "removed"


async def reaches(consumer, wanted, read=None):
    """Wait for exactly this time. With a list in `read`, read events into it meanwhile."""

    async def complete_s():
        reached = seconds(await consumer.complete_up_to())
        if reached != wanted and read is not None:
            read.extend(int(event.payload) for event in await anext(consumer.batches(yield_empty=True)))
        return reached

    await until(complete_s, f"it is complete up to {wanted}", every_s=0.02, holds=lambda reached: reached == wanted)


@pytest.fixture
def node(tmp_path):
    words = topology.core_node(1, f"127.0.0.1:{free_ports(1)[0]}", tmp_path / "data")
    with TidegatePart([*words, "--group-initial-delay-ms", "0"], tmp_path) as part:
        yield part


@pytest.fixture
def core(node):
    return Core(node.wait_ready()["listen"])


async def test_a_replay_advances_with_the_events_and_waits_for_a_held_one(core):
    stream = core.new_stream(1)
    deliver(core, stream, 10, 20, 40, 30, 50)
    report(core, 60)
    async with Consumer(stream, "later", core=core.address, completeness=True, wait_for_streams=True) as consumer:
        for complete_s in (20, 30, 30, 50, 60):
            await anext(consumer)
            await reaches(consumer, complete_s)
        await consumer.seek(StreamPartition(stream, 0), 1)
        assert seconds(await consumer.complete_up_to()) is None
        await anext(consumer)
        await reaches(consumer, 30)

        deliver(core, "later", 65)
        report(core, 70)
        await reaches(consumer, 70, read := [])
        assert sorted(read) == [30, 40, 50, 65]
        report(core, None)
        await reaches(consumer, "removed")
    wait_until(lambda: "tidegate-completeness" not in {one.name for one in threading.enumerate()}, 20, "it exits")


def test_a_script_gets_its_answer_with_one_call_although_the_stream_has_grown(core):
    stream = core.new_stream(2)
    deliver(core, stream, 10, 20)
    report(core, 30)
    with BlockingConsumer(stream, core=core.address, until_end=True, completeness=True) as consumer:
        deliver(core, stream, 30)
        report(core, 50)
        assert len(list(consumer)) == 2
        assert seconds(consumer.complete_up_to()) == 30
    with BlockingConsumer(stream, core=core.address) as consumer, pytest.raises(ConfigError, match="completeness=True"):
        consumer.complete_up_to()


def test_a_script_that_never_closes_its_consumer_exits(core):
    deliver(core, stream := core.new_stream(1), 10)
    consumer = f"tidegate.BlockingConsumer({stream!r}, core={core.address!r}, completeness=True)"
    script = f"import tidegate; print(next(events := iter({consumer})).edge, flush=True)"
    assert (
        subprocess.run([sys.executable, "-c", script], capture_output=True, check=False, timeout=90).stdout == b"oslo\n"
    )


async def test_a_member_waits_for_an_added_partition_until_another_member_has_it(core, monkeypatch):
    monkeypatch.setattr("tidegate.kafka_settings._METADATA_MAX_AGE_MS", 2000)
    stream = core.new_stream(1)
    report(core, 10)
    options = {"core": core.address, "group": "g", "completeness": True}
    async with Consumer(stream, **options) as first, CompletenessTracker(stream, core=core.address) as tracker:
        await reaches(first, 10, [])
        core.add_partitions(stream, 2)
        deliver(core, stream, 15, partition=1)
        report(core, 20)
        async with asyncio.timeout(60):
            while seconds(await tracker.complete_up_to()) != 20:
                pass
        assert seconds(await tracker.complete_up_to(first.next_offsets)) == 10

        async with Consumer(stream, **options) as second, asyncio.timeout(60):
            while len(first.next_offsets) != 1 or len(second.next_offsets) != 1:
                await asyncio.gather(*(anext(one.batches(yield_empty=True)) for one in (first, second)))
            deliver(core, stream, 25, partition=next(iter(second.next_offsets)).partition)
            report(core, 30)
            await reaches(first, 30, [])
            while seconds(await tracker.complete_up_to(first.next_offsets)) != 30:
                pass
            assert seconds(await tracker.complete_up_to(dict(first.next_offsets))) is None


async def test_times_stand_still_while_the_core_is_down_and_pass_no_event_after_a_rollback(core, node, tmp_path):
    stream = core.new_stream(1)
    deliver(core, stream, 10)
    report(core, 15)
    os.kill(node.pid, signal.SIGSTOP)
    shutil.copytree(tmp_path / "data", tmp_path / "snapshot")
    os.kill(node.pid, signal.SIGCONT)
    deliver(core, stream, 20, 21)
    async with Consumer(stream, core=core.address, completeness=True) as consumer:
        assert [int((await anext(consumer)).payload) for _ in range(3)] == [10, 20, 21]
        await reaches(consumer, 15)

        async def stands_still(calls):
            for _ in range(calls):
                assert seconds(await consumer.complete_up_to()) == 15
                await asyncio.sleep(0.2)

        node.kill()
        await stands_still(5)
        shutil.rmtree(tmp_path / "data")
        (tmp_path / "snapshot").rename(tmp_path / "data")
        node.start()
        node.wait_ready()
        deliver(core, stream, 30, 31)  # at offsets that the consumer has passed
        report(core, 40)
        await stands_still(12)
        await reaches(consumer, 40, read := [])
        assert read[-2:] == [30, 31]
