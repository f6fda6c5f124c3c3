"""Takes the CA's folder through the two steps of a rotation. The second one retires or abandons.

A step counts from the moment that it is in the file of steps. Every other file follows from that file and from the new
keys, so `update_files` completes whatever an interrupted command has left undone.
"""

import base64
from collections.abc import Sequence
from datetime import UTC, datetime, timedelta
from enum import StrEnum
from pathlib import Path

from cryptography import x509

from tidegate_admin.trust.ca import authority as pki
from tidegate_admin.trust.ca.folder import CA_CERTIFICATE, CaFolder
from tidegate_runtime.enrolment import cross_signing
from tidegate_runtime.enrolment.signing import (
    SITE_CA_NAME,
    Signer,
    Statement,
    has_issued,
    pem,
    read_key,
    read_pem,
    to_der,
)
from tidegate_runtime.enrolment.site_list import SERVERS, SiteRecord, StoredSiteList
from tidegate_runtime.files import replace_file
from tidegate_runtime.tls.certificates import CA_NAME, ROTATION_STEP, SERVER_CERTIFICATE, pem_block
from tidegate_runtime.tls.identity import read_certificate
from tidegate_runtime.tls.rotations import (
    ABANDONED,
    Authorities,
    Step,
    encode_steps,
    read_steps,
    replacements,
    trusted_after,
)
from tidegate_wire.errors import ConfigError, RefusedError

_STOLEN = "stolen"


class State(StrEnum):
    """Where a rotation stands."""

    NONE = "none"
    """No rotation is under way."""
    OVERLAP = "overlap"
    """Both CAs are trusted."""
    RETIRING = "retiring"
    """The old CA is retired in the folder, and the cluster has yet to follow."""


class FolderRotation:
    """The rotations of one CA's folder. All methods raise `ConfigError` or `OSError`."""

    def __init__(self, directory: Path) -> None:
        self._directory, self._folder = directory, CaFolder(directory)

    @property
    def steps(self) -> Sequence[Step]:
        """The steps of all rotations so far."""
        return read_steps(self._folder.rotations)

    @property
    def state(self) -> State:
        """Where the newest rotation stands."""
        if not (steps := self.steps) or steps[-1].abandons:
            return State.NONE
        if steps[-1].introduces:
            return State.OVERLAP
        file = self._folder.next_ca
        return State.RETIRING if file.exists() and to_der(read_pem(file)[0]) == steps[-1].new.main else State.NONE

    @property
    def has_new_key(self) -> bool:
        """Whether the folder was restored to the overlap, while the CA's key is from after the retirement."""
        if self.state is not State.OVERLAP or not self._folder.ca.key.exists():
            return False
        new = x509.load_der_x509_certificate(self.steps[-1].new.main)
        return new.public_key() == read_key(self._folder.ca.key).public_key()

    @property
    def is_cross_signed(self) -> bool:
        """Whether the newest site CA is cross-signed."""
        return cross_signing.certifies(self._chain(), Signer.read_all(self._folder.site_ca.key)[0])

    def cross_sign(self) -> None:
        """Have the old site CA certify the new one's key. Call it during the overlap, after `update_files`."""
        if len(sites := Signer.read_all(self._folder.site_ca.key)) < 2:
            hint = "finish the rotation with `tidegate pki rotate --retire`"
            raise ConfigError("the old site CA's key is gone, so it can't sign the new one", hint=hint)
        self._write_site_ca(sites, cross_signing.cross_signed(self._chain(), sites))

    def check_key(self) -> None:
        """Check that the CA's key is there, and belongs to this folder."""
        if self.state is not State.RETIRING and not self.has_new_key:  # otherwise the key may be the new CA's already
            pki.read_authority(self._directory)

    def begin(self) -> None:
        """Create a new CA and site CA, and have the old CA sign the step that introduces them.

        They start when the first CA did, so that a site with a slow clock accepts them too.
        """
        old, now = pki.read_authority(self._directory), datetime.now(UTC)
        old_sites = Signer.read_all(pki.site_authority(self._directory))[0]
        number, ends = len(self.steps) + 1, now + timedelta(days=pki.AUTHORITY_DAYS)
        first = x509.load_der_x509_certificate(self.steps[0].old.main) if self.steps else old.certificate
        new, new_sites = (
            Signer.new(f"{name} {number // 2 + 2}", starts=min(first.not_valid_before_utc, now), ends=ends)
            for name in (CA_NAME, SITE_CA_NAME)
        )
        replace_file(self._folder.next_ca, _with_keys([new, new_sites]), mode=0o600)
        before = self.steps[-1].new if self.steps else _generation(old, old_sites)
        self._add_step(old, before, _generation(new, new_sites))

    def retire(self, *, is_stolen: bool) -> None:
        """Have the new CA sign the step that retires the old one. If that `is_stolen`, the folder's keys change too."""
        last = self.steps[-1]
        self._add_step(self._new_signers()[0], last.old, last.new, _STOLEN if is_stolen else "")

    def abandon(self) -> None:
        """Have the old CA sign the step that gives up the new one. That needs no new key."""
        last = self.steps[-1]
        self._add_step(pki.read_authority(self._directory), last.new, last.old, ABANDONED)

    def check_new_key(self) -> None:
        """Check that the new CA's key is there, and belongs to this rotation."""
        if not self.has_new_key:
            pki.read_next_authorities(self._folder, self.steps[-1])

    def finish(self) -> None:
        """Record that the cluster has followed the retirement."""
        self._folder.next_ca.unlink()

    def update_files(self) -> None:
        """Bring the folder in line with the newest step."""
        folder, (*_, (step, replaced)) = self._folder, replacements(self.steps)
        if step.abandons:
            folder.next_ca.unlink(missing_ok=True)
        new, *held = [pki.read_authority(self._directory)] if step.abandons else self._new_signers()
        held += [] if step.retires else Signer.read_all(folder.site_ca.key)
        by_certificate = {to_der(one.certificate): one for one in held}
        sites = [by_certificate[one.sites] for one in (step.new, *replaced) if one.sites in by_certificate]
        chain = cross_signing.after_retirement(self._chain(), sites[0]) if step.retires else self._chain()
        self._write_site_ca(sites, chain)  # the renewals of new certificates are sealed with it
        if step.retires:
            self._carry_over(new)
            replace_file(folder.ca.key.resolve(), pem(new.key), mode=0o600)
        trusted = trusted_after(map(to_der, read_pem(folder.ca.certificate)), self.steps)
        trusted.sort(key=lambda one: one != step.signing.main)  # the first certificate is that of the key
        bundle = b"".join(pem_block(one, "CERTIFICATE") for one in trusted)
        replace_file(folder.ca.certificate, bundle, mode=0o644)
        if not step.abandons:  # the abandoned CA's certificates stay valid
            self._reissue(new, step, replaced)
        self._write_site_ca(sites, chain)
        self._write_handout(bundle)
        if step.introduces:
            anchor = cross_signing.device_anchor(x509.load_der_x509_certificate(step.old.sites), sites[0])
            replace_file(folder.device_anchor, pem(anchor), mode=0o644)
            if old := by_certificate.get(step.old.sites):
                replace_file(folder.old_device_anchor, pem(cross_signing.for_clients(old)), mode=0o644)
            return
        folder.old_device_anchor.unlink(missing_ok=True)
        if step.abandons or not chain:
            folder.device_anchor.unlink(missing_ok=True)

    def valid_names(self) -> list[str]:
        """Return the names in the folder whose certificates are not revoked."""
        revoked, folder = StoredSiteList(self._folder.site_list).revoked, self._folder
        starts = {name: read_certificate(folder.issued(name).certificate).starts for name in folder.issued_names()}
        return [name for name, start in starts.items() if not revoked.has(name, start.timestamp())]

    def _chain(self) -> cross_signing.Chain:
        file = self._folder.site_ca.key
        try:
            return cross_signing.decode_chain(file.read_bytes()) if file.exists() else []
        except ValueError as error:
            raise ConfigError(f"{file} is damaged: {error}", hint="copy the bridge's site_authority over it") from error

    def _new_signers(self) -> list[Signer]:
        file = self._folder.next_ca
        if not file.exists() and self.has_new_key:  # the retirement has deleted the file, but both keys still exist
            new = Signer(x509.load_der_x509_certificate(self.steps[-1].new.main), read_key(self._folder.ca.key))
            replace_file(file, _with_keys([new, Signer.read_all(self._folder.site_ca.key)[0]]), mode=0o600)
        return pki.read_next_authorities(self._folder, self.steps[-1])

    def _add_step(self, signer: Signer, old: Authorities, new: Authorities, reason: str = "") -> None:
        before, after = ([base64.b64encode(der).decode() for der in one] for one in (old, new))
        statement = Statement(kind="rotate", expires_s=1, name=reason, step=len(self.steps) + 1, old=before, new=after)
        steps = [*self.steps, Step.unverified(signer.state(statement))]
        replace_file(self._folder.rotations, encode_steps(steps), mode=0o644)

    def _carry_over(self, new: Signer) -> None:
        """Sign every join and revocation again, because nobody accepts the old CA's signature any more."""
        listed = StoredSiteList(self._folder.site_list)
        for value in list(listed.records.values()):
            try:
                SiteRecord.decode(value, [new.certificate])
            except RefusedError:
                record = SiteRecord.decode(value, None)
                listed.replace_signature(record._replace(signed=new.state(record.statement)))
        listed.save()

    def _reissue(self, new: Signer, step: Step, replaced: Sequence[Authorities]) -> None:
        """Clients get their new certificates at once. Servers keep theirs for as long as a client may lack the CA."""
        olds = [x509.load_der_x509_certificate(one.main) for one in replaced]
        is_stolen = Statement.unverified(step.signed).name == _STOLEN
        for name in self.valid_names():
            files = self._folder.issued(name)
            facts, certificate = pki.read_certificates(files.certificate)[0], read_pem(files.certificate)[0]
            if not any(has_issued(old, certificate) for old in olds):
                continue
            if is_stolen and files.key.exists():
                pki.issue(self._directory, name, days=pki.renewal_days(facts), renew=True)
            elif step.retires or not pki.is_server(facts.hosts, facts.role):
                pki.sign_again(new, self._directory, name)

    def _write_site_ca(self, sites: Sequence[Signer], chain: cross_signing.Chain) -> None:
        folder, steps = self._folder, self.steps
        servers = [name for name in self.valid_names() if folder.role_of(name) in SERVERS] if steps[1:] else []
        blocks = [pem_block(step.signed.encode(), ROTATION_STEP) for step in steps]
        blocks += [pem_block(folder.issued(name).certificate.read_bytes(), SERVER_CERTIFICATE) for name in servers]
        blocks.append(cross_signing.encode_chain(chain))
        replace_file(folder.site_ca.key, _with_keys(sites) + b"".join(blocks), mode=0o600)
        public = b"".join(pem(cross_signing.for_clients(one)) for one in sites)
        replace_file(folder.site_ca.certificate, public, mode=0o644)

    def _write_handout(self, bundle: bytes) -> None:
        """Write the files that replace those of `tidegate reader add`, under the same names."""
        folder = self._folder
        folder.handout.mkdir(mode=0o700, exist_ok=True)
        replace_file(folder.handout / CA_CERTIFICATE, bundle, mode=0o644)
        for name in folder.readers():
            replace_file(folder.handout / f"{name}-ca.crt", bundle, mode=0o644)
            if all(map(Path.exists, files := folder.issued(name))):
                identity = files.key.read_bytes() + files.certificate.read_bytes()
                replace_file(folder.handout / f"{name}-key.pem", identity, mode=0o600)


def _generation(main: Signer, sites: Signer) -> Authorities:
    return Authorities(*(to_der(one.certificate) for one in (main, sites, sites.for_devices())))


def _with_keys(signers: Sequence[Signer]) -> bytes:
    return b"".join(pem(one.certificate) + pem(one.key) for one in signers)
