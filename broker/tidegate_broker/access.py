"""Defines the interface that decides who may connect, and what each client may publish and receive."""

from __future__ import annotations

from typing import NamedTuple, Protocol

from tidegate_runtime.tls.certificates import Certificate


class Login(NamedTuple):
    """The credentials that a client presents when it connects."""

    certificate_name: str | None
    """The common name in its certificate, empty where that has none; None: it came without TLS."""
    client_id: str
    username: str | None
    password: bytes | None
    certificate: Certificate | None = None
    """The whole certificate, with its role."""


class Client(NamedTuple):
    """The identity of a client that has logged in."""

    client_id: str
    username: str | None
    """None: nobody has looked who it is."""


class Access(Protocol):
    """Access rules. The broker checks them at CONNECT, and for each topic that a client publishes or would receive.

    SUBSCRIBE is not checked, because one filter can match both permitted and forbidden topics.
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
