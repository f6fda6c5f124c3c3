"""The edge's disk fails a sync (EIO, injected into the running process): what was acknowledged is safe all the same."""

from pathlib import Path

import pytest

from tests.support.device import Device
from tests.support.gateway import DEFAULT_STREAM, Gateway
from tests.support.injection import SYNCS, failing_syncs, injected
from tests.support.seeds import seeded
from tests.support.waiting import wait_until
from tidegate_wire.mqtt.packets import Puback, Publish, Suback, Subscribe, Subscription


@pytest.mark.slow
@pytest.mark.peer("strace")
def test_an_edge_whose_sync_fails_says_so_and_goes_on_by_itself_when_the_disk_works_again(
    tmp_path: Path,
) -> None:
    chance = seeded()
    with Gateway(tmp_path) as gateway:
        gateway.start("core", "bridge", "edge")
        fleet = gateway.start_fleet(devices=10, rate_hz=50.0)
        wait_until(lambda: gateway.acknowledged() > 100, 20, "the edge takes events")
        edge = gateway.part("edge")
        with failing_syncs(edge.pid, tmp_path / "strace.log", first=chance.randrange(1, 60)):
            wait_until(lambda: "EIO" in (tmp_path / "strace.log").read_text(), 90, "a sync fails")  # on a busy disk
            edge.wait_for_log("event_log.disk_failed", 20)
            gateway.wait_until_holds()  # The complete time stands still while the disk fails.
        assert "the event log in" in edge.output()
        assert "Traceback" not in edge.output()
        acknowledged = gateway.acknowledged()
        assert acknowledged > 0
        wait_until(lambda: gateway.acknowledged() > acknowledged, 20, "the edge takes events again")
        gateway.end_fleet(fleet)
        gateway.assert_holds()


@pytest.mark.slow
@pytest.mark.peer("strace")
def test_an_event_whose_sync_failed_is_not_acknowledged_and_what_was_acknowledged_before_is_delivered_once(
    tmp_path: Path,
) -> None:
    safe = [b"safe %d" % number for number in range(100)]
    with Gateway(tmp_path) as gateway, Device(gateway.ports["edge"], "pump-7") as device:
        gateway.start("edge")  # alone, so that the uplink commits nothing
        device.connect()
        device.publish_acknowledged(safe)
        edge = gateway.part("edge")
        with failing_syncs(edge.pid, tmp_path / "strace.log"):
            device.publish(b"unsafe", packet_id=101)
            edge.wait_for_log("event_log.disk_failed", 20)
            with pytest.raises(TimeoutError):
                device.receive(Puback, 0.5)
        with pytest.raises(ConnectionError):
            device.receive(Puback)
        edge.wait_for_log("edge.ready", 20, times=2)
        gateway.start("core", "bridge")
        device.connect()
        device.publish(b"unsafe", packet_id=101, dup=True)  # whether or not it is on the disk after all
        assert device.receive(Puback).packet_id == 101
        gateway.settled()
        assert [event.payload for event in gateway.read(DEFAULT_STREAM)] == [*safe, b"unsafe"]


@pytest.mark.slow
@pytest.mark.peer("strace")
def test_a_used_up_quota_is_waited_out_like_a_full_disk(tmp_path: Path) -> None:
    with Gateway(tmp_path) as gateway, Device(gateway.ports["edge"], "pump-7") as device:
        gateway.start("edge")
        device.connect()
        device.publish_acknowledged([b"before"])
        edge = gateway.part("edge")
        with injected(edge.pid, tmp_path / "strace.log", ["pwrite64", "fallocate"], "error=EDQUOT"):
            device.publish(b"meanwhile", packet_id=101)
            edge.wait_for_log("disk_full", 30)
        assert device.receive(Puback).packet_id == 101
        assert gateway.site.query("SELECT payload FROM all_events") == [(b"before",), (b"meanwhile",)]


@pytest.mark.slow
@pytest.mark.peer("strace")
@pytest.mark.parametrize("calls", [["pwrite64"], SYNCS], ids=["write", "sync"])
def test_while_the_card_hangs_devices_hear_each_other_and_nothing_is_acknowledged(tmp_path, calls):
    with (
        Gateway(tmp_path) as gateway,
        Device(gateway.ports["edge"], "switch") as switch,
        Device(gateway.ports["edge"], "lamp") as lamp,
    ):
        gateway.start("edge")
        switch.connect()
        lamp.connect()
        lamp.send(Subscribe(packet_id=1, subscriptions=(Subscription(topic_filter="light"),)))
        lamp.receive(Suback)
        with injected(gateway.part("edge").pid, tmp_path / "strace.log", calls, "delay_enter=600s"):
            for number in (1, 2, 3):
                switch.publish(b"%d" % number, number, topic="light")
                assert lamp.receive(Publish).payload == b"%d" % number
                with pytest.raises(TimeoutError):
                    switch.receive(Puback, 0.1)
        assert [switch.receive(Puback).packet_id for _ in range(3)] == [1, 2, 3]
