"""Knows which sites exist, and keeps their labels, accounts and declarations in the CA's folder, without its key."""

import json
import time
from collections import defaultdict
from collections.abc import Callable, Collection, Iterable, Iterator, Mapping
from contextlib import contextmanager
from pathlib import Path
from typing import Any, Final, NamedTuple, cast

from tidegate_admin.fleet.sites.labels import LABELS_MAX, Labels
from tidegate_admin.trust.ca.folder import CaFolder
from tidegate_runtime.desired.account_history import AccountHistory
from tidegate_runtime.desired.declarations import (
    AccountRule,
    Declaration,
    DeclaredSettings,
    SiteLabels,
    id_at,
    shared_accounts,
)
from tidegate_runtime.desired.records import encode, split
from tidegate_runtime.desired.scope import Scope
from tidegate_runtime.desired.state import DesiredState
from tidegate_runtime.files import locked_folder, read_text, replace_file
from tidegate_wire.errors import ConfigError
from tidegate_wire.uplink.desired_config import Document
from tidegate_wire.uplink.device_accounts import Account, accounts_from_fields, accounts_to_fields
from tidegate_wire.uplink.json_fields import UplinkMessageError, from_json, get, strings, to_json
from tidegate_wire.uplink.topics import is_edge_id

FORMAT: Final = 1


class _LabelFile(NamedTuple):
    labels: Mapping[str, Labels]
    changed_ms: Mapping[str, int]
    removed_ms: Mapping[str, int]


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
        self._parsed: dict[Path, tuple[object, object]] = {}

    @contextmanager
    def locked(self) -> Iterator[None]:
        """Make other commands that change this folder wait."""
        with locked_folder(self.directory):
            yield

    def sites(self, reported: Iterable[str] = ()) -> dict[str, Labels]:
        """Return every site that exists, with its labels.

        A site exists if it got a token, a certificate with the role `edge`, labels or accounts. A caller that has the
        cluster's status reports gives their names as `reported`, which adds the sites that were set up without the CA.
        """
        folder = self._folder
        certified = (name for name in folder.issued_names() if folder.role_of(name) == "edge")
        names = [*reported, *folder.sites_with_tokens(), *certified, *self.sites_with_accounts()]
        return {name: {} for name in names if is_edge_id(name)} | dict(self._label_file().labels)

    def possible_sites(self) -> list[str]:
        """Return the names that an operator may use as a site's: an edge can also have a certificate without a role."""
        return [*self.sites(), *(name for name in self._folder.issued_names() if self._folder.role_of(name) is None)]

    def change_labels(self, changes: Mapping[str, Labels]) -> None:
        """Set labels by site, and keep the site's other labels. An empty value removes its label.

        The site's shared accounts follow, except for those that were changed for that site alone.
        """
        before = self._label_file()
        labels, changed_ms = dict(before.labels), dict(before.changed_ms)
        for site, some in changes.items():
            labels[site] = {key: value for key, value in {**labels.get(site, {}), **some}.items() if value}
            if len(labels[site]) > LABELS_MAX:
                raise ConfigError(f"{site} would have more than {LABELS_MAX} labels")
        changed = [site for site in changes if labels[site] != before.labels.get(site, {})]
        for site in changed:
            changed_ms[site] = max(_now_ms(), changed_ms.get(site, 0) + 1)
            if self._rules() and self._file_of(site).exists():
                old, new = self._shared(site)[0], shared_accounts(self._rules(), site, labels[site])[0]
                own = self.accounts(site)
                follows = {name: new.get(name) for name in (*old, *new) if own.get(name) == old.get(name)}
                if (accounts := {name: one for name, one in (own | follows).items() if one}) != own:
                    self.save_accounts(site, accounts)
        if changed:
            self._write_labels(before._replace(labels=labels, changed_ms=changed_ms))

    def label_records(self) -> dict[str, SiteLabels]:
        """Return the labels of each site for which they are not simply those of its token."""
        file = self._label_file()
        return {
            site: SiteLabels(
                labels=file.labels.get(site, {}),
                changed_ms=file.changed_ms.get(site, 0),
                removed_ms=file.removed_ms.get(site, 0),
            )
            for site in (*file.labels, *file.changed_ms, *self._folder.adopted_sites())
        }

    def sites_with_accounts(self) -> list[str]:
        """Return the sites that have ever had an account here. Only those are synced."""
        return sorted(path.stem for path in self._accounts.glob("*.json") if is_edge_id(path.stem))

    def accounts(self, site: str) -> dict[str, Account]:
        """Return a site's accounts by user name. A site without a file has the shared accounts of its labels."""
        if not self._file_of(site).exists():
            return self._shared(site)[0]
        with _reading(self._file_of(site), "accounts") as fields:
            return accounts_from_fields(fields)

    def lacking_passwords(self, site: str) -> list[str]:
        """Return the shared accounts that the site should have, and for which nobody has given it a password."""
        lacking = set(self._shared(site)[1])
        return sorted(lacking and lacking - self.accounts(site).keys() - set(self._declined(site)))

    def requires_login(self, site: str) -> bool:
        """Whether a site's edge admits no anonymous devices. That lasts after its last password has been removed."""
        accounts = self.accounts(site).values()
        return any(one.password_hash for one in accounts) if accounts else self._file_of(site).exists()

    def save_accounts(
        self, site: str, accounts: Mapping[str, Account], *, had: str = "", declined: Iterable[str] = ()
    ) -> None:
        """Replace a site's accounts. `had` is the digest that its edge has, and `declined` are shared accounts."""
        history = self.history(site).followed_by(self.accounts(site), accounts, _now_ms(), had)
        self._write_accounts(site, accounts, history, {*self._declined(site), *declined})

    def history(self, site: str) -> AccountHistory:
        """Return what is remembered of a site's earlier accounts."""
        with _reading(self._file_of(site), "history", is_optional=True) as fields:
            return AccountHistory.from_fields(fields, self.accounts(site))

    def confirm_accounts(self, site: str, digest: str) -> None:
        """Record that a site has answered with this digest, if it is that of the saved accounts."""
        if (history := self.history(site)).digest == digest and history != history.confirmed():
            self._write_accounts(site, self.accounts(site), history.confirmed(), self._declined(site))

    def declarations(self) -> list[Declaration]:
        """Return what was declared with this folder. The configurations of version 0.3.0 count as the earliest."""
        by_version: defaultdict[int, dict[str, Document]] = defaultdict(dict)
        with _reading(self._folder.configurations, "sites") as sites:
            for site in sites:
                for document in map(Document.from_fields, get(sites, site, list)[-1:]):
                    by_version[document.version][site] = document
        earliest = (
            DeclaredSettings.of_documents(id_at(number), version, by_version[version])
            for number, version in enumerate(sorted(by_version), 1)
        )
        return [*earliest, *self._declared().declarations.values()]

    def save_declaration(self, declaration: Declaration) -> None:
        """Add a declaration, and drop those that it supersedes."""
        state = self._read_declared()
        for key, value in (declaration.records() | dict.fromkeys(state.superseded_keys(declaration))).items():
            state.take(key, value)
        table = {f"{one.subject}/{name}": json.loads(encode(one)) for name, one in state.declarations.items()}
        _write(self._folder.declarations, "declarations", table)

    def has_rule_for(self, names: Collection[str]) -> bool:
        """Whether one of these accounts was added for all sites or for a label."""
        return any(rule.name in names and rule.action == "add" for rule in self._rules())

    def shares(self, name: str, scope: Scope) -> bool:
        """Whether every later site in the scope gets this account, as the rules stand."""
        rules = [rule for rule in self._rules() if rule.name == name and rule.action in ("add", "remove")]
        return next((rule.action == "add" for rule in reversed(rules) if rule.scope.includes(scope)), False)

    def has_desired_state(self) -> bool:
        """Whether a gateway needs anything of this folder. Labels alone have no effect on sites."""
        return any(one.exists() for one in (self._folder.declarations, self._folder.configurations, self._accounts))

    def forget(self, site: str) -> None:
        """Delete a site's labels and accounts, and end the declarations that name it."""
        self._file_of(site).unlink(missing_ok=True)
        file, now = self._label_file(), {site: _now_ms()}
        labels = {name: some for name, some in file.labels.items() if name != site}
        self._write_labels(_LabelFile(labels, {**file.changed_ms, **now}, {**file.removed_ms, **now}))

    def _file_of(self, site: str) -> Path:
        return self._accounts / f"{site}.json"

    def _write_accounts(
        self, site: str, accounts: Mapping[str, Account], history: AccountHistory, declined: Iterable[str]
    ) -> None:
        self._accounts.mkdir(mode=0o700, exist_ok=True)
        further = {"history": history.to_fields(), "declined": dict.fromkeys(declined, True)}
        _write(self._file_of(site), "accounts", accounts_to_fields(accounts), **further)

    def _declined(self, site: str) -> list[str]:
        with _reading(self._file_of(site), "declined", is_optional=True) as names:
            return list(names)

    def _shared(self, site: str) -> tuple[dict[str, Account], list[str]]:
        rules = self._rules()
        return shared_accounts(rules, site, self._label_file().labels.get(site, {})) if rules else ({}, [])

    def _rules(self) -> list[AccountRule]:
        return self._declared().rules

    def _declared(self) -> DesiredState:
        return self._cached(self._folder.declarations, self._read_declared)

    def _read_declared(self) -> DesiredState:
        state = DesiredState()
        with _reading(self._folder.declarations, "declarations") as table:
            for name in table:
                for key, value in split(name, to_json(get(table, name, dict))).items():
                    state.take(key, value)
        return state

    def _label_file(self) -> _LabelFile:
        return self._cached(self._labels, self._read_label_file)

    def _read_label_file(self) -> _LabelFile:
        with _reading(self._labels, "sites") as sites:
            for site in sites:
                strings(list(get(sites, site, dict).values()), site)
                if not is_edge_id(site):
                    raise UplinkMessageError(f"{site[:80]!r} is not a site's name")
        times = []
        for key in ("changed_ms", "removed_ms"):
            with _reading(self._labels, key, is_optional=True) as table:
                times.append({site: get(table, site, int) for site in table})
        return _LabelFile(sites, *times)

    def _write_labels(self, file: _LabelFile) -> None:
        labels = {site: some for site, some in file.labels.items() if some}
        _write(self._labels, "sites", labels, changed_ms=file.changed_ms, removed_ms=file.removed_ms)

    def _cached[T](self, path: Path, read: Callable[[], T]) -> T:
        """A command for ten thousand sites would otherwise parse the file once for each."""
        if path not in self._parsed or self._parsed[path][0] != file_version(path):
            self._parsed[path] = file_version(path), read()
        return cast("T", self._parsed[path][1])


def file_version(path: Path) -> object:
    """Return a value that changes whenever the file does."""
    try:
        status = path.stat()
    except FileNotFoundError:
        return None
    return status.st_ino, status.st_mtime_ns, status.st_size


def _now_ms() -> int:
    return time.time_ns() // 1_000_000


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
