"""Gets an edge its key and certificate, with the token of its site."""

import hashlib
import os
from collections.abc import Mapping
from contextlib import suppress
from pathlib import Path
from typing import Any, NamedTuple

from tidegate_admin.fleet.sites.bridge_client import pinned_bridge
from tidegate_admin.install.rollback import Rollback
from tidegate_admin.trust.ca.folder import CA_CERTIFICATE
from tidegate_runtime.enrolment.signing import new_key, pem, read_key, read_pem
from tidegate_runtime.enrolment.tokens import SiteToken
from tidegate_runtime.files import replace_file
from tidegate_runtime.proxy import ProxyUrl
from tidegate_runtime.tls.rotations import steps_file
from tidegate_wire.errors import ConfigError, RefusedError


class ApprovalPendingError(RefusedError):
    """The token requires approval, and the operator has not given it yet."""


class Enrolment(NamedTuple):
    """What the bridge has told a site that has joined."""

    site: str
    requires_login: bool
    """Whether the site has device passwords, which its edge has yet to get."""
    time_s: float | None
    """The bridge's clock. Earlier versions don't send it."""
    is_time_synchronized: bool
    settings: Mapping[str, Any]
    """The settings of the edge that this machine replaces."""


def site_settings(token: str, directory: Path) -> dict[str, str]:
    """Return the settings of the edge that `enrol` sets up. A reusable token gives an empty `id`.

    Raises:
        RefusedError: the token is not a site's join token.
    """
    claimed = SiteToken.parse(token).statement
    files = {"tls_certificate": "site.crt", "tls_key": "site.key", "tls_authorities": CA_CERTIFICATE}
    paths = {setting: str(directory / name) for setting, name in files.items()}
    return {"id": claimed.name, "uplink": claimed.uplink, "join": claimed.join, **paths}


def has_used(token: str, directory: Path) -> bool:
    """Whether the certificate in `directory` is the one that this one-time token was used for."""
    with suppress(ConfigError):
        key = read_key(_pending_key(SiteToken.parse(token), directory, ""))
        return read_pem(directory / "site.crt")[0].public_key() == key.public_key()
    return False


def digest(text: str) -> str:
    """Return a short hash that identifies a serial number or a token without revealing it."""
    return hashlib.sha256(text.encode()).hexdigest()[:16]


def _pending_key(token: SiteToken, directory: Path, serial: str) -> Path:
    """A machine keeps its key from one reusable token to the next, and a copy of its disk does not use that key."""
    owner = digest(serial) if token.secret else token.statement.nonce
    return directory / f"token-{owner}.key"


def enrol(
    token: str,
    directory: Path,
    proxy: ProxyUrl | None = None,
    *,
    site: str = "",
    serial: str = "",
    settings: Mapping[str, Any] | None = None,
) -> Enrolment:
    """Generate a key in `directory` and have a bridge certify it.

    With a reusable token, the machine with this `serial` number asks for the name `site`. The gateway keeps
    `settings` for a replacement.

    This is safe to repeat after any failure. Existing files are replaced only once the new certificate has arrived.

    Raises:
        RefusedError, UnreachableError: the bridge has another CA than the token, refuses, or does not answer.
        ApprovalPendingError: the machine is listed as waiting; repeat this to learn whether it was approved.
        OSError: the directory can't be written.
    """
    parsed = SiteToken.parse(token)
    bridge, authorities = pinned_bridge(parsed.signed, proxy)
    pending = _pending_key(parsed, directory, serial)
    claim = {"ask": "claim", "secret": parsed.secret, "site": site}
    question = claim if parsed.secret else {"ask": "join", "statement": token}
    with Rollback(on=RefusedError) as rollback:  # after any other failure, the token may be bound to this key
        rollback.protect(directory, pending)
        directory.mkdir(mode=0o700, parents=True, exist_ok=True)
        if not pending.exists():
            replace_file(pending, pem(new_key()), mode=0o600)
        key = read_key(pending)
        answer = bridge.ask({**question, "settings": settings, "key": pem(key.public_key()).decode()})
    site = answer.get("site", parsed.statement.name)
    if answer.get("is_waiting"):
        raise ApprovalPendingError(
            f"{site} waits for approval", hint=f"run `tidegate site approve {site}` on the server"
        )
    steps_file(directory / "site.crt").unlink(missing_ok=True)  # the token's gateway decides anew which CAs are trusted
    replace_file(directory / CA_CERTIFICATE, authorities + answer["devices"].encode(), mode=0o644)
    replace_file(directory / "site.key", pem(key), mode=0o600)
    replace_file(directory / "site.crt", answer["certificate"].encode(), mode=0o644)
    for earlier in set(directory.glob("token-*.key")) - {pending}:
        earlier.unlink()
    if os.geteuid() == 0:  # the edge must be able to renew the certificate as the owner of its data
        owner = directory.parent.stat()
        for path in (directory, *directory.iterdir()):
            os.chown(path, owner.st_uid, owner.st_gid, follow_symlinks=False)
    return Enrolment(
        site,
        bool(answer.get("requires_login")),
        answer.get("time_s"),
        bool(answer.get("is_time_synchronized")),
        answer.get("settings") or {},
    )
