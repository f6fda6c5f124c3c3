"""Tests that a client which reaches a limit is told, and that other clients are not affected."""

import pytest
from structlog.testing import capture_logs

from tests.broker.bench import V5, V311
from tests.broker.durable import DurableBench
from tidegate_broker import EndpointLimits
from tidegate_wire.mqtt import encode
from tidegate_wire.mqtt.errors import ConnectReturnCode, ReasonCode
from tidegate_wire.mqtt.packets import Puback, Pubcomp, Publish, Pubrec, Pubrel, Will
from tidegate_wire.mqtt.properties import Properties

SMALL = EndpointLimits(payload_bytes_max=100, packet_bytes_max=3_000)
TOO_MUCH = pytest.mark.parametrize(
    ("topic", "size_bytes"),
    [("t", 101), ("t", 4_000), ("t", 300_000), ("é" * 600, 1), ("t" * 65_535, 1), ("a/" * 40, 1)],
    ids=["payload", "packet", "long packet", "topic", "longest topic", "levels"],
)


def warnings(logs):
    return [(line["event"], line["client_id"]) for line in logs if line["log_level"] == "warning"]


@TOO_MUCH
@pytest.mark.parametrize("piece_bytes", [7, 65_536, 1_000_000])
def test_an_mqtt_5_client_is_told_of_a_message_that_is_too_large_and_goes_on(topic, size_bytes, piece_bytes):
    site = DurableBench(SMALL)
    camera = site.connect("camera", version=V5)
    messages = [("t", bytes(100)), (topic, b"2" * size_bytes), ("t", b"next")]
    data = b"".join(encode(Publish(topic=t, payload=p, qos=1, packet_id=n), V5) for n, (t, p) in enumerate(messages, 1))
    for start in range(0, len(data), piece_bytes):
        camera.send_bytes(data[start : start + piece_bytes])
    site.commit()
    reason = ReasonCode.QUOTA_EXCEEDED if topic == "t" else ReasonCode.TOPIC_NAME_INVALID
    assert camera.read() == [Puback(packet_id=1), Puback(packet_id=2, reason_code=reason), Puback(packet_id=3)]
    assert (site.stored, site.disk.losses) == ([bytes(100), b"next"], [])


@TOO_MUCH
@pytest.mark.parametrize(("qos", "dup"), [(1, True), (1, False), (2, True)])
def test_the_second_try_of_an_mqtt_3_client_is_acknowledged_once_it_is_written_down(topic, size_bytes, qos, dup):
    site = DurableBench(SMALL)
    camera = site.connect("camera")
    camera.publish(topic, bytes(size_bytes), qos)
    site.wait(0.5)
    assert (camera.closed, camera.read()) == (True, [])
    camera = site.connect("camera")
    camera.publish(topic, bytes(size_bytes), qos, dup=dup)
    camera.publish("t", b"next", 1, packet_id=2)
    assert camera.read() == []
    site.commit()
    assert camera.read() == [(Puback if qos == 1 else Pubrec)(packet_id=1), Puback(packet_id=2)]
    assert [(loss.client_id, loss.messages, loss.size_bytes) for loss in site.disk.losses] == [
        ("camera", 1, size_bytes)
    ]
    assert site.stored == [b"next"]
    camera.send(Pubrel(packet_id=1))
    assert camera.read() == [Pubcomp(packet_id=1)]


def test_an_alias_is_set_by_a_message_that_is_refused_and_gets_no_long_topic_in():
    site = DurableBench(SMALL)
    camera = site.connect("camera", version=V5)
    for topic, size_bytes in (("t" * 2_000, 1), ("", 1), ("t", 4_000), ("", 1)):
        camera.publish(topic, bytes(size_bytes), 1, properties=Properties(topic_alias=1))
    camera.publish("t", b"x", 1, properties=Properties(user_properties=(("a", "b"),) * 101))
    site.commit()
    assert [packet.reason_code for packet in camera.read()] == [0x90, 0x90, 0x97, 0, 0x97]


def test_what_the_uplink_can_not_carry_is_refused_unless_it_stays_local():
    site = DurableBench()
    site.disk.event_bytes_max = 1_000
    device = site.connect("d", version=V5)
    for topic, size_bytes in (("t", 999), ("t", 1_000), ("local/t", 5_000)):
        device.publish(topic, bytes(size_bytes), 1)
    device.publish("t", bytes(1_000))
    site.commit()
    assert [packet.reason_code for packet in device.read()] == [0, 0x97, 0]
    assert [loss.size_bytes for loss in site.disk.losses] == [1_000], "at QoS 0 nobody can be told"


def test_the_site_works_with_a_full_backlog_and_a_full_intake():
    site = DurableBench(EndpointLimits(held_bytes_max=50_000))
    lamp, meter = site.connect("lamp"), site.connect("meter")
    lamp.subscribe("+/lamp")
    switch = site.connect("switch", will=Will(topic="will/lamp", payload=b"gone"))
    meters = [meter, site.connect("second meter")]
    for one in meters:
        while one.reading:
            one.publish("power", b"1", 1)
    site.disk.has_room = False
    site.wait(1)
    while meter.reading:
        meter.publish("power", b"1", 1)
    held_bytes = site.stats.held_bytes
    for _ in range(1_000):
        switch.publish("set/lamp", b"on")
    assert (len(lamp.payloads()), site.stats.held_bytes, meter.reading) == (1_000, held_bytes, False)
    switch.publish("local/lamp", b"local", 1, retain=True)
    switch.publish("set/lamp", b"event", 1, packet_id=2)
    site.commit()
    assert (switch.read(), meter.read()) == ([Puback(packet_id=1)], [])
    switch.drop()
    assert lamp.payloads() == [b"local", b"event", b"gone"]
    site.disk.has_room = True
    site.wait(1)
    site.commit()
    assert sum(loss.messages for loss in site.disk.losses) == 1_000
    assert set(site.stored) == {b"1", b"event", b"gone"}
    assert (sum(len(one.read()) for one in meters), site.stats.held_bytes) == (site.stored.count(b"1"), 0)


@pytest.mark.parametrize("clean_start", [True, False])
def test_a_subscriber_gets_every_retained_message_and_one_that_does_not_fit_is_named(clean_start):
    site = DurableBench(EndpointLimits(retained_messages_max=500, queued_messages_max=5, queued_bytes_max=2_000))
    plant = site.connect("plant")
    with capture_logs() as logs:
        for number in range(503):
            plant.publish(f"state/{number}", bytes(100), 1, retain=True)
    assert (warnings(logs), site.stats.retained_dropped) == ([("mqtt_not_retained", "plant")], 3)
    dashboard = site.connect("dashboard", clean_start=clean_start)
    got = dashboard.subscribe("#", 1)
    plant.publish("live", b"x", 1)
    for packet in got:
        dashboard.acknowledge(packet.packet_id)
        got += dashboard.read()
    assert len({packet.topic for packet in got}) == 501


def test_without_retain_available_mqtt_5_is_told_and_mqtt_3_goes_on():
    site = DurableBench(EndpointLimits(retain_available=False))
    new, old = site.connect("new", version=V5), site.connect("old")
    assert new.connack.properties.retain_available == 0
    for client in (new, old):
        client.publish("t", b"x", 1, retain=True)
    site.commit()
    assert [packet.reason_code for packet in new.read() + old.read()] == [ReasonCode.RETAIN_NOT_SUPPORTED, 0]
    assert old.subscribe("#") == []


def test_a_full_queue_is_logged_and_the_absent_do_not_starve_those_who_are_there():
    site = DurableBench(EndpointLimits(queued_bytes_total_max=1_000))
    absent, there = site.connect("absent", clean_start=False), site.connect("there")
    for client in (absent, there):
        client.subscribe("t", 1)
    absent.drop()
    with capture_logs() as logs:
        for _ in range(10):
            there.publish("t", b"x", 1)
    assert (len(there.payloads()), warnings(logs)) == (10, [("mqtt_queue_full", "absent")])


@pytest.mark.parametrize(
    ("version", "code"), [(V5, ReasonCode.SERVER_BUSY), (V311, ConnectReturnCode.SERVER_UNAVAILABLE)]
)
def test_one_client_too_many_hears_that_the_server_is_busy(version, code):
    site = DurableBench(EndpointLimits(connections_max=1))
    site.connect("first")
    with capture_logs() as logs:
        assert site.connect("second", version=version).connack.reason_code is code
        assert site.connect("first").connack.reason_code == 0
    assert warnings(logs) == [("mqtt_server_busy", "second")]


def test_two_devices_with_one_id_are_named_once():
    site = DurableBench()
    with capture_logs() as logs:
        for _ in range(10):
            site.connect("ESP8266Client")
            site.wait(1)
    assert (warnings(logs), site.stats.client_id_conflicts) == ([("mqtt_client_id_used_twice", "ESP8266Client")], 8)


def test_where_not_even_memory_has_room_local_commands_go_on_and_a_client_that_is_not_read_has_no_will():
    site = DurableBench(EndpointLimits(held_bytes_max=50_000))
    site.disk.has_room = False
    lamp, switch = site.connect("lamp"), site.connect("switch")
    lamp.subscribe("+/lamp")
    camera = site.connect("camera", keep_alive_s=10, will=Will(topic="will/lamp", payload=b"gone"))
    for one in (site.connect("second"), site.connect("third"), camera):
        while one.reading:
            one.publish("picture", bytes(20_000), 1)
    assert site.server.intake.is_overfull
    switch.publish("local/lamp", b"on", 1)
    site.wait(14)
    assert (switch.read(), lamp.payloads()) == ([Puback(packet_id=1)], [b"on"])
    site.wait(2)
    assert (camera.read(), lamp.payloads(), "camera" in site.server.connections) == ([], [], False)
