"""Fixes the simulated edges' key exchange group, so that the figures don't depend on the machine's openssl.cnf.

A handshake with P-384 costs three times as much as one with X25519.
"""

import ssl

from tidegate_runtime.tls.identity import unverified_context


def edge_context() -> ssl.SSLContext:
    """Return a client's TLS context that offers only X25519."""
    context = unverified_context()
    context.set_groups("X25519")
    return context
