"""Who may connect to an endpoint, and what each client may publish and hear there."""

from __future__ import annotations

from collections.abc import Callable
from typing import Final, NamedTuple, Protocol

from tidegate_wire.mqtt.errors import ProtocolViolationError, ReasonCode
from tidegate_wire.mqtt.topics import TopicNames, is_the_brokers

PERMITTED_TOPICS_MAX: Final = 256
"""Topics that a connection remembers to be permitted, some 150 bytes each; devices have a few."""


class Login(NamedTuple):
    """What a client shows of itself when it connects."""

    certificate_name: str | None
    """The common name in its certificate, empty where that has none; None: it came without TLS."""
    client_id: str
    username: str | None
    password: bytes | None


class Client(NamedTuple):
    """Who a client is, once it was let in."""

    client_id: str
    username: str | None
    """None: nobody has looked who it is."""


class Access(Protocol):
    """An endpoint asks it at CONNECT, and for each topic on which a client publishes or would be sent a message. A
    SUBSCRIBE is granted in any case: a filter may match what a client may hear, and what not.
    """

    async def admit(self, login: Login) -> Client:
        """Who it is that connects. It may take its time; the client waits for CONNACK.

        Raises:
            ProtocolViolationError: it may not connect; the reason code is the answer.
        """

    def may_publish(self, client: Client, topic: str) -> bool:
        """Whether the client may publish there."""

    def may_hear(self, client: Client, topic: str) -> bool:
        """Whether the client may be sent what is published there."""


class PermittedTopics:
    """The topics on which one client may publish, for a decoder to take its plain PUBLISH packets by."""

    __slots__ = ("_may_publish", "_names", "known")

    def __init__(self, names: TopicNames, may_publish: Callable[[str], bool]) -> None:
        self._names = names
        self._may_publish = may_publish
        self.known: dict[bytes, str] = {}
        """As `TopicNames.known`; empty it when the rules have changed."""

    def decode(self, raw: bytes) -> str:
        """The topic name that `raw` is.

        Raises:
            MqttError: it is no topic name, or the client may not publish there.
        """
        name = self.known.get(raw)
        if name is None:
            name = self._names.decode(raw)
            if not self._may_publish(name):
                raise ProtocolViolationError(f"{name!r} is not for this client", ReasonCode.NOT_AUTHORIZED)
            if is_the_brokers(name):
                return name
            if len(self.known) >= PERMITTED_TOPICS_MAX:
                self.known.clear()
            self.known[raw] = name
        return name
