"""Tests that a bridge's work and state grow with the number of edges, and not with their history or with monitors."""

import asyncio
from random import Random
from types import SimpleNamespace

import pytest

from tests.bridge.conftest import stop
from tests.support.waiting import until
from tidegate.kafka_admin import KafkaAdmin, streams
from tidegate_bridge.kafka.batch_lookup import BatchLookup
from tidegate_bridge.kafka.client import KafkaClient
from tidegate_bridge.settings import BridgeSettings
from tidegate_bridge.sites.enrolment import LATE_MAX
from tidegate_bridge.status.edge_roster import UNNAMED_WATCHED_MAX, EdgeRoster
from tidegate_bridge.uplink import producer_progress, producers
from tidegate_bridge.uplink.producer_progress import SUCCESSORS_MIN, ProducerRecord, ProgressTracker
from tidegate_core.log.producers import EXPIRATION_MS_DEFAULT
from tidegate_wire.uplink.resumption import Epoch, Mark, Reach
from tidegate_wire.uplink.status_report import StatusReport, Watch

EPOCHS = (Epoch("a", 1, 100),)


@pytest.fixture
def large_fleet(monkeypatch):
    """Gives each edge the smallest share, as in a fleet of 10,000."""
    monkeypatch.setattr(producer_progress, "FLEET_RECORDS", 1)


def started(progress, producer_id, *, streams=("events",), is_used=True, cluster="c", edge="edge"):
    reach = Reach(EPOCHS, 0, {0: Mark(1, 0)} if is_used else {})
    progress.learn(producer_id, ProducerRecord(edge, producer_id, cluster, dict.fromkeys(streams, reach)).encode())


def history(starts, **options):
    progress = ProgressTracker(lambda *_: None)
    started(progress, 0)
    for producer_id in range(1, starts + 1):
        started(progress, producer_id, **options)
    return progress


def test_a_small_fleet_keeps_its_producer_ids():
    assert history(300).finished("edge", "c") == []


@pytest.mark.usefixtures("large_fleet")
def test_an_id_is_finished_once_enough_later_ones_were_used():
    assert history(SUCCESSORS_MIN - 1).finished("edge", "c") == []
    assert history(SUCCESSORS_MIN + 1).finished("edge", "c") == [1, 0]


@pytest.mark.usefixtures("large_fleet")
@pytest.mark.parametrize(
    "later",
    [{"is_used": False}, {"streams": ("other",)}, {"edge": "other"}, {"cluster": "other"}],
    ids=["welcomes were lost", "its stream is refused", "the edge is offline", "ids of another cluster"],
)
def test_an_id_that_may_have_a_batch_left_is_never_finished(later):
    assert 0 not in history(50, **later).finished("edge", "c")


@pytest.mark.usefixtures("large_fleet")
def test_an_old_id_that_is_written_again_is_not_finished():
    progress = history(SUCCESSORS_MIN)
    record = ProducerRecord("edge", 0, "c", {"events": Reach(EPOCHS, 0, {0: Mark(2, 1)})})
    progress.learn(0, record.encode())
    assert 0 not in progress.finished("edge", "c")


@pytest.mark.usefixtures("large_fleet")
def test_unreadable_progress_is_ignored():
    progress = history(SUCCESSORS_MIN)
    for producer_id in (1, 99):
        progress.learn(producer_id, b'{"edge":"edge","issued_ms":1,"cluster":"c","streams":{"events":7}}')
    assert progress.finished("edge", "c") == [0]
    assert sorted(progress.reaches("edge", "c")["events"]) == list(range(SUCCESSORS_MIN + 1))


@pytest.mark.usefixtures("large_fleet")
def test_late_writes_of_earlier_ids_do_not_finish_the_newest():
    progress = ProgressTracker(lambda *_: None)
    for producer_id in reversed(range(20)):
        started(progress, producer_id)
    assert progress.finished("edge", "c") == []


@pytest.mark.slow
@pytest.mark.usefixtures("large_fleet")
async def test_all_bridges_forget_retired_ids_and_keep_that_of_an_offline_edge(stage, monkeypatch):
    monkeypatch.setattr(producers, "LOOK_S", 0.01)
    client = KafkaClient([await stage.core()], request_timeout_ms=5_000, chance=Random(1).random)
    issuer, running, later = (producers.Producers(client, BatchLookup(client)) for _ in range(3))

    async def start(edge):
        producer_id, _ = await issuer.give_out(edge, {"events": Reach(EPOCHS, 0, {})})
        header = SimpleNamespace(producer_id=producer_id)
        batch = SimpleNamespace(edge=edge, header=header, stream="events", partition=0, last_sequence=1)
        issuer.progress.stored(batch, 0, 0.0)
        await issuer.flush()
        await asyncio.sleep(0.002)  # The next id is issued in a later millisecond.
        return producer_id

    try:
        offline, *ids = [await start(edge) for edge in ["offline", *["restarting"] * 12]]
        await asyncio.gather(issuer.read_to_end(), running.read_to_end())
        task = asyncio.create_task(issuer.run(lambda _: False, lambda: asyncio.sleep(0)))
        await until(lambda: issuer.owner(ids[0]) is None, "the oldest id is retired")
        await stop(task)
        await issuer.flush()
        for bridge in (issuer, running, later):
            await bridge.read_to_end()
            assert bridge.owner(offline) == "offline"
            assert [one for one in ids if bridge.owner(one)] == ids[-SUCCESSORS_MIN:]
            assert sorted(bridge.progress.reaches("restarting", client.cluster_id)["events"]) == ids[-SUCCESSORS_MIN:]
    finally:
        for bridge in (issuer, running, later):
            await bridge.close()
        await client.close()


@pytest.mark.slow
async def test_the_ids_of_one_edge_are_bounded_even_if_it_stores_nothing(stage, monkeypatch):
    monkeypatch.setattr(producers, "LOOK_S", 0.01)
    monkeypatch.setattr(producers, "RECORDS_OF_EDGE_MAX", 3)
    client = KafkaClient([await stage.core()], request_timeout_ms=5_000, chance=Random(1).random)
    issuer, later = producers.Producers(client, BatchLookup(client)), producers.Producers(client, BatchLookup(client))
    task = asyncio.create_task(issuer.run(lambda _: False, lambda: asyncio.sleep(0)))
    try:
        ids = [(await issuer.give_out("crashing"))[0] for _ in range(10)]
        await until(lambda: issuer.owner(ids[-4]) is None, "the old ids are retired")
        await stop(task)
        await issuer.flush()
        await later.read_to_end()
        assert [one for one in ids if later.owner(one)] == ids[-3:]
    finally:
        await stop(task)
        for bridge in (issuer, later):
            await bridge.close()
        await client.close()


@pytest.mark.slow
async def test_a_retired_id_does_not_return_when_the_bridge_reads_its_own_record_of_it(stage, monkeypatch):
    """It would count as the edge's newest id, and an id in use could be retired in its place."""
    monkeypatch.setattr(producers, "LOOK_S", 0.01)
    monkeypatch.setattr(producers, "RECORDS_OF_EDGE_MAX", 3)
    client = KafkaClient([await stage.core()], request_timeout_ms=5_000, chance=Random(1).random)
    issuer, may_write = producers.Producers(client, BatchLookup(client)), asyncio.Event()
    ids = [(await issuer.give_out("crashing"))[0] for _ in range(10)]
    task = asyncio.create_task(issuer.run(lambda _: False, may_write.wait))
    try:
        await until(lambda: issuer.owner(ids[0]) is None, "the old ids are retired")
        await issuer.read_to_end()
        assert [one for one in ids if issuer.owner(one)] == ids[-3:]
    finally:
        await stop(task)
        await issuer.close()
        await client.close()


@pytest.mark.slow
async def test_producers_are_kept_for_as_long_as_a_site_may_come_back_also_after_an_upgrade(stage):
    longest_days = next(one.le for one in BridgeSettings.model_fields["site_certificate_days"].metadata[1:])
    offline_ms = (longest_days + LATE_MAX.days) * 86_400_000
    assert offline_ms <= EXPIRATION_MS_DEFAULT
    core, name = await stage.core(), "tidegate.producers"
    async with KafkaAdmin(str(core)) as admin, asyncio.timeout(60):
        earlier = {"cleanup.policy": "compact,delete", "retention.ms": "15552000000"}
        await streams.create_stream(admin, name, partitions=1, replicas=None, settings=earlier)
        await stage.bridge(core)
        topic = await streams.find_stream(admin, name)
        await until(
            lambda: streams.describe_streams(admin, [topic]),
            "the retention is raised",
            300,
            every_s=0.05,
            holds=lambda described: int(described[0].settings["retention.ms"].value) >= offline_ms,
        )


def test_a_watch_of_all_edges_reaches_a_limited_number_and_named_ones_besides():
    roster, names = EdgeRoster(), [f"site-{number}" for number in range(2 * UNNAMED_WATCHED_MAX)]

    def watched(now_s):
        return [name for name in names if roster.watched_for_ms(name, now_s)]

    roster.watch(Watch(for_ms=30_000), 0)
    assert watched(1) == names[:UNNAMED_WATCHED_MAX]
    roster.watch(Watch(for_ms=30_000), 10)
    roster.watch(Watch(edges=(names[-1],), for_ms=30_000), 10)
    roster.note(StatusReport(edge=names[0], online=False), 11)
    del names[0]
    assert watched(35) == [*names[:UNNAMED_WATCHED_MAX], names[-1]]
    assert watched(41) == []
