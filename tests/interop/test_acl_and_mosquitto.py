"""Gives the same ACL file to mosquitto and to an edge, and checks that both refuse and deliver the same messages."""

import asyncio
from collections.abc import Sequence
from contextlib import AsyncExitStack
from pathlib import Path
from random import Random
from typing import Self

import pytest

from tests.support.mosquitto import mosquitto_version
from tests.support.peers import require_peer
from tests.support.processes import mosquitto_broker
from tidegate_broker import MqttEndpoint
from tidegate_edge.devices.access import DeviceAccess
from tidegate_runtime.address import Address
from tidegate_wire.mqtt import Decoder, ProtocolVersion, ReceivedMessage, encode
from tidegate_wire.mqtt.errors import ReasonCode
from tidegate_wire.mqtt.packets import (
    Connack,
    Connect,
    Packet,
    Pingreq,
    Pingresp,
    Puback,
    Publish,
    Suback,
    Subscribe,
    Subscription,
)

V5 = ProtocolVersion.V5
FILES = 12
DEADLINE_S = 20.0

CLIENTS = (("a", "ann"), ("ann", "b"), ("b", None), ("c", "no+body"), ("$d", "ann"), ("a/b", "b/ann"))
"""Client ids and user names."""
LEVELS = ("a", "b", "ann", "", "$d", "b-ann")


def random_path(rng: Random, *others: str) -> str:
    """A topic name, or with wildcards among `others` a filter."""
    levels = [rng.choice(LEVELS + others) for _ in range(rng.randint(1, 4))]
    tail = ["#"] if others and rng.random() < 0.5 else []
    return "/".join(levels + tail) or "a"


def random_acl(rng: Random) -> str:
    lines = []
    for _ in range(rng.randint(1, 25)):
        word = rng.choice(("read ", "write ", "readwrite ", "deny ", ""))
        match rng.choice(("user", "topic", "topic", "topic", "pattern", "#")):
            case "user":
                lines.append(f"user {rng.choice([user for _, user in CLIENTS if user])}")
            case "topic":
                lines.append(f"topic {word}{random_path(rng, '+', '+')}")
            case "pattern":
                lines.append(f"pattern {word}{random_path(rng, '+', '%c', '%u', '%c', '%u', 'b-%u', '%c-%u')}")
            case comment:
                lines.append(f"{comment} topic readwrite #")
    return "\n".join(lines) + "\n"


class Talker:
    """An MQTT 5 client that notes what it is refused and what it hears."""

    def __init__(self, client_id: str, username: str | None) -> None:
        self._connect = Connect(client_id=client_id, username=username, version=V5)
        self._decoder = Decoder(version=V5)
        self.refused: set[str] = set()
        self.heard: list[tuple[str, bytes]] = []

    async def open(self, address: Address) -> Self:
        self._reader, self._writer = await asyncio.open_connection(address.host, address.port)
        assert isinstance(await self._ask(self._connect), Connack)
        return self

    def close(self) -> None:
        self._writer.close()

    async def subscribe(self, topic_filters: Sequence[str]) -> None:
        wanted = tuple(Subscription(topic_filter=text) for text in topic_filters)
        suback = await self._ask(Subscribe(packet_id=1, subscriptions=wanted))
        assert isinstance(suback, Suback)
        assert not any(code.is_error for code in suback.reason_codes)

    async def publish(self, topic: str) -> None:
        puback = await self._ask(Publish(topic=topic, payload=self._connect.client_id.encode(), qos=1, packet_id=1))
        assert isinstance(puback, Puback)
        if puback.reason_code.is_error:
            assert puback.reason_code is ReasonCode.NOT_AUTHORIZED
            self.refused.add(topic)

    async def listen(self) -> None:
        """Until everything has come that was sent before."""
        assert isinstance(await self._ask(Pingreq()), Pingresp)

    async def _ask(self, packet: Packet) -> Packet:
        """Send, and return the answer."""
        self._writer.write(encode(packet, V5))
        answers: list[Packet] = []
        while not answers:
            data = await self._reader.read(65_536)
            assert data, "the server closed the connection"
            for received in self._decoder.feed(data):
                if isinstance(received, Publish):
                    self.heard.append((received.topic, received.payload))
                else:
                    answers.append(received)
        (answer,) = answers
        return answer


Outcome = list[tuple[set[str], list[tuple[str, bytes]]]]


async def outcome(address: Address, topics: Sequence[str], filters: Sequence[Sequence[str]]) -> Outcome:
    """What each client is refused and hears when all of them publish on all topics."""
    async with asyncio.timeout(DEADLINE_S), AsyncExitStack() as opened:
        talkers = []
        for client_id, username in CLIENTS:
            talkers.append(await Talker(client_id, username).open(address))
            opened.callback(talkers[-1].close)
        for talker, wanted in zip(talkers, filters, strict=True):
            await talker.subscribe(wanted)
        for talker in talkers:
            for topic in topics:
                await talker.publish(topic)
        for talker in talkers:
            await talker.listen()
        return [(talker.refused, sorted(talker.heard)) for talker in talkers]


@pytest.mark.peer("mosquitto")
@pytest.mark.parametrize("seed", range(FILES))
async def test_refused_and_heard_as_at_mosquitto(tmp_path: Path, seed: int) -> None:
    rng = Random(seed)
    file = tmp_path / "acl"
    file.write_text(random_acl(rng))
    topics = sorted({random_path(rng) for _ in range(25)})
    filters = [["#", "$d/#"] if rng.random() < 0.5 else [random_path(rng, "+")] for _ in CLIENTS]

    async def append(_messages: Sequence[ReceivedMessage]) -> None:
        pass

    dialect = f"mosquitto-{mosquitto_version(require_peer('mosquitto'))}"
    access = DeviceAccess(None, file, use_username_as_clientid=False, trust_usernames=True, dialect=dialect)
    endpoint = MqttEndpoint(append, access=access)
    ours = await outcome(await endpoint.start(Address("127.0.0.1", 0)), topics, filters)
    await endpoint.close()
    with mosquitto_broker(require_peer("mosquitto"), tmp_path, extra_config=f"user root\nacl_file {file}") as port:
        theirs = await outcome(Address("127.0.0.1", port), topics, filters)
    for client, mine, its in zip(CLIENTS, ours, theirs, strict=True):
        assert mine == its, f"{client}, seed {seed}:\n{file.read_text()}"
