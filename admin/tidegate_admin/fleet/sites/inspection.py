"""Detects a proxy or firewall that inspects TLS. It replaces the bridge's certificate, so no edge can connect."""

import asyncio
from typing import Final

from tidegate_runtime.address import Address
from tidegate_runtime.proxy import TUNNEL_TIMEOUT_S, ProxyError, ProxyUrl, open_stream
from tidegate_runtime.tls.certificates import CA_NAME, Certificate
from tidegate_runtime.tls.identity import unverified_context
from tidegate_wire.errors import UnreachableError

_ISSUER_LENGTH_MAX: Final = 120


def check_not_inspected(bridge: Address, proxy: ProxyUrl | None) -> None:
    """Check the certificate that arrives from a bridge whose CA was created by Tidegate. Nothing is sent.

    Raises:
        UnreachableError: another kind of CA has issued the certificate.
    """
    try:
        issuer = Certificate.decode(asyncio.run(_certificate_of(bridge, proxy))).issuer_name
    except OSError, ValueError, ProxyError:  # the caller reports the failure that it has seen itself
        return
    if CA_NAME not in issuer:
        who = f"the proxy {proxy.address} inspects TLS" if proxy else "a firewall inspects TLS, or this is no bridge"
        raise UnreachableError(
            f"{who}: the certificate of {bridge} arrives signed by {issuer[:_ISSUER_LENGTH_MAX]!r}, not by the "
            "gateway's CA",
            hint=f"if {bridge.host} is your gateway, have it exempted from TLS inspection; trusting that CA does not "
            "help, because the bridge has to see the site's own certificate",
        )


async def _certificate_of(address: Address, proxy: ProxyUrl | None) -> bytes:
    async with asyncio.timeout(TUNNEL_TIMEOUT_S):
        _, writer = await open_stream(address, unverified_context(), proxy)
    der: bytes = writer.get_extra_info("ssl_object").getpeercert(binary_form=True)
    writer.transport.abort()
    return der
