"""A bridge keeps Sparkplug births, and a consumer that never saw them resolves aliases."""

from structlog.testing import capture_logs

from tests.bridge.birth_checks import DATA, birth, check_aliases_resolve, publish
from tests.support.waiting import until
from tidegate_bridge.errors import CoreUnreachable
from tidegate_bridge.kafka.client import KafkaClient
from tidegate_bridge.uplink import births
from tidegate_wire.sparkplug.births import BIRTHS_STREAM


async def test_a_consumer_gets_the_birth_of_that_site_and_that_time(stage):
    core = await stage.core()
    await check_aliases_resolve(core, await stage.bridge_port(core))
    assert len(await stage.read(core, BIRTHS_STREAM)) == 3


async def test_events_pass_while_births_cannot_be_written(stage, monkeypatch):
    core, produce = await stage.core(), KafkaClient.produce

    async def failing(client, topic, *arguments):
        if topic == BIRTHS_STREAM:
            raise CoreUnreachable("the partition has no leader")
        return await produce(client, topic, *arguments)

    port = await stage.bridge_port(core)
    with monkeypatch.context() as patch, capture_logs() as logs:
        patch.setattr(KafkaClient, "produce", failing)
        assert (await publish(port, "plant-1", birth("m"), DATA)).error is None
        await until(lambda: any(line["event"] == "births_not_written" for line in logs), "the warning")
    await until(lambda: stage.read(core, BIRTHS_STREAM), "a birth is stored", 300, every_s=0.05)


async def test_a_site_can_add_only_so_many_births(stage, monkeypatch):
    monkeypatch.setattr(births, "EDGE_BYTES_MAX", 1_000)
    core = await stage.core()
    port = await stage.bridge_port(core)
    await publish(port, "flooding", *[birth("m")] * 50)
    await publish(port, "quiet", birth("m"))
    assert [bool(record.value) for record in await stage.read(core, BIRTHS_STREAM)] == [True, True, False, True]
