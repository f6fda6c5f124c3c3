"""Loads a certificate and its private key into a TLS context, without writing the key to a disk."""

import ctypes
import os
import ssl
import sys
from pathlib import Path
from tempfile import TemporaryDirectory
from typing import Final

_MFD_CLOEXEC: Final = 1


def load_from_memory(context: ssl.SSLContext, pem: bytes, password: str | None = None) -> None:
    """Load the key through a file, because Python's ssl loads keys only from files.

    On Linux that file has no name, and exists only in memory. conda-forge builds Python without `os.memfd_create`, so
    this calls libc. Other systems get a file in a private folder, for the time of this call.
    """
    if sys.platform == "linux":
        descriptor = ctypes.CDLL(None, use_errno=True).memfd_create(b"identity", _MFD_CLOEXEC)
        if descriptor < 0:
            raise OSError(ctypes.get_errno(), os.strerror(ctypes.get_errno()))
        with os.fdopen(descriptor, "wb") as file:
            file.write(pem)
            file.flush()
            context.load_cert_chain(f"/proc/self/fd/{descriptor}", password=password)
    else:
        with TemporaryDirectory(prefix="tidegate-") as private:
            path = Path(private, "identity.pem")
            path.write_bytes(pem)
            context.load_cert_chain(path, password=password)
