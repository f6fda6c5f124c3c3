"""Tests a full disk: nothing more is acknowledged, nothing acknowledged is lost, and freeing space is enough to
recover.
"""

import time
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path

import pytest

from tests.support.gateway import DEFAULT_STREAM, Gateway
from tests.support.relay import Relay
from tests.support.tmpfs import SmallDisk, small_disk
from tests.support.waiting import wait_until

_MIB = 1024 * 1024
EDGE_DISK_BYTES = 48 * _MIB
"""Room for the reserve twice, a write-ahead log that was not copied yet, and some thousand events."""
CORE_DISK_BYTES = 32 * _MIB

OBSERVED_S = 1.5
"""How long it is watched that nothing happens."""
STILL_WITHIN_S = 10.0
"""From the edge's word that it is full: in this time thousands of events could be acknowledged."""


@contextmanager
def edge_on_small_disk(directory: Path, *options: str) -> Iterator[tuple[Gateway, SmallDisk, Relay]]:
    with small_disk(directory, EDGE_DISK_BYTES) as disk:
        edge = ["--disk-free-bytes-min", "0", "--reconnect-delay-s-max", "0.5", *options]
        with Gateway(directory, options={"edge": edge}, data_dirs={"edge": disk.path / "edge"}) as gateway:
            relay = gateway.site.add_relay()
            gateway.start("core", "bridge", "edge")
            yield gateway, disk, relay


def assert_nothing_is_acknowledged(gateway: Gateway) -> None:
    """Once the fleet has written down what was acknowledged before, on a busy machine some time later."""

    def is_still():
        acknowledged, published = gateway.acknowledged(), gateway.published()
        time.sleep(OBSERVED_S)
        if gateway.acknowledged() != acknowledged:
            return False
        assert acknowledged < published, "the fleet does not publish, so that nothing was tested"
        return True

    wait_until(is_still, STILL_WITHIN_S, "no event is acknowledged while there is no room")


@pytest.mark.slow
def test_an_edge_whose_disk_another_program_fills_goes_on_by_itself_when_there_is_room(tmp_path: Path) -> None:
    with edge_on_small_disk(tmp_path) as (gateway, disk, _):
        fleet = gateway.start_fleet(devices=10, rate_hz=50.0)
        wait_until(lambda: gateway.acknowledged() > 200, 20, "the edge takes events")
        disk.fill()
        edge = gateway.part("edge")
        edge.wait_for_log("event_log.appends_wait", 20)
        assert "disk_full" in edge.output()
        gateway.site.wait_drained()  # what it has still runs to the core, and is freed
        assert_nothing_is_acknowledged(gateway)
        before = gateway.acknowledged()
        disk.make_room()
        wait_until(lambda: gateway.acknowledged() > before, 20, "the edge takes events again")
        gateway.end_fleet(fleet)
        assert edge.running()
        gateway.assert_holds()


@pytest.mark.slow
def test_an_edge_whose_backlog_fills_its_disk_goes_on_when_the_uplink_is_back(tmp_path: Path) -> None:
    with edge_on_small_disk(tmp_path) as (gateway, disk, relay):
        relay.cut()
        (disk.path / "somebody-elses").write_bytes(bytes(disk.free_bytes - _MIB))
        fleet = gateway.start_fleet(devices=20, rate_hz=500.0, arguments=("--flash-events-max", "60000"))
        edge = gateway.part("edge")
        edge.wait_for_log("event_log.appends_wait", 60)
        assert disk.free_bytes < EDGE_DISK_BYTES / 4
        assert_nothing_is_acknowledged(gateway)
        relay.mend()
        edge.wait_for_log("event_log.appends_resume", 30)
        before = gateway.acknowledged()
        wait_until(lambda: gateway.acknowledged() > before, 30, "the edge takes events again")
        fleet.terminate()
        gateway.assert_holds()


@pytest.mark.slow
def test_an_edge_killed_while_its_disk_is_full_loses_nothing(tmp_path: Path) -> None:
    with edge_on_small_disk(tmp_path) as (gateway, disk, relay):
        relay.cut()
        fleet = gateway.start_fleet(devices=10, rate_hz=50.0)
        wait_until(lambda: gateway.acknowledged() > 200, 20, "the edge takes events")
        disk.fill()
        edge = gateway.part("edge")
        edge.wait_for_log("event_log.appends_wait", 20)
        gateway.kill("edge")
        acknowledged = gateway.acknowledged()
        disk.fill()
        relay.mend()
        gateway.start("edge")
        wait_until(lambda: len(gateway.read(DEFAULT_STREAM)) > 0, 20, "the edge sends what it has")
        older = f"SELECT 1 FROM all_events WHERE sequence <= {acknowledged} LIMIT 1"  # new ones may take their room
        wait_until(lambda: not gateway.site.query(older), 20, "the edge frees what it had")
        disk.make_room()
        gateway.end_fleet(fleet)
        gateway.assert_holds()


@pytest.mark.slow
@pytest.mark.parametrize("restarts", [False, True], ids=["running", "restarted"])
def test_a_core_with_a_full_disk_refuses_and_serves_reads_and_goes_on_when_there_is_room(
    tmp_path: Path, restarts: bool
) -> None:
    options = {"edge": ["--reconnect-delay-s-max", "0.5"], "bridge": ["--retry-ms", "500"]}
    with small_disk(tmp_path, CORE_DISK_BYTES) as disk, Gateway(tmp_path, options=options) as gateway:
        gateway.data_dirs["core"] = disk.path / "core"
        gateway.start("core", "bridge", "edge")
        fleet = gateway.start_fleet(devices=10, rate_hz=50.0)
        wait_until(lambda: len(gateway.read(DEFAULT_STREAM)) > 200, 20, "events reach the core")
        disk.fill()
        wait_until(lambda: gateway.site.backlog() > 500, 20, "events wait at the edge")
        before = gateway.read(DEFAULT_STREAM)
        assert len(before) > 200
        if restarts:
            gateway.kill("core")
            gateway.start("core")
        acknowledged = gateway.acknowledged()
        time.sleep(OBSERVED_S)
        during = gateway.read(DEFAULT_STREAM)
        assert [event.payload for event in during[: len(before)]] == [event.payload for event in before]
        wait_until(lambda: gateway.acknowledged() > acknowledged, 20, "the edge takes events all the while")
        disk.make_room()
        gateway.end_fleet(fleet)
        gateway.assert_holds()
        assert gateway.losses() == [], "a full disk is no reason to give a batch up"
        assert "partition_failed" not in gateway.part("core").output(), "nor for the core to give a partition up"
