"""Defines the interface that decides who may connect, and what each client may publish and receive."""

from collections.abc import Callable
from typing import NamedTuple, Protocol

from tidegate_runtime.tls.certificates import Certificate


class Login(NamedTuple):
    """The credentials that a client presents when it connects."""

    certificate_name: str | None
    """The common name in the client's certificate. It is empty if there is no name, and None without a certificate."""
    client_id: str
    username: str | None
    password: bytes | None
    certificate: Certificate | None = None
    """The whole certificate, with its role."""


class Client(NamedTuple):
    """The identity of a client that has logged in."""

    client_id: str
    username: str | None
    """None if the client was not authenticated."""


ReservedReaders = Callable[[Client, str, str], bool]
"""Decides whether a client may receive a reserved topic. It gets the client, the name of its rules, and the topic."""


def nobody_reads(_client: Client, _rules: str, _topic: str) -> bool:
    """Keep the reserved topics from all clients."""
    return False


class Access(Protocol):
    """Access rules. The broker checks them at CONNECT, and for each topic that a client publishes or would receive.

    SUBSCRIBE is not checked, because one filter can match both permitted and forbidden topics.
    """

    async def admit(self, login: Login) -> Client:
        """Authenticate a client. This may take a while, and the client waits for CONNACK.

        Raises:
            ProtocolViolationError: the client may not connect. The reason code goes into CONNACK.
        """

    def may_publish(self, client: Client, topic: str) -> bool:
        """Whether the client may publish on the topic."""

    def may_hear(self, client: Client, topic: str) -> bool:
        """Whether the client may receive the messages of the topic."""
