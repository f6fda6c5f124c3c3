"""Replaces a site's edge: revokes the old one, and reports what the gateway will give the new one."""

import asyncio
import time
from collections.abc import Sequence
from dataclasses import replace
from pathlib import Path
from typing import Final, NamedTuple

from tidegate_admin.fleet.configuration.rollout import keep_sent_document
from tidegate_admin.fleet.desired.declaring import declaring
from tidegate_admin.fleet.desired.folder_records import AccountChange, all_pages
from tidegate_admin.fleet.desired.publishing import NO_STREAMS
from tidegate_admin.fleet.rollout.engine import Cluster
from tidegate_admin.fleet.sites.registry import SiteRegistry
from tidegate_admin.notices import Notice
from tidegate_admin.trust.ca.inventory import Inventory
from tidegate_admin.trust.contexts.lookup import check_same_gateway
from tidegate_runtime.desired.account_history import NO_ACCOUNTS
from tidegate_runtime.desired.declarations import DeclaredSettings, DeclaredVersion
from tidegate_runtime.desired.progress import SiteProgress
from tidegate_runtime.desired.records import Subject

_ADMIT: Final = "`--set allow_anonymous=true`"


class Replacement(NamedTuple):
    """What waits for a site's next edge."""

    token: str
    """A one-time token, for a machine without a valid reusable one."""
    takes_image: bool
    """Whether the site has joined with a reusable token that is still accepted."""
    needs_approval: bool
    """Whether a machine with that token waits for approval."""
    accounts: int
    configuration_version: int | None
    version: str
    """The version to which the new edge is upgraded, if one is declared."""


async def replace_site(
    registry: SiteRegistry,
    cluster: Cluster,
    directory: Path,
    site: str,
    *,
    hosts: Sequence[str],
    hours: float,
    inherits: bool = True,
) -> Replacement:
    """Prepare a site for a new edge. After a failure, this may be repeated. Raises `TidegateError` or `OSError`."""
    check_same_gateway(directory, cluster.login)
    inventory = Inventory(directory)
    async with declaring(replace(cluster, ca_dir=directory)) as job:  # nothing is revoked unless the cluster answers
        token = await asyncio.to_thread(registry.open_replacement, site, hosts=hosts, hours=hours, inherits=inherits)
        with inventory.locked():
            await job.publish(inventory, {site: AccountChange(is_replacement=True, channel=job.channel)})
        await keep_sent_document(job, site)
        labels = inventory.sites([site])[site]
        settings, upgrade = (job.state.latest(kind, site, labels) for kind in (DeclaredSettings, DeclaredVersion))
        if job.stand_in is not None:
            upgrade = None
            if accounts := inventory.accounts(site):
                await job.queue(Subject.ACCOUNTS, {site: all_pages(accounts)})
            if isinstance(settings, DeclaredSettings):
                await job.queue(Subject.SETTINGS, {site: [settings.document(site, labels, settings.revision).encode()]})
    history, report = inventory.history(site), job.fleet.site(site).report
    if report and report.accounts_digest not in ("", NO_ACCOUNTS, history.digest, *history.earlier):
        text = "the old edge had other device accounts than this server, and they may have been newer; "
        registry.notices.append(Notice("warning", f"{text}check `tidegate device list {site}`"))
    if not inventory.requires_login(site):  # the old edge may have been open, and one of 0.6.0 does not report that
        text = f"{site} has no device passwords here, and a new edge refuses devices that connect without a login; "
        registry.notices.append(Notice("note", f"{text}if the old edge admitted them, add {_ADMIT} to the line below"))
    if job.stand_in is not None and job.fleet.site(site).online:
        text = f"the old edge was online and may take what is queued, so run this again when it is not: {NO_STREAMS}"
        registry.notices.append(Notice("warning", text))
    progress = job.progress.get(site, SiteProgress())
    given = progress.settings.given if progress.settings else None
    versions = [given.version] if given else []
    versions += [settings.revision] if isinstance(settings, DeclaredSettings) else []
    had = progress.version.had if progress.version else ""
    listed = registry.site_list.remembered
    image = listed.token_of(site)
    return Replacement(
        token,
        takes_image=image is not None and image.statement in listed.valid_tokens(time.time()),
        needs_approval=image is not None and image.statement.approve,
        accounts=len(inventory.accounts(site)),
        configuration_version=max(versions, default=None),
        version=(upgrade.version if isinstance(upgrade, DeclaredVersion) else "") or had,
    )
