"""Reads what only the CA's folder knows: the sites' device accounts, their revocations, and the state of a rotation."""

from __future__ import annotations

from pathlib import Path

from tidegate_admin.observe.state.model import CaFolderView
from tidegate_admin.trust.ca.check import is_retiring
from tidegate_admin.trust.ca.folder import CaFolder
from tidegate_admin.trust.ca.inventory import Inventory, file_version
from tidegate_admin.trust.ca.revocations import Membership, memberships, revoked_ms
from tidegate_runtime.desired.account_history import AccountHistory
from tidegate_wire.errors import ConfigError


class CaFolderReader:
    """Reads a CA's folder. It parses a file again only after the file has changed."""

    def __init__(self, directory: Path) -> None:
        self._folder = CaFolder(directory)
        self._histories: dict[str, tuple[object, AccountHistory]] = {}
        self._revoked: tuple[object, dict[str, int]] = (None, {})
        self._memberships: dict[str, Membership] = {}
        self._in_doubt: tuple[object, frozenset[str]] = (None, frozenset())

    def read(self) -> CaFolderView:
        """Return the folder's content. A folder that is not on this machine is empty."""
        errors: list[str] = []
        retiring = False
        try:
            if self._folder.path.is_dir():
                self._read_accounts(errors)
                if (version := file_version(self._folder.site_list)) != self._revoked[0]:
                    self._memberships = memberships(self._folder.path)
                    self._revoked = version, revoked_ms(self._folder.path)
                self._read_joins_in_doubt(version)
                retiring = is_retiring(self._folder.path)
        except (ConfigError, OSError) as error:
            errors.append(str(error))
        return CaFolderView(
            accounts={site: history for site, (_, history) in self._histories.items()},
            revoked_ms=self._revoked[1],
            memberships=self._memberships,
            joins_in_doubt=self._in_doubt[1],
            is_retiring=retiring,
            error=errors[0] if errors else "",
        )

    def _read_joins_in_doubt(self, list_version: object) -> None:
        """Only a restore marks joins, and it also replaces the site list's file."""
        if list_version == self._in_doubt[0]:
            return
        try:
            from tidegate_admin.trust.ca.lost_joins import joins_in_doubt  # noqa: PLC0415 # these need `cryptography`
            from tidegate_runtime.enrolment.site_list import StoredSiteList  # noqa: PLC0415
        except ModuleNotFoundError:
            return
        self._in_doubt = list_version, frozenset(joins_in_doubt(self._folder, StoredSiteList(self._folder.site_list)))

    def _read_accounts(self, errors: list[str]) -> None:
        inventory, before = Inventory(self._folder.path), self._histories
        self._histories = {}
        for site in inventory.sites_with_accounts():
            version = file_version(self._folder.accounts / f"{site}.json")
            try:
                is_same = site in before and before[site][0] == version
                self._histories[site] = before[site] if is_same else (version, inventory.history(site))
            except ConfigError as error:  # one damaged file must not hide the other sites
                errors.append(str(error))
