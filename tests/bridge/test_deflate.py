"""Tests the uplink's deflate: the messages, the bridge's packets, and a real edge at a real bridge."""

# ruff: noqa: F811 # a test's argument has the name of an imported fixture

import asyncio
import zlib
from binascii import crc_hqx
from random import Random

import pytest

from tests.bridge.real_site import site  # noqa: F401 # a fixture
from tests.edge.support import event
from tests.support.relay import Relay
from tests.support.waiting import until
from tidegate_bridge.uplink import deflate_layer
from tidegate_bridge.uplink.deflate_layer import DeflateLayer
from tidegate_bridge.uplink.deflated_packets import DeflatedPackets
from tidegate_broker import EndpointLimits, MqttEndpoint
from tidegate_edge.uplink import broker_client, connector
from tidegate_runtime.address import Address
from tidegate_wire.mqtt.encode import encode
from tidegate_wire.mqtt.packets import Connect, Pingreq, ProtocolVersion, Puback, Publish
from tidegate_wire.records import Compression, RecordBatchBuilder
from tidegate_wire.uplink.deflate import MessageCodec
from tidegate_wire.uplink.messages import Ack, Batch, UplinkMessageError
from tidegate_wire.uplink.topics import UplinkKind, topic

V5 = ProtocolVersion.V5
BATCH, ACK, REPORT = (topic("shop", kind) for kind in (UplinkKind.BATCH, UplinkKind.ACK, UplinkKind.STATUS_REPORT))
READING = b'{"battery":100,"humidity":%d,"update":{"installed_version":8704,"latest_version":8704,"state":"idle"}}'


def batch(*values, sequence=0):
    builder = RecordBatchBuilder(7, 0, sequence, Compression.ZSTD)
    for value in values:
        builder.append(1_800_000_000_000 + sequence, b"sensor", value)
    return Batch(stream="events", partition=0, record_batch=builder.build(), sent_ms=sequence).encode()


def ack(sequence):
    return Ack(
        stream="events", partition=0, producer_id=7, producer_epoch=0, base_sequence=sequence, records=1
    ).encode()


def packet(name, payload, qos=1, packet_id=1):
    return encode(Publish(topic=name, payload=payload, qos=qos, packet_id=qos and packet_id), V5)


def by_hand(message):
    return crc_hqx(message, 0).to_bytes(2) + zlib.compress(message, wbits=-11)


def read_all(packets):
    return b"".join(iter(packets.next_piece, b""))


@pytest.mark.parametrize("seed", range(5))
def test_the_broker_gets_the_original_bytes_however_they_are_split(seed):
    chance, edge, original, sent, letters = Random(seed), MessageCodec(), b"", b"", set()
    for number in range(1, 200):
        noise = chance.randbytes(chance.choice((0, 30, 3_000, chance.randrange(8_000, 8_200), 33_700, 50_000)))
        readings = [READING % chance.randrange(99) for _ in range(chance.choice((1, 3, 70, 500)))]
        name, payload = chance.choice([(BATCH, batch(noise)), (BATCH, batch(*readings)), (REPORT, noise), ("x", noise)])
        ping = encode(Pingreq(), V5) if number % 7 == 0 else b""
        deflated = edge.deflate(name, payload)
        letters.add(deflated[0])
        original += packet(name, payload, packet_id=number) + ping
        sent += packet(*deflated, packet_id=number) + ping
    packets, received, position = DeflatedPackets(), [], 0
    while position < len(sent):
        size_bytes = chance.choice((1, 1, 2, 5, 100, 9_000))
        packets.receive(sent[position : position + size_bytes])
        received.append(read_all(packets))
        position += size_bytes
    assert b"".join(received) == original
    assert letters == {"b", "z", "s", "x", BATCH, REPORT}


def test_a_batch_with_zstd_shrinks_like_one_without():
    edge = MessageCodec()
    for number in range(3):
        letter, payload = edge.deflate(BATCH, batch(READING % number, READING % 50, sequence=number))
    assert letter == "z"
    assert len(payload) < 45


@pytest.mark.parametrize("kind", sorted(set(UplinkKind) - {"batch", "ack", "presence"}))
def test_messages_that_may_hold_secrets_are_not_deflated_and_change_no_size(kind):
    edge, secret = MessageCodec(), b'{"password":"correct horse battery staple"}'
    assert edge.deflate(topic("shop", kind), secret) == (topic("shop", kind), secret)
    assert edge.deflate(REPORT, secret) == MessageCodec().deflate(REPORT, secret)
    assert edge.deflate(BATCH, batch(secret)) == MessageCodec().deflate(BATCH, batch(secret))


def test_an_ack_after_a_missing_one_is_never_read_as_another():
    errors = 0
    for first in range(0, 3_000, 7):
        bridge, edge = MessageCodec(), MessageCodec()
        one, _, three = (bridge.deflate(ACK, ack(first + 4 * step)) for step in range(3))
        edge.inflate(*one)
        try:
            assert edge.inflate(*three) == (ACK, ack(first + 8))
        except UplinkMessageError:
            errors += 1
    assert errors > 50


@pytest.mark.parametrize(
    ("data", "reason"),
    [
        (packet("b", by_hand(bytes(10_000_000))), "exceeds the limit of 8192 bytes"),
        (packet("s", bytes(900_000))[:20], "exceeds the limit of 40960 bytes"),
        (packet("s", b"not deflate"), "damaged"),
        (packet("s", by_hand(b"x\0y")[:-1]), "damaged"),
        (packet("s", by_hand(b"x\0y") + b"more"), "damaged"),
        (packet("s", by_hand(b"\xff\0y")), "damaged"),
        (packet("z", by_hand(b"x\0" + batch(b"1")[:-1] + b"?")), "CRC"),
    ],
    ids=range(7),
)
def test_a_bad_packet_is_refused(data, reason):
    packets = DeflatedPackets()
    packets.receive(data)
    with pytest.raises(UplinkMessageError, match=reason):
        packets.next_piece()


def test_only_an_edge_that_deflates_gets_deflated_acks_and_a_delayed_puback():
    packets, puback, answer = DeflatedPackets(), encode(Puback(packet_id=1), V5), packet(ACK, ack(0), qos=0)
    command = packet(topic("shop", UplinkKind.COMMAND), b"{}", qos=0)
    packets.receive(packet(BATCH, batch(b"1")))
    read_all(packets)
    assert [packets.send(puback), packets.send(answer)] == [(puback, False), (answer, False)]
    packets.receive(packet(*MessageCodec().deflate(BATCH, batch(b"1"))))
    read_all(packets)
    assert packets.send(puback) == (puback, True)
    assert packets.send(command + answer) == (command + packet(*MessageCodec().deflate(ACK, ack(0)), qos=0), False)
    assert packets.send(puback) == (puback, False)


async def test_nothing_is_inflated_while_the_broker_waits_and_a_puback_needs_no_ack():
    stored, has_room, edge, count = [], asyncio.Event(), MessageCodec(), 600

    async def append(messages):
        await has_room.wait()
        stored.extend(message.payload for message in messages)

    endpoint = MqttEndpoint(append, limits=EndpointLimits(held_bytes_max=100_000, receive_maximum=count))
    reader, writer = await asyncio.open_connection(
        "127.0.0.1", (await endpoint.start(Address("127.0.0.1", 0), layer=DeflateLayer)).port
    )
    try:
        messages = [(REPORT, b"%32000d" % number) for number in range(count - 1)] + [(BATCH, batch(b"1"))]
        sent = [packet(*edge.deflate(*one), packet_id=number) for number, one in enumerate(messages, start=1)]
        writer.write(encode(Connect(client_id="shop", version=V5), V5) + b"".join(sent))
        await until(lambda: endpoint.stats.bytes_received > 32_000)
        await asyncio.sleep(0.1)
        assert endpoint.stats.bytes_received < count * 32_000 / 2
        has_room.set()
        await reader.readuntil(encode(Puback(packet_id=count), V5))
        assert stored == [payload for _, payload in messages]
    finally:
        writer.close()
        await endpoint.close()


async def cheapest_lone_event(site, edge, relay):
    """Return its segments and bytes. Others may have travelled with a status report."""
    costs = []
    for number in range(8):
        chunks, size_bytes = relay.chunks, relay.bytes_up + relay.bytes_down
        site.published.append(READING % number)
        await edge.log.append([event(0, payload=READING % number)])
        await site.all_arrive(edge)
        costs.append((relay.chunks - chunks, relay.bytes_up + relay.bytes_down - size_bytes))
    return tuple(map(min, zip(*costs, strict=True)))


async def test_a_lone_event_takes_two_small_segments_and_survives_lost_acks(site, monkeypatch):
    monkeypatch.setattr(deflate_layer, "PUBACK_DELAY_S_MAX", 2.0)  # the machine may be busy
    await site.bridge()
    with Relay(site.port) as relay:
        async with site.edge(relay.port) as edge:
            segments, size_bytes = await cheapest_lone_event(site, edge, relay)
            assert segments == 2
            assert size_bytes < 110
            relay.drop_publishes(b"/ack")
            await site.publish(edge, 3)
            await until(lambda: relay.packets_dropped)
            relay.mend()
            await site.all_arrive(edge)


async def test_nothing_is_deflated_if_the_setting_is_off(site):
    await site.bridge(uplink_deflate=False)
    with Relay(site.port) as relay:
        async with site.edge(relay.port) as edge:
            assert (await cheapest_lone_event(site, edge, relay))[1] > 300


async def test_a_damaged_packet_ends_only_its_own_connection(site):
    await site.bridge()
    async with site.edge() as edge:
        reader, writer = await asyncio.open_connection("127.0.0.1", site.port)
        writer.write(encode(Connect(client_id="other", version=V5), V5) + packet("b", b"not deflate"))
        await reader.read()
        writer.close()
        assert "damaged" in site.said("uplink_not_inflated")[0]["reason"]
        await site.publish(edge, 3)
        await site.all_arrive(edge)
        assert edge.uplink.condition.connects == 1


async def test_an_edge_whose_first_connect_was_lost_returns_to_deflate(site, monkeypatch):
    monkeypatch.setattr(connector, "V5_AGAIN_S", (0.1, 0.2))
    for module in (connector, broker_client):
        monkeypatch.setattr(module, "GREETING_TIMEOUT_S", 3)
    await site.bridge()
    with Relay(site.port) as relay:
        relay.swallow(up=True)
        async with site.edge(relay.port) as edge:
            await until(lambda: relay.bytes_swallowed)
            relay.mend()
            await until(lambda: edge.uplink.condition.connects == 2)
            assert (await cheapest_lone_event(site, edge, relay))[1] < 110
