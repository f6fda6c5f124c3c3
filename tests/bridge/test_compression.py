"""Tests which codec an edge's batches have in a stream."""

import os

import pytest

from tests.bridge.batches import cut
from tests.bridge.fake_edge import FakeEdge
from tests.cli.commands.stream_checks import Operator
from tests.core.server.harness import RawClient
from tests.support.device import Device
from tests.support.gateway import Gateway
from tidegate.kafka_admin import KafkaAdmin
from tidegate.kafka_admin.streams import alter_settings
from tidegate_values.event import StreamPartition
from tidegate_wire.records import Compression, check_batch

READINGS = [b'{"celsius": %d}' % number for number in range(50)]


async def codecs(stage, core):
    return [check_batch(batch).compression for batch in await stage.read_batches(core, "telemetry")]


async def test_a_retransmission_is_stored_once_though_the_codec_has_changed(stage):
    core = await stage.core()
    async with FakeEdge("edge-1", await stage.bridge_port(core)) as edge:
        producer_id = (await edge.say_hello("telemetry")).producer_id
        assert (await edge.send_and_wait(cut(producer_id, 0, READINGS))).offset == 0
        async with KafkaAdmin(str(core)) as admin:
            await alter_settings(admin, "telemetry", {"compression.type": "zstd"})
        for sequence in (0, 50):
            assert (await edge.send_and_wait(cut(producer_id, sequence, READINGS))).offset == sequence
    assert await codecs(stage, core) == [Compression.GZIP, Compression.ZSTD]


@pytest.mark.parametrize(
    ("settings", "is_in_use", "codec"),
    [
        ({}, False, Compression.GZIP),
        ({}, True, Compression.ZSTD),
        ({"compression_type": "producer"}, False, Compression.ZSTD),
    ],
)
async def test_another_clients_stream_gets_gzip_only_if_it_is_unused_and_has_no_codec(
    stage, monkeypatch, settings, is_in_use, codec
):
    monkeypatch.setattr("tidegate_bridge.kafka.stream_catalog.RECORD_TIMEOUT_S", 60)
    core = await stage.core()
    async with RawClient.connect(core) as client:
        await client.create_topic("telemetry", 2, **settings)
    if is_in_use:
        async with KafkaAdmin(str(core)) as admin:
            await admin.describe_cluster()
            await admin.produce_batch(StreamPartition("telemetry", 1), cut(-1, -1, READINGS), timeout_ms=30_000)
    async with FakeEdge("edge-1", await stage.bridge_port(core)) as edge:
        await edge.send_and_wait(cut((await edge.say_hello("telemetry")).producer_id, 0, READINGS))
    assert await codecs(stage, core) == [codec]


@pytest.mark.slow
def test_a_backlog_whose_batches_fit_only_with_zstd_arrives_in_smaller_ones(tmp_path):
    frame = os.urandom(40_000)  # gzip finds no repetition this far back
    frames = [b"%d" % number + frame for number in range(40)]
    with Gateway(tmp_path) as gateway, Device(gateway.ports["edge"], "camera") as device:
        gateway.start("core", "edge")
        Operator(gateway.address("core")).run("stream create events --set max.message.bytes=70000")
        device.connect()
        device.publish_acknowledged(frames)
        gateway.start("bridge")
        gateway.settled()
        assert [event.payload for event in gateway.read("events")] == frames
        assert "compression.type=gzip" in gateway.part("edge").output()
