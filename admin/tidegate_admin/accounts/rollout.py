"""Sends the device accounts in the CA's folder to the edges, and compares them with what the edges have.

Accounts are sent while the folder is locked, so that edges get changes in the order in which they were saved.
"""

from __future__ import annotations

import asyncio
from collections.abc import Callable, Iterable, Mapping, Sequence
from dataclasses import dataclass, replace
from pathlib import Path
from typing import Final

from tidegate_admin.accounts.changes import AccountEditor, Changes
from tidegate_admin.ca.inventory import Inventory
from tidegate_admin.contexts.lookup import check_same_gateway
from tidegate_admin.rollout.engine import Cluster, Pace, Request, Rollout
from tidegate_admin.rollout.outcomes import SiteOutcome, Status
from tidegate_admin.sites.discovery import announce_passwords
from tidegate_admin.sites.selection import select_with_accounts
from tidegate_wire.errors import ConfigError, RefusedError, TidegateError
from tidegate_wire.uplink.device_accounts import ACCOUNTS_HANDLER, Account, AccountReport, AccountUpdate, digest_of
from tidegate_wire.uplink.json_fields import UplinkMessageError

_QUERY_EXPIRES_S_MIN: Final = 60.0


@dataclass(frozen=True, slots=True)
class AccountsResult:
    """What one site did with its accounts."""

    site: str
    state: Status
    reason: str = ""
    warnings: Sequence[str] = ()


class AccountRollout:
    """Connects the accounts in a CA's folder with their sites. All methods raise `TidegateError` or `OSError`."""

    def __init__(self, cluster: Cluster, directory: Path, wait_s: float) -> None:
        self._cluster, self._inventory, self._pace = (
            replace(cluster, ca_dir=directory),
            Inventory(directory),
            Pace(wait_s),
        )
        check_same_gateway(directory, cluster.login)

    async def change(
        self, edit: Callable[[AccountEditor], None], on_saved: Callable[[Changes], None]
    ) -> list[AccountsResult]:
        """Save what `edit` changes, and send only that, which leaves the edges' other accounts alone.

        `on_saved` gets the changes before they are sent, because their passwords are valid even if the sending fails.
        """
        async with self._cluster.fleet() as fleet:
            with self._inventory.locked():
                edit(editor := AccountEditor(self._inventory, fleet.sites))
                on_saved(changes := editor.save())
                payloads = {site: _updates(changed) for site, changed in changes.accounts.items()}
                rollout, digests = (
                    Rollout(fleet, Request(ACCOUNTS_HANDLER, payloads), self._pace),
                    self._digests(payloads),
                )
                try:
                    await rollout.start()
                except TidegateError as error:
                    saved = f"the change is saved in {self._inventory.directory}; send it with `tidegate device sync`"
                    error.hint = f"{error.hint}; {saved}" if isinstance(error, RefusedError) and error.hint else saved
                    raise
            return await self._finish(rollout, digests, is_query=False)

    async def sync(self, names: Sequence[str], labels: Sequence[str], *, only_compare: bool) -> list[AccountsResult]:
        """Send the selected sites all their accounts. An edge removes those that the folder lacks."""
        async with self._cluster.fleet() as fleet:
            with self._inventory.locked():
                if not (sites := select_with_accounts(self._inventory, names, labels)):
                    message = f"no selected site has accounts in {self._inventory.directory}"
                    raise ConfigError(message, hint="see `tidegate device add`")
                if only_compare:
                    expires_s = max(self._pace.wait_s, _QUERY_EXPIRES_S_MIN)
                    request = Request(ACCOUNTS_HANDLER, {site: [b""] for site in sites}, expires_s)
                else:
                    request = Request(
                        ACCOUNTS_HANDLER, {site: _pages(self._inventory.accounts(site)) for site in sites}
                    )
                rollout, digests = Rollout(fleet, request, self._pace), self._digests(sites)
                await rollout.start()
            return await self._finish(rollout, digests, is_query=only_compare)

    async def _finish(self, rollout: Rollout, digests: Mapping[str, str], *, is_query: bool) -> list[AccountsResult]:
        warnings = await asyncio.to_thread(announce_passwords, self._inventory.directory, () if is_query else digests)
        return [
            self._result(one, digests[one.site], is_query=is_query)
            if one.status is Status.ANSWERED
            else AccountsResult(one.site, one.status, one.reason, [warnings[one.site]] if one.site in warnings else ())
            for one in await rollout.run()
        ]

    def _digests(self, sites: Iterable[str]) -> dict[str, str]:
        return {site: digest_of(self._inventory.accounts(site)) for site in sites}

    def _result(self, outcome: SiteOutcome, digest: str, *, is_query: bool) -> AccountsResult:
        site = outcome.site
        try:
            answers = [AccountReport.decode(answer) for answer in outcome.answers]
        except UplinkMessageError as error:
            return AccountsResult(site, Status.NO_ANSWER, f"its answer can't be read: {error}")
        notes = [*dict.fromkeys(note for answer in answers for note in answer.notes)]
        if answers[-1].digest == digest:
            return AccountsResult(site, Status.IN_SYNC if is_query else Status.APPLIED, warnings=notes)
        differs = f"the edge's accounts are not those in {self._inventory.directory}; run `tidegate device sync {site}`"
        if is_query:
            return AccountsResult(site, Status.DIFFERS, differs, notes)
        return AccountsResult(site, Status.APPLIED, warnings=[*notes, differs])


def _pages(accounts: Mapping[str, Account]) -> list[bytes]:
    return [page.encode() for page in AccountUpdate.pages(accounts, complete=True)]


def _updates(changed: Mapping[str, Account | None]) -> list[bytes]:
    kept = {name: one for name, one in changed.items() if one is not None}
    updates = [*AccountUpdate.pages(kept, complete=False)] if kept else []
    updates += [AccountUpdate(remove=(name,)) for name in changed if name not in kept]
    return [update.encode() for update in updates]
