"""Groups and commits, with a real core."""

import asyncio
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager, suppress
from datetime import UTC, datetime
from pathlib import Path
from typing import Any
from unittest import mock

import pytest
from confluent_kafka import KafkaError, KafkaException
lazy from confluent_kafka import Consumer as KafkaConsumer
lazy from confluent_kafka import TopicPartition

from tests.sdk.refusing_core import RefusingCore
from tests.sdk.streams import Core, assert_in_order, numbers
from tests.support.ports import free_ports
from tests.support.processes import TidegatePart
from tests.support.waiting import until, wait_until
from tidegate import Consumer, ConsumerLimits, Event, kafka_errors
from tidegate.errors import CommitRefusedError
from tidegate.reading.group_offsets import GroupOffsets
from tidegate_runtime.address import Address
from tidegate_wire.kafka.messages import ErrorCode

TIMEOUT_S = 40
NEW_PROTOCOL = {"group.protocol": "consumer"}
both_protocols = pytest.mark.parametrize(
    "protocol", [{}, pytest.param(NEW_PROTOCOL, marks=pytest.mark.slow)], ids=["classic", "consumer"]
)


async def take(consumer: Consumer, count: int) -> list[Event]:
    async with asyncio.timeout(TIMEOUT_S):
        return [await anext(consumer) for _ in range(count)]


def member(core: Core, stream: str, **options: Any) -> Consumer:
    return Consumer(stream, core=core.address, group=f"group-of-{stream}", **options)


@pytest.fixture
def stream(core: Core) -> str:
    """One partition with the numbers 1 to 20."""
    name = core.new_stream(partitions=1)
    core.produce(name, 20, partitions=1)
    return name


async def test_a_group_goes_on_where_it_committed(core: Core, stream: str) -> None:
    async with member(core, stream) as consumer:
        assert numbers(await take(consumer, 7)) == [1, 2, 3, 4, 5, 6, 7]
        await consumer.commit()
    async with member(core, stream) as consumer:
        assert numbers(await take(consumer, 13)) == list(range(8, 21))


async def test_what_was_fetched_but_not_delivered_is_not_committed(core: Core, stream: str) -> None:
    async with member(core, stream) as consumer:
        await take(consumer, 1)  # all twenty are fetched by now
        await consumer.commit()
    async with member(core, stream) as consumer:
        assert numbers(await take(consumer, 1)) == [2]


async def test_what_was_not_committed_comes_again(core: Core, stream: str) -> None:
    async with member(core, stream) as consumer:
        await take(consumer, 7)
    async with member(core, stream) as consumer:
        assert numbers(await take(consumer, 1)) == [1]


async def test_a_commit_up_to_an_event(core: Core, stream: str) -> None:
    async with member(core, stream) as consumer:
        events = await take(consumer, 7)
        await consumer.commit(events[2])
        await consumer.commit(events[1])  # moves nothing back
    async with member(core, stream) as consumer:
        assert numbers(await take(consumer, 1)) == [4]


async def test_an_event_that_was_not_delivered_can_not_be_committed(core: Core, stream: str) -> None:
    async with Consumer(stream, core=core.address) as reader:
        ahead = (await take(reader, 20))[-1]
    async with member(core, stream) as consumer:
        await take(consumer, 1)
        with pytest.raises(ValueError, match="not delivered yet"):
            await consumer.commit(ahead)


async def test_a_batch_counts_as_delivered(core: Core, stream: str) -> None:
    limits = ConsumerLimits(batch_events_max=8)
    async with member(core, stream, limits=limits) as consumer:
        async with asyncio.timeout(TIMEOUT_S):
            batch = await anext(consumer.batches())
        await consumer.commit()
    async with member(core, stream) as consumer:
        assert numbers(await take(consumer, 1)) == [batch[-1].json()["sequence"] + 1]


async def test_reading_ahead_delivers_and_commits_nothing(
    core: Core, stream: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("tidegate.consumer._AUTO_COMMIT_INTERVAL_S", 0)
    limits = ConsumerLimits(batch_events_max=2)
    async with asyncio.timeout(TIMEOUT_S), member(core, stream, auto_commit=True, limits=limits) as consumer:
        batches = consumer.batches(5, wait_s=TIMEOUT_S)
        await anext(batches)
        upcoming = await batches.upcoming()
        assert numbers(upcoming) == [6, 7, 8, 9, 10]
        assert await anext(batches) == upcoming
        assert numbers(await batches.upcoming()) == [11, 12, 13, 14, 15]
        assert [*consumer.next_offsets.values(), *(await consumer.lag()).values()] == [10, 10]
    async with member(core, stream) as consumer:
        assert numbers(await take(consumer, 1)) == [6]


@pytest.mark.slow
async def test_a_rebalance_during_reading_ahead_waits_for_the_next_list(core: Core) -> None:
    stream, revoked = core.new_stream(partitions=2), list[Any]()
    core.produce(stream, 6, partitions=2)
    async with asyncio.timeout(TIMEOUT_S), member(core, stream, on_revoke=revoked.extend) as first:
        batches = first.batches(4, wait_s=TIMEOUT_S)
        await anext(batches)
        async with member(core, stream) as second:
            joining = asyncio.ensure_future(anext(second))
            assert (await batches.upcoming(), revoked, len(first.next_offsets)) == ([], [], 2)
            core.produce(stream, 8, partitions=2, first=7)
            events = await anext(batches)
            assert {one.partition for one in events} == {0, 1} - {revoked[0].partition}
            await joining


async def test_automatic_commits_cover_what_the_loop_went_past(core: Core, stream: str) -> None:
    async with asyncio.timeout(TIMEOUT_S), member(core, stream, auto_commit=True) as consumer:
        async for event in consumer:
            if event.offset == 6:
                break  # the loop never asked for the next: this one may not be handled
    async with member(core, stream, auto_commit=True) as consumer:
        assert numbers(await take(consumer, 1)) == [7]


async def test_an_event_whose_handling_failed_comes_again(core: Core, stream: str) -> None:
    async def handle_until_it_fails() -> None:
        async with asyncio.timeout(TIMEOUT_S), member(core, stream, auto_commit=True) as consumer:
            async for event in consumer:
                if event.offset == 3:
                    raise LookupError

    with pytest.raises(LookupError):
        await handle_until_it_fails()
    async with member(core, stream) as consumer:
        assert numbers(await take(consumer, 1)) == [4]


async def test_automatic_commits_happen_while_the_loop_runs(core: Core, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("tidegate.consumer._AUTO_COMMIT_INTERVAL_S", 0.0)
    stream = core.new_stream(partitions=1)
    core.produce(stream, 20, partitions=1)
    limits = ConsumerLimits(batch_events_max=5)
    async with member(core, stream, auto_commit=True, limits=limits) as consumer:
        await take(consumer, 11)
        committed = await asyncio.to_thread(_committed, core, stream)
        assert 5 <= committed <= 10


def _committed(core: Core, stream: str) -> int:
    outsider = KafkaConsumer({"bootstrap.servers": core.address, "group.id": f"group-of-{stream}"})
    (partition,) = outsider.committed([TopicPartition(stream, 0)], timeout=10)
    outsider.close()
    return partition.offset


async def test_groups_know_nothing_of_each_other(core: Core, stream: str) -> None:
    for group in ("one", "two"):
        async with Consumer(stream, core=core.address, group=f"{group}-{stream}", auto_commit=True) as consumer:
            assert numbers(await take(consumer, 20)) == list(range(1, 21))


@pytest.mark.parametrize("start", ["latest", datetime(2040, 1, 1, tzinfo=UTC)])
async def test_where_a_group_begins_is_written_down_before_its_first_event(core: Core, stream: str, start: Any) -> None:
    async with member(core, stream, start=start) as consumer:
        waiting = asyncio.ensure_future(anext(consumer))
        async with asyncio.timeout(TIMEOUT_S):
            while await asyncio.to_thread(_committed, core, stream) != 20:
                assert not waiting.done()
        waiting.cancel()
    core.produce(stream, 5, partitions=1, first=21)
    async with member(core, stream, start=start) as consumer:
        assert numbers(await take(consumer, 5)) == [21, 22, 23, 24, 25]


async def test_start_is_for_partitions_that_the_group_never_committed(core: Core, stream: str) -> None:
    async with member(core, stream, start={0: 10}) as consumer:
        assert numbers(await take(consumer, 2)) == [11, 12]
        await consumer.commit()
    async with member(core, stream, start="earliest") as consumer:
        assert numbers(await take(consumer, 1)) == [13]


async def test_a_core_that_is_gone_just_when_partitions_come_is_waited_for(
    core: Core, stream: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    answers = GroupOffsets._records
    is_gone = [True]

    def no_answer_at_first(offsets: GroupOffsets, *arguments: Any) -> Any:
        if is_gone:
            is_gone.clear()
            raise KafkaException(KafkaError(KafkaError._TIMED_OUT))
        return answers(offsets, *arguments)

    monkeypatch.setattr(GroupOffsets, "_records", no_answer_at_first)
    async with member(core, stream, start={0: 10}) as consumer:
        assert numbers(await take(consumer, 2)) == [11, 12]
        assert await asyncio.to_thread(_committed, core, stream) == 10
        await consumer.commit()
    async with member(core, stream) as consumer:
        assert numbers(await take(consumer, 2)) == [13, 14]


@pytest.mark.slow
async def test_a_member_that_is_refused_its_offsets_for_a_moment_goes_on_where_the_group_was(tmp_path: Path) -> None:
    """librdkafka asks once, and then reads nothing: Kafka answers so while a group's coordinator moves."""
    port, advertised = free_ports(2)
    arguments = ["core", "--node-id", "1", "--listen", f"127.0.0.1:{port}", "--advertise", f"127.0.0.1:{advertised}"]
    relay = RefusingCore(Address("127.0.0.1", port))
    with TidegatePart([*arguments, "--data-dir", str(tmp_path / "data")], tmp_path) as part:
        await asyncio.to_thread(part.wait_ready)
        async with relay.listening(advertised):
            core = Core(f"127.0.0.1:{advertised}")
            stream = await asyncio.to_thread(core.new_stream, 1)
            await asyncio.to_thread(core.produce, stream, 20, partitions=1)
            async with member(core, stream) as consumer:
                await take(consumer, 5)
                await consumer.commit()
            relay.refusals_left = 2  # the SDK's own question, and librdkafka's
            async with member(core, stream) as consumer:
                assert numbers(await take(consumer, 1)) == [6]
            assert relay.refusals_left == 0


@pytest.mark.slow
async def test_a_commit_outlasts_the_errors_of_nodes_that_restart_or_differ_in_version(tmp_path: Path) -> None:
    port, advertised = free_ports(2)
    arguments = ["core", "--node-id", "1", "--listen", f"127.0.0.1:{port}", "--advertise", f"127.0.0.1:{advertised}"]
    arguments += ["--data-dir", str(tmp_path / "data"), "--group-initial-delay-ms", "0"]
    errors = [
        ErrorCode.unsupported_version,
        ErrorCode.network_exception,
        ErrorCode.kafka_storage_error,
        ErrorCode.not_enough_replicas,
        ErrorCode.unknown_topic_or_partition,
    ]
    relay = RefusingCore(Address("127.0.0.1", port))
    with TidegatePart(arguments, tmp_path) as part:
        await asyncio.to_thread(part.wait_ready)
        async with relay.listening(advertised):
            core = Core(f"127.0.0.1:{advertised}")
            stream = relay.stream = await asyncio.to_thread(core.new_stream, 1)
            await asyncio.to_thread(core.produce, stream, 20, partitions=1)
            async with member(core, stream) as consumer:
                await take(consumer, 5)
                relay.commit_errors = errors * 3  # more than librdkafka retries by itself
                await consumer.commit()
            assert relay.commit_errors == []
            async with member(core, stream) as consumer:
                assert numbers(await take(consumer, 1)) == [6]


def test_a_request_that_librdkafka_encoded_for_a_newer_node_is_retried() -> None:
    """Only a race with a failing coordinator makes librdkafka report this error."""
    assert kafka_errors.commit_may_pass(KafkaError(KafkaError._UNSUPPORTED_FEATURE))
    assert not kafka_errors.is_passing(KafkaError(KafkaError._UNSUPPORTED_FEATURE, fatal=True))


class Reader:
    """A member of a group that reads in the background, one event at a time."""

    def __init__(self, consumer: Consumer) -> None:
        self.consumer = consumer
        self.events: list[Event] = []
        self.pause_s = 0.0
        self.task = asyncio.create_task(self._read())

    async def _read(self) -> None:
        async for event in self.consumer:
            self.events.append(event)
            await asyncio.sleep(self.pause_s)


@asynccontextmanager
async def reading(consumer: Consumer) -> AsyncIterator[Reader]:
    async with consumer:
        reader = Reader(consumer)
        try:
            yield reader
        finally:
            reader.task.cancel()
            with suppress(asyncio.CancelledError):
                await reader.task


@pytest.mark.slow
@both_protocols
async def test_a_new_member_takes_over_without_loss_or_double(core: Core, protocol) -> None:
    stream = core.new_stream(partitions=4)
    core.produce(stream, 2000)
    async with (
        asyncio.timeout(TIMEOUT_S),
        reading(member(core, stream, auto_commit=True, client_options=protocol)) as first,
    ):
        first.pause_s = 0.02
        await until(lambda: bool(first.events))  # or the second, if it is let in first, reads all
        async with reading(member(core, stream, auto_commit=True, client_options=protocol)) as second:
            await until(lambda: bool(first.events and second.events))
            first.pause_s = 0.0
            core.produce(stream, 2000, first=2001)
            await until(lambda: len(first.events) + len(second.events) >= 4000)
    for reader in (first, second):
        assert_in_order(reader.events)
    assert sorted(numbers(first.events + second.events)) == list(range(1, 4001))
    # Both had work, and a partition's events after the hand-over are all the new owner's.
    taken = {event.partition for event in second.events}
    assert 1 <= len(taken) < 4
    for partition in taken:
        before = [event.offset for event in first.events if event.partition == partition]
        after = [event.offset for event in second.events if event.partition == partition]
        assert max(before, default=-1) < min(after)


@pytest.mark.slow
@both_protocols
async def test_a_member_that_leaves_hands_over_without_loss_or_double(core: Core, protocol) -> None:
    stream = core.new_stream(partitions=4)
    core.produce(stream, 1000)
    async with (
        asyncio.timeout(TIMEOUT_S),
        reading(member(core, stream, auto_commit=True, client_options=protocol)) as first,
    ):
        first.pause_s = 0.02
        await until(lambda: bool(first.events))  # or the second, if it is let in first, reads all
        async with reading(member(core, stream, auto_commit=True, client_options=protocol)) as second:
            await until(lambda: bool(first.events and second.events))
        first.pause_s = 0.0
        await until(lambda: len(first.events) + len(second.events) >= 1000)
    seen = numbers(first.events + second.events)
    assert set(seen) == set(range(1, 1001))
    assert len(seen) - 1000 <= 1  # the event that was being handled when its member was cancelled


@both_protocols
async def test_a_commit_for_a_partition_that_was_taken_away_is_refused(core: Core, protocol) -> None:
    stream = core.new_stream(partitions=2)
    core.produce(stream, 200, partitions=2)
    async with asyncio.timeout(TIMEOUT_S), reading(member(core, stream, client_options=protocol)) as first:
        await until(lambda: len({event.partition for event in first.events}) >= 2)
        async with reading(member(core, stream, client_options=protocol)) as second:
            await until(lambda: bool(second.events))
            taken = second.events[0].partition
            lost = next(event for event in first.events if event.partition == taken)
            kept = next(event for event in first.events if event.partition != taken)
            with pytest.raises(CommitRefusedError, match="another member"):
                await first.consumer.commit(lost)
            await first.consumer.commit(kept)
            await first.consumer.commit()


@pytest.mark.slow
async def test_a_slow_application_takes_part_in_its_group_between_two_events(
    core: Core, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("tidegate.consumer._POLL_INTERVAL_S", 0.05)
    stream = core.new_stream(partitions=2)
    core.produce(stream, 2000, partitions=2)
    async with asyncio.timeout(TIMEOUT_S), member(core, stream) as slow:
        await take(slow, 1)  # a thousand more are buffered
        async with reading(member(core, stream)) as other:
            buffered = 0
            while not other.events:
                await anext(slow)
                buffered += 1
                await asyncio.sleep(0.1)
            assert buffered < 900
            taken = other.events[0].partition
            assert taken not in {(await anext(slow)).partition for _ in range(50)}


@pytest.mark.parametrize("start", ["latest", datetime(2040, 1, 1, tzinfo=UTC)])
async def test_partitions_added_while_a_group_was_away_begin_at_their_first_event(
    core: Core, stream: str, start: Any
) -> None:
    async with member(core, stream) as consumer:
        await take(consumer, 20)
        await consumer.commit()
    core.add_partitions(stream, 3)
    core.produce(stream, 9, partitions=3, first=21)
    async with member(core, stream, start=start) as consumer:
        assert sorted(numbers(await take(consumer, 9))) == list(range(21, 30))


async def test_members_that_begin_together_at_latest_get_all_that_comes_and_nothing_older(
    core: Core, caplog: pytest.LogCaptureFixture
) -> None:
    stream = core.new_stream()
    core.produce(stream, 20)
    async with (
        reading(member(core, stream, start="latest")) as one,
        reading(member(core, stream, start="latest")) as two,
    ):
        core.produce(stream, 20, first=21)
        await until(
            lambda: bool(one.events and two.events) and set(numbers(one.events + two.events)) >= set(range(21, 41))
        )
    assert min(numbers(one.events + two.events)) == 21
    assert f"has no committed offsets in {stream}" in caplog.text


IMPATIENT = {"max.poll.interval.ms": 4000, "session.timeout.ms": 4000, "heartbeat.interval.ms": 200}


@pytest.mark.slow
async def test_a_handler_that_blocks_beyond_the_groups_patience_stays_a_member_and_is_named(
    core: Core, stream: str, caplog: pytest.LogCaptureFixture
) -> None:
    async with member(core, stream, client_options=IMPATIENT, limits=ConsumerLimits(batch_events_max=2)) as consumer:
        _, slow = await take(consumer, 2)
        wait_until(
            lambda: caplog.text.count(f"{stream}[0] offset 1 of device 'd-0'") >= 2, TIMEOUT_S, "it is named twice"
        )
        await consumer.commit(slow)
        assert numbers(await take(consumer, 18)) == list(range(3, 21))


async def test_a_busy_member_lets_others_in_and_gets_nothing_more_of_what_they_took(core: Core) -> None:
    stream = core.new_stream(partitions=2)
    core.produce(stream, 40, partitions=2)
    async with member(core, stream, client_options=IMPATIENT) as busy:
        await take(busy, 1)
        async with reading(member(core, stream, client_options=IMPATIENT)) as other:
            await until(lambda: len(other.events) == 20)
            events = await take(busy, 19)
    assert {event.partition for event in events} == {1 - other.events[0].partition}
    assert_in_order(events)


@pytest.mark.slow
async def test_beyond_its_timeout_a_stuck_handler_loses_its_partitions(core: Core, stream: str) -> None:
    async with member(core, stream, client_options=IMPATIENT, handler_timeout_s=0.1) as stuck:
        (event,) = await take(stuck, 1)
        async with member(core, stream, client_options=IMPATIENT) as other:
            assert numbers(await take(other, 1)) == [1]
            with pytest.raises(CommitRefusedError):
                await stuck.commit(event)


@pytest.mark.slow
async def test_a_member_that_commits_all_the_time_keeps_its_partitions_while_others_come_and_go(core: Core) -> None:
    stream, quick = core.new_stream(partitions=1), {"heartbeat.interval.ms": 50}
    core.produce(stream, 50_000, partitions=1)

    async def come_and_go() -> None:
        other = await asyncio.to_thread(core.new_stream, 1)
        await asyncio.to_thread(core.produce, other, 1, partitions=1)
        for _ in range(3):
            async with Consumer(other, core=core.address, group=f"group-of-{stream}") as guest:
                await take(guest, 1)

    async with member(core, stream, client_options=quick) as consumer, asyncio.TaskGroup() as tasks:
        events = await take(consumer, 1)
        guests = tasks.create_task(come_and_go())
        while not guests.done():
            events += await take(consumer, 1)
            await consumer.commit(events[-1])
    assert_in_order(events)


@pytest.mark.slow
async def test_a_commit_that_crosses_a_new_member_epoch_is_repeated(core: Core, stream: str) -> None:
    """The response with the new epoch is on its way, so the coordinator refuses the commit as stale."""
    async with member(core, stream, client_options=NEW_PROTOCOL) as consumer:
        (event,) = await take(consumer, 1)
        real, errors = GroupOffsets.commit_positions, [KafkaError(KafkaError.STALE_MEMBER_EPOCH)]

        def stale_at_first(offsets: GroupOffsets, *arguments: Any) -> None:
            if errors:
                raise KafkaException(errors.pop())
            real(offsets, *arguments)

        with mock.patch.object(GroupOffsets, "commit_positions", stale_at_first):
            await consumer.commit(event)
    assert (errors, await asyncio.to_thread(_committed, core, stream)) == ([], 1)


@pytest.mark.slow
async def test_members_of_the_new_protocol_read_until_the_end_even_if_one_gets_no_partition(
    core: Core, stream: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("tidegate.reading.assignment._CONSUMER_GROUP_SETTLES_S", 1.0)
    async with asyncio.timeout(TIMEOUT_S), member(core, stream, client_options=NEW_PROTOCOL, until_end=True) as first:
        events = await take(first, 1)
        async with member(core, stream, client_options=NEW_PROTOCOL, until_end=True) as second:
            assert [event async for event in second] == []
        assert numbers(events + [event async for event in first]) == list(range(1, 21))
