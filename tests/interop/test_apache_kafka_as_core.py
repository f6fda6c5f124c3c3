"""Apache Kafka in the core's place: bridge, SDK and monitor get its address, and nothing else changes."""

# ruff: noqa: F811 # a test's argument has the name of an imported fixture

import asyncio
import subprocess
import sys
import time
from collections.abc import Iterator
from pathlib import Path
from typing import Any

import confluent_kafka.admin
import pytest
from confluent_kafka.admin import AdminClient

from tests.admin.observe.looking import see, watching
from tests.bridge.batches import cut
from tests.bridge.birth_checks import check_aliases_resolve
from tests.bridge.conftest import Stage
from tests.bridge.fake_edge import FakeEdge
from tests.bridge.latest_value_checks import check_latest_values
from tests.cli.commands.stream_checks import Operator, check_groups, check_streams, check_unread_events
from tests.interop import kafka_retention_checks as retention
from tests.interop.forgetful_kafka import kafka  # noqa: F401 # a fixture
from tests.support.apache_kafka import DOWNLOAD_TIMEOUT_S, ApacheKafka
from tests.support.gateway import Gateway
from tests.support.peers import require_peer
from tests.support.waiting import wait_until
from tidegate.kafka_admin import KafkaAdmin
from tidegate.kafka_admin.streams import create_stream
from tidegate_admin.observe.doctor.core import measure_core
from tidegate_admin.observe.state.model import Snapshot

of_admin: Any = confluent_kafka.admin  # its stubs do not export what stands in it

pytestmark = pytest.mark.timeout(DOWNLOAD_TIMEOUT_S + 120)

DEVICES = 10


@pytest.fixture(scope="module")
def gateway(kafka: ApacheKafka, tmp_path_factory: pytest.TempPathFactory) -> Iterator[Gateway]:
    with Gateway(tmp_path_factory.mktemp("gateway")) as gateway:
        gateway.ports["core"] = kafka.address.port
        gateway.start("bridge", "edge")
        assert gateway.start_fleet(devices=DEVICES, rate_hz=50.0, seconds=1).wait(60) == 0
        gateway.settled()
        yield gateway


def test_a_gateway_moves_there_by_one_address(kafka: ApacheKafka, gateway: Gateway, tmp_path: Path) -> None:
    """An edge of the same name was there before, so that Kafka knows its producer ids, at higher sequences.

    No move was recorded, so the edge resends what the first cluster had.
    """
    with Gateway(tmp_path) as moving:
        moving.start("core", "bridge", "edge")
        fleet = moving.start_fleet(devices=DEVICES, rate_hz=50.0, name="moving")
        wait_until(lambda: len(moving.read("events")) > 500, 30, "events flow")
        moving.stop("bridge")
        before = moving.read("events")
        moving.ports["core"] = kafka.address.port
        moving.start("bridge")
        moving.end_fleet(fleet, "moving")
        assert moving.start_fleet(devices=DEVICES, rate_hz=50.0, seconds=0.1, name="moving").wait(60) == 0  # its flash
        moving.site.wait_drained()  # the other gateway has the same edge id, and reports to this cluster too
        after = [event for event in moving.read("events") if (event.device or "").startswith("moving")]
        read = {(event.device, event.payload) for event in (*before, *after)}
        assert before
        assert len(after) == len(read) == moving.acknowledged("moving")


def test_an_event_of_a_device_whose_clock_is_ahead_is_taken(gateway: Gateway) -> None:
    publish = [require_peer("mosquitto_pub"), "-V", "mqttv5", "-p", str(gateway.ports["edge"]), "-q", "1"]
    tomorrow_ms = (time.time_ns() // 1_000_000) + 24 * 3_600_000
    timed = ["-D", "publish", "user-property", "time", str(tomorrow_ms)]
    subprocess.run([*publish, "-i", "ahead", "-t", "clocks", "-m", "early", *timed], check=True, timeout=30)
    gateway.site.wait_drained()
    assert [event.event_time_ms for event in gateway.read("events") if event.device == "ahead"] == [tomorrow_ms]


@pytest.mark.parametrize("kafka", ["own"], indirect=True)  # other tests leave their edges and bridges
async def test_the_monitor_shows_it(kafka: ApacheKafka, gateway: Gateway) -> None:
    def is_whole(picture: Snapshot) -> bool:
        streams = {stream.name: stream for stream in picture.streams}
        return (
            [edge.name for edge in picture.edges if edge.online] == ["edge-1"]
            # The bridge that moved here and was killed is shown too, if it lived long enough to report.
            and sum(bridge.name.endswith(gateway.address("bridge")) for bridge in picture.bridges) == 1
            and [node.is_controller for node in picture.nodes] == [True]
            and "events" in streams
            and streams["events"].events > 0
            and picture.link.missing_streams == ()
        )

    async with watching(str(kafka.address)) as feed:
        await see(feed, is_whole)


@pytest.mark.parametrize("kafka", ["own"], indirect=True)
def test_status_shows_it(kafka: ApacheKafka, gateway: Gateway) -> None:
    def online() -> list[str]:
        return [one["name"] for one in Operator(str(kafka.address)).json("status")["sites"] if one["state"] == "online"]

    wait_until(lambda: online() == ["edge-1"], 60, "the edge has reported")


def test_streams_are_created_changed_and_deleted(kafka: ApacheKafka) -> None:
    check_streams(str(kafka.address))


def test_a_lower_retention_names_the_unread_events(kafka: ApacheKafka) -> None:
    check_unread_events(str(kafka.address))


def test_groups_are_described_reset_and_deleted(kafka: ApacheKafka) -> None:
    check_groups(str(kafka.address))


async def test_the_doctor_knows_what_kafka_forgets(kafka: ApacheKafka) -> None:
    assert (await measure_core(str(kafka.address))).producer_expiration_ms == 24 * 3_600_000


def test_events_are_tailed_and_topics_are_as_the_bridge_wants_them(kafka: ApacheKafka, gateway: Gateway) -> None:
    command = [sys.executable, "-m", "tidegate", "tail", "events", "--core", str(kafka.address)]
    tailed = subprocess.run(
        [*command, "--from", "earliest", "--count", "3"], capture_output=True, text=True, check=True, timeout=60
    )
    assert tailed.stdout.count(" edge-1 ") == 3
    resource = of_admin.ConfigResource(of_admin.ConfigResource.Type.TOPIC, "tidegate.edges")
    admin = AdminClient({"bootstrap.servers": str(kafka.address)})
    assert admin.describe_configs([resource])[resource].result(30)["cleanup.policy"].value == "compact"


async def test_latest_values_overtake_the_history(kafka: ApacheKafka, tmp_path: Path) -> None:
    stage = Stage(tmp_path)
    try:
        await check_latest_values(kafka.address, await stage.bridge_port(kafka.address))
    finally:
        await stage.close()


@pytest.mark.parametrize("codec", ["gzip", "producer"])
async def test_compressible_batches_are_padded_unless_kafka_then_refuses_them(
    kafka: ApacheKafka, tmp_path: Path, codec: str
) -> None:
    stream = f"frames-{codec}"
    async with KafkaAdmin(str(kafka.address)) as client:
        await create_stream(client, stream, partitions=1, replicas=None, settings={"compression.type": codec})
    frames, admin = [bytes(900_000)] * 4, AdminClient({"bootstrap.servers": str(kafka.address)})
    topic = of_admin.ConfigResource(of_admin.ConfigResource.Type.TOPIC, stream)

    def lower_the_limit() -> None:
        operation = of_admin.AlterConfigOpType.SET
        topic.add_incremental_config(of_admin.ConfigEntry("max.message.bytes", "9000", incremental_operation=operation))
        admin.incremental_alter_configs([topic])[topic].result(30)
        wait_until(
            lambda: admin.describe_configs([topic])[topic].result(30)["max.message.bytes"].value == "9000", 30, "set"
        )

    def stored_bytes() -> int:
        return sum(file.stat().st_size for file in tmp_path.parent.glob(f"kafka*/**/{stream}-0/*.log"))

    stage = Stage(tmp_path)
    try:
        async with FakeEdge("edge-1", await stage.bridge_port(kafka.address)) as edge:
            producer_id = (await edge.say_hello(stream)).producer_id
            assert producer_id is not None
            edge.send(cut(producer_id, 0, frames), stream=stream)
            assert [(ack.offset, ack.error) for ack in await edge.wait_for_acks(1)] == [(0, None)]
            assert stored_bytes() >= 4 * 900_000 // 32
            await asyncio.to_thread(lower_the_limit)
            edge.send(cut(producer_id, 4, frames), stream=stream)
            last = (await edge.wait_for_acks(2))[-1]
            assert (last.offset, last.error) == (4, None)
    finally:
        await stage.close()
        admin.delete_topics([stream])[stream].result(30)  # `stream fix` in a later test would find its low limit


def test_retention_follows_arrival(kafka: ApacheKafka, gateway: Gateway) -> None:
    retention.check_retention_follows_arrival(gateway)


def test_an_existing_stream_is_reported_and_fixed(kafka: ApacheKafka, gateway: Gateway) -> None:
    retention.check_existing_stream_is_fixed(gateway)


async def test_a_bridge_that_may_not_delete_keeps_events_and_warns(kafka: ApacheKafka) -> None:
    await retention.check_missing_permission(kafka.address)


async def test_an_old_batch_is_stored_once_though_kafka_forgets_its_producer(
    kafka: ApacheKafka, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    stage = Stage(tmp_path)
    try:
        await retention.check_old_batches_are_stored_once(kafka.address, stage, monkeypatch)
    finally:
        await stage.close()


async def test_sparkplug_aliases_resolve(kafka: ApacheKafka, tmp_path: Path) -> None:
    stage = Stage(tmp_path)
    try:
        await check_aliases_resolve(kafka.address, await stage.bridge_port(kafka.address))
    finally:
        await stage.close()
