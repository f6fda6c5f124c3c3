"""An edge that has joined keeps its certificate fresh, and learns which of its devices are revoked.

It asks at its start and once a day; the bridge decides what is due, since its clock is the better one. Where devices
show certificates the question stays open instead, so that a revocation comes at once.
"""

from __future__ import annotations

import asyncio
import random
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from pathlib import Path
from typing import Final

import structlog

from tidegate_edge.settings import EdgeSettings
from tidegate_wire.address import Address
from tidegate_wire.certificates import REVOKED
from tidegate_wire.errors import ConfigError, RefusedError, TidegateError, UnreachableError
from tidegate_wire.files import replace_file
from tidegate_wire.sites import ask
from tidegate_wire.tls import TlsIdentity

RETRY_S_MAX: Final = 60.0
REFUSED_RETRY_S: Final = 3_600.0
"""Also after a disk that failed: each try costs a handshake, and a metered link should not pay for that all day."""

_log = structlog.get_logger()


@asynccontextmanager
async def credentials_kept(settings: EdgeSettings) -> AsyncIterator[None]:
    """Around an edge's life, from before it listens.

    Raises:
        ConfigError: `join` is set without an identity, or the list of the revoked can't be read.
    """
    identity = settings.tls_identity
    if identity is not None:
        REVOKED.load(settings.data_dir)
    if settings.join is None:
        yield
        return
    if identity is None:
        raise ConfigError("join is set without tls_certificate, tls_key and tls_authorities", hint="tidegate edge join")
    has_devices = settings.asks_for_certificates
    keeper = asyncio.create_task(_keep(Address.parse(settings.join), identity, settings.data_dir, wait=has_devices))
    try:
        yield
    finally:
        keeper.cancel()


async def _keep(bridge: Address, identity: TlsIdentity, data_dir: Path, *, wait: bool) -> None:
    loop = asyncio.get_running_loop()
    seen, retry_s, said = 0 if wait else None, 0.5, ""
    while True:
        began_s = loop.time()
        try:
            answer = await ask(bridge, identity.client_context(), {"ask": "check", "seen": seen, "wait": wait})
            REVOKED.add(answer.get("revoked", {}))
            if "certificate" in answer:
                await asyncio.to_thread(replace_file, identity.certificate, answer["certificate"].encode(), mode=0o644)
                _log.info("edge.certificate_renewed", ends=identity.validity().ends.isoformat())
            if "revoked" in answer:
                await asyncio.to_thread(REVOKED.save, data_dir)
            seen, retry_s, said = answer.get("seen", seen), 0.5, ""
            pause_s = max(answer.get("again_s", REFUSED_RETRY_S), 1.0)
        except (TidegateError, OSError) as error:
            if str(error) != said:
                said = str(error)
                event = "edge.certificate_refused" if isinstance(error, RefusedError) else "edge.certificate_unchecked"
                _log.warning(event, reason=said, hint=getattr(error, "hint", ""))
            retry_s = 1.0 if loop.time() - began_s > RETRY_S_MAX else min(2 * retry_s, RETRY_S_MAX)
            pause_s = retry_s if isinstance(error, UnreachableError | ConfigError) else REFUSED_RETRY_S
        await asyncio.sleep(pause_s * random.uniform(0.5, 1.0))
