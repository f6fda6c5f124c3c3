"""How a PUBLISH is split into reads makes no difference to anyone."""

import random
from dataclasses import asdict

import pytest

from tests.broker.bench import V5
from tests.broker.durable import DurableBench
from tidegate_broker.limits import EndpointLimits
from tidegate_wire.mqtt.encode import encode
from tidegate_wire.mqtt.packets import Publish
from tidegate_wire.mqtt.properties import Properties


def story(seed, cut):
    """All that clients heard, and the server kept and counted, if each PUBLISH is read in the pieces of `cut`."""
    chance = random.Random(seed)
    site = DurableBench(
        EndpointLimits(inflight_max=3, queued_messages_max=4, queued_bytes_max=chance.choice([900, 9000]))
    )
    clients = [site.connect("plain"), site.connect("kept", clean_start=False), site.connect("five", version=V5)]
    clients.append(site.connect("small", version=V5, properties=Properties(maximum_packet_size=100)))
    for client in clients:
        options = chance.choice([{}, {"no_local": True}, {"identifier": 7}]) if client.version is V5 else {}
        client.subscribe("#", chance.randrange(3), **options)
        client.subscribe("$share/all/shared", 1)
    heard = []
    for number in range(1, 150):
        client, qos, topic = chance.choice(clients), chance.randrange(2), chance.choice(["local/ä", "event", "shared"])
        payload = chance.randbytes(chance.choice([0, 1, 118, 300]))
        for piece in cut(
            encode(Publish(topic=topic, payload=payload, qos=qos, packet_id=qos * number), client.version)
        ):
            client.send_bytes(piece)
        if chance.random() < 0.3:
            site.commit()
        client = chance.choice(clients)
        heard.append(client.read())
        client.acknowledge(*(packet.packet_id for packet in heard[-1] if isinstance(packet, Publish) and packet.qos))
    site.commit()
    return heard, site.appended, site.disk.tables(), asdict(site.stats)


@pytest.mark.slow
@pytest.mark.parametrize("seed", range(20))
def test_whole_or_in_two_pieces_it_comes_to_the_same(seed):
    assert story(seed, lambda data: [data]) == story(seed, lambda data: [data[:3], data[3:]])


@pytest.mark.parametrize("qos", [0, 1, 2])
def test_payload_bytes_are_counted_whichever_way_a_message_takes(qos):
    site = DurableBench()
    device, small = site.connect("d"), site.connect("small", version=V5, properties=Properties(maximum_packet_size=50))
    for client in (device, small):
        client.subscribe("t", qos)
    for number, size_bytes in enumerate((1, 10, 100), 1):
        device.send(Publish(topic="t", payload=bytes(size_bytes), qos=qos, packet_id=qos and number, retain=number > 2))
    site.connect("late").subscribe("t", qos)
    assert (site.stats.payload_bytes_received, site.stats.payload_bytes_delivered) == (111, 111 + 11 + 100)
    small.read()
    for _ in range(2):
        small.subscribe("$share/g/t")
    assert site.stats.shared_subscriptions_now == 1
    small.drop()
    assert site.stats.shared_subscriptions_now == 0
