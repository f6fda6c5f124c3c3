"""Recognizes an SD card that was copied from another site, and puts that site's files aside."""

import json
import os
import re
import shutil
from contextlib import suppress
from dataclasses import asdict, dataclass, replace
from enum import Enum, auto
from pathlib import Path
from typing import Final, Self

from tidegate_admin.install.identity import host_name, serial_number, site_name
from tidegate_admin.install.installation import Installation
from tidegate_admin.trust.enrolment import digest, has_used
from tidegate_edge.event_log.opening import DirectoryLock
from tidegate_runtime.enrolment.tokens import SiteToken
from tidegate_runtime.files import read_text, replace_file
from tidegate_wire.errors import RefusedError

NEXT_TLS: Final = "tls.next"
"""Where the new site's key and certificate wait until the first site's files are out of the way."""
_SITE_FILES: Final = re.compile(
    r"(event-log|wanted-settings|device-accounts|last-log|site-list|upgrade|bridges|revoked|damaged|replaced)[.-].+"
)
"""What an edge writes into its data directory, which other programs may share."""
_NEW_TOKEN: Final = "give this machine the line that `tidegate site add NAME` prints"
_FILE_NAME: Final = "machine.json"
_NO_SERIAL: Final = digest("")


@dataclass(frozen=True, slots=True)
class Owner:
    """The machine that a site's key was made on. It is stored next to that key."""

    serial: str = _NO_SERIAL
    """The digest of the serial number."""
    host: str | None = None
    """None if an earlier version has joined."""
    token: str = ""
    """The digest of the token that it has joined with."""
    has_token_file: bool = False
    """Whether it has joined at boot, and the token's file is not deleted yet."""

    @classmethod
    def this_machine(cls, root: Path) -> Self:
        """Return the machine that has this root directory."""
        return cls(digest(serial_number(root)), host_name(root))

    @classmethod
    def read(cls, tls: Path) -> Self:
        """Return the stored owner, with defaults for what is unknown."""
        with suppress(OSError, ValueError, LookupError, TypeError):
            stored = json.loads((tls / _FILE_NAME).read_bytes())
            return cls(stored["serial"], stored["host"], stored["token"], stored["has_token_file"])
        return cls()

    def write(self, tls: Path) -> None:
        """Store the owner."""
        replace_file(tls / _FILE_NAME, json.dumps(asdict(self)).encode(), mode=0o644)

    def has_board_of(self, other: Owner) -> bool | None:
        """Whether both have the same serial number, or None if one has none."""
        return None if _NO_SERIAL in (self.serial, other.serial) else self.serial == other.serial


def note_token_deleted(tls: Path) -> None:
    """Record that the join is complete. A token that appears later was saved on purpose."""
    if (owner := Owner.read(tls)).has_token_file:
        replace(owner, has_token_file=False).write(tls)


class Step(Enum):
    """What a token does on a machine."""

    NOTHING = auto()
    """The machine is a site already, and stays it."""
    JOIN = auto()
    """The machine gets a certificate, and keeps its data."""
    JOIN_AS_COPY = auto()
    """The machine becomes a new site, and the data that it has belongs to another."""


def next_step(installation: Installation, site: str | None, token: str, *, is_at_boot: bool) -> Step:
    """Decide what a token does on a machine that has the files of `site`.

    Raises:
        TidegateError: the token is invalid, or it is uncertain whether the machine is a copy.
    """
    parsed, tls = SiteToken.parse(token), installation.state / "tls"
    if (installation.state / NEXT_TLS / "site.crt").exists():  # a power cut has interrupted the change
        return Step.JOIN_AS_COPY
    if site is None:
        return Step.JOIN
    owner, machine = Owner.read(tls), Owner.this_machine(installation.root)
    is_same_board = owner.has_board_of(machine)
    is_leftover = owner.has_token_file and owner.token == digest(token)
    is_renamed = owner.host not in (None, machine.host) and not is_leftover
    is_copy = is_renamed if is_same_board is None else not is_same_board
    if parsed.secret:
        if owner.host is not None and not is_copy and not is_renamed:
            return Step.NOTHING
        if site_name(installation.root, by_serial=parsed.statement.by_serial) == site.casefold():
            return Step.JOIN if is_same_board is False else Step.NOTHING  # after `site replace`, the bridge agrees
        # Clones of a virtual machine may share a serial number. A new name and a new token together leave no doubt.
        is_copy |= is_at_boot and is_renamed and owner.token != digest(token)
        if is_at_boot and not is_copy:
            raise RefusedError(
                f"it has the key of {site}, and may be that site's own machine under another host name",
                hint=f"to stay {site}, delete the token file; to become a new site, {_NEW_TOKEN}",
            )
        return Step.JOIN_AS_COPY if is_copy else Step.NOTHING
    if has_used(token, tls):
        if is_copy and not is_leftover:
            raise RefusedError(f"this is a copy of the SD card of {site}, which has used this token", hint=_NEW_TOKEN)
        return Step.NOTHING if is_at_boot else Step.JOIN
    is_meant = is_copy or is_renamed or (is_at_boot and not is_same_board)
    return Step.JOIN_AS_COPY if is_meant and parsed.statement.name != site else Step.JOIN


def put_aside(installation: Installation, site: str, *, is_renamed: bool = False) -> Path:
    """Move the first site's files into a folder of the data directory, and return it. This may be repeated.

    That site's private key is deleted, because whoever stole this machine could act as that site with it.
    A site that is only renamed keeps its device accounts and its desired configuration.

    Raises:
        EventLogInUse: the edge is running.
    """
    tls, data_dir = installation.state / "tls", installation.from_here(dict(installation.settings())["data_dir"])
    how, staying = ("renamed", ("wanted-settings.", "device-accounts.")) if is_renamed else ("copied", ())
    aside = data_dir / f"{how}-from-{site}-{digest(read_text(installation.state / NEXT_TLS / 'site.key'))[:6]}"
    data_dir.mkdir(mode=0o700, parents=True, exist_ok=True)
    lock = DirectoryLock(data_dir)
    try:
        aside.mkdir(mode=0o700, exist_ok=True)
        replace_file(aside / installation.config.name, installation.config.read_bytes(), mode=0o600)
        for entry in sorted(data_dir.iterdir()):
            if _SITE_FILES.fullmatch(entry.name) and entry != lock.path and not entry.name.startswith(staying):
                entry.rename(aside / entry.name)
        for key in (tls / "site.key", *tls.glob("token-*.key")):
            key.unlink(missing_ok=True)
        if tls.exists():
            shutil.copytree(tls, aside / "tls", symlinks=True, dirs_exist_ok=True)
            shutil.rmtree(tls)
        lock.path.unlink()  # the service could not open one that root has created
    finally:
        lock.release()
    os.sync()
    return aside
