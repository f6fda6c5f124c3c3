"""Tests that a client whose events wait for room in the backlog can still publish everything else."""

from dataclasses import replace

import pytest

from tests.broker.durable import DurableBench
from tidegate_broker.limits import EndpointLimits
from tidegate_wire.mqtt.packets import Pingreq, Pingresp, Puback, Publish, Pubrec, Will


@pytest.mark.parametrize("retain", [False, True])
def test_commands_are_acknowledged_ahead_of_events_that_wait(retain):
    site = DurableBench()
    lamp, controller = site.connect("lamp"), site.connect("controller")
    lamp.subscribe("local/lamp")
    site.disk.has_room = False
    for number in range(1, 6):
        controller.send(
            Publish(topic="power", payload=b"%d" % number, qos=1, packet_id=number),
            Publish(topic="local/lamp", payload=b"on", qos=1, packet_id=100, retain=retain),
        )
        site.commit()
        assert (controller.read(), lamp.payloads()) == ([Puback(packet_id=100)], [b"on"])
    site.disk.has_room = True
    site.commit()
    assert controller.read() == [Puback(packet_id=number) for number in range(1, 6)]
    assert site.stored == [b"1", b"2", b"3", b"4", b"5"]


@pytest.mark.parametrize(("count", "retain"), [(1, False), (3, False), (1, True)])
def test_what_is_for_the_host_waits_for_a_page_and_not_for_room(count, retain):
    site, taken = DurableBench(), []
    site.disk.own_topics, site.disk.take_own = ("local/answers/",), taken.append
    valve = site.connect("valve")
    site.disk.has_room = False
    for _ in ("a new topic", "a known one"):
        page = site.server.journal.page
        valve.send(
            *[
                Publish(topic="local/answers/1", payload=b"", qos=1, packet_id=n + 1, retain=retain)
                for n in range(count)
            ]
        )
        site.settle()
        assert site.server.journal.kept >= page
        assert valve.read() == [Puback(packet_id=n + 1) for n in range(count)]
    assert len(taken) == 2 * count


def refusing_power(limits=None):
    site = DurableBench(limits)
    site.disk.refuses_some, site.disk.refuses = True, lambda topic: site.disk.refuses_some and topic == "power"
    return site


def make_room(site):
    site.disk.refuses_some = False
    site.wait(1)
    site.commit()


def power(number, qos=1, **fields):
    return Publish(topic="power", payload=b"%d" % number, qos=qos, packet_id=number if qos else 0, **fields)


def test_a_hub_whose_readings_are_refused_goes_on_with_alarms_local_topics_and_pings():
    site = refusing_power()
    lamp, hub = site.connect("lamp"), site.connect("hub")
    lamp.subscribe("#")
    hub.send(power(1), power(2, qos=0), power(3, qos=2))
    hub.send(Publish(topic="alarm", payload=b"fire", qos=1, packet_id=4), Publish(topic="local/lamp", payload=b"on"))
    hub.send(Pingreq())
    site.commit()
    assert (hub.read(), site.stored) == ([Pingresp(), Puback(packet_id=4)], [b"fire"])
    assert lamp.payloads() == [b"1", b"2", b"3", b"fire", b"on"]
    site.disk.refuses_some = False
    hub.send(power(5))
    make_room(site)
    assert hub.read() == [Puback(packet_id=1), Pubrec(packet_id=3), Puback(packet_id=5)]
    assert site.stored == [b"fire", b"1", b"2", b"3", b"5"]
    assert (lamp.payloads(), site.server.intake.waiting_bytes) == ([b"5"], 0)


@pytest.mark.parametrize("qos", [1, 2])
@pytest.mark.parametrize("clean_start", [False, True])
def test_retransmissions_of_waiting_events_are_delivered_and_stored_once(qos, clean_start):
    site = refusing_power()
    lamp = site.connect("lamp")
    lamp.subscribe("#")
    for attempt in range(3):
        hub = site.connect("hub", clean_start=clean_start)
        hub.send(power(1, qos, dup=attempt > 0), power(2, qos, dup=attempt > 0), power(1, qos, dup=True))
        site.commit()
        assert hub.read() == []
    make_room(site)
    assert [packet.packet_id for packet in hub.read()] == [1, 2]
    assert site.stored == lamp.payloads() == [b"1", b"2"]


@pytest.mark.parametrize("clean_start", [False, True])
def test_the_waiting_event_of_a_client_that_left_is_stored_unless_its_session_will_resend_it(clean_start):
    site = refusing_power()
    sensor = site.connect("sensor", clean_start=clean_start, will=Will(topic="power", payload=b"gone"))
    sensor.send(power(1))
    sensor.drop()
    make_room(site)
    assert site.stored == [b"1"] * clean_start + [b"gone"]


@pytest.mark.parametrize("qos", [1, 2])
@pytest.mark.parametrize("meanwhile", ["offline", "connected again", "restart"])
def test_an_event_that_was_stored_after_its_client_left_is_not_stored_again(qos, meanwhile):
    site = refusing_power()
    hub = site.connect("hub", clean_start=True)
    hub.send(power(1, qos), power(2, qos))
    hub.drop()
    if meanwhile == "connected again":
        hub = site.connect("hub", clean_start=True)
    make_room(site)
    if meanwhile == "restart":
        site.restart()
    if meanwhile != "connected again":
        hub = site.connect("hub", clean_start=True)
    hub.send(power(1, qos, dup=True), power(2, qos, dup=True), power(3, qos, dup=True))
    site.commit()
    assert [packet.packet_id for packet in hub.read()] == [1, 2, 3]
    assert site.stored == [b"1", b"2", b"3"]


@pytest.mark.parametrize("leaves_first", [False, True])
def test_retransmissions_are_recognised_when_waiting_streams_were_stored_in_another_order(leaves_first):
    site = refusing_power()
    site.disk.refuses, site.disk.stream_of = lambda _topic: site.disk.refuses_some, lambda topic: topic
    events = [replace(power(number), topic=("gas", "power")[number % 2]) for number in range(1, 7)]
    hub = site.connect("hub", clean_start=True)
    hub.send(*events)
    if leaves_first:
        hub.drop()
    make_room(site)
    hub = site.connect("hub", clean_start=True)
    hub.send(*[replace(event, dup=True) for event in events])
    site.commit()
    assert len(hub.read()) == 6
    assert site.stored == [b"1", b"3", b"5", b"2", b"4", b"6"]


def test_a_sleeping_device_that_repeats_its_reading_and_packet_id_loses_no_waiting_event():
    site = refusing_power()
    for wake in range(4):
        sensor = site.connect("sensor", clean_start=True)
        if wake != 1:  # this first attempt is lost on the way
            sensor.send(power(1, dup=wake == 2))
        sensor.drop()
        make_room(site)
    assert site.stored == [b"1"] * 3


def test_waiting_events_exceed_the_limit_of_their_stream_only_a_little():
    site = refusing_power()
    hub = site.connect("hub")
    for _ in range(100):
        hub.publish("power", bytes(10_000), 1)
    site.disk.refuses = lambda _topic: len(site.stored) >= 5
    site.wait(1)
    site.commit()
    assert 5 <= len(site.stored) <= 10


@pytest.mark.parametrize("end", ["keep-alive", "gives up", "reconnects", "gives up unnoticed"])
def test_a_client_is_paused_only_when_memory_runs_out_and_then_has_no_will(end):
    site = refusing_power(EndpointLimits(held_bytes_max=100_000))
    lamp = site.connect("lamp")
    lamp.subscribe("local/state")
    hub = site.connect("hub", keep_alive_s=10, will=Will(topic="local/state", payload=b"offline"))
    for _ in range(100):
        hub.publish("power", bytes(1_000))
    site.wait(1)
    site.commit()
    assert hub.reading, "QoS 0 is shed"
    assert sum(loss.messages for loss in site.disk.losses) > 80
    while hub.reading:
        hub.publish("power", bytes(1_000), 1)
    assert 50_000 <= site.server.intake.waiting_bytes < 52_000
    site.wait(20 if end == "keep-alive" else 5)
    if end == "gives up unnoticed":
        make_room(site)
    if end == "reconnects":
        assert site.connect("hub").reading
    hub.drop()
    site.wait(1)
    assert lamp.payloads() == []
