"""One edge gets a bounded share of a bridge's streams, producer ids and memory, and the other edges are served."""

from structlog.testing import capture_logs

from tests.bridge.batches import cut
from tests.bridge.fake_edge import FakeEdge
from tests.support.waiting import until
from tidegate_bridge.commands import downlink
from tidegate_bridge.uplink import handshake
from tidegate_bridge.uplink.allowance import Allowance
from tidegate_bridge.uplink.producers import EDGE_PRODUCERS_MAX, ProducerTable
from tidegate_wire.uplink.commands import Poll
from tidegate_wire.uplink.messages import Hello
from tidegate_wire.uplink.topics import UplinkKind


async def test_an_edge_creates_only_its_share_of_streams(stage):
    port = await stage.bridge_port(await stage.core(), edge_streams_max=2, stream_partitions=1)
    async with FakeEdge("edge-1", port) as edge, FakeEdge("edge-2", port) as other:
        welcome = await edge.say_hello("a", "b", "c", "tidegate.losses")
        assert [stream.name for stream in welcome.streams] == ["a", "b", "tidegate.losses"]
        assert "edge_streams_max" in welcome.refused_streams["c"]
        batch = cut(welcome.producer_id, 0, [b"event"])
        assert (await edge.send_and_wait(batch, stream="c")).error.code == "stream_not_allowed"
        assert not (await other.say_hello("c")).refused_streams
        assert (await edge.send_and_wait(batch, stream="c")).error is None, "a stream that exists is not counted"


async def test_an_edge_that_has_used_up_its_producer_ids_waits_alone(stage, monkeypatch):
    monkeypatch.setattr(handshake, "PRODUCER_IDS_BURST", 2)
    monkeypatch.setattr(handshake, "PRODUCER_IDS_PER_S", 0.001)
    port = await stage.bridge_port(await stage.core())
    with capture_logs() as logs:
        async with FakeEdge("edge-1", port) as edge, FakeEdge("edge-2", port) as other:
            for _ in range(2):
                assert (await edge.say_hello("a")).producer_id is not None
            edge.publish(
                UplinkKind.HELLO, Hello(edge="edge-1", session="s", streams=(), wants_producer_id=True).encode()
            )
            await until(lambda: any("share" in line.get("reason", "") for line in logs), "the hello is delayed")
            assert (await other.say_hello("a")).producer_id is not None
            assert len(edge.welcomes) == 2


def test_an_allowance_refills_with_time():
    allowance = Allowance(burst=2, per_s=0.5)
    for _ in range(2):
        assert allowance.wait_s("a", 10) == 0
        allowance.take("a", 10)
    assert [allowance.wait_s("a", 10), allowance.wait_s("a", 12), allowance.wait_s("b", 10)] == [2, 0, 0]


def test_an_edge_pushes_only_its_own_producer_ids_out_of_the_table():
    table = ProducerTable(EDGE_PRODUCERS_MAX + 10)
    table.learn(0, "quiet")
    for producer_id in range(1, 3 * EDGE_PRODUCERS_MAX):
        table.learn(producer_id, "greedy")
    assert (table.owner(0), table.owner(1), len(table)) == ("quiet", None, EDGE_PRODUCERS_MAX + 10)


def test_the_polls_of_one_edge_leave_room_for_the_others(monkeypatch):
    monkeypatch.setattr(downlink, "POLLS_BYTES_MAX", 1_000)
    polls, payload = downlink.Downlink(None, None, (), None), Poll(word="w").encode()
    for _ in range(1_000):
        polls.put("greedy", payload)
    assert polls.put("quiet", payload)


async def test_edges_pipeline_batches_to_the_built_in_core(stage):
    async with FakeEdge("edge-1", await stage.bridge_port(await stage.core())) as edge:
        welcome = await edge.say_hello("a")
    assert (welcome.partition_batches_max, welcome.window_batches_max) == (5, 32)
