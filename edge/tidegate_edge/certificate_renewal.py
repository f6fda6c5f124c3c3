"""Renews an enrolled edge's certificate, and fetches the list of its revoked devices."""

from collections.abc import AsyncIterator, Mapping
from contextlib import asynccontextmanager
from functools import partial
from typing import Any

from tidegate_edge.settings import EdgeSettings
from tidegate_edge.uplink.certificate_checks import CertificateChecks
from tidegate_edge.uplink.known_bridges import KnownBridges
from tidegate_runtime.address import Address, MqttUrl
from tidegate_runtime.enrolment.renewal import asking, keep_renewed
from tidegate_runtime.tasks import spawn
from tidegate_runtime.tls.certificates import REVOKED
from tidegate_wire.errors import ConfigError


@asynccontextmanager
async def credentials_kept(settings: EdgeSettings, checks: CertificateChecks | None = None) -> AsyncIterator[None]:
    """Keep the certificate and the revocation list current. Enter this before the edge listens, and stay in it.

    With `checks`, the uplink carries the routine checks where it can.

    Raises:
        ConfigError: `join` is set without an identity, or the revocation list can't be read.
    """
    identity = settings.tls_identity
    if identity is not None:
        REVOKED.load(settings.data_dir)
    if settings.join is None:
        yield
        return
    if identity is None:
        raise ConfigError("join is set without tls_certificate, tls_key and tls_authorities", hint="tidegate edge join")
    revoked_in = settings.data_dir if settings.asks_for_certificates else None
    uplink, version_file = MqttUrl.parse(settings.uplink).address, settings.data_dir / "site-list.version"
    join = Address.parse(settings.join)

    async def join_port(question: Mapping[str, Any]) -> Mapping[str, Any]:
        known = KnownBridges(settings.data_dir, uplink)
        return await asking(str(known.join_for(join)), identity, known.joins, settings.proxy_url)(question)

    ask = join_port if checks is None else partial(checks.ask, join_port)
    keeper = spawn(keep_renewed(identity, ask, revoked_in=revoked_in, version_file=version_file))
    try:
        yield
    finally:
        keeper.cancel()
