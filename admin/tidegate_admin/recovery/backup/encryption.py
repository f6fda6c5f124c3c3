"""Encrypts the secrets in a backup that lacks the CA's key, so that only that key opens them (ADR 0100). No I/O.

The secret files move into an archive of their own, which becomes the entry `encrypted-files`: one line of JSON, and
then the archive under AES-256-GCM with a new random key. The line has that key once for each current CA, wrapped as in
JWE's ECDH-ES+A256KW: an ephemeral ECDH exchange with the CA's public key, HKDF-SHA256, and AES key wrap. So the server
needs only the CA's certificate to make a backup, and the key may be off the machine.

Every file counts as secret unless it is listed here. The listed ones are those that choose among change sets, and those
that a restore takes from the backup and not from its change set. So a backup from before a CA rotation needs only the
new key, which opens the newest change set.
"""

import json
import os
from collections.abc import Iterable, Sequence
from contextlib import suppress
from pathlib import Path, PurePosixPath
from typing import Final

lazy from cryptography import x509
lazy from cryptography.exceptions import InvalidTag, UnsupportedAlgorithm
lazy from cryptography.hazmat.primitives.asymmetric import ec
lazy from cryptography.hazmat.primitives.ciphers.aead import AESGCM
lazy from cryptography.hazmat.primitives.hashes import SHA256
lazy from cryptography.hazmat.primitives.kdf.hkdf import HKDF
lazy from cryptography.hazmat.primitives.keywrap import InvalidUnwrap, aes_key_unwrap, aes_key_wrap
lazy from cryptography.hazmat.primitives.serialization import Encoding, PublicFormat, load_pem_private_key

from tidegate_admin.install.installation import holds_password
from tidegate_admin.recovery.backup import not_repeated
from tidegate_admin.recovery.backup.change_sets import CA, ETC
from tidegate_admin.recovery.backup.folder import ENCRYPTED, Entry, pack_entries, unpack_entries
from tidegate_admin.trust.ca.folder import CA_CERTIFICATE, CaFolder
from tidegate_runtime.tls.certificates import CA_NAME, pem_blocks, subject_and_key
from tidegate_runtime.tls.rotations import Step
from tidegate_wire.errors import IntegrityError

_FOLDER: Final = CaFolder(Path(ETC, "pki"))
_ROTATIONS: Final = str(_FOLDER.rotations)
_PUBLIC_FILES: Final = (_ROTATIONS, f"{ETC}/server.json", f"{ETC}/{not_repeated.NAME}")
_PUBLIC_ENDINGS: Final = (".crt", ".trust", _FOLDER.site_list.name, "/voters.json", "/tidegate-backup.service")
_NONCE: Final = bytes(12)
"""Each key encrypts one message."""


def is_public(entry: Entry) -> bool:
    """Whether an entry stays readable without the CA's key. Folders and links do."""
    if entry.content is None:
        return True
    if b"PRIVATE KEY" in entry.content:
        return False
    if (path := PurePosixPath(entry.name)).suffix == ".toml" and str(path.parent) == ETC:
        return not holds_password(entry.content.decode(errors="replace").replace("\0", ""))
    return entry.name in _PUBLIC_FILES or entry.name.endswith(_PUBLIC_ENDINGS)


def current_cas(entries: Iterable[Entry]) -> list[bytes]:
    """Return the CAs whose keys are to open these files, as DER. During a rotation's overlap, there are two.

    A retired or abandoned CA is left out, because its key may be stolen. So is a CA that Tidegate did not make, because
    the operator may not have its key. A server without the CA's folder knows of rotations only from its services.
    """
    contents = {entry.name: entry.content or b"" for entry in entries}
    names = [_ROTATIONS] if contents.get(CA) else [name for name in contents if name.endswith(".trust")]
    steps: list[Step] = []
    for name in names:
        with suppress(ValueError):
            steps += map(Step.unverified, contents.get(name, b"").decode().split())
    if last := max(steps, key=lambda step: step.number, default=None):
        return list(dict.fromkeys([last.signing.main, last.new.main]))
    trusted = pem_blocks(contents.get(CA) or contents.get(f"{ETC}/tls/{CA_CERTIFICATE}", b""))
    return [der for der in trusted if CA_NAME.encode() in subject_and_key(der)[0]]


def encrypted(entries: Sequence[Entry], cas: Iterable[bytes]) -> list[Entry]:
    """Return the public entries, and one with all others, which the key of each of these CAs opens."""
    key, recipients = os.urandom(32), []
    for der in cas:
        public = x509.load_der_x509_certificate(der).public_key()
        assert isinstance(public, ec.EllipticCurvePublicKey)
        ephemeral = ec.generate_private_key(public.curve)
        point = ephemeral.public_key().public_bytes(Encoding.X962, PublicFormat.UncompressedPoint)
        wrapped = aes_key_wrap(_wrapping_key(ephemeral, public, point), key)
        recipients.append({"ephemeral": point.hex(), "key": wrapped.hex()})
    head = json.dumps({"recipients": recipients}).encode()
    body = AESGCM(key).encrypt(_NONCE, pack_entries(entry for entry in entries if not is_public(entry)), head)
    return [*filter(is_public, entries), Entry(ENCRYPTED, 0o600, b"%s\n%s" % (head, body))]


def decrypted(entries: Sequence[Entry], keys: Iterable[bytes], file: Path) -> Sequence[Entry]:
    """Return the entries as they were before `encrypted`, or unchanged if none of these PEM keys opens them.

    Raises:
        IntegrityError: the entries, which were read from `file`, are damaged.
    """
    if not (content := next((entry.content for entry in entries if entry.name == ENCRYPTED), None)):
        return entries
    head, _, body = content.partition(b"\n")
    try:
        recipients = [
            tuple(bytes.fromhex(one[name]) for name in ("ephemeral", "key")) for one in json.loads(head)["recipients"]
        ]
        unwrapped = (_unwrapped(pem, point, wrapped) for pem in keys for point, wrapped in recipients)
        if (key := next(filter(None, unwrapped), None)) is None:
            return entries
        archive = AESGCM(key).decrypt(_NONCE, body, head)
    except InvalidTag, ValueError, KeyError, TypeError:
        raise IntegrityError(f"the encrypted files in {file} are damaged") from None
    return [*(entry for entry in entries if entry.name != ENCRYPTED), *unpack_entries(archive, file)]


def _unwrapped(pem: bytes, point: bytes, wrapped: bytes) -> bytes | None:
    """Return the archive's key, or None if `pem` is not the key for which it was wrapped."""
    with suppress(InvalidUnwrap, UnsupportedAlgorithm, ValueError, TypeError):
        if isinstance(private := load_pem_private_key(pem, password=None), ec.EllipticCurvePrivateKey):
            ephemeral = ec.EllipticCurvePublicKey.from_encoded_point(private.curve, point)
            return aes_key_unwrap(_wrapping_key(private, ephemeral, point), wrapped)
    return None


def _wrapping_key(private: ec.EllipticCurvePrivateKey, public: ec.EllipticCurvePublicKey, point: bytes) -> bytes:
    return HKDF(SHA256(), 32, salt=None, info=b"tidegate backup 2" + point).derive(private.exchange(ec.ECDH(), public))
