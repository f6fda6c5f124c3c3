"""Whether a part's TLS identity is good for a while, and whether a port that others reach is open without TLS."""

from __future__ import annotations

import ipaddress
from datetime import UTC, datetime
from typing import Final

from tidegate_cli.doctor.findings import EXIT_SETTINGS, Finding, failed, ok, warning
from tidegate_runtime.address import Address
from tidegate_runtime.tls.identity import TlsIdentity
from tidegate_wire.errors import ConfigError

ENDS_SOON_DAYS: Final = 30
"""Time enough to renew a certificate by hand."""

_RENEW: Final = "`tidegate pki issue NAME --dir DIR --renew` where the CA is, and copy the files here"
_RENEWS_ITSELF: Final = "an edge that runs renews it as soon as it reaches the address of its setting join"
_REMEDIES: Final = {
    "not of an authority": "put the authority.crt that signed its certificate into tls_authorities",
    "does not believe the authority": "it needs our authority in its tls_authorities, or as its site_authority",
    "not valid for": "use a name that its certificate has, or `tidegate pki issue NAME --renew --host HOST` for it",
    "has expired": "renew its certificate, unless the clock here is wrong",
    "not yet valid": "set the clock here: sudo timedatectl set-ntp true",
    "our certificate is out of date": "renew ours, unless its clock is wrong",
    "wants a certificate": "`tidegate site add` or `tidegate pki issue` makes one",
}


def tls_remedy(reason: str) -> str | None:
    """What helps against a failure in the words of `tls_failure`."""
    return next((remedy for words, remedy in _REMEDIES.items() if words in reason), None)


def judge_identity(identity: TlsIdentity, *, renews_itself: bool = False) -> Finding:
    """Whether its files can be used, and for how long."""
    check = f"certificate {identity.certificate}"
    try:
        identity.server_context()
        starts, ends = identity.validity()
    except ConfigError as error:
        return failed(
            check, str(error), error.hint or "see tls_certificate, tls_key and tls_authorities", EXIT_SETTINGS
        )
    now = datetime.now(UTC)
    if now < starts:
        return failed(check, f"it is valid from {starts:%Y-%m-%d %H:%M} UTC on", "is the clock right?", EXIT_SETTINGS)
    days = (ends - now).total_seconds() / 86_400
    renew = _RENEWS_ITSELF if renews_itself else _RENEW
    if days < 0:
        return failed(check, f"it expired on {ends:%Y-%m-%d}", renew, EXIT_SETTINGS)
    if days < ENDS_SOON_DAYS:
        return warning(check, f"it expires in {days:.0f} days", renew)
    return ok(check, f"valid for {days:.0f} days")


def judge_exposure(address: Address, *, part: str | None) -> Finding | None:
    """Whether others than this machine reach what listens without TLS or a login; None: they don't."""
    if _is_loopback(address.host):
        return None
    setting = "password_file, or use tls_listen" if part == "edge" else "tls_certificate"
    return warning(
        f"TLS at {address}",
        "none, and the port is open to other machines: whoever reaches it may read and write",
        f"set {setting}, or keep the port in a network of its own",
    )


def _is_loopback(host: str) -> bool:
    try:
        return ipaddress.ip_address(host).is_loopback
    except ValueError:
        return host == "localhost"
