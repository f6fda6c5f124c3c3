"""Checks that a component's certificate is usable and not about to expire, and that no public port is unprotected."""

from datetime import UTC, datetime, timedelta
from typing import Final

from tidegate_admin.observe.doctor.findings import EXIT_SETTINGS, Finding, failed, ok, warning
from tidegate_runtime.address import Address
from tidegate_runtime.causes import CA_WARNING_MS, CERTIFICATE_WARNING_MS
from tidegate_runtime.hints import set_clock
from tidegate_runtime.tls.identity import TlsFault, TlsIdentity, expiring_ca
from tidegate_wire.errors import ConfigError

_ROTATE: Final = (
    "replace the CA with `tidegate pki rotate` on the first server; see `tidegate manual operate/replace-ca`"
)
_RENEW: Final = "run `tidegate pki issue NAME --dir DIR --renew` on the machine with the CA, and copy the files here"
_RENEWS_ITSELF: Final = "a running edge renews it as soon as it can reach the address in its `join` setting"
_REMEDIES: Final[dict[TlsFault | None, str]] = {
    TlsFault.UNKNOWN_CA: "put the authority.crt that signed its certificate into tls_authorities",
    TlsFault.OUR_CA_UNKNOWN: "it needs our CA in its tls_authorities, or as its site_authority",
    TlsFault.WRONG_HOST: "use a name that its certificate has, or `tidegate pki issue NAME --renew --host HOST` for it",
    TlsFault.OURS_EXPIRED: "renew this machine's certificate, unless the server's clock is wrong",
    TlsFault.EXPIRED: "renew its certificate, unless the clock here is wrong",
}


def tls_remedy(fault: TlsFault | None) -> str | None:
    """Return the remedy for a failed handshake, if one is known."""
    return f"set the clock here: {set_clock()}" if fault is TlsFault.NOT_YET_VALID else _REMEDIES.get(fault)


def judge_identity(identity: TlsIdentity, *, renews_itself: bool = False) -> Finding:
    """Report whether the certificate and key can be used, and for how long."""
    check = f"certificate {identity.certificate}"
    try:
        identity.server_context()
        starts, ends = identity.validity()
        ca = expiring_ca(identity.authorities, identity.steps())
    except ConfigError as error:
        return failed(
            check, str(error), error.hint or "see tls_certificate, tls_key and tls_authorities", EXIT_SETTINGS
        )
    now = datetime.now(UTC)
    if now < starts:
        return failed(check, f"it is not valid until {starts:%Y-%m-%d %H:%M} UTC", "is the clock right?", EXIT_SETTINGS)
    days = (ends - now).total_seconds() / 86_400
    renew = _RENEWS_ITSELF if renews_itself else _RENEW
    if ca.ends < now:
        return failed(check, f"the CA {ca.name} expired on {ca.ends:%Y-%m-%d}", _ROTATE, EXIT_SETTINGS)
    if days < 0:
        return failed(check, f"it expired on {ends:%Y-%m-%d}", renew, EXIT_SETTINGS)
    expires_soon = ends - now < timedelta(milliseconds=CERTIFICATE_WARNING_MS)
    # No certificate outlasts its CA, so renewing one that expires with it would not help.
    if ca.ends - now < timedelta(milliseconds=CA_WARNING_MS) and (not expires_soon or ends >= ca.ends):
        return warning(check, f"valid for {days:.0f} days; the CA {ca.name} expires on {ca.ends:%Y-%m-%d}", _ROTATE)
    if expires_soon:
        return warning(check, f"it expires in {days:.0f} days", renew)
    return ok(check, f"valid for {days:.0f} days")


def judge_exposure(address: Address) -> Finding | None:
    """Warn if other machines can reach a server's listener that has no TLS; otherwise return None."""
    if address.is_loopback:
        return None
    return warning(
        f"TLS at {address}",
        "none, and the port is open to other machines: anyone who can reach it can read and write",
        "set tls_certificate, or keep the port on an isolated network",
    )
