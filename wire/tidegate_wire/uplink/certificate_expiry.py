"""Defines how bridges, nodes and sinks report when their certificates expire."""

from dataclasses import dataclass
from typing import Final

from tidegate_wire.uplink.json_fields import number_in, text_in

NODE_SETTING: Final = "tidegate.certificates"
"""The setting in which a core node lists its certificates as JSON."""

_CERTIFICATES_MAX: Final = 20


@dataclass(frozen=True, slots=True)
class CertificateExpiry:
    """Describes a certificate that a component presents, or a CA that it trusts."""

    name: str
    expires_ms: int
    is_ca: bool


def certificates_in(listed: object) -> tuple[CertificateExpiry, ...]:
    """Read a JSON list of certificates, without the unreadable ones."""
    return tuple(
        CertificateExpiry(text_in(one, "name"), one["expires_ms"], one.get("is_ca") is True)
        for one in (listed[:_CERTIFICATES_MAX] if isinstance(listed, list) else ())
        if isinstance(one, dict) and number_in(one, "expires_ms") is not None
    )
