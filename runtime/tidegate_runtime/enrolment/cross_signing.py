"""Builds the certificates that let a device with room for one CA outlast a rotation (ADR 0069).

    overlap:    edge <- (old name, new key) <- (old name, old key)
    afterwards: edge <- (new name, new key) <- (old name, new key)

The device trusts (old name, new key), which is in both paths. The new key never certifies the old one.

Devices got their site CA with a path length of 0 until version 0.3.0. Under RFC 5280 such a CA may certify another key
only under its own name, which is why the old name is used. OpenSSL allows that, but mbedTLS and Go need `for_clients`.

A chain is what an edge presents after its own certificate. The first certificate of a chain is the edge's issuer.
"""

from collections.abc import Sequence
from typing import Final

from cryptography import x509

from tidegate_runtime.enrolment.signing import Signer, to_der
from tidegate_runtime.tls.certificates import pem_block, pem_blocks

type Chain = Sequence[x509.Certificate]

PROGRESS_SUFFIX: Final = "/#cross-signed"
"""After a site's name in the progress of a rotation, this means that the site has been sent the chain."""

_LABEL: Final = "TIDEGATE CROSS CERTIFICATE"
"""TLS libraries ignore this PEM label, so a listener that trusts the site CA's file does not trust these too."""


def decode_chain(content: bytes) -> Chain:
    """Return the chain in the site CA's file. Raises `ValueError` if it is damaged."""
    return [x509.load_der_x509_certificate(der) for der in pem_blocks(content, _LABEL)]


def encode_chain(chain: Chain) -> bytes:
    """Return the part of the site CA's file that holds the chain."""
    return b"".join(pem_block(to_der(one), _LABEL) for one in chain)


def certifies(chain: Chain, site_ca: Signer) -> bool:
    """Whether the chain begins with this site CA's key."""
    return bool(chain) and chain[0].public_key() == site_ca.certificate.public_key()


def issuers_in(chain: Chain, site_cas: Sequence[Signer]) -> list[Signer]:
    """Return the chain's certificates with their keys."""
    return [Signer(link, one.key) for link in chain for one in site_cas if certifies([link], one)]


def for_clients(site_ca: Signer) -> x509.Certificate:
    """Return a site CA's certificate as devices get it. It has no path length, so it can cross-sign its successor."""
    return device_anchor(site_ca.certificate, site_ca)


def device_anchor(old: x509.Certificate, new: Signer) -> x509.Certificate:
    """Return the CA for a device that holds only one."""
    return new.certify_ca(new.certificate, subject=old.subject, issuer=old.subject)


def cross_signed(chain: Chain, site_cas: Sequence[Signer]) -> Chain:
    """Return the chain for an overlap. `site_cas` are the new, the old and any abandoned site CAs.

    The earlier chain is continued, because devices may hold the anchor of an earlier or an abandoned rotation.
    """
    new, old, *_ = site_cas
    if certifies(chain, new):
        return chain
    issuer, name = next(iter(issuers_in(chain, site_cas)), old), old.certificate.subject
    return [issuer.certify_ca(new.certificate, subject=name, issuer=name), *chain]


def after_retirement(chain: Chain, new: Signer) -> Chain:
    """Return the chain without anything that a retired key has signed. It is empty unless `new` was cross-signed."""
    if not certifies(chain, new):
        return []
    return [new.certify_ca(new.certificate, subject=new.certificate.subject, issuer=chain[0].issuer)]
