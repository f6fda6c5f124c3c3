"""No reader skips an event when a rolled-back cluster gives old offsets to new events."""

import asyncio
import shutil
import threading
from contextlib import AsyncExitStack, suppress

import pytest
from confluent_kafka import Consumer as KafkaConsumer
from confluent_kafka import TopicPartition

from tests.sdk.snapshots import BuiltInSnapshots, KafkaSnapshots
from tests.sdk.streams import numbers
from tests.sinks.rig import DEADLINE_S, create_stream
from tests.support.apache_kafka import ApacheKafka
from tests.support.waiting import until
from tidegate import Consumer, ConsumerLimits, Table
from tidegate.checkpoint import Checkpoint
from tidegate.errors import CommitRefusedError
from tidegate.reading import recovery
from tidegate.reading.reader_connection import ReaderConnection
from tidegate_admin.recovery.node_backup import Backup, back_up_node

pytestmark = [pytest.mark.slow, pytest.mark.timeout(300)]

QUICK = {"session.timeout.ms": 6000, "reconnect.backoff.max.ms": 200}


@pytest.fixture(params=["built-in", pytest.param("kafka", marks=[pytest.mark.peer("java"), pytest.mark.long])])
def cluster(request, tmp_path):
    if request.param == "kafka":
        settings = {"group_initial_rebalance_delay_ms": "0", "offsets_topic_num_partitions": "1"}
        settings["log_retention_ms"] = "-1"  # Kafka counts from the events' own times, which are years ago
        with ApacheKafka(tmp_path, **settings) as kafka:
            yield KafkaSnapshots(kafka)
    else:
        with BuiltInSnapshots(tmp_path) as snapshots:
            yield snapshots


class Program:
    """Reads a stream. With `stores`, it keeps that property of the consumer as the manual's recipe does."""

    def __init__(self, core, stream="events", *, stores=None, **options):
        self.numbers, self.rewinds, self.stored = [], [], {}
        self._stream, self._stores = stream, stores
        self._options = {"core": core.address, "client_options": QUICK, "on_rewind": self.rewinds.extend} | options
        if stores:
            self._options["on_assign"] = lambda new: {one: self.stored.get(one, "earliest") for one in new}

    async def run(self, *, until_end=True):
        async with Consumer(self._stream, until_end=until_end, **self._options) as consumer:
            async for events in consumer.batches():
                self.numbers += numbers(events)
                self.stored |= getattr(consumer, self._stores) if self._stores else {}


def produce(core, first, last, stream="events"):
    core.produce(stream, last - first + 1, first=first, partitions=1)


def committed(core, group):
    client = KafkaConsumer({"bootstrap.servers": core.address, "group.id": group})
    try:
        return client.committed([TopicPartition("events", 0)], DEADLINE_S)[0].offset
    finally:
        client.close()


async def test_stopped_programs_go_back_to_where_the_histories_agree(cluster):
    core = create_stream(cluster.core, "events")
    recipe = Program(core, stores="checkpoints", group="recipe")
    released = Program(core, stores="next_offsets", group="released")
    alone = Program(core, stores="checkpoints")
    newer = Program(core, stores="checkpoints", group="first-ran-after-the-snapshot")
    plain = Program(core, group="plain", auto_commit=True)
    programs = [recipe, released, alone, plain, newer]

    produce(core, 1, 100)
    await asyncio.gather(*(one.run() for one in programs[:-1]))
    cluster.take()
    produce(core, 101, 300)
    await asyncio.gather(*(one.run() for one in programs))
    assert [(one.numbers, one.rewinds) for one in programs] == [([*range(1, 301)], [])] * 5

    cluster.roll_back()
    produce(core, 1001, 1100)  # another site is quicker than the resend, which puts 201 to 300 at their old offsets
    produce(core, 201, 300)
    produce(core, 101, 200)
    await asyncio.gather(*(one.run() for one in programs))
    again = [*range(1001, 1101), *range(201, 301), *range(101, 201)]
    assert [one.numbers[300:] for one in (recipe, released, plain)] == [again] * 3
    assert [(one.from_offset, one.to_offset) for one in recipe.rewinds + released.rewinds] == [(300, 100)] * 2
    for one in (alone, newer):
        assert one.numbers[-300:] == again
        assert len(one.rewinds) == 1

    counts = [len(one.numbers) for one in programs]
    await asyncio.gather(*(one.run() for one in programs))
    assert [len(one.numbers) for one in programs] == counts


async def test_programs_that_skip_a_backlog_are_not_rewound(cluster, caplog):
    core, start = create_stream(cluster.core, "events"), {0: 0}

    def skip(partitions):
        return dict.fromkeys(partitions, start[0])

    programs = [
        Program(core, start=start),
        Program(core, on_assign=skip),
        Program(core, on_assign=skip, group="never-commits"),
        Program(core, on_assign=skip, group="commits", auto_commit=True),
        Program(core, stores="checkpoints", group="stores"),
        Program(core, on_assign=skip, group="kept-bare-offsets-before"),
    ]

    async def check(position, first):
        start[0] = position
        produce(core, first, first + 9)
        for one in programs:
            one.numbers, one.stored = [], skip([("events", 0)])
        await asyncio.gather(*(one.run() for one in programs))
        assert [(one.numbers, one.rewinds) for one in programs] == [([*range(first, first + 10)], [])] * len(programs)

    produce(core, 1, 5)
    await Program(core, stores="next_offsets", group="kept-bare-offsets-before").run()
    await check(5, 6)
    assert "on_assign skips" not in caplog.text
    produce(core, 16, 100)
    await check(100, 101)
    assert caplog.text.count("on_assign skips from the group's offset 15 to 100") == 4, "once for each group"
    produce(core, 111, 200)
    await (scout := Program(core, stores="checkpoints")).run()
    await check(scout.stored["events", 0], 201)
    cluster.restart()
    produce(core, 211, 300)
    await check(300, 301)

    async with Consumer(
        "events",
        core=core.address,
        group="seeks",
        on_assign=lambda new: {new[0]: 0},
        limits=ConsumerLimits(batch_events_max=5),
    ) as consumer:
        await anext(consumer)
        await consumer.seek(("events", 0), consumer.next_offsets["events", 0] + 304)
        assert (await anext(consumer)).sequence == 306


@pytest.mark.long
async def test_running_readers_notice_a_rollback_but_not_a_restart(cluster, monkeypatch):
    core = create_stream(cluster.core, "events")
    programs = [
        Program(core),
        Program(core, group="plain", auto_commit=True),
        Program(core, stores="next_offsets", group="released"),
    ]
    produce(core, 1, 100)
    async with AsyncExitStack() as stack:
        tasks = await stack.enter_async_context(asyncio.TaskGroup())
        for one in programs:
            stack.callback(tasks.create_task(one.run(until_end=False)).cancel)
        table = await stack.enter_async_context(Table("events", core=core.address, key=lambda event: event.sequence))
        slow = await stack.enter_async_context(
            Consumer("events", core=core.address, group="slow", client_options=QUICK)
        )
        assert numbers([await anext(slow) for _ in range(100)])[-1] == 100
        await slow.commit()
        await until(lambda: all(len(one.numbers) == 100 for one in programs), timeout_s=DEADLINE_S)
        await asyncio.to_thread(cluster.take)
        produce(core, 101, 300)
        while (await anext(slow)).sequence < 300:
            pass
        await until(lambda: all(300 in one.numbers for one in programs) and 300 in table, timeout_s=DEADLINE_S)
        assert not any(one.rewinds for one in programs)

        # This blocks the event loop, so no reader gets to see the partition while it is shorter than its position.
        cluster.roll_back()
        produce(core, 1001, 1400)

        monkeypatch.setattr(recovery, "_UNWATCHED_S", 0.0)  # a real machine takes longer to return than this cluster
        with suppress(CommitRefusedError):
            await slow.commit()
        assert committed(core, "slow") == 100
        assert (await anext(slow)).sequence == 1001
        new = set(range(1001, 1401))
        await until(lambda: all(new <= set(one.numbers) for one in programs) and 1400 in table, timeout_s=DEADLINE_S)
        assert all(one.rewinds for one in programs)
        assert set(table) == {*range(1, 101), *new}


async def test_after_a_restore_programs_are_told_and_get_nothing_twice(tmp_path):
    with BuiltInSnapshots(tmp_path) as cluster:
        core, nothing = create_stream(cluster.core, "events"), tmp_path / "no.toml"
        programs = [Program(core, stores="checkpoints"), Program(core, stores="next_offsets", group="released")]
        produce(core, 1, 100)
        back_up_node(tmp_path / "backup", cluster.data, nothing)
        produce(core, 101, 300)
        await asyncio.gather(*(one.run() for one in programs))
        cluster.stop()
        Backup(tmp_path / "backup").restore_node(1, cluster.data, nothing, replace=True)
        cluster.start()
        await programs[0].run()  # its position is beyond the end, but inside the jump
        produce(core, 301, 700)
        async with Consumer("events", core=core.address, start={0: 90}) as consumer:
            assert list((await consumer.lag()).values()) == [410]
        await asyncio.gather(*(one.run() for one in programs))
    for one in programs:
        assert one.numbers == [*range(1, 701)]
        assert {(rewind.from_offset, rewind.to_offset) for rewind in one.rewinds} == {(300, 100)}


async def test_a_program_that_has_read_all_after_a_restore_has_no_lag(tmp_path):
    with BuiltInSnapshots(tmp_path) as cluster:
        core, nothing = create_stream(cluster.core, "events"), tmp_path / "no.toml"
        program = Program(core, stores="checkpoints", group="own")
        produce(core, 1, 100)
        back_up_node(tmp_path / "backup", cluster.data, nothing)
        produce(core, 101, 300)
        await program.run()
        cluster.stop()
        Backup(tmp_path / "backup").restore_node(1, cluster.data, nothing, replace=True)
        cluster.start()
        produce(core, 301, 310)
        async with asyncio.TaskGroup() as tasks:
            running = tasks.create_task(program.run(until_end=False))
            await until(lambda: 310 in program.numbers, timeout_s=DEADLINE_S)
            await until(lambda: committed(core, "own") > 310, every_s=0.05, timeout_s=DEADLINE_S)
            running.cancel()


async def test_a_newer_backup_after_an_older_one_brings_back_events_that_no_program_skips(tmp_path):
    with BuiltInSnapshots(tmp_path) as cluster:
        core, nothing = create_stream(cluster.core, "events"), tmp_path / "no.toml"
        programs = [Program(core, stores="checkpoints"), Program(core, stores="next_offsets", group="released")]
        produce(core, 1, 100)
        await asyncio.gather(*(one.run() for one in programs))
        back_up_node(tmp_path / "older", cluster.data, nothing)
        produce(core, 101, 200)
        back_up_node(tmp_path / "newer", cluster.data, nothing)
        for backup, first in (("older", 201), ("newer", 301)):
            cluster.stop()
            Backup(tmp_path / backup).restore_node(1, cluster.data, nothing, replace=True)
            cluster.start()
            produce(core, first, first + 99)
            await asyncio.gather(*(one.run() for one in programs))
    assert [sorted(one.numbers) for one in programs] == [[*range(1, 401)]] * 2


async def test_a_checkpoint_shortly_before_the_end_of_a_jump_goes_back(tmp_path):
    """Two restores in quick succession leave such a checkpoint."""
    with BuiltInSnapshots(tmp_path) as cluster:
        core, nothing = create_stream(cluster.core, "events"), tmp_path / "no.toml"
        program, scout = Program(core, stores="checkpoints"), Program(core, stores="next_offsets")
        produce(core, 1, 100)
        await program.run()
        produce(core, 101, 200)
        back_up_node(tmp_path / "backup", cluster.data, nothing)
        cluster.stop()
        Backup(tmp_path / "backup").restore_node(1, cluster.data, nothing, replace=True)
        cluster.start()
        produce(core, 201, 300)
        await scout.run()
        checkpoint, lost = Checkpoint.decode(program.stored["events", 0]), scout.stored["events", 0] - 110
        last = checkpoint.fingerprints[-1]._replace(offset=lost)
        program.stored["events", 0] = checkpoint.at(lost + 1, [last]).encode()
        await program.run()
    assert program.numbers == [*range(1, 301)]


async def test_a_group_does_not_wait_for_the_session_of_a_client_that_could_not_leave(tmp_path, monkeypatch):
    """After a rollback, a member replaces its client. The coordinator may be moving just then."""
    with BuiltInSnapshots(tmp_path) as cluster:

        class ClosesWithoutCoordinator:
            def __init__(self, client):
                self._client = client

            def __getattr__(self, name):
                return getattr(self._client, name)

            def close(self):
                cluster.stop()
                self._client.close()
                cluster.start()
                is_back.set()

        def replace_client(connection):
            monkeypatch.undo()
            connection.client = ClosesWithoutCoordinator(connection.client)
            connection.replace_client()

        core, is_back = create_stream(cluster.core, "events"), threading.Event()
        program = Program(core, group="patient", client_options=QUICK | {"session.timeout.ms": 290_000})
        async with asyncio.TaskGroup() as tasks:
            reading = tasks.create_task(program.run(until_end=False))
            produce(core, 1, 100)
            await until(lambda: 100 in program.numbers, timeout_s=DEADLINE_S)
            cluster.take()
            produce(core, 101, 200)
            await until(lambda: 200 in program.numbers, timeout_s=DEADLINE_S)
            monkeypatch.setattr(ReaderConnection, "replace_client", replace_client)
            cluster.roll_back()
            await until(is_back.is_set, timeout_s=DEADLINE_S)
            produce(core, 201, 300)
            await until(lambda: 300 in program.numbers, timeout_s=DEADLINE_S)
            reading.cancel()


async def test_a_checkpoint_survives_retention_and_reveals_a_recreated_stream(core):
    program = Program(core, stream := core.new_stream(1), stores="checkpoints")
    produce(core, 1, 50, stream)
    await program.run()
    produce(core, 51, 60, stream)
    core.delete_before(stream, 0, 50)
    await program.run()
    assert (program.numbers, program.rewinds) == ([*range(1, 61)], [])

    core.delete(stream)
    create_stream(core, stream)
    produce(core, 1001, 1050, stream)
    produce(core, 51, 60, stream)
    await program.run()
    assert program.numbers[60:] == [*range(1001, 1051), *range(51, 61)]
    assert "created again" in program.rewinds[0].reason


async def test_a_stream_that_is_replaced_just_after_its_check_is_read_from_its_start(core, monkeypatch):
    program = Program(core, stream := core.new_stream(1), stores="checkpoints")
    produce(core, 1, 6, stream)
    await program.run()
    go_on = recovery.Recovery._continue

    def replace_stream_first(*outcome):
        monkeypatch.setattr(recovery.Recovery, "_continue", go_on)
        core.delete(stream)
        create_stream(core, stream)
        produce(core, 1001, 1002, stream)
        go_on(*outcome)

    monkeypatch.setattr(recovery.Recovery, "_continue", replace_stream_first)
    async with asyncio.TaskGroup() as tasks:
        running = tasks.create_task(program.run(until_end=False))
        await until(lambda: len(program.numbers) > 7, every_s=0.05, timeout_s=DEADLINE_S)
        running.cancel()
    assert program.numbers[6:] == [1001, 1002]
    assert [(one.from_offset, one.to_offset) for one in program.rewinds] == [(6, 0)]


@pytest.mark.long
@pytest.mark.parametrize("loss", ["wiped", "only leader epochs"])
async def test_running_consumers_continue_on_a_cluster_that_their_clients_reject(tmp_path, loss):
    with BuiltInSnapshots(tmp_path) as cluster:
        core = create_stream(cluster.core, "events")
        programs = [Program(core), Program(core, group="plain", auto_commit=True, start="latest")]
        async with AsyncExitStack() as stack:
            tasks = await stack.enter_async_context(asyncio.TaskGroup())
            for one in programs:
                stack.callback(tasks.create_task(one.run(until_end=False)).cancel)
            await until(lambda: committed(core, "plain") == 0, every_s=0.05, timeout_s=DEADLINE_S)
            produce(core, 1, 100)
            await until(
                lambda: all(100 in one.numbers for one in programs) and committed(core, "plain") == 100,
                timeout_s=DEADLINE_S,
                every_s=0.05,
            )
            if loss == "wiped":
                cluster.stop()
                shutil.rmtree(cluster.data)
                cluster.start()
                create_stream(core, "events")
            else:
                cluster.take()
                for _ in range(3):
                    await asyncio.to_thread(cluster.restart)
                    await asyncio.sleep(1)  # time to learn the epoch; the test also holds if the clients miss it
                cluster.roll_back()
            produce(core, 101, 300)
            await until(lambda: all(300 in one.numbers for one in programs), timeout_s=DEADLINE_S)
    for one in programs:
        assert one.numbers == [*range(1, 301)]
        assert len(one.rewinds) == (loss == "wiped")


async def test_a_program_goes_back_if_the_restored_stream_ends_before_its_position(tmp_path):
    with BuiltInSnapshots(tmp_path) as cluster:
        core = create_stream(cluster.core, "events")
        program = Program(core, stores="checkpoints")
        produce(core, 1, 10)
        cluster.take()
        produce(core, 11, 30)
        await program.run()
        cluster.roll_back()
        await program.run()
        produce(core, 101, 105)
        await program.run()
    assert program.numbers[-5:] == [*range(101, 106)]
    assert [one.from_offset for one in program.rewinds] == [30]
