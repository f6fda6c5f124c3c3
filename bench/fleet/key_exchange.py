"""Fixes the simulated edges' key exchange group, so that the figures don't depend on the machine's openssl.cnf.

A handshake with P-384 costs three times as much as one with X25519, which is OpenSSL's own default.
"""

import _ssl
import ctypes
import ssl
from collections.abc import Iterator
from contextlib import contextmanager, suppress
from pathlib import Path

from bench.report import Skipped

_CONFIGURATION = "openssl_conf = init\n[init]\nssl_conf = ssl\n[ssl]\nsystem_default = tls\n[tls]\nGroups = X25519\n"
_X25519_KEY_SHARE = bytes.fromhex("0033 0026 0024 001d 0020")
"""The start of a ClientHello's extension `key_share` that holds one X25519 key (RFC 8446, 4.2.8)."""


@contextmanager
def only_x25519(directory: Path) -> Iterator[None]:
    """Make the TLS contexts that this process creates in the block offer only X25519. The servers are not affected.

    `SSLContext.set_ecdh_curve` does not know that group in Python 3.11, so this loads a configuration file instead.

    Raises:
        Skipped: this Python's OpenSSL does not take the file.
    """
    file = directory / "openssl.cnf"
    file.write_text(_CONFIGURATION)
    load = ctypes.CDLL(getattr(_ssl, "__file__", None)).CONF_modules_load_file
    load(bytes(file), None, ctypes.c_ulong(0))
    try:
        if _X25519_KEY_SHARE not in _client_hello():
            raise Skipped("this Python's OpenSSL can't be limited to the key exchange group X25519")
        yield
    finally:
        load(None, None, ctypes.c_ulong(0))  # the machine's own file


def _client_hello() -> bytes:
    sent = ssl.MemoryBIO()
    with suppress(ssl.SSLWantReadError):
        ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT).wrap_bio(ssl.MemoryBIO(), sent, server_hostname="bridge").do_handshake()
    return sent.read()
