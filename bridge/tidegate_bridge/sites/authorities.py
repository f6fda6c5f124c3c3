"""Holds a bridge's site CAs, and records which components have learned a CA rotation."""

from collections.abc import Sequence
from contextlib import suppress
from pathlib import Path
from typing import NamedTuple

import structlog
from cryptography import x509
from cryptography.exceptions import UnsupportedAlgorithm
from cryptography.hazmat.primitives.asymmetric import ec, rsa
from cryptography.hazmat.primitives.serialization import load_pem_public_key

from tidegate_runtime.enrolment.cross_signing import Chain, decode_chain, issuers_in
from tidegate_runtime.enrolment.signing import PublicKey, Signer, has_signed, pem, to_der
from tidegate_runtime.tls.certificates import ROTATION_STEP, SERVER_CERTIFICATE, Certificate, pem_blocks
from tidegate_runtime.tls.rotations import Step, retired_issuers
from tidegate_wire.errors import ConfigError, RefusedError

_log = structlog.get_logger()


class SiteAuthorityFile(NamedTuple):
    """What `tidegate site init` and `tidegate pki rotate` put into the file `site_authority`."""

    sites: list[Signer]
    """The site CA. During a rotation, the new one and then the old one. Abandoned ones come last."""
    devices: list[Signer]
    """The device CA of each. Edges trust it instead of the site CA, so a site's certificate opens no other site."""
    steps: list[Step]
    server_certificates: list[bytes]
    """The certificate files of nodes and bridges, which fetch them when the old CA is retired."""
    chain: Chain = ()
    """The cross-signed certificates that edges present to their devices."""

    @classmethod
    def read(cls, file: Path) -> SiteAuthorityFile:
        """Read the file. Raises `ConfigError` if it has no key, or is damaged."""
        sites, content = Signer.read_all(file), file.read_bytes()
        try:
            steps = [Step.unverified(block.decode()) for block in pem_blocks(content, ROTATION_STEP)]
            servers = pem_blocks(content, SERVER_CERTIFICATE)
            return cls(sites, [one.for_devices() for one in sites], steps, servers, decode_chain(content))
        except ValueError as error:
            raise ConfigError(f"site_authority: {file} is damaged: {error}", hint="copy it again") from error

    @property
    def established(self) -> int:
        """The index of the site CA and device CA that everybody trusts. During a rotation, those are the old ones."""
        return min(len(self.steps) % 2, len(self.sites) - 1)

    @property
    def issuers(self) -> list[Signer]:
        """Every CA that may have signed a site's certificate, the cross-signed ones first."""
        return [*issuers_in(self.chain, self.sites), *self.sites]

    def signer_for(self, hosts: Sequence[str]) -> Signer:
        """Return the CA for a site's new certificate. Devices verify a certificate that has hosts."""
        return self.issuers[0] if hosts and self.chain else self.sites[self.established]

    def chain_of(self, signer: Signer) -> bytes:
        """Return what follows this CA's certificates in a site's file."""
        is_cross_signed = signer.certificate in self.chain
        return b"".join(map(pem, self.chain[self.chain.index(signer.certificate) :])) if is_cross_signed else b""

    def unsealed(self, sealed: str, current: x509.Certificate) -> tuple[x509.Certificate, int]:
        """Decrypt a renewal, which may be sealed for an old or an abandoned site CA."""
        for signer in self.sites[1:]:
            with suppress(RefusedError):
                return signer.unseal(sealed, of=current)
        return self.sites[0].unseal(sealed, of=current)

    def server_certificate(self, old: x509.Certificate) -> bytes | None:
        """Return the certificate file for the name and key of a node's or bridge's earlier certificate."""
        for content in self.server_certificates:
            new = x509.load_pem_x509_certificate(content)
            if (new.subject, new.public_key()) == (old.subject, old.public_key()):
                return content
        return None


def is_of_former_site_ca(certificate: x509.Certificate, steps: Sequence[Step]) -> bool:
    """Whether a retired or abandoned site CA has issued the certificate, or a cross-signed one under a retired name."""
    has_retired_name = Certificate.decode(to_der(certificate)).serial.issuer in retired_issuers(steps)
    former = [step.old.sites for step in steps if not step.introduces]
    former += [step.new.sites for step in steps if step.retires and has_retired_name]
    return any(has_signed(x509.load_der_x509_certificate(one), certificate) for one in former)


class RotationProgress:
    """The newest step that each site, device, node and bridge has followed, in an append-only file.

    A lost line only makes `tidegate pki rotate` list a component until its next report, so the file is not synced.
    """

    def __init__(self, file: Path) -> None:
        self._file = file
        self.steps: dict[str, int] = {}
        with suppress(OSError):
            for line in file.read_text(encoding="utf-8", errors="replace").splitlines():
                with suppress(ValueError):
                    step, name = line.split(" ", 1)
                    self.steps[name] = int(step)

    def note(self, name: str, step: int) -> None:
        """Record a component's step."""
        if self.steps.get(name, 0) == step or not name.isprintable():
            return
        self.steps[name] = step
        try:
            with self._file.open("a", encoding="utf-8") as file:
                file.write(f"{step} {name}\n")
        except OSError as error:
            _log.warning("rotation_progress_not_saved", file=str(self._file), reason=error.strerror)


def public_key(text: object) -> PublicKey:
    """Read the key in a request. Raises `RefusedError` unless the site CA may certify it."""
    with suppress(ValueError, UnsupportedAlgorithm):
        key = load_pem_public_key(str(text).encode())
        if isinstance(key, ec.EllipticCurvePublicKey) and isinstance(key.curve, ec.SECP256R1 | ec.SECP384R1):
            return key
        if isinstance(key, rsa.RSAPublicKey) and key.key_size >= 2_048:
            return key
    raise RefusedError("the public key must be P-256, P-384, or RSA with 2,048 bits or more")
