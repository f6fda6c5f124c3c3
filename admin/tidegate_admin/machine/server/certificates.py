"""Renews the expired certificates of a server, as after a restore from an old copy of its files."""

from __future__ import annotations

from contextlib import suppress
from datetime import UTC, datetime
from pathlib import Path
from typing import Final

from tidegate_admin.ca.authority import renew_if_expired
from tidegate_admin.ca.folder import CaFolder
from tidegate_admin.machine.preflight import UNCHANGED
from tidegate_admin.machine.rollback import Rollback
from tidegate_admin.machine.server.layout import ServerLayout
from tidegate_admin.notices import Notice
from tidegate_runtime.enrolment.renewal import successors_in
from tidegate_runtime.enrolment.signing import read_pem
from tidegate_runtime.files import replace_file
from tidegate_runtime.tls.identity import read_certificate
from tidegate_wire.errors import ConfigError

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


def _has_same_key(first: Path, second: Path) -> bool:
    with suppress(ConfigError):
        return read_pem(first)[0].public_key() == read_pem(second)[0].public_key()
    return False
