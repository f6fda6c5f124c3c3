"""An MQTT 3.1 client gets the same answers as from mosquitto, whatever it puts into the flag bits."""

import socket
from contextlib import suppress

import pytest

from tests.broker.bench import Bench
from tests.support.peers import require_peer
from tests.support.processes import mosquitto_broker
from tidegate_wire.mqtt.packets import Pingresp

PING, DISCONNECT = b"\xc0\0", b"\xe0\0"
BODIES = {3: b"\0\1t\0\1x", 8: b"\0\1\0\1t\1", 10: b"\0\1\0\1t", 12: b""} | dict.fromkeys(range(4, 8), b"\0\1")


def packet(first_byte, body):
    return bytes([first_byte, len(body)]) + body


def connect(flags=0x02, first_byte=0x10):
    fields = b"".join(text for bit, text in ((4, b"\0\1w\0\1x"), (128, b"\0\1u"), (64, b"\0\1p")) if flags & bit)
    return packet(first_byte, b"\0\6MQIsdp\3" + bytes([flags]) + b"\0\0\0\1c" + fields)


SEQUENCES = [
    *(connect(flags) for flags in range(256)),
    *(connect(first_byte=0x10 | flags) for flags in range(16)),
    *(connect() + packet(kind << 4 | flags, body) for kind, body in BODIES.items() for flags in range(16)),
]


def is_served(sequence):
    client = Bench().socket()
    client.send_bytes(sequence + PING)
    return Pingresp() in client.read() and not client.closed


def test_only_qos_3_and_a_password_without_a_user_name_are_refused():
    refused = {connect(flags) for flags in range(256) if flags & 0x18 == 0x18 or flags & 0xC0 == 0x40}
    refused |= {connect() + packet(0x30 | flags, BODIES[3]) for flags in (6, 7, 14, 15)}
    assert {sequence for sequence in SEQUENCES if not is_served(sequence)} == refused


@pytest.mark.parametrize("flags", range(16))
def test_a_disconnect_with_any_flags_discards_the_will(flags):
    bench = Bench()
    watcher = bench.connect("watcher")
    watcher.subscribe("#")
    bench.socket().send_bytes(connect(0x06) + packet(0x38, b"\0\1tdup") + packet(0xE0 | flags, b""))
    assert watcher.payloads() == [b"dup"]


@pytest.mark.slow
@pytest.mark.peer("mosquitto")
def test_mosquitto_serves_the_same_clients(tmp_path):
    def is_served_by_mosquitto(sequence):
        answer = b""
        with socket.create_connection(("127.0.0.1", port), 30) as link, suppress(ConnectionError):
            link.sendall(sequence + PING + DISCONNECT)
            while data := link.recv(100):
                answer += data
        return answer.endswith(b"\xd0\0")

    with mosquitto_broker(require_peer("mosquitto"), tmp_path) as port:
        assert [one.hex() for one in SEQUENCES if is_served(one) != is_served_by_mosquitto(one)] == []
