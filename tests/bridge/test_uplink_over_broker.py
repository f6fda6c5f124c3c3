"""Tests uplinks through a third-party MQTT broker, with a real core."""

import asyncio
from pathlib import Path
from random import Random
from types import SimpleNamespace

import pytest
from paho.mqtt.enums import MQTTProtocolVersion

from tests.bridge.batches import cut
from tests.bridge.conftest import Stage, stop
from tests.bridge.fake_edge import FakeEdge
from tests.support.peers import require_peer
from tests.support.ports import free_port
from tests.support.processes import mosquitto_broker
from tests.support.waiting import until
from tidegate_bridge.uplink.broker_transport import BrokerTransport
from tidegate_devtools.local.amqtt_broker import amqtt_broker
from tidegate_runtime.address import MqttUrl
from tidegate_wire.uplink.event import EDGES_STREAM
from tidegate_wire.uplink.topics import UplinkKind

BATCHES = 60


@pytest.fixture
def mosquitto() -> str:
    return require_peer("mosquitto")


async def _send_and_count(stage: Stage, port: int, bridges: int, **settings: object) -> list[bytes | None]:
    """What is stored after an edge sent BATCHES batches through `bridges` bridges at a broker."""
    core = await stage.core()
    for _ in range(bridges):
        facts = await stage.bridge(core, broker=f"mqtt://127.0.0.1:{port}", **settings)
        assert facts["broker"] == f"mqtt://127.0.0.1:{port}"
    async with FakeEdge("edge-1", port) as edge:
        producer_id = (await edge.say_hello("telemetry")).producer_id
        assert producer_id is not None
        for sequence in range(BATCHES):
            edge.send(cut(producer_id, sequence, [b"event %d" % sequence]))
        await edge.wait_for_stored(range(BATCHES), timeout_s=60)
    return [record.value for record in await stage.read(core, "telemetry")]


EXPECTED = [b"event %d" % sequence for sequence in range(BATCHES)]


@pytest.mark.peer("mosquitto")
async def test_through_mosquitto(stage: Stage, mosquitto: str, tmp_path: Path) -> None:
    with mosquitto_broker(mosquitto, tmp_path) as port:
        assert await _send_and_count(stage, port, bridges=1) == EXPECTED


@pytest.mark.peer("mosquitto")
async def test_two_bridges_share_the_batches_of_one_edge_at_mosquitto_and_keep_their_order(
    stage: Stage, mosquitto: str, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    # On a busy machine a bridge would stop waiting for the other one's batch, and this edge does not resend.
    monkeypatch.setattr("tidegate_bridge.kafka.send_queue.OUT_OF_ORDER_MS", 60_000)
    with mosquitto_broker(mosquitto, tmp_path) as port:
        assert await _send_and_count(stage, port, bridges=2) == EXPECTED


@pytest.mark.peer("mosquitto")
async def test_two_bridges_that_both_take_every_batch_store_each_once(
    stage: Stage, mosquitto: str, tmp_path: Path
) -> None:
    with mosquitto_broker(mosquitto, tmp_path) as port:
        assert await _send_and_count(stage, port, bridges=2, shared_subscription=False) == EXPECTED


@pytest.mark.slow
async def test_through_a_broker_without_mqtt_5_and_without_shared_subscriptions(stage: Stage) -> None:
    async with amqtt_broker(rejects_mqtt_5=False) as port:
        assert await _send_and_count(stage, port, bridges=1) == EXPECTED


@pytest.mark.peer("mosquitto")
async def test_presence_through_mosquitto_with_the_last_will(stage: Stage, mosquitto: str, tmp_path: Path) -> None:
    with mosquitto_broker(mosquitto, tmp_path) as port:
        core = await stage.core()
        await stage.bridge(core, broker=f"mqtt://127.0.0.1:{port}")
        async with FakeEdge("edge-1", port, protocol=MQTTProtocolVersion.MQTTv5) as edge:
            report = edge.be_present(online=True)
            values: list[bytes | None] = []
            while report.encode() not in values:
                values = [record.value for record in await stage.read(core, EDGES_STREAM)]


@pytest.mark.peer("mosquitto")
async def test_a_broker_that_refuses_the_bridge_is_tried_again(stage: Stage, mosquitto: str, tmp_path: Path) -> None:
    core = await stage.core()
    port = free_port()
    bridge = asyncio.create_task(stage.bridge(core, broker=f"mqtt://127.0.0.1:{port}"))
    directory = tmp_path / "closed"
    directory.mkdir()
    with mosquitto_broker(mosquitto, directory, port=port, allow_anonymous=False):
        await until(
            lambda: "not authorised" in (directory / "mosquitto.log").read_text(encoding="utf-8").lower(),
            "the bridge is refused",
        )
    with mosquitto_broker(mosquitto, tmp_path, port=port):
        await bridge
        async with FakeEdge("edge-1", port) as edge:
            assert (await edge.say_hello("telemetry")).producer_id is not None


@pytest.mark.peer("mosquitto")
async def test_a_broker_that_restarts_is_joined_again(stage: Stage, mosquitto: str, tmp_path: Path) -> None:
    core = await stage.core()
    port = free_port()
    with mosquitto_broker(mosquitto, tmp_path, port=port):
        await stage.bridge(core, broker=f"mqtt://127.0.0.1:{port}")
        async with FakeEdge("edge-1", port) as edge:
            producer_id = (await edge.say_hello("telemetry")).producer_id
            assert producer_id is not None
            assert (await edge.send_and_wait(cut(producer_id, 0, [b"event 0"]))).error is None
    with mosquitto_broker(mosquitto, tmp_path, port=port):
        async with FakeEdge("edge-1", port) as edge:

            def answered() -> bool:
                if not edge.acks:
                    edge.send(cut(producer_id, 0, [b"event 0"]))
                    edge.send(cut(producer_id, 1, [b"event 1"]))
                return bool(edge.acks)

            await until(answered, "the bridge is back")
            await edge.wait_for_stored([0, 1])
    assert [record.value for record in await stage.read(core, "telemetry")] == [b"event 0", b"event 1"]


@pytest.mark.peer("mosquitto")
async def test_other_topics_at_the_broker_are_none_of_the_bridges_business(
    stage: Stage, mosquitto: str, tmp_path: Path
) -> None:
    with mosquitto_broker(mosquitto, tmp_path) as port:
        await stage.bridge(await stage.core(), broker=f"mqtt://127.0.0.1:{port}")
        async with FakeEdge("edge-1", port) as edge:
            edge.client.publish("sensors/temperature", b"20.5", 1)
            edge.client.publish("tidegate/v1/not an edge/batch", b"", 1)
            edge.publish(UplinkKind.BATCH, b"not a batch")
            assert (await edge.say_hello("telemetry")).producer_id is not None


@pytest.mark.peer("mosquitto")
async def test_the_broker_gets_its_puback_only_after_the_batch_is_handled(mosquitto: str, tmp_path: Path) -> None:
    waiting, is_ready, log = [], asyncio.Event(), tmp_path / "mosquitto.log"
    service = SimpleNamespace(
        batches=SimpleNamespace(has_room=True), receive=lambda _edge, _kind, _payload, done, **_: waiting.append(done)
    )
    with mosquitto_broker(mosquitto, tmp_path, extra_config="log_type all") as port:
        url = MqttUrl.parse(f"mqtt://127.0.0.1:{port}")
        transport = BrokerTransport(url, tls=None, shared=False, batch_bytes_max=1_000, chance=Random(1).random)
        running = asyncio.create_task(transport.run(service, is_ready.set))
        try:
            await until(is_ready.is_set, "the bridge has subscribed")
            async with FakeEdge("edge-1", port) as edge:
                edge.client.publish("tidegate/v1/edge-1/batch", b"a batch", 1)
                (done,) = await until(lambda: waiting, "the batch arrives")
                transport.publish("marker", b"")  # an early PUBACK would precede this on the same connection
                await until(lambda: "'marker'" in log.read_text(), "the broker has the marker")
                assert "Received PUBACK from tidegate-bridge" not in log.read_text()
                done()
                await until(lambda: "Received PUBACK from tidegate-bridge" in log.read_text(), "the PUBACK arrives")
        finally:
            await stop(running)
