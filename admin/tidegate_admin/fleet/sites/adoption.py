"""Records the sites that have joined with a reusable token in the CA's folder, and finds the names to reserve."""

import time
from pathlib import Path

from tidegate_admin.fleet.sites.bridge_client import BridgeClient
from tidegate_admin.fleet.sites.labels import parse_labels
from tidegate_admin.fleet.sites.sync import SiteListReader
from tidegate_admin.trust.ca.bridge_addresses import BridgeAddresses
from tidegate_admin.trust.ca.folder import CaFolder
from tidegate_admin.trust.ca.inventory import Inventory
from tidegate_runtime.enrolment.signing import read_pem
from tidegate_runtime.enrolment.site_list import SiteList, StoredSiteList
from tidegate_runtime.files import read_text
from tidegate_runtime.tls.identity import TlsTrust


def adopt_from_cluster(directory: Path) -> None:
    """Read the cluster's site list, and adopt its new sites. Raises `TidegateError` or `OSError`."""
    folder = CaFolder(directory)
    listed, authorities = StoredSiteList(folder.site_list), folder.ca.certificate
    bridges = BridgeClient(BridgeAddresses.read(directory).joins, TlsTrust(authorities).client_context(), ())
    order = read_text(folder.list_order).strip()
    try:
        SiteListReader(listed, read_pem(authorities), bridges, lambda _kind: order).compare()
    finally:
        listed.save()
        adopt(directory, listed)


def adopt(directory: Path, listed: SiteList) -> None:
    """Give each new site its folder and its token's labels, unless it was removed. Raises `ConfigError`, `OSError`."""
    folder, inventory = CaFolder(directory), Inventory(directory)
    adopted = set(folder.adopted_sites())
    joined = (one for one in listed.claims.values() if one.site in listed.joined and one.site not in adopted)
    if not (new := [one for one in joined if not listed.revoked.has(f"{one.site}/", one.statement.starts_s)]):
        return
    with inventory.locked():
        sites = inventory.sites()
        inventory.change_labels(
            {one.site: {**parse_labels(one.statement.labels), **sites.get(one.site, {})} for one in new}
        )
        for one in new:
            folder.mark_adopted(one.site)


def unreserved_names(directory: Path, listed: SiteList) -> list[str]:
    """Return the names in the folder that a machine could take with a reusable token that is still valid."""
    if not listed.valid_tokens(time.time()):
        return []
    folder = CaFolder(directory)
    names = {*Inventory(directory).sites(), *folder.issued_names(), *folder.readers(), *folder.invitations()}
    return sorted(name for name in names if not listed.has_name(name))
