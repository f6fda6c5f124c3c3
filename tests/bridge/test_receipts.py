"""Tests the check of receipts, and the fence, with a real bridge and a real core that is rolled back under it."""

import asyncio
import shutil
from contextlib import AsyncExitStack

import pytest
from kio.schema.delete_topics.v4.request import DeleteTopicsRequest

from tests.bridge.batches import cut
from tests.bridge.conftest import stop
from tests.bridge.receipt_edge import LOG, ReceiptEdge
from tests.support.cluster import Cluster
from tests.support.peers import require_peer
from tests.support.ports import free_port
from tests.support.processes import mosquitto_broker
from tests.support.waiting import until
from tidegate_bridge.kafka import api, batch_lookup
from tidegate_bridge.kafka.client import KafkaClient
from tidegate_bridge.kafka.internal_streams import CompactedWriter
from tidegate_bridge.uplink import receipt_checks, rollback_fence
from tidegate_core.cluster.replication.replicas import ReplicaManager
from tidegate_core.log.producers import ProducerStates
from tidegate_runtime.address import Address
from tidegate_wire.kafka.messages import milliseconds
from tidegate_wire.moves import MOVES_STREAM, MoveRecord, Step
from tidegate_wire.uplink.event import EDGES_STREAM
from tidegate_wire.uplink.messages import Feature
from tidegate_wire.uplink.receipts import CHECK_AGAIN, NEEDS_SAMPLES, UNKNOWN, Receipt, Sample, Shortfall, count_near
from tidegate_wire.uplink.status_report import StatusReport

ALL = slice(None)
ROLLED_BACK = Shortfall.ROLLED_BACK


class RollbackRig:
    """One core that can be rolled back like a virtual machine, and a bridge that keeps running."""

    def __init__(self, stage, stack):
        self.stage, self._stack = stage, stack
        self.core = Address("127.0.0.1", free_port())
        self.client = KafkaClient([self.core], request_timeout_ms=5_000, chance=lambda: 0.0)
        stack.push_async_callback(self.client.close)

    async def start_core(self):
        self._task = await self.stage.restartable_core(str(self.core))

    async def start_bridge(self):
        self.port = await self.stage.bridge_port(self.core, stream_partitions=1)

    async def edge(self, name="edge-1", stream="events"):
        edge = await self._stack.enter_async_context(ReceiptEdge(name, self.port))
        await edge.start(stream)
        return edge

    async def snapshot(self):
        await stop(self._task)
        shutil.copytree(self.stage.directory / "core", self.stage.directory / "snapshot")
        await self.start_core()

    async def roll_back(self):
        await stop(self._task)
        shutil.rmtree(self.stage.directory / "core")
        shutil.copytree(self.stage.directory / "snapshot", self.stage.directory / "core")
        await self.start_core()

    async def complete_times(self, count=1):
        reports = await until(
            lambda: self.stage.read(self.core, EDGES_STREAM),
            f"{count} reports are stored",
            every_s=0.02,
            holds=lambda reports: len(reports) >= count,
        )
        return [StatusReport.decode(one.value).complete_ms for one in reports]

    async def delete(self, stream):
        await self.client.call_any(DeleteTopicsRequest(topic_names=(stream,), timeout=milliseconds(5_000)))


@pytest.fixture
async def gateway(stage):
    async with AsyncExitStack() as stack:
        gateway = RollbackRig(stage, stack)
        await gateway.start_core()
        await gateway.start_bridge()
        yield gateway


@pytest.fixture(params=["state", "retired", "fetch"])
def evidence(request, monkeypatch):
    """What the bridge has to go by: the producer's state, the core's lookup alone, or Fetch as on Apache Kafka."""

    def lose_state():
        if request.param == "retired":
            monkeypatch.setattr(ProducerStates, "get", lambda *_: None)

    if request.param == "fetch":
        monkeypatch.setattr(batch_lookup, "_has_request", lambda _: False)
    return request.param, lose_state


async def test_a_rollback_is_counted_exactly_and_retention_is_no_loss(gateway, evidence):
    kind, lose_state = evidence
    edge, expired = await gateway.edge(), await gateway.edge("edge-2")
    await expired.write(2)
    await edge.write(7)
    await gateway.client.call_any(api.delete_request({"events": {0: 6}}, 5_000))
    await gateway.snapshot()
    await edge.write(3)
    older = edge.receipt(ALL)
    await edge.start()
    await edge.write(2)
    assert await edge.verdict(older, edge.receipt()) is None
    await gateway.roll_back()
    lose_state()

    assert await edge.verdict() == ((NEEDS_SAMPLES,), ROLLED_BACK)
    assert await edge.verdict(older, edge.receipt(ALL)) == ((14, 0), ROLLED_BACK)
    sparse = older._replace(samples=older.samples[::3][:2] + older.samples[-1:])
    assert await edge.verdict(sparse) == ((8 if kind == "retired" else 14,), ROLLED_BACK), "too low, never too high"
    assert await expired.verdict() is None


@pytest.mark.parametrize("evidence", ["state", "fetch"], indirect=True)
async def test_batches_in_flight_are_counted(gateway, evidence):
    edge = await gateway.edge()
    await edge.write(2)
    assert await edge.verdict(Receipt(0, edge.producer_id, 0)) == ((4,), ROLLED_BACK)
    await edge.start()
    assert await edge.verdict(Receipt(0, edge.producer_id, 0)) is None


@pytest.mark.parametrize("evidence", ["state", "fetch"], indirect=True)
async def test_a_producer_id_that_was_issued_again_holds_nothing(gateway, evidence):
    """The other edge has the same id, sequences and offsets, as it can after a rollback."""
    other, edge = await gateway.edge("edge-2"), await gateway.edge()
    await other.write(3)
    assert await edge.verdict(other.receipt(ALL)) == ((0,), ROLLED_BACK)
    welcome = await edge.check(Receipt(0, edge.producer_id + 1, 0), wants_producer_id=True)
    assert welcome.producer_id == edge.producer_id + 2, "an id that the edge has receipts of is skipped"


async def test_after_a_rollback_no_batch_or_claim_passes_before_the_edges_handshake(gateway):
    edge, idle = await gateway.edge(), await gateway.edge("edge-2", "other")
    await edge.write(1)
    await gateway.snapshot()
    await edge.write(1)
    assert (edge.check_requests, idle.check_requests) == (0, 0), "a restart is no rollback"
    await gateway.roll_back()
    idle.be_present(online=True, has_receipts=True, complete_ms=1_000)
    edge.records = 2  # a batch that the core would accept
    assert (await edge.try_write()).error.code == CHECK_AGAIN
    await until(lambda: idle.check_requests)
    assert await gateway.complete_times() == [0]
    assert await gateway.client.end_offset("events", 0) == 2

    assert await edge.verdict(edge.receipt(ALL)._replace(records=4)) == ((2,), ROLLED_BACK)
    edge.be_present(online=True, has_receipts=True, complete_ms=2_000)  # it was on its way before the verdict
    assert await gateway.complete_times(2) == [0, 0]
    await edge.start()
    await until(lambda: edge.calls, "the bridge asks for a new status report")
    await edge.write(1)
    assert edge.samples[0].offset > 4, "the offsets of the lost records are not used again"


@pytest.mark.peer("mosquitto")
async def test_behind_a_broker_a_new_bridge_trusts_neither_a_retained_report_nor_an_old_handshake(stage, tmp_path):
    with mosquitto_broker(require_peer("mosquitto"), tmp_path) as port:
        async with AsyncExitStack() as stack:
            gateway = RollbackRig(stage, stack)
            gateway.port, broker = port, f"mqtt://127.0.0.1:{port}"
            await gateway.start_core()
            bridge = await stage.restartable_bridge(gateway.core, broker=broker)
            edge = await gateway.edge()
            await edge.write(1)
            await stop(bridge)
            edge.be_present(online=True, has_receipts=True, complete_ms=1_000, time_ms=1)
            await stage.bridge(gateway.core, broker=broker)
            assert await gateway.complete_times() == [0]
            await until(lambda: edge.calls, "the bridge asks for a new status report")
            assert (await edge.try_write()).error.code == CHECK_AGAIN
            assert await edge.verdict() is None
            await edge.write(1)


async def test_a_partition_without_a_leader_delays_only_its_own_stream_and_is_checked_later(gateway, monkeypatch):
    edge = await gateway.edge()
    await edge.write(1)
    monkeypatch.setattr(receipt_checks, "LEADER_WAIT_S", 0.1)
    monkeypatch.setattr(rollback_fence, "PATIENCE_S", 0.1)
    with monkeypatch.context() as patched:
        patched.setattr(ReplicaManager, "is_settled", lambda _, partition: partition.topic != "events")
        assert await edge.verdict() == ((UNKNOWN,), ROLLED_BACK)
        edge.send(cut(edge.producer_id, 2, [b"c"]), stream="events")
    assert (await edge.wait_for_acks(2))[-1].error.code == CHECK_AGAIN
    assert await edge.verdict() is None
    await edge.write(1)


@pytest.mark.slow
@pytest.mark.long
async def test_a_failover_causes_no_shortfall_and_no_handshake(stage, tmp_path, monkeypatch):
    monkeypatch.setattr(receipt_checks, "LEADER_WAIT_S", 60.0)
    with Cluster(tmp_path) as cluster:
        await asyncio.to_thread(cluster.start)
        port = await stage.bridge_port(Address.parse_list(cluster.bootstrap)[0], stream_partitions=1)
        async with ReceiptEdge("edge-1", port) as edge:
            await edge.start()
            for fail, recover in ((cluster.kill, cluster.start), (cluster.freeze, cluster.thaw)):
                await edge.write(2)
                await asyncio.to_thread(cluster.wait_in_sync, "events", 1)
                leader = await asyncio.to_thread(cluster.leader, "events", 0)
                await asyncio.to_thread(fail, leader)
                assert await edge.verdict(timeout_s=60) is None
                await edge.write(2)
                await asyncio.to_thread(recover, leader)
                for _ in range(20):
                    assert await edge.verdict(timeout_s=60) is None
                    await edge.write(1)
            assert edge.check_requests == 0
            assert await edge.verdict(Receipt(0, 7, 1, (Sample(0, 2**40),))) == ((0,), ROLLED_BACK)


async def test_invented_receipts_hold_no_other_edge(gateway):
    edge, thief = await gateway.edge(), await gateway.edge("thief")
    await edge.write(1)
    offsets = []
    for offset in (2**52, 2**52 + 1):
        assert await thief.verdict(Receipt(0, 7, 1, (Sample(0, offset),))) == ((0,), ROLLED_BACK)
        await edge.write(1)
        offsets.append(edge.samples[-1].offset)
    assert offsets[1] == offsets[0] + 2, "the partition jumps once at most"
    await gateway.snapshot()
    await edge.write(1)
    assert edge.check_requests == 0


async def test_a_batch_that_brings_a_deleted_stream_back_waits_for_the_check_of_the_receipts(stage, monkeypatch):
    """If it were stored first, the edge would count it among the deleted events, and a resend would duplicate it."""
    monkeypatch.setattr(rollback_fence, "POLL_S", 3600)
    async with AsyncExitStack() as stack:
        gateway = RollbackRig(stage, stack)
        await gateway.start_core()
        await gateway.start_bridge()
        edge = await gateway.edge()
        await gateway.delete("events")
        assert await edge.write_until_settled() == CHECK_AGAIN
        assert await stage.read(gateway.core, "events") == []
        await edge.start()
        await edge.write(1)


async def test_a_deleted_stream_is_noticed_for_idle_edges_and_told_from_a_restore(stage, monkeypatch):
    monkeypatch.setattr(rollback_fence, "POLL_S", 0.05)
    async with AsyncExitStack() as stack:
        gateway = RollbackRig(stage, stack)
        await gateway.start_core()
        await gateway.start_bridge()
        edge, other = await gateway.edge(), await gateway.edge("edge-2", "other")
        await gateway.snapshot()
        await edge.write(1)
        await gateway.delete("events")
        await until(lambda: edge.check_requests)
        welcome = await edge.check()
        assert welcome.verdicts["events"][:2] == ((0,), Shortfall.DELETED)
        assert welcome.topic_ids["events"] not in ("", edge.topic_id)
        await other.write(1)
        assert other.check_requests == 0

        await edge.start("newer")
        await edge.write(1)
        await gateway.roll_back()
        assert await edge.verdict() == ((0,), ROLLED_BACK)


async def test_only_a_recorded_move_excuses_another_cluster(gateway):
    edge = await gateway.edge()
    await edge.write(1)
    assert await edge.verdict(cluster="b") == ((0,), Shortfall.OTHER_CLUSTER)
    move = MoveRecord(
        gateway="a",
        step=Step.FINISHED,
        old_cluster="c",
        new_cluster=edge.cluster,
        new_address="here",
        earlier_clusters=("a", "b"),
    )
    await CompactedWriter(gateway.client, MOVES_STREAM, chance=lambda: 0.0).write({"move": move.encode()})
    await gateway.start_bridge()
    moved = await gateway.edge("edge-2")
    for cluster in "abc":
        assert await moved.verdict(edge.receipt(), cluster=cluster) == ((2,), Shortfall.MOVED)
    assert await moved.verdict(edge.receipt(), cluster="d") == ((0,), Shortfall.OTHER_CLUSTER)


async def test_a_restored_edge_inherits_receipts_only_for_what_the_core_has(gateway):
    edge = await gateway.edge()
    await edge.write(2)
    first = edge.receipt()
    await edge.start()  # which writes down the first producer's progress
    restored = {"features": (Feature.RECEIPTS,), "logs": {"events": LOG._replace(first_unsent=1)}}
    welcome = await edge.say_hello("events", **restored)
    assert welcome.inherited["events"] == (edge.topic_id, (first,))
    assert [one[:2] for one in welcome.behind["events"].delivered] == [(1, 4)]
    no_shared_epoch = LOG._replace(first_unsent=3, epochs=(LOG.epochs[0]._replace(name="since-the-restore", first=3),))
    welcome = await edge.say_hello("events", **restored | {"logs": {"events": no_shared_epoch}})
    assert (welcome.inherited["events"], welcome.behind["events"].delivered) == ((edge.topic_id, (first,)), ())


@pytest.mark.parametrize(
    ("sequence", "records", "count"),
    [(5, 9, 5), (9, 5, 9), (3, 2**31 - 2, 2**31 + 3), (2**31 - 2, 2**32 + 1, 2**32 - 2)],
)
def test_a_sequence_that_has_wrapped_gives_the_whole_count(sequence, records, count):
    assert count_near(sequence, records) == count


async def test_a_partition_that_the_restored_stream_lacks_holds_nothing(gateway):
    edge = await gateway.edge()
    await edge.write(2)
    assert await edge.verdict(edge.receipt(), edge.receipt()._replace(partition=1)) == ((4, 0), ROLLED_BACK)
