"""Tests commands between real processes: kill -9 and released versions of the components."""

import asyncio

import pytest

import tidegate
from tests.e2e.valve import TIMEOUT_S, valve
from tests.support.cluster import Cluster
from tests.support.commits import V0_6_0, parts_of
from tests.support.device import Device
from tests.support.gateway import Gateway
from tests.support.processes import TidegatePart
from tests.support.waiting import until
from tidegate.kafka_admin import KafkaAdmin
from tidegate.kafka_admin.client import leader_of
from tidegate_devtools.local import topology
from tidegate_values.event import StreamPartition
from tidegate_wire.uplink.commands import COMMANDS_STREAM

pytestmark = [pytest.mark.slow, pytest.mark.timeout(300)]


@pytest.fixture
def parts(tmp_path):
    with Gateway(tmp_path, options={"edge": ["--reconnect-delay-s-max", "0.2"]}) as gateway:
        yield gateway


async def test_nothing_is_doubled_when_edge_bridge_and_leader_are_killed(parts, tmp_path):
    with Cluster(tmp_path, 3) as cluster:
        cluster.start()
        parts.start("edge")
        arguments = topology.bridge(parts.address("bridge"), cluster.bootstrap)
        with TidegatePart(arguments, tmp_path, name="first") as bridge, valve(parts) as device:
            async with tidegate.Gateway(cluster.bootstrap, timeout_s=TIMEOUT_S) as gateway:
                sents = await asyncio.gather(*(gateway.send("edge-1", "valve-3", n, once=True) for n in range(120)))
                async with KafkaAdmin(cluster.bootstrap) as admin:
                    leader = leader_of(await admin.describe_cluster(), StreamPartition(COMMANDS_STREAM, 0))
                await until(lambda: device.output().count("\n") > 10, "commands arrive", TIMEOUT_S)
                parts.kill("edge")
                bridge.kill()
                parts.launch("edge")
                with TidegatePart(arguments, tmp_path, name="second"):
                    await until(lambda: device.output().count("\n") > 60, "they go on", TIMEOUT_S)
                    cluster.kill(leader or 1)
                    sents.append(await gateway.send("edge-1", "valve-3", 120))
                    ends = [end for sent in sents async for end in sent.outcomes(TIMEOUT_S)]
            await until(lambda: device.output().endswith("120\n"), "the last is printed", TIMEOUT_S)
            got = [int(line) for line in device.output().split()]
    assert got == sorted(set(got))
    assert all(end.in_doubt or (end.ok and number in got) for number, end in enumerate(ends))
    assert sum(end.in_doubt for end in ends) <= 1


@pytest.mark.parametrize("old", ["edge", "bridge"])
async def test_a_command_passes_a_released_edge_or_bridge(parts, old):
    with parts_of(V0_6_0.python_path()):
        parts.start(old)
    parts.start("core", "bridge" if old == "edge" else "edge")
    with Device(parts.ports["edge"], "pump") as pump:
        pump.connect()
        pump.publish_acknowledged([b"event"])
    parts.site.wait_drained()
    async with tidegate.Gateway(parts.address("core"), timeout_s=TIMEOUT_S) as gateway:
        with valve(parts) as device:
            sent = await gateway.send("edge-1", "valve-3", "open")
            assert [end.status async for end in sent.outcomes(TIMEOUT_S)][-1] == "delivered"
            await until(lambda: device.output() == "open\n", "the device has it", TIMEOUT_S)
