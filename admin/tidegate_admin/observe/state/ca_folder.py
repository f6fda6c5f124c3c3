"""Reads what only the CA's folder knows: the sites' device accounts, their revocations, and the state of a rotation."""

from collections.abc import Iterator, Mapping, Set
from contextlib import suppress
from functools import cached_property
from pathlib import Path

from tidegate_admin.observe.state.model import CaFolderView
from tidegate_admin.trust.ca.check import is_retiring
from tidegate_admin.trust.ca.folder import CaFolder
from tidegate_admin.trust.ca.inventory import Inventory, file_version
from tidegate_admin.trust.ca.revocations import Membership, memberships, revoked_ms
from tidegate_runtime.desired.account_history import AccountHistory
from tidegate_runtime.tls.identity import read_certificate
from tidegate_wire.errors import ConfigError
lazy from tidegate_admin.trust.ca.lost_joins import joins_in_doubt
lazy from tidegate_runtime.enrolment.site_list import StoredSiteList


class _Memberships(Mapping[str, Membership]):
    """Decodes the joins when they are needed, which is mostly after a restore. In a large fleet that takes seconds."""

    def __init__(self, directory: Path) -> None:
        self._directory = directory

    @cached_property
    def _sites(self) -> dict[str, Membership]:
        with suppress(ConfigError, OSError):  # the reader has just read the same files, and reports such errors
            return memberships(self._directory)
        return {}

    def __getitem__(self, site: str) -> Membership:
        return self._sites[site]

    def __iter__(self) -> Iterator[str]:
        return iter(self._sites)

    def __len__(self) -> int:
        return len(self._sites)


class _JoinsInDoubt(Set[str]):
    """Looks into each site's folder when that is needed, which is only after a restore."""

    def __init__(self, folder: CaFolder) -> None:
        self._folder = folder

    @cached_property
    def _sites(self) -> frozenset[str]:
        """A marked site stays in doubt if its token or the site list can't be read."""
        marked: list[str] = []
        with suppress(ConfigError, OSError):
            if marked := self._folder.sites_in_doubt():
                return self._still_open()
        return frozenset(marked)

    def _still_open(self) -> frozenset[str]:
        try:
            return frozenset(joins_in_doubt(self._folder, StoredSiteList(self._folder.site_list)))
        except ModuleNotFoundError:  # it needs cryptography
            return frozenset()

    def __contains__(self, site: object) -> bool:
        return site in self._sites

    def __iter__(self) -> Iterator[str]:
        return iter(self._sites)

    def __len__(self) -> int:
        return len(self._sites)


class CaFolderReader:
    """Reads a CA's folder. It parses a file again only after the file has changed."""

    def __init__(self, directory: Path) -> None:
        self._folder = CaFolder(directory)
        self._histories: dict[str, tuple[object, AccountHistory]] = {}
        self._list_version: object = None
        self._revoked: dict[str, int] = {}
        self._memberships: Mapping[str, Membership] = {}
        self._in_doubt: Set[str] = frozenset()

    def read(self) -> CaFolderView:
        """Return the folder's content. A folder that is not on this machine is empty."""
        errors: list[str] = []
        retiring = False
        try:
            if self._folder.path.is_dir():
                self._read_accounts(errors)
                self._read_site_list()
                retiring = is_retiring(self._folder.path)
        except (ConfigError, OSError) as error:
            errors.append(str(error))
        return CaFolderView(
            accounts={site: history for site, (_, history) in self._histories.items()},
            revoked_ms=self._revoked,
            memberships=self._memberships,
            joins_in_doubt=self._in_doubt,
            is_retiring=retiring,
            error=errors[0] if errors else "",
        )

    def _read_site_list(self) -> None:
        """Only a restore marks joins, and it also replaces the site list's file."""
        if (version := file_version(self._folder.site_list)) == self._list_version:
            return
        self._memberships, self._revoked = _Memberships(self._folder.path), revoked_ms(self._folder.path)
        for file in (self._folder.issued(name).certificate for name in self._revoked if "/" not in name):
            if file.exists():
                read_certificate(file)  # `memberships` needs its role
        self._in_doubt, self._list_version = _JoinsInDoubt(self._folder), version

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
