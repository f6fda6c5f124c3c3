"""Renews a component's certificate. The same request tells an edge which of its devices are revoked.

A component asks a bridge at start-up and then once a day. The bridge decides when a renewal is due, because its clock
is more reliable. If devices authenticate with certificates, the edge long-polls instead, so that revocations arrive
immediately.

A site's next certificate is signed by the bridge. The renewals for nodes and bridges are signed together with their
first certificate, and stored after it in the same file, encrypted ("sealed"). The bridge decrypts the next one when it
is due.
"""

from __future__ import annotations

import asyncio
import random
from collections.abc import Awaitable, Callable, Iterable, Mapping
from contextlib import suppress
from pathlib import Path
from typing import Any, Final, TypeAlias

import structlog

from tidegate_runtime.address import Address
from tidegate_runtime.enrolment import ask
from tidegate_runtime.files import replace_file
from tidegate_runtime.tls.certificates import REVOKED, SUCCESSOR, pem_block, pem_blocks
from tidegate_runtime.tls.identity import TlsIdentity
from tidegate_wire.errors import ConfigError, RefusedError, TidegateError, UnreachableError

RETRY_S_MAX: Final = 60.0
REFUSED_RETRY_S: Final = 3_600.0
"""The retry delay after a refusal or a disk error. It is long because each handshake costs data on a metered link."""

_VERSION_BYTES_MAX: Final = 512

Ask: TypeAlias = Callable[[Mapping[str, Any]], Awaitable[Mapping[str, Any]]]

_log = structlog.get_logger()


def asking(bridge: str, identity: TlsIdentity, others: Callable[[], Iterable[Address]] = tuple) -> Ask:
    """Return a function that sends requests to a bridge's `join_listen`, each with the current certificate.

    If that bridge does not answer, the request goes to each of the `others` in turn.
    """

    async def ask_any(question: Mapping[str, Any]) -> Mapping[str, Any]:
        first = Address.parse(bridge)
        try:
            return await ask(first, identity.client_context(), question)
        except UnreachableError:
            for other in (one for one in others() if one != first):
                with suppress(UnreachableError):
                    return await ask(other, identity.client_context(), question)
            raise

    return ask_any


def successors_in(file: Path) -> list[bytes]:
    """Return the sealed renewals in a certificate file, starting with the next one.

    Raises:
        ConfigError: it can't be read.
    """
    try:
        return pem_blocks(file.read_bytes(), SUCCESSOR)
    except (OSError, ValueError) as error:
        raise ConfigError(f"tls_certificate: {file} can't be read: {error}", hint="copy it again") from error


async def keep_renewed(
    identity: TlsIdentity, ask: Ask, *, revoked_in: Path | None = None, version_file: Path | None = None
) -> None:
    """Run until cancelled. With `revoked_in`, a data directory, wait for revocations and save them there.

    `version_file` keeps the newest signed version of the site list. The bridge is shown it at each check, and so
    detects a restored cluster even if it has no copy of the list itself.
    """
    loop, wait = asyncio.get_running_loop(), revoked_in is not None
    seen, retry_s, said = 0 if wait else None, 0.5, ""
    while True:
        began_s = loop.time()
        try:
            question: dict[str, Any] = {"ask": "check", "seen": seen, "wait": wait}
            if version_file is not None:
                question["version"] = _read_version(version_file)
            answer = await _check(identity, ask, question)
            if revoked_in is not None and "revoked" in answer:
                await asyncio.to_thread(REVOKED.save, revoked_in)
            if version_file is not None and "version" in answer:
                await asyncio.to_thread(replace_file, version_file, str(answer["version"]).encode(), mode=0o644)
            seen, retry_s, said = answer.get("seen", seen), 0.5, ""
            pause_s = max(answer.get("again_s", REFUSED_RETRY_S), 1.0)
        except (TidegateError, OSError) as error:
            if str(error) != said:
                said = str(error)
                event = "certificate_refused" if isinstance(error, RefusedError) else "certificate_not_renewed"
                _log.warning(
                    event, reason=said, hint=getattr(error, "hint", "give this component write access to that folder")
                )
            retry_s = 1.0 if loop.time() - began_s > RETRY_S_MAX else min(2 * retry_s, RETRY_S_MAX)
            pause_s = retry_s if isinstance(error, UnreachableError | ConfigError) else REFUSED_RETRY_S
        await asyncio.sleep(pause_s * random.uniform(0.5, 1.0))


def _read_version(file: Path) -> str:
    try:
        return file.read_bytes()[:_VERSION_BYTES_MAX].decode("ascii")
    except (OSError, ValueError):
        return ""


async def _check(identity: TlsIdentity, ask: Ask, question: dict[str, Any]) -> Mapping[str, Any]:
    successors = successors_in(identity.certificate)
    answer = await ask(question | {"successor": successors[0].hex()} if successors else question)
    REVOKED.add(answer.get("revoked", {}))
    # Unless an operator replaced the file meanwhile.
    if "certificate" in answer and successors_in(identity.certificate) == successors:
        content = answer["certificate"].encode() + b"".join(pem_block(one, SUCCESSOR) for one in successors[1:])
        await asyncio.to_thread(replace_file, identity.certificate, content, mode=0o644)
        _log.info("certificate_renewed", ends=identity.validity().ends.isoformat())
    return answer
