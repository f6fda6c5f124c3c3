"""Lets new core nodes and bridges join the gateway.

A bridge can't sign their certificates, because it does not have the CA's key. It relays messages between the new
machine and the signer, which runs where the CA's folder is. Both authenticate their messages with a secret from the
token that the bridge never sees, so the bridge can't have a key of its own certified.
"""

import asyncio
import time
from collections.abc import Mapping
from contextlib import suppress
from dataclasses import dataclass, field
from typing import Any, Final

import structlog

from tidegate_bridge.kafka.client import KafkaClient
from tidegate_bridge.settings import BridgeSettings
from tidegate_bridge.shared_settings import FOLLOWED_UNLESS_SET, SHARED_SETTINGS, shared_values
from tidegate_bridge.sites.follower import SiteListFollower
from tidegate_bridge.sites.listener import Answer
from tidegate_runtime.address import Address
from tidegate_runtime.enrolment import NEW_SERVER_TOKEN
from tidegate_runtime.enrolment.errors import TokenUnusableError, UnknownRequestError
from tidegate_runtime.enrolment.signing import Statement
from tidegate_runtime.enrolment.site_list import SERVERS, SiteRecord
from tidegate_runtime.tls.certificates import REVOKED, Certificate
from tidegate_wire.errors import RefusedError

COLLECT_S: Final = 20.0
"""How long a signer's request waits for an application."""
TOKENS_MAX: Final = 256
APPLICATIONS_MAX: Final = 8
"""The most uncollected applications for one token. Further ones replace the oldest."""
PARTS_MAX: Final = 64
"""A certificate with its sealed renewals is larger than a request may be, so a reply arrives in parts."""
_PROBE_S: Final = 5.0

_log = structlog.get_logger()


@dataclass(slots=True)
class _Exchange:
    """The messages for one token."""

    expires_s: int
    applications: dict[str, str] = field(default_factory=dict)
    has_applications: asyncio.Event = field(default_factory=asyncio.Event)
    parts: list[str] = field(default_factory=list)
    reply: str = ""


class Servers:
    """Answers the requests of new machines and of their signers. The caller has verified each statement."""

    def __init__(self, settings: BridgeSettings, client: KafkaClient, site_list: SiteListFollower) -> None:
        self._settings, self._client, self._list = settings, client, site_list
        self._exchanges: dict[str, _Exchange] = {}

    async def describe(self) -> Answer:
        """Return what a new machine needs to know about the core and about this bridge."""
        settings, nodes = self._settings, (await self._client.refresh(())).nodes
        shared = settings.model_fields_set.intersection(SHARED_SETTINGS).difference(FOLLOWED_UNLESS_SET)
        return {
            "nodes": {str(node): str(address) for node, address in sorted(nodes.items())},
            "is_built_in": await self._client.is_built_in_core(),
            "needs_login": bool(settings.client_properties or settings.sasl_username or settings.security_protocol),
            "shared_port": settings.shared_listen and Address.parse(settings.shared_listen).port,
            "bridge_settings": settings.model_dump(mode="json", include=shared, exclude_none=True),
        }

    def shared_settings(self, shown: Certificate) -> Answer:
        """Return the settings that another bridge follows. The caller has checked that it is not revoked."""
        if shown.role != "bridge":
            raise RefusedError("only a bridge may read the shared settings")
        return {"settings": shared_values(self._settings)}

    async def inspect(self, token: Statement, port: object) -> Answer:
        """Check a token without using it up. With `port`, also try to connect to the token's host."""
        self._check_unused(token)
        if not isinstance(port, int) or not 0 < port < 2**16 or not token.hosts:
            return await self.describe()
        return {**await self.describe(), "unreachable": await _probe(Address(token.hosts[0], port))}

    def apply(self, token: Statement, question: Mapping[str, Any]) -> Answer:
        """Pass a machine's application on to the signer, and return the signer's reply once there is one."""
        key = str(question.get("key"))
        self._check_unused(token, except_by=key)
        if (exchange := self._exchanges.get(token.nonce)) is None:
            return {}
        if not exchange.reply:
            exchange.applications[key] = str(question.get("application"))
            if len(exchange.applications) > APPLICATIONS_MAX:
                del exchange.applications[next(iter(exchange.applications))]
            exchange.has_applications.set()
        return {"reply": exchange.reply}

    async def collect(self, token: Statement) -> Answer:
        """Return the applications for a token to its signer, waiting a while for the first."""
        self._check_unused(token)
        exchange = self._exchange(token)
        with suppress(TimeoutError):
            async with asyncio.timeout(COLLECT_S):
                await exchange.has_applications.wait()
        applications, exchange.applications = exchange.applications, {}
        exchange.has_applications.clear()
        return {"applications": list(applications.values())}

    async def deliver(self, token: Statement, question: Mapping[str, Any]) -> Answer:
        """Take a part of the signer's reply. With the last part, record in the site list that the token is used."""
        key, number = str(question.get("key")), question.get("number")
        self._check_unused(token, except_by=key)
        exchange = self._exchange(token)
        if not isinstance(number, int) or not 0 <= number <= min(len(exchange.parts), PARTS_MAX - 1):
            return {"is_taken": False}  # this bridge was restarted after the first part
        exchange.parts[number:] = [str(question.get("part"))]
        if question.get("is_last"):
            if token.nonce not in self._list.listed.keys:
                await self._list.write([SiteRecord(token, str(question["token"]), key)])
                await self._list.read()
                _log.info("server_certified", name=token.name, role=token.kind, hosts=token.hosts)
            exchange.reply = "".join(exchange.parts)
        return {"is_taken": True}

    def _exchange(self, token: Statement) -> _Exchange:
        self._exchanges = {nonce: one for nonce, one in self._exchanges.items() if one.expires_s >= time.time()}
        if token.nonce not in self._exchanges and len(self._exchanges) >= TOKENS_MAX:
            raise RefusedError(f"{TOKENS_MAX} tokens for new servers have not expired yet", hint="try again later")
        return self._exchanges.setdefault(token.nonce, _Exchange(token.expires_s))

    def _check_unused(self, token: Statement, except_by: str | None = None) -> None:
        if token.kind not in SERVERS:
            raise UnknownRequestError("the token is for something else")
        if REVOKED.has(token.name, token.starts_s):
            raise TokenUnusableError(f"{token.name} was revoked after this token was made", hint=NEW_SERVER_TOKEN)
        if self._list.known.keys.get(token.nonce, except_by) != except_by:
            raise RefusedError(
                f"this token was already used: a machine has joined as {token.name} with it",
                hint=f"if that machine is not yours, run `tidegate server revoke {token.name}`; {NEW_SERVER_TOKEN}",
            )


async def _probe(address: Address) -> str:
    """Return why this machine can't connect to the address, or an empty text if it can."""
    try:
        async with asyncio.timeout(_PROBE_S):
            _, writer = await asyncio.open_connection(address.host, address.port)
    except (OSError, UnicodeError) as error:
        return getattr(error, "strerror", None) or str(error) or "no answer"
    writer.transport.abort()
    return ""
