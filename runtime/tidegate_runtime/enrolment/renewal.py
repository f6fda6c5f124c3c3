"""Renews a component's certificate. The same request tells an edge which of its devices are revoked.

A component asks a bridge at start-up and then once a day. The bridge decides when a renewal is due, because its clock
is more reliable. If devices authenticate with certificates, the edge long-polls instead, so that revocations arrive
immediately. An edge's `Ask` sends routine checks over its uplink where it can.

A site's next certificate is signed by the bridge. The renewals for nodes and bridges are signed together with their
first certificate, and stored after it in the same file, encrypted ("sealed"). The bridge decrypts the next one when it
is due.

After a CA rotation, a component and the bridge may no longer trust each other. So the signed steps are fetched without
TLS verification, and a certificate from the new CA is fetched without presenting the old one.
"""

import asyncio
import importlib
import random
import ssl
from collections.abc import Awaitable, Callable, Mapping, Sequence
from contextlib import suppress
from pathlib import Path
from typing import Any, Final
from weakref import WeakKeyDictionary

import structlog

from tidegate_runtime.address import Address
from tidegate_runtime.backoff import Backoff
from tidegate_runtime.enrolment import ask
from tidegate_runtime.files import replace_file
from tidegate_runtime.proxy import ProxyUrl
from tidegate_runtime.tls.certificates import REVOKED, SUCCESSOR, pem_block, pem_blocks
from tidegate_runtime.tls.identity import TlsIdentity, TlsTrust, read_certificate, trusted_in, unverified_context
from tidegate_runtime.tls.rotations import encode_steps, last_number, retired_issuers, steps_file
from tidegate_wire.errors import ConfigError, RefusedError, TidegateError, UnreachableError

RETRY_S: Final = Backoff(first=1.0, longest=60.0)
REFUSED_RETRY_S: Final = 3_600.0
"""The retry delay after a refusal or a disk error. It is long because each handshake costs data on a metered link."""
_WOKEN_S: Final = Backoff(first=0.5, longest=REFUSED_RETRY_S)
"""The delay of a check that was asked for early."""

SERVER_INTERVAL_S: Final = 5.0
"""How often nodes and bridges ask. They share a network with the bridge, and have to follow a rotation together."""

_VERSION_BYTES_MAX: Final = 512

type Ask = Callable[[Mapping[str, Any]], Awaitable[Mapping[str, Any]]]

_log = structlog.get_logger()

_wakers: Final[WeakKeyDictionary[asyncio.Event, int]] = WeakKeyDictionary()
"""The event that wakes each `keep_renewed`, with the rotation step at which its last check began."""


def check_soon(step: int | None = None) -> None:
    """Bring the next check forward, because a bridge has this rotation step, or because a peer's CA is unknown.

    A bridge with an earlier step may have been restored from a backup, which the check shows it.
    """
    for woken, own in _wakers.items():
        if step != own:
            woken.set()


def asking(bridge: str, identity: TlsIdentity, others: Sequence[Address] = (), proxy: ProxyUrl | None = None) -> Ask:
    """Return a function that sends requests to a bridge's `join_listen`, each with the current certificate.

    If that bridge does not answer, the request goes to each of the `others` in turn.
    """

    def context(asked: str) -> ssl.SSLContext:
        if asked == "rotations":
            return unverified_context()
        return (TlsTrust(identity.authorities, identity.steps()) if asked == "reissue" else identity).client_context()

    async def ask_any(question: Mapping[str, Any]) -> Mapping[str, Any]:
        first = Address.parse(bridge)
        try:
            return await ask(first, context(question["ask"]), question, proxy)
        except UnreachableError:
            for other in (one for one in others if one != first):
                with suppress(UnreachableError):
                    return await ask(other, context(question["ask"]), question, proxy)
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
    identity: TlsIdentity,
    ask: Ask,
    *,
    revoked_in: Path | None = None,
    version_file: Path | None = None,
    is_server: bool = False,
) -> None:
    """Run until cancelled. With `revoked_in`, a data directory, wait for revocations and save them there.

    `version_file` keeps the newest signed version of the site list. The bridge is shown it at each check, and so
    detects a restored cluster even if it has no copy of the list itself.
    """
    loop, wait = asyncio.get_running_loop(), revoked_in is not None
    seen, retry_s, said = 0 if wait else None, 0.0, ""
    pause_s_max, soonest_s = SERVER_INTERVAL_S if is_server else float("inf"), _WOKEN_S.first
    while True:
        began_s, woken = loop.time(), asyncio.Event()
        try:
            step = _wakers[woken] = last_number(identity.steps())  # news may overtake the answer to this check
            question: dict[str, Any] = {"ask": "check", "seen": seen, "wait": wait, "step": step}
            if version_file is not None:
                question["version"] = _read_version(version_file)
            if (answer := await _check_or_follow(identity, ask, question)) is None:
                soonest_s = _WOKEN_S.first
                continue
            if revoked_in is not None and "revoked" in answer:
                await asyncio.to_thread(REVOKED.save, revoked_in)
            if version_file is not None and "version" in answer:
                await asyncio.to_thread(replace_file, version_file, str(answer["version"]).encode(), mode=0o644)
            seen, retry_s, said = answer.get("seen", seen), 0.0, ""
            if "certificate" in answer and successors_in(identity.certificate):
                continue  # after years offline, many renewals are due
            pause_s = min(max(answer.get("again_s", REFUSED_RETRY_S), 1.0), pause_s_max)
            if await _is_woken(woken, pause_s * random.uniform(0.5, 1.0)):
                await asyncio.sleep(soonest_s)
                soonest_s = _WOKEN_S.after(soonest_s)  # whatever wakes it may go on doing so
        except (TidegateError, OSError) as error:
            if str(error) != said:
                said = str(error)
                event = "certificate_refused" if isinstance(error, RefusedError) else "certificate_not_renewed"
                _log.warning(
                    event, reason=said, hint=getattr(error, "hint", "give this component write access to that folder")
                )
            has_lasted = loop.time() - began_s > RETRY_S.longest
            retry_s = RETRY_S.first if has_lasted else min(RETRY_S.after(retry_s), pause_s_max)
            pause_s = retry_s if isinstance(error, UnreachableError | ConfigError) else REFUSED_RETRY_S
            await asyncio.sleep(pause_s * random.uniform(0.5, 1.0))


async def _is_woken(woken: asyncio.Event, timeout_s: float) -> bool:
    with suppress(TimeoutError):
        async with asyncio.timeout(timeout_s):
            await woken.wait()
    return woken.is_set()


async def _check_or_follow(identity: TlsIdentity, ask: Ask, question: dict[str, Any]) -> Mapping[str, Any] | None:
    """Return the answer to a check, or None if the component has followed a rotation and has to ask again."""
    try:
        answer = await _check(identity, ask, question)
    except UnreachableError as error:
        # In TLS 1.3, a client whose certificate is rejected may see only a reset or an empty answer.
        is_distrust = isinstance(error.__cause__, ssl.SSLError | ConnectionResetError | BrokenPipeError | ValueError)
        if is_distrust and await follow_rotations(identity, ask):
            return None
        raise
    return None if answer.get("step", 0) != question["step"] and await follow_rotations(identity, ask) else answer


async def follow_rotations(identity: TlsIdentity, ask: Ask) -> bool:
    """Learn the bridge's rotation steps, replace a certificate of a retired CA, and return whether anything changed.

    Raises:
        TidegateError, OSError: the certificate could not be replaced, or a file can't be read or written.
    """
    known = steps = identity.steps()
    try:
        offered = (await ask({"ask": "rotations"})).get("steps")
    except UnreachableError, RefusedError:
        return False
    offered = offered if isinstance(offered, list) else []
    if missed := [step for step in known if step.number > len(offered)]:  # the gateway was restored from a backup
        await ask({"ask": "rotations", "next": missed[0].signed})
    if len(offered) > last_number(known):
        try:  # only a rotation needs cryptography, which is large
            rotation = await asyncio.to_thread(importlib.import_module, "tidegate_runtime.enrolment.rotation")
        except ImportError as error:  # an upgrade is replacing the files, or the disk is failing
            hint = "it is tried again; if this goes on, restart the component"
            raise ConfigError(f"the code that checks a new CA can't be loaded: {error}", hint=hint) from error
        steps = tuple(await asyncio.to_thread(rotation.extended, known, trusted_in(identity.authorities, ()), offered))
    if steps != known:
        await asyncio.to_thread(replace_file, steps_file(identity.certificate), encode_steps(steps), mode=0o644)
        _log.info("ca_rotation_learned", step=last_number(steps), is_old_ca_retired=steps[-1].retires)
    if read_certificate(identity.certificate).serial.issuer not in retired_issuers(steps):
        return steps != known
    own = pem_block(pem_blocks(identity.certificate.read_bytes())[0], "CERTIFICATE").decode()
    content = str((await ask({"ask": "reissue", "certificate": own})).get("certificate")).encode()
    if b"-----BEGIN CERTIFICATE-----" not in content or content.startswith(own.encode()):
        raise RefusedError("the bridge sent no new certificate", hint="run `tidegate pki rotate --retire` again")
    await asyncio.to_thread(replace_file, identity.certificate, content, mode=0o644)
    _log.info("certificate_renewed", ends=identity.validity().ends.isoformat())
    return True


def _read_version(file: Path) -> str:
    try:
        return file.read_bytes()[:_VERSION_BYTES_MAX].decode("ascii")
    except OSError, ValueError:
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
