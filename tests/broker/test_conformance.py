"""Tests the rules of the MQTT specifications that only a faulty or unusual client exercises."""

import pytest

from tests.broker.bench import V5, V311, Bench
from tidegate_broker.limits import EndpointLimits
from tidegate_wire.mqtt.errors import ReasonCode
from tidegate_wire.mqtt.packets import (
    Connect,
    Pingreq,
    Pingresp,
    Puback,
    Pubcomp,
    Publish,
    Pubrec,
    Subscribe,
    Subscription,
    Unsubscribe,
    Will,
)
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


@pytest.mark.parametrize(
    ("first_byte", "flags"), [(0x12, 0x02), (0x1F, 0x02), (0x10, 0x03), (0x10, 0x0A), (0x10, 0x32)]
)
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


@pytest.mark.parametrize("is_allowed", [True, False])
@pytest.mark.parametrize("character", "\1\r\x1f\x7f\x9f\ufdd0\uffff\U0010fffe \xa0\ufeff\U0001f321")
def test_control_characters_end_a_connection_only_where_they_are_not_allowed(character, is_allowed):
    bench, text = Bench(EndpointLimits(allow_control_characters=is_allowed)), f"a{character}"
    is_refused = not is_allowed and character not in " \xa0\ufeff\U0001f321"
    for packet in (
        Connect(version=V5, client_id=text),
        Connect(version=V5, client_id="c", username=text),
        Connect(version=V5, client_id="c", will=Will(topic=text, payload=b"")),
        Publish(topic=text),
        Publish(topic="t", properties=Properties(content_type=text)),
        Subscribe(packet_id=1, subscriptions=(Subscription(topic_filter=text),)),
        Unsubscribe(packet_id=1, topic_filters=(text,)),
    ):
        client = bench.socket(V5) if isinstance(packet, Connect) else bench.connect("c", version=V5)
        client.send(packet)
        assert client.closed == is_refused, packet
        if is_refused:
            assert client.read()[0].reason_code == (0x85 if getattr(packet, "client_id", "") == text else 0x81)


def aliases(client):
    return [(packet.topic, packet.properties.topic_alias) for packet in client.read()]


@pytest.mark.parametrize("qos", [0, 1, 2])
@pytest.mark.parametrize("version", [V311, V5])
def test_a_subscriber_is_sent_as_many_topic_aliases_as_it_takes_on_this_connection(qos, version):
    bench, asked = Bench(), Properties(topic_alias_maximum=2, session_expiry_interval_s=60)
    client, other = bench.connect("c", version=V5, properties=asked), bench.connect("other", version=V5)
    client.subscribe("#", qos)
    other.subscribe("#", qos)
    device = bench.connect("device", version=version)
    for number, topic in enumerate("abcabc", 1):
        device.send(Publish(topic=topic, qos=qos, packet_id=qos and number))
    assert aliases(client) == [("a", 1), ("b", 2), ("c", None), ("", 1), ("", 2), ("c", None)]
    assert aliases(other) == [(topic, None) for topic in "abcabc"]
    client = bench.connect("c", version=V5, properties=asked, clean_start=False)
    device.publish("b", b"")
    assert aliases(client) == [*((topic, None) for topic in "abcabc" if qos), ("b", 1)]


def test_an_alias_changes_nothing_else_and_makes_no_packet_too_large():
    bench = Bench()
    client = bench.connect("c", version=V5, properties=Properties(topic_alias_maximum=1, maximum_packet_size=140))
    client.subscribe("t")
    for payload, alias in ((b"123456", None), (b"1", 1)):  # 127 bytes of properties: their length grows too
        client.send(Publish(topic="t", payload=payload, properties=Properties(content_type="x" * 124)))
        properties = Properties(content_type="x" * 124, topic_alias=alias)
        assert client.read() == [Publish(topic="t", payload=payload, properties=properties)]


def test_a_client_that_still_answers_has_five_seconds_to_reach_the_last_word():
    bench = Bench()
    client = bench.connect("c", version=V5)
    client.send_bytes(b"\x36\x00")
    for _ in range(6):
        assert not client.socket_gone
        client.send(Puback(packet_id=1))
        bench.wait(0.9)
    assert client.socket_gone
