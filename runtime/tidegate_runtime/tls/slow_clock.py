"""Lets a client whose clock is slow accept a server's certificate that seems to start in the future.

A site without NTP loses the time for which it was switched off. Tidegate's CAs never issue a certificate for a later
date, so a start time tells a client nothing. OpenSSL checks either both times or neither, so the expiry is checked
here. Checking the server's own certificate is enough, because it never outlasts its CA, and there are no intermediates.
"""

import ssl
from datetime import UTC, datetime
from typing import Final

from tidegate_runtime.tls.certificates import Certificate

NO_CHECK_TIME: Final = 0x200000
"""OpenSSL's X509_V_FLAG_NO_CHECK_TIME, for which ssl has no name."""

_HAS_EXPIRED: Final = 10
"""OpenSSL's X509_V_ERR_CERT_HAS_EXPIRED."""
_OWN_CA: Final = "Tidegate "


def ignore_start_times(context: ssl.SSLContext) -> None:
    """Change a client's context, unless it trusts a CA that Tidegate has not made."""
    names = (Certificate.decode(der).name or "" for der in context.get_ca_certs(binary_form=True))
    if (own := [name.startswith(_OWN_CA) for name in names]) and all(own):
        context.verify_flags |= NO_CHECK_TIME
        context.sslobject_class, context.sslsocket_class = _Object, _Socket


class _Object(ssl.SSLObject):
    def do_handshake(self) -> None:
        super().do_handshake()
        _check_expiry(self.getpeercert(binary_form=True))


class _Socket(ssl.SSLSocket):
    def do_handshake(self, block: bool = False) -> None:
        super().do_handshake(block)
        _check_expiry(self.getpeercert(binary_form=True))


def _check_expiry(der: bytes | None) -> None:
    if der is None or Certificate.decode(der).ends < datetime.now(UTC):
        error = ssl.SSLCertVerificationError(ssl.SSL_ERROR_SSL, "certificate verify failed: certificate has expired")
        error.library, error.reason = "SSL", "CERTIFICATE_VERIFY_FAILED"
        error.verify_code, error.verify_message = _HAS_EXPIRED, "certificate has expired"
        raise error
