"""An edge's file system turns read-only, as ext4 does after an error. The site goes on, and its backlog arrives."""

import json
import subprocess

import pytest

from tests.support.device import Device
from tests.support.gateway import Gateway
from tests.support.injection import failing_syncs
from tests.support.power_cut import PowerCutDisks
from tests.support.waiting import wait_until
from tidegate_devtools.local.processes import TIDEGATE
from tidegate_wire.mqtt.packets import Puback, Publish, Suback, Subscribe, Subscription

pytestmark = [pytest.mark.slow, pytest.mark.peer("mkfs.xfs", "mkfs.ext4", "strace")]

SETTINGS = """
local = ["home/#"]
streams = [
    {name = "alarms", topics = ["alarms/#"], partition_by = "device", age_s_max = 3600, latest = true},
    {name = "climate", topics = ["climate/#"], interval_s_min = 3600},
]
"""
READINGS = [b"reading %05d " % number + bytes(200) for number in range(3_000)]
ALARMS = [b"alarm %d" % number for number in range(12)]


@pytest.fixture
def gateway(tmp_path):
    """An edge with a backlog, on a file system of its own. Core and bridge are not started yet."""
    (tmp_path / "edge.toml").write_text(SETTINGS)
    with PowerCutDisks(tmp_path, 1, size_mb=256) as disks:
        options = {"edge": ["--config", str(tmp_path / "edge.toml")]}
        with Gateway(tmp_path, options=options, data_dirs={"edge": disks.paths[1] / "edge"}) as gateway:
            gateway.start("edge")
            publish(gateway, "meter", READINGS)
            for number, alarm in enumerate(ALARMS):
                publish(gateway, f"door-{number}", [alarm], "alarms/door")
            yield gateway


def publish(gateway, name, payloads, topic=None):
    with Device(gateway.ports["edge"], name) as device:
        device.connect()
        device.publish_acknowledged(payloads, topic=topic)


def remount(gateway, options):
    subprocess.run(["mount", "-o", f"remount,{options}", gateway.data_dir("edge").parent], check=True)


def stored(gateway, stream="events"):
    return [event.payload for event in gateway.read(stream)]


def wait_for_status(gateway, text):
    command = [*TIDEGATE, "status", "--core", gateway.address("core")]
    wait_until(lambda: text in subprocess.run(command, capture_output=True, text=True, check=False).stdout, 60, text)


def subscribed(device, topic):
    device.connect()
    device.send(Subscribe(packet_id=1, subscriptions=(Subscription(topic_filter=topic),)))
    device.receive(Suback)


def assert_only_local_topics_work(gateway):
    with Device(gateway.ports["edge"], "lamp") as lamp, Device(gateway.ports["edge"], "switch") as switch:
        subscribed(lamp, "home/lamp")
        switch.connect()
        switch.publish(b"an event", 9)
        switch.publish_acknowledged([b"on"], topic="home/lamp")
        assert lamp.receive(Publish).payload == b"on"
        with pytest.raises(TimeoutError):
            switch.receive(Puback, 0.5)


def assert_backlog_arrives(gateway):
    wait_until(lambda: len(gateway.read("events", "alarms")) >= len(READINGS + ALARMS), 60, "the backlog arrives")
    assert (stored(gateway), sorted(stored(gateway, "alarms"))) == (READINGS, sorted(ALARMS))


@pytest.mark.parametrize("end", [Gateway.stop, Gateway.kill])
def test_an_edge_that_starts_on_a_read_only_card_forwards_its_backlog_once_through_restart_and_repair(gateway, end):
    end(gateway, "edge")
    remount(gateway, "ro")
    gateway.start("core", "bridge", "edge")
    assert_only_local_topics_work(gateway)
    assert_backlog_arrives(gateway)
    wait_for_status(gateway, "SD card or disk has failed")
    end(gateway, "edge")
    gateway.start("edge")
    gateway.part("edge").wait_for_log("uplink.resumed", 60, 2)
    starts = gateway.part("edge").output().count("edge.ready")
    remount(gateway, "rw")
    gateway.part("edge").wait_for_log("edge.ready", 60, starts + 1)
    publish(gateway, "meter", [b"after"])
    gateway.settled()
    assert (stored(gateway), len(stored(gateway, "alarms"))) == ([*READINGS, b"after"], len(ALARMS))
    assert "Traceback" not in gateway.part("edge").output()


def test_devices_stay_connected_when_the_file_system_aborts(gateway):
    with Device(gateway.ports["edge"], "panel") as panel:
        subscribed(panel, "home/lamp")
        remount(gateway, "abort")
        panel.publish(b"not stored", 1)
        gateway.part("edge").wait_for_log("event_log.disk_failed", 60)
        assert_only_local_topics_work(gateway)
        assert panel.receive(Publish).payload == b"on"
    gateway.start("core", "bridge")
    assert_backlog_arrives(gateway)
    wait_for_status(gateway, "SD card or disk has failed")
    gateway.stop("edge")


def back_up(gateway, copy):
    subprocess.run([*TIDEGATE, "edge", "backup", copy, "--data-dir", gateway.data_dir("edge")], check=True)


@pytest.mark.parametrize("end", [Gateway.stop, Gateway.kill])
def test_a_stopped_edges_read_only_card_can_be_backed_up(gateway, tmp_path, end, capfd):
    publish(gateway, "freezer", [b'{"value": 1}', b'{"value": 2}'], "climate/freezer")  # the second one is held
    end(gateway, "edge")
    remount(gateway, "ro")
    back_up(gateway, tmp_path / "copy.db")
    assert f"{len(READINGS + ALARMS) + 2:,} events" in capfd.readouterr().err


def test_held_events_on_a_dead_card_are_reported_and_a_backup_rescues_them(gateway, tmp_path):
    values = [b'{"value": %d}' % number for number in range(3)]
    publish(gateway, "freezer", values, "climate/freezer")
    remount(gateway, "abort")
    gateway.start("core", "bridge")
    assert_backlog_arrives(gateway)
    wait_for_status(gateway, "held events that can't be forwarded: 1")
    copy, card = tmp_path / "copy.db", tmp_path / "new-card"
    back_up(gateway, copy)
    gateway.stop("edge")
    subprocess.run([*TIDEGATE, "edge", "restore", copy, "--data-dir", card], check=True)
    gateway.data_dirs["edge"] = card
    gateway.start("edge")
    wait_until(lambda: stored(gateway, "climate") == [values[0], values[-1]], 60, "the last value arrives")
    assert stored(gateway) == READINGS


def test_damage_halts_only_its_own_stream_after_the_events_before_it(gateway):
    gateway.stop("edge")
    path = gateway.data_dir("edge") / "event-log.db"
    path.write_bytes(path.read_bytes().replace(b"reading 0200", b"rEading 0200"))
    remount(gateway, "ro")
    gateway.start("core", "bridge", "edge")
    wait_for_status(gateway, "stored events can't be forwarded")
    wait_until(lambda: len(stored(gateway, "alarms")) == len(ALARMS), 60, "the other stream arrives")
    arrived = stored(gateway)
    assert arrived == READINGS[: len(arrived)]
    assert 1_800 < len(arrived) <= 2_000


def test_an_edge_that_can_read_nothing_serves_local_topics_and_claims_no_completeness(gateway):
    gateway.stop("edge")
    (gateway.data_dir("edge") / "event-log.db").write_bytes(b"\xff" * 100_000)
    remount(gateway, "ro")
    gateway.start("core", "bridge", "edge")
    assert_only_local_topics_work(gateway)
    wait_for_status(gateway, "its backlog is unknown")
    assert {json.loads(report)["complete_ms"] for report in stored(gateway, "tidegate.edges")} == {0}


def test_when_the_card_works_again_retained_messages_stay_and_qos_0_events_get_a_loss_record(gateway, tmp_path):
    with Device(gateway.ports["edge"], "lamp") as lamp:
        with failing_syncs(gateway.part("edge").pid, tmp_path / "strace.log"):
            lamp.connect()
            gateway.part("edge").wait_for_log("event_log.disk_failed", 60)
            lamp.publish(b"nobody resends this", 0, qos=0)
            lamp.send(Publish(topic="home/state", payload=b"on", qos=1, packet_id=1, retain=True))
            lamp.receive(Puback)
        gateway.part("edge").wait_for_log("edge.ready", 60, 2)
        subscribed(lamp, "home/state")
        assert lamp.receive(Publish).payload == b"on"
    gateway.start("core", "bridge")
    gateway.settled()
    assert_backlog_arrives(gateway)
    assert [loss.count for loss in gateway.losses()] == [1]
