"""Keeps the released import path of `TlsIdentity`, which is defined in `tidegate_runtime.tls.identity`."""

from tidegate_runtime.tls.identity import TlsIdentity

__all__ = ["TlsIdentity"]
