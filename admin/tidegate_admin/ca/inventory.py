"""Knows which sites exist, and keeps their labels and device accounts in the CA's folder. It needs no key of the CA."""

from __future__ import annotations

import fcntl
import json
import os
import time
from collections.abc import Iterable, Iterator, Mapping, Sequence
from contextlib import contextmanager
from pathlib import Path
from typing import Any, Final

from tidegate_admin.accounts.history import AccountHistory
from tidegate_admin.ca.folder import CaFolder
from tidegate_admin.sites.labels import LABELS_MAX, Labels
from tidegate_runtime.files import read_text, replace_file
from tidegate_wire.errors import ConfigError
from tidegate_wire.uplink.desired_config import Document
from tidegate_wire.uplink.device_accounts import Account, accounts_from_fields, accounts_to_fields
from tidegate_wire.uplink.json_fields import UplinkMessageError, from_json, get, strings
from tidegate_wire.uplink.topics import is_edge_id

FORMAT: Final = 1


class Inventory:
    """The labels and accounts of one fleet. Hold `locked` while you read, change and write them.

    All methods raise `ConfigError` if a file is damaged, and `OSError` if it can't be written.
    """

    def __init__(self, directory: Path) -> None:
        if not directory.is_dir():
            raise ConfigError(
                f"there is no folder {directory}, in which labels and device accounts are kept",
                hint="name the CA's folder with --dir; for a gateway without a CA, create an empty folder and name it",
            )
        self.directory = directory
        self._folder = CaFolder(directory)
        self._labels, self._accounts = self._folder.labels, self._folder.accounts

    @contextmanager
    def locked(self) -> Iterator[None]:
        """Make other commands that change this folder wait."""
        descriptor = os.open(self.directory, os.O_RDONLY)
        try:
            fcntl.flock(descriptor, fcntl.LOCK_EX)
            yield
        finally:
            os.close(descriptor)

    def sites(self, reported: Iterable[str] = ()) -> dict[str, Labels]:
        """Return every site that exists, with its labels.

        A site exists if it got a token, a certificate with the role `edge`, labels or accounts. A caller that has the
        cluster's status reports gives their names as `reported`, which adds the sites that were set up without the CA.
        """
        folder = self._folder
        certified = (name for name in folder.issued_names() if folder.role_of(name) == "edge")
        names = [*reported, *folder.sites_with_tokens(), *certified, *self.sites_with_accounts()]
        return {name: {} for name in names if is_edge_id(name)} | self._read_labels()

    def possible_sites(self) -> list[str]:
        """Return the names that an operator may use as a site's: an edge can also have a certificate without a role."""
        return [*self.sites(), *(name for name in self._folder.issued_names() if self._folder.role_of(name) is None)]

    def change_labels(self, changes: Mapping[str, Labels]) -> None:
        """Set labels by site, and keep the site's other labels. An empty value removes its label."""
        before = self._read_labels()
        sites = dict(before)
        for site, labels in changes.items():
            sites[site] = {key: value for key, value in {**sites.get(site, {}), **labels}.items() if value}
            if len(sites[site]) > LABELS_MAX:
                raise ConfigError(f"{site} would have more than {LABELS_MAX} labels")
        if (sites := {site: labels for site, labels in sites.items() if labels}) != before:
            _write(self._labels, "sites", sites)

    def sites_with_accounts(self) -> list[str]:
        """Return the sites that have ever had an account here. Only those are synced."""
        return sorted(path.stem for path in self._accounts.glob("*.json") if is_edge_id(path.stem))

    def accounts(self, site: str) -> dict[str, Account]:
        """Return a site's accounts by user name."""
        with _reading(self._accounts / f"{site}.json", "accounts") as fields:
            return accounts_from_fields(fields)

    def requires_login(self, site: str) -> bool:
        """Whether a site's edge admits no anonymous devices. That lasts after its last password has been removed."""
        accounts = self.accounts(site).values()
        has_had_accounts = (self._accounts / f"{site}.json").exists()
        return any(one.password_hash for one in accounts) if accounts else has_had_accounts

    def save_accounts(self, site: str, accounts: Mapping[str, Account]) -> None:
        """Replace a site's accounts."""
        history = self.history(site).followed_by(self.accounts(site), accounts, time.time_ns() // 1_000_000)
        self._write_accounts(site, accounts, history)

    def history(self, site: str) -> AccountHistory:
        """Return what is remembered of a site's earlier accounts."""
        with _reading(self._accounts / f"{site}.json", "history", is_optional=True) as fields:
            return AccountHistory.from_fields(fields, self.accounts(site))

    def confirm_accounts(self, site: str, digest: str) -> None:
        """Record that a site has answered with this digest, if it is that of the saved accounts."""
        if (history := self.history(site)).digest == digest and history != history.confirmed():
            self._write_accounts(site, self.accounts(site), history.confirmed())

    def _write_accounts(self, site: str, accounts: Mapping[str, Account], history: AccountHistory) -> None:
        self._accounts.mkdir(mode=0o700, exist_ok=True)
        _write(self._accounts / f"{site}.json", "accounts", accounts_to_fields(accounts), history=history.to_fields())

    def configurations(self) -> dict[str, list[Document]]:
        """Return each site's last applied configuration, followed by a newer one whose outcome is not known."""
        with _reading(self._folder.configurations, "sites") as sites:
            return {site: [*map(Document.from_fields, get(sites, site, list))] for site in sites}

    def save_configurations(self, changes: Mapping[str, Sequence[Document]]) -> None:
        """Replace the configurations of these sites."""
        before = self.configurations()
        if (sites := {site: list(some) for site, some in {**before, **changes}.items() if some}) != before:
            table = {site: [one.to_fields() for one in some] for site, some in sites.items()}
            _write(self._folder.configurations, "sites", table)

    def forget(self, site: str) -> None:
        """Delete a site's labels, accounts and configuration."""
        self.save_configurations({site: ()})
        self.change_labels({site: dict.fromkeys(self._read_labels().get(site, {}), "")})
        (self._accounts / f"{site}.json").unlink(missing_ok=True)

    def _read_labels(self) -> dict[str, Labels]:
        with _reading(self._labels, "sites") as sites:
            for site in sites:
                strings(list(get(sites, site, dict).values()), site)
                if not is_edge_id(site):
                    raise UplinkMessageError(f"{site[:80]!r} is not a site's name")
            return sites


@contextmanager
def _reading(path: Path, key: str, *, is_optional: bool = False) -> Iterator[dict[str, Any]]:
    """Yield one table of a file, or an empty table without the file. A mistake that the block finds names the file."""
    try:
        whole = from_json(read_text(path).encode(), "it is damaged") if path.exists() else {"format": FORMAT, key: {}}
        if get(whole, "format", int) != FORMAT:
            raise ConfigError(f"{path} was written by a later version of Tidegate", hint="upgrade this machine")
        yield get(whole, key, dict, {}) if is_optional else get(whole, key, dict)
    except UplinkMessageError as error:
        raise ConfigError(f"{path} can't be used: {error}", hint="correct it, or restore it from a backup") from error


def _write(path: Path, key: str, table: Mapping[str, Any], **further: object) -> None:
    text = json.dumps({"format": FORMAT, key: table, **further}, indent=1, sort_keys=True, ensure_ascii=False)
    replace_file(path, f"{text}\n".encode(), mode=0o600)
