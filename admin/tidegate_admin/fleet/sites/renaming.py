"""Prepares a site's new name on the server. The old name keeps working until it is removed."""

import asyncio
from dataclasses import replace
from pathlib import Path
from typing import Final

from tidegate_admin.fleet.configuration.rollout import keep_sent_document
from tidegate_admin.fleet.desired.declaring import Declaring, declaring
from tidegate_admin.fleet.rollout.engine import Cluster
from tidegate_admin.fleet.sites.labels import Labels, nearest
from tidegate_admin.fleet.sites.registry import SiteRegistry
from tidegate_admin.fleet.sites.sync import some_names
from tidegate_admin.notices import Notice
from tidegate_admin.trust.ca.folder import CaFolder
from tidegate_admin.trust.ca.inventory import Inventory
from tidegate_admin.trust.contexts.lookup import check_same_gateway
from tidegate_runtime.desired.declarations import DeclaredSettings, DeclaredVersion
from tidegate_runtime.desired.scope import Scope
from tidegate_wire.errors import ConfigError

_TOKEN_HOURS: Final = 24


async def prepare_name(registry: SiteRegistry, cluster: Cluster, directory: Path, old: str, new: str) -> str:
    """Give `new` what the gateway has for `old`, and return its token. Raises `TidegateError` or `OSError`."""
    check_same_gateway(directory, cluster.login)
    await asyncio.to_thread(registry.compare)
    inventory, listed = Inventory(directory), registry.site_list.remembered
    if "/" in old or old not in listed.joined or listed.is_revoked(old):
        raise ConfigError(
            f"{old!r} is not a site that has joined with a token{nearest(old, inventory.sites().keys() - {old})}",
            hint="`tidegate site list` shows the sites, and which of them are revoked",
        )
    registry.check_new_name(new)
    async with declaring(replace(cluster, ca_dir=directory)) as job:
        with inventory.locked():
            labels = _copy_inventory(inventory, old, new)
            await job.publish(inventory)
        await keep_sent_document(job, old)
        if await _copy_declarations(job, old, new, labels):
            registry.notices.append(Notice("note", f"if your fleet file names {old}, change that to {new}"))
    certified = (*CaFolder(directory).device_certificates(), *listed.joined)
    if devices := {name for name in certified if name.startswith(f"{old}/") and not listed.is_revoked(name)}:
        text = f"a device's certificate names its site, so issue new ones at {new} for {some_names(devices)}"
        registry.notices.append(Notice("warning", text))
    return registry.token(new, hosts=listed.joins[old, listed.joined[old]].statement.hosts, hours=_TOKEN_HOURS)


def _copy_inventory(inventory: Inventory, old: str, new: str) -> Labels:
    """Copy the labels and the accounts, and return the labels. An earlier attempt may have copied them already."""
    sites, accounts, with_own = inventory.sites([old, new]), inventory.accounts(old), inventory.sites_with_accounts()
    if sites[new] not in ({}, sites[old]) or (new in with_own and inventory.accounts(new) != accounts):
        raise ConfigError(
            f"{new} already has other labels or device accounts than {old}",
            hint=f"choose another name, or delete them with `tidegate site remove {new}`",
        )
    inventory.change_labels({new: sites[old]})
    if old in with_own or inventory.accounts(new) != accounts:
        inventory.save_accounts(new, accounts)
    return sites[old]


async def _copy_declarations(job: Declaring, old: str, new: str, labels: Labels) -> bool:
    """Declare what the new name does not get through its labels, and return whether that includes settings."""
    version = job.state.latest(DeclaredVersion, old, labels)
    if version is not None and version != job.state.latest(DeclaredVersion, new, labels):
        await job.declare(replace(version, id=job.next_id(), scope=Scope(frozenset({new}))))
    if (settings := job.state.latest(DeclaredSettings, old, labels)) is None:
        return False
    document, other = settings.document(old, labels, 0), job.state.latest(DeclaredSettings, new, labels)
    if other is not None and other.document(new, labels, 0) == document:
        return False
    copy = DeclaredSettings.of_documents(job.next_id(), settings.revision, {new: document})
    await job.declare(replace(copy, channel=settings.channel, hold_s=settings.hold_s, trial_s=settings.trial_s))
    return True
