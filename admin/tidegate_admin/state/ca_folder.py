"""Reads what only the CA's folder knows: the sites' device accounts, their revocations, and the state of a rotation."""

from __future__ import annotations

from pathlib import Path

from tidegate_admin.ca.check import is_retiring
from tidegate_admin.ca.folder import CaFolder
from tidegate_admin.ca.inventory import Inventory
from tidegate_admin.ca.revocations import revoked_ms
from tidegate_admin.state.model import CaFolderView
from tidegate_wire.errors import ConfigError
from tidegate_wire.uplink.device_accounts import digest_of


class CaFolderReader:
    """Reads a CA's folder. It parses a file again only after the file has changed."""

    def __init__(self, directory: Path) -> None:
        self._folder = CaFolder(directory)
        self._digests: dict[str, tuple[object, str]] = {}
        self._revoked: tuple[object, dict[str, int]] = (None, {})

    def read(self) -> CaFolderView:
        """Return the folder's content. A folder that is not on this machine is empty."""
        errors: list[str] = []
        retiring = False
        try:
            if self._folder.path.is_dir():
                self._read_accounts(errors)
                if (version := _version(self._folder.site_list)) != self._revoked[0]:
                    self._revoked = version, revoked_ms(self._folder.path)
                retiring = is_retiring(self._folder.path)
        except (ConfigError, OSError) as error:
            errors.append(str(error))
        digests = {site: digest for site, (_, digest) in self._digests.items()}
        return CaFolderView(
            account_digests=digests,
            revoked_ms=self._revoked[1],
            is_retiring=retiring,
            error=errors[0] if errors else "",
        )

    def _read_accounts(self, errors: list[str]) -> None:
        inventory, before = Inventory(self._folder.path), self._digests
        self._digests = {}
        for site in inventory.sites_with_accounts():
            version = _version(self._folder.accounts / f"{site}.json")
            try:
                is_same = site in before and before[site][0] == version
                self._digests[site] = before[site] if is_same else (version, digest_of(inventory.accounts(site)))
            except ConfigError as error:  # one damaged file must not hide the other sites
                errors.append(str(error))


def _version(path: Path) -> object:
    try:
        status = path.stat()
    except FileNotFoundError:
        return None
    return status.st_ino, status.st_mtime_ns, status.st_size
