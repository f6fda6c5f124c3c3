"""Selects sites by their names and labels, and changes the labels of the selected sites."""

from collections.abc import Iterable, Mapping, Sequence
from dataclasses import dataclass
from logging import getLogger
from pathlib import Path

from tidegate_admin.fleet.sites.discovery import expected_labels, learn_sites
from tidegate_admin.fleet.sites.labels import Labels, Selector, nearest
from tidegate_admin.trust.ca.inventory import Inventory
from tidegate_admin.trust.contexts.login import LoginOptions
from tidegate_runtime.desired.scope import Match, Scope
from tidegate_wire.errors import ConfigError
from tidegate_wire.uplink.topics import is_edge_id
lazy from tidegate_admin.trust.contexts.lookup import find_ca_dir


def select_sites(
    sites: Mapping[str, Labels], names: Sequence[str] = (), labels: Sequence[str] = (), expected: Sequence[Labels] = ()
) -> list[str]:
    """Return the named sites, or without names all, in sorted order. `labels`, as `KEY=VALUE`, narrow that choice.

    `expected` are the labels of sites that may join later.

    Raises:
        ConfigError: a name or a label is unknown.
    """
    if unknown := set(names) - sites.keys():
        raise ConfigError(
            f"{min(unknown)!r} is not a known site{nearest(min(unknown), sites)}",
            hint="`tidegate site list` shows the sites, and `tidegate site add SITE` adds one",
        )
    return sorted(set(names or sites).intersection(Selector.parse(labels).select(sites, expected) if labels else sites))


@dataclass(frozen=True, slots=True)
class SiteSelection:
    """Sites by their names and labels. Without either, it is every site that the cluster knows."""

    names: Sequence[str] = ()
    labels: Sequence[str] = ()
    directory: Path | None = None
    """The CA's folder, which has the labels; by default, the context's."""

    def among(self, reported: Iterable[str], login: LoginOptions) -> list[str]:
        """Return the selected sites. Raises `ConfigError` if a name or a label is unknown, or if there is none."""
        if selected := select_sites(self._sites(reported, login), self.names, self.labels):
            return selected
        raise ConfigError("no site is selected", hint="`tidegate site list --uplink` shows the sites")

    def with_scope(self, reported: Iterable[str], login: LoginOptions) -> tuple[list[str], Scope]:
        """Like `among`, and also return the scope, which without names includes the sites that come later."""
        if self.names:
            return (selected := self.among(reported, login)), Scope(frozenset(selected))
        expected = labels_of_tokens(self.directory, login) if self.labels else ()
        return select_sites(self._sites(reported, login), (), self.labels, expected), scope_of(self.labels)

    def _sites(self, reported: Iterable[str], login: LoginOptions) -> dict[str, Labels]:
        sites: dict[str, Labels] = {name: {} for name in reported}
        return sites | (labels_of_sites(self.directory, login) if self.labels else {})


def scope_of(labels: Sequence[str]) -> Scope:
    """Return the scope of every site that has these labels, as `KEY=VALUE`."""
    return Scope(matches=(Match(labels=Selector.parse(labels).values),))


def select_with_accounts(inventory: Inventory, names: Sequence[str], labels: Sequence[str]) -> list[str]:
    """Return those sites of `select_sites` that have ever had an account."""
    with_file = set(inventory.sites_with_accounts())
    return [
        one for one in select_sites(inventory.sites(), names, labels) if one in with_file or inventory.accounts(one)
    ]


def label_sites(
    inventory: Inventory, names: Sequence[str], labels: Sequence[str], changes: Labels, *, force: bool
) -> dict[str, Labels]:
    """Apply `changes` to the selected sites, and return their labels. `force` accepts a site that does not exist.

    Raises:
        ConfigError: a site or a label is unknown, or changes were given without a selection.
        OSError: the folder can't be written.
    """
    if changes and not (names or labels):
        raise ConfigError("name the sites to change, or select them with --label KEY=VALUE")
    with inventory.locked():
        sites, possible = inventory.sites(), inventory.possible_sites()
        for name in names:
            if not is_edge_id(name) or not (force or name in possible):
                raise ConfigError(
                    f"{inventory.directory} has no site {name!r}{nearest(name, sites)}",
                    hint="write a label as KEY=VALUE; --force accepts a site that was set up without this CA",
                )
        chosen = select_sites(inventory.sites(names), names, labels)
        inventory.change_labels(dict.fromkeys(chosen, changes))
        sites = inventory.sites(chosen)
    return {name: sites[name] for name in chosen}


def labels_of_sites(directory: Path | None, login: LoginOptions) -> dict[str, Labels]:
    """Return the labels of each site in the CA's folder.

    Raises:
        ConfigError: there is no such folder, or it can't be read.
    """
    directory = labels_dir(directory, login)
    for notice in learn_sites(directory):
        getLogger(__name__).warning("warning: %s", notice.text)
    return Inventory(directory).sites()


def labels_of_tokens(directory: Path | None, login: LoginOptions) -> list[Labels]:
    """Return the labels with which further sites can join. Raises `ConfigError` as `labels_of_sites` does."""
    return expected_labels(labels_dir(directory, login))


def labels_dir(directory: Path | None, login: LoginOptions) -> Path:
    """Return the folder that has the labels. Raises `ConfigError` if there is none."""
    return directory or find_ca_dir(login.context_name)
