"""Builds change sets, CAs and rotations as values, for the tests of a restore's decisions."""

import base64
import json
from datetime import UTC, datetime
from functools import cache

from cryptography import x509
from cryptography.hazmat.primitives.asymmetric.ed25519 import Ed25519PrivateKey
from cryptography.hazmat.primitives.serialization import Encoding

from tidegate_admin.recovery.backup.change_sets import ChangeSet
from tidegate_admin.recovery.backup.folder import Entry
from tidegate_runtime.tls.certificates import pem_block

ETC = "etc/tidegate/"


def entries_of(files):
    """A name is below /etc/tidegate unless it begins with a slash. A content is text, bytes, or None for a folder."""
    return [
        Entry(name[1:] if name[0] == "/" else ETC + name, 0o640, text.encode() if isinstance(text, str) else text)
        for name, text in files.items()
    ]


def change_set(files=None, *, revision=1, time_ms=None, services=("core", "bridge"), root="/"):
    return ChangeSet(revision, time_ms or revision, root, entries_of(files or {}), services)


@cache
def ca_der(name):
    key, moment = Ed25519PrivateKey.generate(), datetime(2030, 1, 1, tzinfo=UTC)
    subject = x509.Name.from_rfc4514_string(f"CN={name}")
    builder = x509.CertificateBuilder(subject, subject, key.public_key(), 1, moment, moment)
    return builder.sign(key, None).public_bytes(Encoding.DER)


def ca_file(*names):
    return b"".join(pem_block(ca_der(name), "CERTIFICATE") for name in names)


def rotation_step(number, old, new, **fields):
    """Return a line of the file `rotations`. A restore doesn't check its signature."""
    old, new = (
        [base64.b64encode(ca_der(f"{name}{kind}")).decode() for kind in ("", "-s", "-d")] for name in (old, new)
    )
    body = json.dumps({"kind": "rotate", "step": number, "old": old, "new": new, **fields})
    return f"{base64.urlsafe_b64encode(body.encode()).decode()}.signature"


def contexts(*addresses):
    return f'[contexts.gateway]\ntls_certificate = "admin.crt"\ncore = "{",".join(addresses)}"\n'
