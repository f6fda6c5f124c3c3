"""Selects sites by their names and labels, and changes the labels of the selected sites."""

from __future__ import annotations

from collections.abc import Iterable, Mapping, Sequence
from dataclasses import dataclass
from logging import getLogger
from pathlib import Path

from tidegate_admin.ca.inventory import Inventory
from tidegate_admin.contexts.login import LoginOptions
from tidegate_admin.sites.discovery import learn_sites
from tidegate_admin.sites.labels import Labels, Selector, nearest
from tidegate_wire.errors import ConfigError
from tidegate_wire.uplink.topics import is_edge_id


def select_sites(sites: Mapping[str, Labels], names: Sequence[str] = (), labels: Sequence[str] = ()) -> list[str]:
    """Return the named sites, or without names all, in sorted order. `labels`, as `KEY=VALUE`, narrow that choice.

    Raises:
        ConfigError: a name or a label is unknown.
    """
    if unknown := set(names) - sites.keys():
        raise ConfigError(
            f"{min(unknown)!r} is not a known site{nearest(min(unknown), sites)}",
            hint="`tidegate site list` shows the sites, and `tidegate site add SITE` adds one",
        )
    return sorted(set(names or sites).intersection(Selector.parse(labels).select(sites) if labels else sites))


@dataclass(frozen=True, slots=True)
class SiteSelection:
    """Sites by their names and labels. Without either, it is every site that the cluster knows."""

    names: Sequence[str] = ()
    labels: Sequence[str] = ()
    directory: Path | None = None
    """The CA's folder, which has the labels; by default, the context's."""

    def among(self, reported: Iterable[str], login: LoginOptions) -> list[str]:
        """Return the selected sites. Raises `ConfigError` if a name or a label is unknown, or if there is none."""
        sites: dict[str, Labels] = {name: {} for name in reported}
        sites |= labels_of_sites(self.directory, login) if self.labels else {}
        if selected := select_sites(sites, self.names, self.labels):
            return selected
        raise ConfigError("no site is selected", hint="`tidegate site list --uplink` shows the sites")


def select_with_accounts(inventory: Inventory, names: Sequence[str], labels: Sequence[str]) -> list[str]:
    """Return those sites of `select_sites` that have ever had an account."""
    return sorted(set(select_sites(inventory.sites(), names, labels)).intersection(inventory.sites_with_accounts()))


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
    from tidegate_admin.contexts.lookup import find_ca_dir  # noqa: PLC0415 # `tidegate --help` needs no context

    directory = directory or find_ca_dir(login.context_name)
    for notice in learn_sites(directory):
        getLogger(__name__).warning("warning: %s", notice.text)
    return Inventory(directory).sites()
