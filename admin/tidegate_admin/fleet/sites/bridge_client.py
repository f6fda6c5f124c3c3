"""Sends a request to the join listeners of several bridges, and takes the first answer."""

import asyncio
import ssl
import time
from collections.abc import Iterable, Mapping
from contextlib import suppress
from typing import Any, Final

from cryptography import x509

from tidegate_admin.fleet.sites.inspection import check_not_inspected
from tidegate_runtime.address import Address, AddressError
from tidegate_runtime.enrolment import ClosedCode, ask, closed_code
from tidegate_runtime.enrolment.errors import NoConnectionError, StrangePeerError
from tidegate_runtime.enrolment.rotation import extended
from tidegate_runtime.enrolment.signing import Statement, fingerprint, host_name, to_der
from tidegate_runtime.enrolment.site_list import SERVERS
from tidegate_runtime.failures import detached
from tidegate_runtime.proxy import ProxyUrl
from tidegate_runtime.tasks import cancel_and_wait
from tidegate_runtime.tls.identity import unverified_context
from tidegate_runtime.tls.rotations import Step, trusted_after
from tidegate_runtime.tls.slow_clock import NO_CHECK_TIME
from tidegate_wire.errors import ConfigError, RefusedError, UnreachableError

PAUSES_S: Final = (0.5, 1.0, 2.0, 4.0, 8.0)
"""The pauses between rounds over all bridges. They add up to longer than an election in the core takes."""
_HEAD_START_S: Final = 2.0
"""How long to wait for one bridge before asking the next one as well."""


class NeedsOperatorError(RefusedError):
    """The bridge admits no edge, and waiting does not change that."""


class LostRotationError(NeedsOperatorError):
    """The gateway was restored from before a step of a CA rotation. A sync of the site list does not help."""


def decode_closed(answer: Mapping[str, Any]) -> RefusedError | None:
    """Return why a bridge admits no edge according to its answer, or None if it admits them."""
    kinds: dict[str, type[RefusedError]] = {
        ClosedCode.NEEDS_SYNC: NeedsOperatorError,
        ClosedCode.LOST_ROTATION: LostRotationError,
    }
    text = str(answer["closed"])
    return kinds.get(closed_code(answer.get("closed_code"), text), RefusedError)(text) if text else None


class BridgeClient:
    """A client of several bridges. Every request must be idempotent, because more than one bridge may act on it."""

    def __init__(
        self,
        bridges: Iterable[Address],
        context: ssl.SSLContext,
        pauses_s: Iterable[float] = PAUSES_S,
        proxy: ProxyUrl | None = None,
    ) -> None:
        self._bridges = list(dict.fromkeys(bridges))
        self._context, self._proxy = context, proxy
        self._pauses_s = tuple(pauses_s)

    @property
    def preferred(self) -> Address:
        """The bridge that gave the last answer."""
        return self._bridges[0]

    def ask(self, question: Mapping[str, object]) -> dict[str, Any]:
        """Return the first answer. The bridge that gave it is asked first the next time.

        Raises:
            RefusedError: a bridge refused, and none answered.
            UnreachableError: no bridge answered in any round; the message has the reason for each.
        """
        for pause_s in self._pauses_s:
            with suppress(UnreachableError):
                return asyncio.run(self._ask_all(question))
            time.sleep(pause_s)
        return asyncio.run(self._ask_all(question))

    async def _ask_all(self, question: Mapping[str, object]) -> dict[str, Any]:
        waiting = list(self._bridges)
        asked: dict[asyncio.Task[dict[str, Any]], Address] = {}
        failures: list[RefusedError | UnreachableError] = []
        try:
            while waiting or asked:
                if waiting:
                    bridge = waiting.pop(0)
                    asked[asyncio.create_task(ask(bridge, self._context, question, self._proxy))] = bridge
                done, _ = await asyncio.wait(asked, timeout=_HEAD_START_S, return_when=asyncio.FIRST_COMPLETED)
                for task in done:
                    bridge = asked.pop(task)
                    try:
                        answer = task.result()
                    except (RefusedError, UnreachableError) as error:
                        failures.append(detached(error))
                    else:
                        self._bridges.sort(key=bridge.__ne__)
                        return answer
        finally:
            await cancel_and_wait(asked)
        for failure in failures:
            if isinstance(failure, RefusedError):
                raise detached(failure)
        raise type(failures[0])("\n".join(map(str, failures)), hint=failures[0].hint)


def join_address(text: str) -> Address:
    """Parse the address of a join listener. Raises `ConfigError` if it is not HOST:PORT."""
    try:
        address = Address.parse(text)
    except AddressError as error:
        raise ConfigError(str(error)) from error
    host_name(address.host)
    return address


def pinned_bridge(token: str, proxy: ProxyUrl | None = None) -> tuple[BridgeClient, bytes]:
    """Verify a token and the bridge that it names. Return a client of that bridge, and the gateway's CAs as PEM.

    Raises:
        RefusedError, UnreachableError: the token is damaged, or the bridge has another CA or does not answer.
    """
    claimed = Statement.unverified(token)
    address = join_address(claimed.join)
    try:
        pinned, context = _pinned(address, claimed, proxy)
        bridge = BridgeClient([address], context, proxy=proxy)
        authorities = bridge.ask({"ask": "authorities"})["authorities"].encode()
    except StrangePeerError:
        check_not_inspected(address, proxy)
        raise
    except NoConnectionError as error:
        if proxy is None and claimed.kind not in SERVERS:
            error.hint += "; if this network needs a proxy, give it with --proxy, because https_proxy is ignored"
        raise
    try:
        Statement.verified(token, [pinned])
    except RefusedError as error:
        raise RefusedError(
            "the token is incomplete or was changed: its signature is wrong", hint="copy the whole line again"
        ) from error
    return bridge, authorities


def _pinned(bridge: Address, token: Statement, proxy: ProxyUrl | None) -> tuple[x509.Certificate, ssl.SSLContext]:
    """Return the CA whose fingerprint is in the token, and a TLS context that trusts only that CA.

    The CA certificate is fetched over an unverified connection, on which no secret is sent. An image may be older than
    a CA rotation, so for a reusable token the context trusts the successors that this CA has signed.
    """
    client = BridgeClient([bridge], unverified_context(), proxy=proxy)
    offered = str(client.ask({"ask": "authorities"}).get("authorities"))
    steps = client.ask({"ask": "rotations"}).get("steps") if token.kind == "reusable" else []
    with suppress(ValueError, TypeError):
        signed = [str(one) for one in steps or ()]
        earlier = [x509.load_der_x509_certificate(Step.unverified(one).old.main) for one in signed]
        for certificate in (*x509.load_pem_x509_certificates(offered.encode()), *earlier):
            if fingerprint(certificate) == token.authority:
                own = [to_der(certificate)]
                context = ssl.create_default_context(cadata=b"".join(trusted_after(own, extended([], own, signed))))
                context.verify_flags |= NO_CHECK_TIME  # a new machine's clock may be wrong by decades
                return certificate, context
    raise RefusedError(
        f"{bridge} uses a different CA than the one that issued the token",
        hint="check that this name resolves to your bridge",
    )
