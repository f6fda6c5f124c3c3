"""Generates a site's real load: many devices, each of which waits for its PUBACK before it publishes again.

The generator does one read and one write for each message, and little else, so that the broker limits the rate.
"""

import random
import select
import socket
import ssl
import time
from contextlib import ExitStack
from dataclasses import dataclass
from itertools import cycle

from tidegate_wire.mqtt.decode import Decoder
from tidegate_wire.mqtt.encode import encode, publish_parts
from tidegate_wire.mqtt.packets import PACKET_ID_MAX, Connack, Connect, ProtocolVersion, Subscribe, Subscription
from tidegate_wire.mqtt.properties import NO_PROPERTIES, Properties

_READINGS = 7
"""The different messages of each device. They differ in size, and in their time property."""
_PACKET_IDS = [number.to_bytes(2) for number in range(1, PACKET_ID_MAX + 1)]
_DELIVERED_BYTES_MIN = 90


@dataclass(frozen=True, slots=True, kw_only=True)
class SiteLoad:
    """The devices of a site, and how they publish."""

    devices: int
    has_properties: bool = False
    """MQTT 5 with a content type and the user property `time`. Otherwise MQTT 3.1.1."""
    is_retained: bool = False
    has_tls: bool = False
    has_subscriber: bool = False
    """One local client subscribes to all messages with QoS 0."""

    def __str__(self) -> str:
        extras = {
            ", MQTT 5 with properties": self.has_properties,
            ", retained": self.is_retained,
            ", TLS": self.has_tls,
            ", a subscriber": self.has_subscriber,
        }
        return f"{self.devices:,} device{'s' if self.devices > 1 else ''}" + "".join(
            text for text, is_set in extras.items() if is_set
        )

    @property
    def version(self) -> ProtocolVersion:
        return ProtocolVersion.V5 if self.has_properties else ProtocolVersion.V311


def pubacks_per_second(
    load: SiteLoad, port: int, tls: ssl.SSLContext | None, *, seconds: float, warm_up_s: float
) -> float:
    """Send the load to a broker on 127.0.0.1. `tls` is used if the load has TLS."""
    with ExitStack() as stack:
        poller = stack.enter_context(select.epoll())

        def connect(name: str) -> socket.socket:
            client = stack.enter_context(_connect(name, port, load.version, tls if load.has_tls else None))
            poller.register(client, select.EPOLLIN)
            return client

        subscriber = _subscribe(connect("dashboard"), load.version) if load.has_subscriber else None
        clients = [connect(f"sensor-{number}") for number in range(load.devices)]
        devices = {
            client.fileno(): (client.recv, client.send, cycle(_readings(load, number)), [0])
            for number, client in enumerate(clients)
        }
        for _, send, readings, _ in devices.values():
            send(_PACKET_IDS[0].join(next(readings)))
        acknowledged = delivered_bytes = 0
        marks: list[tuple[float, int]] = []
        for duration_s in (warm_up_s, seconds):
            end_s = time.perf_counter() + duration_s
            while (now_s := time.perf_counter()) < end_s:
                for descriptor, _ in poller.poll(0.1):
                    if (device := devices.get(descriptor)) is None:
                        assert subscriber is not None
                        delivered_bytes += len(subscriber.recv(1 << 18))
                        continue
                    receive, send, readings, count = device
                    if (answer := receive(64)) != b"\x40\x02" + _PACKET_IDS[count[0]]:
                        _check_long_puback(answer)
                    count[0] = number = (count[0] + 1) % PACKET_ID_MAX
                    send(_PACKET_IDS[number].join(next(readings)))
                    acknowledged += 1
            marks.append((now_s, acknowledged))
    if subscriber is not None and delivered_bytes < _DELIVERED_BYTES_MIN * (acknowledged - load.devices):
        raise RuntimeError(f"the subscriber got only {delivered_bytes} bytes of {acknowledged} messages")
    return (marks[1][1] - marks[0][1]) / (marks[1][0] - marks[0][0])


def _check_long_puback(answer: bytes) -> None:
    """An MQTT 5 broker may add a reason code that is not an error, such as "no matching subscribers"."""
    if len(answer) < 5 or answer[0] != 0x40 or answer[4] >= 0x80:
        raise ConnectionError(f"the broker answered a PUBLISH with {answer!r}")


def _connect(name: str, port: int, version: ProtocolVersion, tls: ssl.SSLContext | None) -> socket.socket:
    client = socket.create_connection(("127.0.0.1", port), timeout=30)
    client.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
    if tls is not None:
        client = tls.wrap_socket(client, server_hostname="localhost")
    client.sendall(encode(Connect(client_id=name, version=version), version))
    (connack,) = Decoder(version=version).feed(client.recv(256))
    if not isinstance(connack, Connack) or connack.reason_code:
        raise ConnectionError(f"the broker answered CONNECT with {connack}")
    client.settimeout(None)  # with a timeout, each read and write would poll first
    return client


def _subscribe(client: socket.socket, version: ProtocolVersion) -> socket.socket:
    wanted = Subscription(topic_filter="plant/#")
    client.sendall(encode(Subscribe(packet_id=1, subscriptions=(wanted,)), version))
    assert client.recv(5 + (version is ProtocolVersion.V5))[0] == 0x90, "SUBACK"
    return client


def _readings(load: SiteLoad, number: int) -> list[tuple[bytes, bytes]]:
    """The PUBLISH packets of one device, each in the two parts between which the packet id goes."""
    chance, readings = random.Random(number), []
    for count in range(_READINGS):
        time_ms = time.time_ns() // 1_000_000 + _READINGS * number + count
        payload = (
            f'{{"ts":{time_ms},"seq":{count},"temperature":{chance.uniform(0, 90):.{chance.randint(1, 3)}f},'
            f'"humidity":{chance.randrange(100)},"battery":{chance.randrange(101)},"state":"ok"}}'
        )
        properties = Properties(content_type="application/json", user_properties=(("time", str(time_ms)),))
        readings.append(
            publish_parts(
                f"plant/line-{number % 7}/sensor-{number}/state",
                payload.encode(),
                first_byte=0x32 | load.is_retained,
                properties=properties if load.has_properties else NO_PROPERTIES,
                version=load.version,
            )
        )
    return readings
