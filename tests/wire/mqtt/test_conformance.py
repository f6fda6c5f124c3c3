"""Statements of the specifications that only a client at fault, or an unusual one, brings to light."""

import pytest

from tests.wire.mqtt.bench import V5, V311, Bench
from tidegate_wire.mqtt.errors import ReasonCode
from tidegate_wire.mqtt.packets import Connect, Pingreq, Pingresp, Puback, Pubcomp, Pubrec, Unsubscribe, Will
from tidegate_wire.mqtt.properties import Properties


@pytest.mark.parametrize(
    ("qos", "answers"), [(1, [Pubrec]), (1, [Pubcomp]), (2, [Puback]), (2, [Pubcomp]), (2, [Pubrec, Puback])]
)
def test_an_answer_of_the_wrong_kind_ends_the_connection_and_what_it_answered_comes_again(qos, answers):
    bench = Bench()
    client = bench.connect("c", clean_start=False)
    client.subscribe("t", qos)
    bench.connect("p").publish("t", b"x", qos)
    packet_id = client.read()[0].packet_id
    client.send(*(answer(packet_id=packet_id) for answer in answers))
    assert client.closed
    assert [packet.packet_id for packet in bench.connect("c", clean_start=False).read()] == [packet_id]


@pytest.mark.parametrize("sent", ["20", "90", "b0", "d0", "40020000", "40030007fe"])
def test_packets_of_servers_and_values_without_a_meaning_are_protocol_errors(sent):
    client = Bench().connect("c", version=V5)
    client.send_bytes(bytes.fromhex(sent))
    assert [packet.reason_code for packet in client.read()] == [ReasonCode.PROTOCOL_ERROR]
    assert client.closed


@pytest.mark.parametrize(("size_bytes", "told"), [(4, []), (8, [ReasonCode.PACKET_TOO_LARGE])])
def test_a_client_that_takes_no_connack_is_refused_and_throws_nobody_out(size_bytes, told):
    bench = Bench()
    first, second = bench.connect("c"), bench.socket(V5)
    second.send(Connect(client_id="c", version=V5, properties=Properties(maximum_packet_size=size_bytes)))
    assert [packet.reason_code for packet in second.read()] == told
    assert (first.closed, second.closed) == (False, True)


def test_an_answer_above_the_maximum_packet_size_is_left_out():
    client = Bench().connect("c", version=V5, properties=Properties(maximum_packet_size=40))
    client.send(Unsubscribe(packet_id=1, topic_filters=("t",) * 40), Pingreq())
    assert client.read() == [Pingresp()]


@pytest.mark.parametrize(("first_byte", "flags"), [(0x12, 0x02), (0x10, 0x03)])
@pytest.mark.parametrize(("protocol", "is_taken"), [(b"\0\6MQIsdp\3", True), (b"\0\4MQTT\4", False)])
def test_bits_of_connect_are_unused_in_3_1_and_reserved_later(first_byte, flags, protocol, is_taken):
    bench, body = Bench(), protocol + bytes([flags]) + b"\0\0\0\3old"
    bench.socket().send_bytes(bytes([first_byte, len(body)]) + body)
    assert ("old" in bench.server.connections) == is_taken


@pytest.mark.parametrize("version", [V311, V5])
def test_no_client_speaks_for_the_broker_but_a_bridge_tells_its_state(version):
    bench = Bench()
    dashboard = bench.connect("dashboard")
    dashboard.subscribe("$SYS/#")
    client = bench.connect("c", version=version, will=Will(topic="$SYS/broker/version", payload=b"false"))
    for topic in ("$SYS/broker/version", "$share/a/b") * 2:
        client.publish(topic, b"false", 1)
        code = ReasonCode.NOT_AUTHORIZED if version is V5 else ReasonCode.SUCCESS
        assert client.read() == [Puback(packet_id=1, reason_code=code)]
    client.publish("$SYS/broker/connection/c/state", b"1")
    client.drop()
    assert dashboard.payloads() == [b"1"]
