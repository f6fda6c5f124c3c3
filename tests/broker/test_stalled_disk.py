"""While a sync stalls, only the packets that depend on it wait."""

import pytest

from tests.broker.bench import V5
from tests.broker.durable import DurableBench
from tidegate_wire.mqtt.packets import Disconnect, Pingreq, Pingresp, Puback, Pubcomp, Pubrec, Pubrel


@pytest.mark.parametrize("topic", ["local/state", "state"])
@pytest.mark.parametrize(("qos", "ack"), [(1, Puback), (2, Pubrec)])
@pytest.mark.parametrize("subscribed_qos", [0, 1])
def test_a_client_whose_acknowledgements_are_pending_gets_messages_and_pings(topic, qos, ack, subscribed_qos):
    site = DurableBench()
    lamp, switch = site.connect("lamp", clean_start=False), site.connect("switch")
    lamp.subscribe("local/set", subscribed_qos)
    lamp.publish(topic, b"on", qos, retain=True)
    lamp.publish("local/needs-no-disk", b"", 1, packet_id=2)
    switch.publish("local/set", b"off", 1)
    lamp.send(Pingreq())
    command, pong = lamp.read()
    assert (command.payload, pong) == (b"off", Pingresp())
    site.commit()
    assert lamp.read() == [ack(packet_id=1), Puback(packet_id=2)]


def test_messages_overtake_a_pending_pubcomp_and_pubrel():
    site = DurableBench()
    lamp, switch = site.connect("lamp", clean_start=False), site.connect("switch")
    lamp.subscribe("local/set", 2)
    lamp.publish("state", b"on", 2, packet_id=7)
    switch.publish("local/set", b"first", 2)
    site.commit()
    lamp.read()
    lamp.send(Pubrel(packet_id=7), Pubrec(packet_id=1))
    switch.publish("local/set", b"second")
    assert [packet.payload for packet in lamp.read()] == [b"second"]
    site.commit()
    assert lamp.read() == [Pubcomp(packet_id=7), Pubrel(packet_id=1)]


def test_disconnect_stays_the_last_packet():
    site = DurableBench()
    lamp = site.connect("lamp", version=V5)
    lamp.publish("local/state", b"on", 1, retain=True)
    site.connect("lamp")
    site.commit()
    assert [type(packet) for packet in lamp.read()] == [Puback, Disconnect]
    assert lamp.closed


def test_pingresp_overtakes_a_qos_2_delivery_that_waits_for_the_disk():
    site = DurableBench()
    lamp, switch = site.connect("lamp", clean_start=False), site.connect("switch")
    lamp.subscribe("local/set", 2)
    switch.publish("local/set", b"on", 2)
    lamp.send(Pingreq())
    assert lamp.read() == [Pingresp()]
    site.commit()
    assert lamp.payloads() == [b"on"]


def test_a_new_message_before_the_retransmissions_does_not_make_duplicates_of_them():
    """paho-mqtt sends what is published while it waits for CONNACK, and retransmits afterwards."""
    site = DurableBench()
    for packet_ids in ([20, 21], [22, 20, 21]):
        meter = site.connect("meter", clean_start=False)
        for number in packet_ids:
            meter.publish("state", b"%d" % number, 1, packet_id=number, dup=number < packet_ids[0])
    site.commit()
    assert site.stats.messages_appended == 3
    assert meter.read() == [Puback(packet_id=number) for number in packet_ids]
