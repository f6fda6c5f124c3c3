"""Signs a server's certificates again: if they have expired, as after a restore, or to add host names."""

from collections.abc import Sequence
from contextlib import suppress
from datetime import UTC, datetime
from pathlib import Path
from typing import Final

from tidegate_admin.install.preflight import UNCHANGED
from tidegate_admin.install.rollback import Rollback
from tidegate_admin.install.server.layout import ServerLayout
from tidegate_admin.notices import Notice
from tidegate_admin.trust.ca.authority import read_authority, read_certificates, renew_if_expired, sign_again
from tidegate_admin.trust.ca.folder import CaFolder
from tidegate_admin.trust.ca.inventory import Inventory
from tidegate_admin.trust.ca.rotation import FolderRotation, State
from tidegate_runtime.enrolment.renewal import successors_in
from tidegate_runtime.enrolment.signing import Signer, host_name, read_pem
from tidegate_runtime.files import replace_file
from tidegate_runtime.tls.identity import read_certificate
from tidegate_wire.errors import ConfigError, RefusedError

_COMPONENTS: Final = {"node": "core", "bridge": "bridge"}
"""By the role of their certificate."""


def renew_expired(layout: ServerLayout, rollback: Rollback) -> list[Notice]:
    """Renew each certificate in the TLS folder that has expired, unless its service has a renewed copy.

    Raises:
        ConfigError: one has expired, and neither the CA's key nor the service can renew it.
    """
    notices, folder = [], CaFolder(layout.pki)
    for key in sorted(layout.tls.glob("*.key")):
        own, name = layout.key_pair(key.stem).certificate, key.stem
        if not own.exists() or (role := read_certificate(own).role) not in (*_COMPONENTS, "admin"):
            continue
        in_use = own
        if role in _COMPONENTS:
            renewed = layout.renewed(_COMPONENTS[str(role)])
            in_use = renewed if _has_same_key(renewed, own) else own
        if (ends := read_certificate(in_use).ends) > datetime.now(UTC):
            continue
        if not folder.ca.key.exists() and successors_in(in_use):
            notices.append(Notice("note", f"the certificate {name} has expired; its service renews it when it starts"))
            continue
        issued = folder.issued(name).certificate
        try:
            if not _has_same_key(issued, own):
                raise ConfigError(f"the CA's folder {layout.pki} does not have it")  # noqa: TRY301 # for the same hint
            rollback.protect(issued, own, in_use)
            renew_if_expired(layout.pki, name)
        except ConfigError as error:
            raise ConfigError(
                f"the certificate {name} expired on {ends:%Y-%m-%d}, and can't be renewed here: {error}; {UNCHANGED}",
                hint=error.hint or "check this machine's clock, or see `tidegate manual operate/certificates`",
            ) from error
        for copy in {own, in_use}:
            replace_file(copy, issued.read_bytes(), mode=0o644)
        notices.append(Notice("note", f"the certificate {name} had expired, and is renewed"))
    return notices


def add_hosts(layout: ServerLayout, name: str, hosts: Sequence[str], rollback: Rollback) -> None:
    """Add hosts to the certificate of this server's node or bridge, and to all its future renewals.

    The key stays. The CA's folder gets the certificate too, because a CA rotation takes the hosts from there.

    Raises:
        TidegateError: a host is missing from the certificate, and the CA can't sign now.
    """
    own, issued = layout.key_pair(name).certificate, CaFolder(layout.pki).issued(name).certificate
    renewed = layout.renewed(_COMPONENTS[str(read_certificate(own).role)])
    copies = [own, renewed] if _has_same_key(renewed, own) else [own]
    certified = [read_certificates(file)[0].hosts for file in copies]
    wanted = [str(host_name(host).value) for host in hosts]
    if all(set(wanted) <= set(one) for one in certified):
        return
    if not CaFolder(layout.pki).has_ca:
        raise ConfigError(
            f"a new host name needs the CA's folder, and it is not at {layout.pki}; {UNCHANGED}",
            hint="mount its drive or copy it back for this command",
        )
    with Inventory(layout.pki).locked():
        authority = _signing_authority(layout)
        if not _has_same_key(issued, own):
            raise ConfigError(
                f"{issued} is missing, or is not for the key that this server uses; {UNCHANGED}",
                hint=f"after `tidegate pki issue {name} --renew`, copy {name}.crt and {name}.key to {layout.tls}",
            )
        rollback.protect(issued, *copies)
        sign_again(authority, layout.pki, name, [*certified[0], *certified[-1], *wanted])
        for copy in copies:
            replace_file(copy, issued.read_bytes(), mode=0o644)


def _signing_authority(layout: ServerLayout) -> Signer:
    """During a rotation's overlap, that is the old CA, which everybody trusts."""
    rotation = FolderRotation(layout.pki)
    if rotation.state is State.RETIRING or rotation.has_new_key:
        raise RefusedError(
            f"a host name can't be added while the old CA is being retired; {UNCHANGED}",
            hint="finish the rotation with `tidegate pki rotate --retire`, and then add the name",
        )
    try:
        return read_authority(layout.pki)
    except ConfigError as error:
        raise ConfigError(f"a new host name has to be signed: {error}; {UNCHANGED}", hint=error.hint) from error


def _has_same_key(first: Path, second: Path) -> bool:
    with suppress(ConfigError):
        return read_pem(first)[0].public_key() == read_pem(second)[0].public_key()
    return False
