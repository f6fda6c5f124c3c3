"""Keeps the CA's folder and the bridges informed of each other's names, once a reusable token has been made.

Such a token lets machines choose their names. The folder has to learn those sites, and the bridges have to learn the
names that the folder has given out, so that no machine takes one. With any kind of token, the bridges also have to
learn which sites have device passwords.
"""

import os
import time
from collections.abc import Callable, Iterable, Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import contextmanager, suppress
from pathlib import Path

from tidegate_admin.fleet.sites.labels import Labels, parse_labels
from tidegate_admin.notices import Notice
from tidegate_admin.trust.ca.folder import CaFolder
from tidegate_admin.trust.ca.inventory import Inventory, file_version
from tidegate_wire.errors import TidegateError
lazy from tidegate_admin.fleet.desired.publishing import publish_folder
lazy from tidegate_admin.fleet.sites.adoption import adopt_from_cluster, unreserved_names
lazy from tidegate_admin.fleet.sites.registry import SiteRegistry
lazy from tidegate_admin.trust.contexts.login import LoginOptions
lazy from tidegate_runtime.enrolment.site_list import StoredSiteList


def learn_sites(directory: Path) -> list[Notice]:
    """Add the sites that have joined by themselves to the folder, or return a warning. This needs no key of the CA."""
    if not _has_tokens(directory):
        return []
    try:
        with ThreadPoolExecutor(1) as thread:  # it runs an event loop, and the caller may be in one
            thread.submit(adopt_from_cluster, directory).result()
    except (TidegateError, OSError, ModuleNotFoundError) as error:
        return [Notice("warning", f"sites that have joined lately with a reusable token may be missing: {error}")]
    return []


def expected_labels(directory: Path) -> list[Labels]:
    """Return the labels of each reusable token that is still valid. Raises `ConfigError` if they can't be read."""
    if not _has_tokens(directory):
        return []
    try:
        listed = StoredSiteList(CaFolder(directory).site_list)
    except ModuleNotFoundError:
        return []
    return [parse_labels(one.labels) for one in listed.valid_tokens(time.time())]


@contextmanager
def names_exchanged(directory: Path, notify: Callable[[list[Notice]], None]) -> Iterator[None]:
    """Learn the new sites before a command, and reserve the names that it has given out after it."""
    notify(learn_sites(directory))
    yield
    notify(reserve_names(directory))


@contextmanager
def labels_published(
    directory: Path, context_name: str | None, notify: Callable[[list[Notice]], None]
) -> Iterator[None]:
    """Give the cluster the labels that a command has changed, for the desired state and for alarm rules."""
    file, before = CaFolder(directory).labels, None
    with suppress(OSError):
        before = file_version(file)
    yield
    if os.access(file, os.F_OK) and file_version(file) != before:
        try:
            notify(publish_folder(directory, login=LoginOptions({}, context_name)))
        except ModuleNotFoundError as error:
            if Inventory(directory).has_desired_state():
                notify([Notice("warning", f"sites don't get what is declared for their new labels yet: {error}")])


def reserve_names(directory: Path) -> list[Notice]:
    """Keep machines from taking the names that the folder has given out, or return a warning."""
    if not _has_tokens(directory):
        return []
    try:
        if unreserved_names(directory, StoredSiteList(CaFolder(directory).site_list)):
            SiteRegistry(directory, pauses_s=()).sync()
    except (TidegateError, OSError, ModuleNotFoundError) as error:
        text = f"until you run `tidegate site sync`, a machine with a reusable token could take a new name: {error}"
        return [Notice("warning", text)]
    return []


def announce_passwords(directory: Path, sites: Iterable[str]) -> dict[str, str]:
    """Keep anonymous devices out of edges that join with a token from before their site's first password.

    If the bridges can't be told, return a warning for each site that is not known to have its edge.
    """
    folder, inventory = CaFolder(directory), Inventory(directory)
    if not (sites := [site for site in sites if folder.has_site(site) and inventory.requires_login(site)]):
        return {}
    awaited = sites
    try:
        listed = StoredSiteList(folder.site_list)
        if new := [site for site in sites if not listed.requires_login(site)]:
            awaited = [site for site in new if site not in listed.joined or listed.is_revoked(site)]
            SiteRegistry(directory, pauses_s=()).require_logins(new)
    except (TidegateError, OSError, ModuleNotFoundError) as error:
        text = f"if it joins with an earlier token, it admits anonymous devices until its accounts arrive: {error}"
        return {site: f"{text}; correct that, and run `tidegate device sync {site}`" for site in awaited}
    return {}


def _has_tokens(directory: Path) -> bool:
    folder = CaFolder(directory)
    return folder.has_ca and folder.list_order.exists()
