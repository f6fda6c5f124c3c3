"""Which servers `tidegate server remove` takes a name for, and which bridges leave with one."""

import pytest

from tests.support.gateway import Gateway
from tidegate.kafka_admin import KafkaAdmin
from tidegate.kafka_admin.streams import create_stream
from tidegate_admin.cluster.server_removal import ServerRemoval, choose_servers
from tidegate_admin.cluster.stream_append import append_records
from tidegate_admin.observe.state.forget import read_bridges
from tidegate_admin.observe.state.poller import wall_ms
from tidegate_wire.errors import ConfigError
from tidegate_wire.uplink.bridge_report import BridgeReport
from tidegate_wire.uplink.event import BRIDGES_STREAM

HOSTS = {"bridge-2": "old.example", "core-2": "old.example", "core-3": "new.example", "core-4": "new.example"}


def test_a_host_stands_for_its_node_and_then_its_bridge():
    assert choose_servers("Old.example.", HOSTS, HOSTS) == ["core-2", "bridge-2"]


def test_a_server_that_has_left_the_cluster_can_still_be_named():
    assert choose_servers("3", ["core-1"], HOSTS) == ["core-3"]


@pytest.mark.parametrize("present", [["core-3", "core-4"], ["core-4"]])
def test_the_host_of_a_node_and_its_replacement_is_not_guessed_at(present):
    with pytest.raises(ConfigError, match="the host of core-3, core-4"):
        choose_servers("new.example", present, HOSTS)


def test_a_server_that_is_completely_removed_no_longer_counts_for_its_host():
    assert choose_servers("new.example", ["core-4"], HOSTS, revoked=["core-3"]) == ["core-4"]


@pytest.mark.slow
async def test_further_bridges_that_start_during_a_removal_leave_too(tmp_path):
    async def report(name, *, online):
        record = BridgeReport(bridge=name, online=online, time_ms=wall_ms(), interval_ms=600_000)
        await append_records(admin, BRIDGES_STREAM, [(name, record.encode())])

    with Gateway(tmp_path) as gateway:
        gateway.start("core")
        core = gateway.address("core")
        async with KafkaAdmin(core) as admin:
            await create_stream(admin, BRIDGES_STREAM, partitions=1, replicas=1, settings={"cleanup.policy": "compact"})
            for name, online in {"other": True, "gw": False, "gw.2": False, "gw.3": True}.items():
                await report(name, online=online)
            progress = ServerRemoval(core, None, None).run(admin, "gw", only_plan=False)
            assert await anext(progress) == "waiting for the reports of gw.3 to stop"

            for name, online in {"gw.2": True, "gw.3": False, "gw.4": True}.items():
                await report(name, online=online)
            for name in ("gw.2", "gw.4"):
                assert await anext(progress) == f"waiting for the reports of {name} to stop"
                await report(name, online=False)
            (last,) = [line async for line in progress]
        assert (last.startswith("gw is removed"), list((await read_bridges(core, None))[0])) == (True, ["other"])
