"""Who may connect to an endpoint, and what each client may publish and hear there."""

from __future__ import annotations

from typing import NamedTuple, Protocol

from tidegate_runtime.tls.certificates import Certificate


class Login(NamedTuple):
    """What a client shows of itself when it connects."""

    certificate_name: str | None
    """The common name in its certificate, empty where that has none; None: it came without TLS."""
    client_id: str
    username: str | None
    password: bytes | None
    certificate: Certificate | None = None
    """The whole certificate, with its role."""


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
