"""Works out the records that bring a cluster's desired state in line with the CA's folder.

The folder is the original of labels and accounts, and has a copy of the declarations. Nothing flows the other way.
"""

from collections.abc import Iterable, Mapping
from dataclasses import dataclass, field, replace
from typing import Final

from tidegate_admin.trust.ca.inventory import Inventory
from tidegate_runtime.desired.declarations import AccountRule, SiteAccounts
from tidegate_runtime.desired.records import encode, page_keys, stamped
from tidegate_runtime.desired.state import ACCOUNTS_KEY, LABELS_KEY, DesiredState
from tidegate_wire.uplink.device_accounts import Account, AccountUpdate

_REMOVALS_PER_PAGE: Final = 50


@dataclass(frozen=True, slots=True)
class AccountChange:
    """What a command has just done to a site's accounts."""

    before: str = ""
    """Their digest before it."""
    accounts: Mapping[str, Account | None] = field(default_factory=dict)
    """By user name. None removes an account."""
    overwrites: bool = False
    is_replacement: bool = False
    channel: str = ""

    def payloads(self) -> list[bytes]:
        """Return the commands that make only this change."""
        kept = {name: one for name, one in self.accounts.items() if one is not None}
        removed = tuple(name for name in self.accounts if name not in kept)
        updates = [*AccountUpdate.pages(kept, complete=False)] if kept else []
        starts = range(0, len(removed), _REMOVALS_PER_PAGE)
        updates += [AccountUpdate(remove=removed[at : at + _REMOVALS_PER_PAGE]) for at in starts]
        return [update.encode() for update in updates]


@dataclass(slots=True)
class FolderRecords:
    """Records by stream. The pages have to be written first."""

    pages: dict[str, bytes | None] = field(default_factory=dict)
    desired: dict[str, bytes | None] = field(default_factory=dict)


def all_pages(accounts: Mapping[str, Account]) -> list[bytes]:
    """Return the commands after which a site has exactly these accounts."""
    return [page.encode() for page in AccountUpdate.pages(accounts, complete=True)]


def folder_records(
    inventory: Inventory,
    state: DesiredState,
    now_ms: int,
    changes: Mapping[str, AccountChange] | None = None,
    compare: Iterable[str] = (),
) -> FolderRecords:
    """Return what the cluster lacks. Raises `ConfigError` if a file is damaged.

    The accounts of a site are read only if it is in `changes` or `compare`, is relabelled, or is new to the cluster.
    """
    records, changes = FolderRecords(), changes or {}
    with_accounts = set(inventory.sites_with_accounts())
    sites = {*changes, *compare, *(with_accounts - state.accounts.keys())}
    for site, labels in inventory.label_records().items():
        known = state.labels.get(site)
        if known != labels and not (known and labels.changed_ms < known.changed_ms):  # the folder may be rolled back
            records.desired[f"{LABELS_KEY}/{site}"] = encode(labels)
            sites.add(site)
        if (entry := state.accounts.get(site)) and site not in with_accounts and entry.stamp_ms <= labels.removed_ms:
            records.desired[f"{ACCOUNTS_KEY}/{site}"] = None
            records.pages |= dict.fromkeys(_keys_of(site, entry))
    for site in sorted(sites & with_accounts):
        _add_accounts(records, inventory, site, state.accounts.get(site), changes.get(site), now_ms=now_ms)
    for new in inventory.declarations():
        later = (one for one in state.declarations.values() if one.subject is new.subject and one.id > new.id)
        if new.id not in state.declarations and not any(one.supersedes(new) for one in later):
            records.desired |= new.records()
            if isinstance(new, AccountRule):
                records.desired |= dict.fromkeys(state.superseded_keys(new))
    return records


def _add_accounts(
    records: FolderRecords,
    inventory: Inventory,
    site: str,
    old: SiteAccounts | None,
    change: AccountChange | None,
    *,
    now_ms: int,
) -> None:
    history, lacking = replace(inventory.history(site), removed=()), tuple(inventory.lacking_passwords(site))
    has_it = old and (old.history.digest, old.history.earlier, old.lacking) == (
        history.digest,
        history.earlier,
        lacking,
    )
    if has_it and change is None:
        return
    stamp_ms = max(now_ms, old.stamp_ms + 1 if old else 0)
    everything, only_change = all_pages(inventory.accounts(site)), change.payloads() if change else []
    new = SiteAccounts(
        history=history,
        stamp_ms=stamp_ms,
        pages=len(everything),
        change_pages=len(only_change),
        change_from=change.before if change else "",
        overwrite_ms=stamp_ms if change and change.overwrites else old.overwrite_ms if old else 0,
        replaced_ms=stamp_ms if change and change.is_replacement else old.replaced_ms if old else 0,
        lacking=lacking,
        channel=change.channel if change else old.channel if old else "",
    )
    records.pages |= dict.fromkeys(_keys_of(site, old) if old else ())
    values = (stamped(stamp_ms, page) for page in (*everything, *only_change))
    records.pages |= dict(zip(_keys_of(site, new), values, strict=True))
    records.desired[f"{ACCOUNTS_KEY}/{site}"] = encode(new)


def _keys_of(site: str, entry: SiteAccounts) -> list[str]:
    return [*page_keys(site, entry.pages, of_change=False), *page_keys(site, entry.change_pages, of_change=True)]
