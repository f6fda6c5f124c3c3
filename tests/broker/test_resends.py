"""Which retained messages count as a bridged broker's copies. tests/interop has the same with a real mosquitto."""

import pytest

from tests.broker.bench import V5, Bench
from tidegate_wire.mqtt.packets import Connect, Unsubscribe, Will


def private(bench):
    client = bench.socket()
    client.send(Connect(client_id="peer", is_bridge=True))
    return client


def notifying(bench, topic="$SYS/broker/connection/peer/state"):
    return bench.connect("peer", will=Will(topic=topic, payload=b"0", retain=True))


def unsubscribing(bench, topic_filter="room/#"):
    client = bench.connect("peer")
    client.send(Unsubscribe(packet_id=5, topic_filters=(topic_filter,)))
    return client


def subscribing(bench, *, retain_as_published=True):
    client = bench.connect("peer", version=V5)
    client.subscribe("room/+", no_local=True, retain_as_published=retain_as_published)
    return client


def is_marked(client, payload=b"4", topic="room/a", *, retain=True, **options):
    client.publish(topic, payload, 1, retain=retain, **options)
    client.bench.append_all()
    stored = client.bench.appended.pop()
    assert (stored.topic, stored.payload, stored.retain) == (topic, payload, retain)
    return stored.is_resent


@pytest.fixture
def bench():
    bench = Bench()
    earlier = bench.connect("peer")
    for topic in ("room/a", "room/b"):
        assert not is_marked(earlier, topic=topic)
    earlier.disconnect()
    return bench


@pytest.mark.parametrize("connect", [private, notifying, unsubscribing, subscribing])
def test_a_bridges_copies_are_marked_until_it_has_caught_up(bench, connect):
    bridge = connect(bench)
    assert [is_marked(bridge), is_marked(bridge)] == [True, True]
    bench.wait(3)
    assert not is_marked(bridge)
    assert is_marked(bridge, topic="room/b"), "a slow disk may have delayed a topic's first message"


@pytest.mark.parametrize(
    "connect",
    [
        lambda bench: bench.connect("peer"),
        lambda bench: notifying(bench, "room/a/status"),
        lambda bench: unsubscribing(bench, "room/a/set"),
        lambda bench: subscribing(bench, retain_as_published=False),
    ],
)
def test_a_sensor_that_connects_for_each_reading_is_no_bridge(bench, connect):
    assert not is_marked(connect(bench))


@pytest.mark.parametrize("message", [{"payload": b"5"}, {"topic": "room/new"}, {"retain": False}])
def test_news_are_not_marked(bench, message):
    assert not is_marked(private(bench), **message)


def test_a_late_first_message_is_live(bench):
    bridge = private(bench)
    bench.wait(11)
    assert not is_marked(bridge)


def test_a_copy_may_follow_a_long_queue_and_a_busy_bridges_readings_are_live(bench):
    bridge, marks = private(bench), []
    for _ in range(60):
        for _ in range(60):
            bridge.publish("room/bulk", b"1")
        marks.append(is_marked(bridge))
        bench.wait(1)
    assert marks == [True] * 31 + [False] * 29
    assert is_marked(bridge, topic="room/b")


def test_a_new_value_that_was_not_stored_is_new_when_it_is_retransmitted(bench):
    private(bench).publish("room/a", b"5", 1, retain=True, packet_id=7)
    bench.fail(bench.take_group())
    bridge = private(bench)
    assert not is_marked(bridge, b"5", packet_id=7, dup=True)
    assert is_marked(bridge, topic="room/b", packet_id=8, dup=True)
