"""Replaces a site's edge: revokes the old one, and queues the site's accounts and configuration for the new one."""

from __future__ import annotations

import asyncio
import time
from collections.abc import Sequence
from pathlib import Path
from typing import NamedTuple

from tidegate_admin.accounts.history import NO_ACCOUNTS
from tidegate_admin.accounts.rollout import AccountRollout
from tidegate_admin.ca.inventory import Inventory
from tidegate_admin.configuration.rollout import send_again
from tidegate_admin.contexts.lookup import check_same_gateway
from tidegate_admin.notices import Notice
from tidegate_admin.rollout.engine import Cluster
from tidegate_admin.sites.registry import SiteRegistry
from tidegate_runtime.enrolment import FOLLOW_INTERVAL_S
from tidegate_runtime.tls.acceptor import REVIEW_INTERVAL_S


class Replacement(NamedTuple):
    """What waits for a site's next edge."""

    token: str
    """A one-time token, for a machine without a valid reusable one."""
    takes_image: bool
    """Whether a reusable token is still accepted."""
    accounts: int
    configuration_version: int | None


async def replace_site(
    registry: SiteRegistry, cluster: Cluster, directory: Path, site: str, *, hosts: Sequence[str], hours: float
) -> Replacement:
    """Prepare a site for a new edge. After a failure, this may be repeated. Raises `TidegateError` or `OSError`."""
    check_same_gateway(directory, cluster.login)
    inventory, accounts = Inventory(directory), 0
    async with cluster.fleet() as fleet:  # nothing is revoked unless the cluster answers
        token = await asyncio.to_thread(registry.open_replacement, site, hosts=hosts, hours=hours)
        await asyncio.sleep(FOLLOW_INTERVAL_S + 2 * REVIEW_INTERVAL_S)  # or an old edge that still runs would get them
        if site in inventory.sites_with_accounts():
            history, report = inventory.history(site), fleet.site(site).report
            if report and report.accounts_digest not in ("", NO_ACCOUNTS, history.digest, *history.earlier):
                text = "the old edge had other device accounts than this server, and they may have been newer; "
                registry.notices.append(Notice("warning", f"{text}check `tidegate device list {site}`"))
            await AccountRollout(cluster, directory, 0).sync([site], (), only_compare=False, overwrite=True)
            accounts = len(inventory.accounts(site))
        version = await send_again(fleet, inventory, site)
    return Replacement(token, bool(registry.site_list.remembered.valid_tokens(time.time())), accounts, version)
