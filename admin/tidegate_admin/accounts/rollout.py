"""Sends the device accounts in the CA's folder to the edges, and compares them with what the edges have.

Accounts are sent while the folder is locked, so that edges get changes in the order in which they were saved.
A site whose accounts may be newer than the folder's is not overwritten unasked (see `history.py`).
"""

from __future__ import annotations

import asyncio
from collections.abc import Callable, Iterable, Mapping, Sequence
from contextlib import suppress
from dataclasses import dataclass, replace
from pathlib import Path
from typing import Final

from tidegate_admin.accounts.changes import AccountEditor, Changes
from tidegate_admin.ca.inventory import Inventory
from tidegate_admin.contexts.lookup import check_same_gateway
from tidegate_admin.rollout.engine import Cluster, Fleet, Pace, Request, Rollout
from tidegate_admin.rollout.outcomes import SiteOutcome, Status, too_old
from tidegate_admin.sites.discovery import announce_passwords
from tidegate_admin.sites.selection import select_sites, select_with_accounts
from tidegate_edge.devices.central_access import CentralUser
from tidegate_wire.errors import ConfigError, RefusedError, TidegateError, UnreachableError
from tidegate_wire.uplink.device_accounts import (
    ACCOUNTS_HANDLER,
    Account,
    AccountReport,
    AccountUpdate,
    check_site_limits,
    digest_of,
    encode_entry,
)
from tidegate_wire.uplink.json_fields import UplinkMessageError

_QUERY_EXPIRES_S_MIN: Final = 60.0
_QUERY_WAIT_S_MIN: Final = 20.0
"""How long a change waits for the answer that decides whether it may be sent, even with `--wait 0`."""


@dataclass(frozen=True, slots=True)
class AccountsResult:
    """What one site did with its accounts."""

    site: str
    state: Status
    reason: str = ""
    warnings: Sequence[str] = ()


@dataclass(frozen=True, slots=True, kw_only=True)
class Adoption:
    """How a site's accounts have changed those of the folder."""

    added: Sequence[str]
    changed: Sequence[str]
    removed: Sequence[str]
    left_out: Sequence[str]
    """The site has them, but they were removed in the folder. The site is told to remove them too."""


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
                await self._check_none_is_newer(fleet, editor.sites_with_changed_accounts())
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
            return await self._finish(fleet, rollout, digests)

    async def sync(
        self, names: Sequence[str], labels: Sequence[str], *, only_compare: bool, overwrite: bool = False
    ) -> list[AccountsResult]:
        """Send the selected sites all their accounts. An edge removes those that the folder lacks.

        Without `overwrite`, only the sites get them that have answered, and have no accounts that may be newer.
        """
        async with self._cluster.fleet() as fleet:
            if not (sites := select_with_accounts(self._inventory, names, labels)):
                message = f"no selected site has accounts in {self._inventory.directory}"
                raise ConfigError(message, hint="see `tidegate device add`")
            results: dict[str, AccountsResult] = {}
            if only_compare or not overwrite:
                wait_s = self._pace.wait_s if only_compare else max(self._pace.wait_s, _QUERY_WAIT_S_MIN)
                results, sites = await self._compare(fleet, sites, wait_s)
            if only_compare:
                self._confirm({site: self._inventory.history(site).digest for site in _with(results, Status.IN_SYNC)})
                return list(results.values())
            for site in _with(results, Status.OFFLINE, Status.NO_ANSWER):
                why = "nothing was sent, because its accounts may be newer; repeat this later, or add --overwrite"
                results[site] = replace(results[site], reason=f"{results[site].reason}; {why}")
            with self._inventory.locked():
                request = Request(ACCOUNTS_HANDLER, {site: _pages(self._inventory.accounts(site)) for site in sites})
                rollout, digests = Rollout(fleet, request, self._pace), self._digests(sites)
                await rollout.start()
            results |= {one.site: one for one in await self._finish(fleet, rollout, digests)}
            return [results[site] for site in sorted(results)]

    async def adopt(self, name: str) -> Adoption:
        """Replace a site's accounts in the folder with those that its edge has."""
        async with self._cluster.fleet() as fleet:
            (site,) = select_sites(self._inventory.sites(fleet.sites), [name])
            before = self._inventory.history(site)
            report, accounts = await self._export(fleet, site)
            if report.digest != before.digest and self._may_overwrite(fleet, site, report):
                raise RefusedError(
                    f"the accounts of {site} are older than those in {self._inventory.directory}; nothing was changed",
                    hint=f"run `tidegate device sync {site}`",
                )
            with self._inventory.locked():
                if self._inventory.history(site).digest != before.digest or digest_of(accounts) != report.digest:
                    raise RefusedError(f"the accounts of {site} have changed meanwhile", hint="run the command again")
                old = self._inventory.accounts(site)
                new = {user: one for user, one in accounts.items() if user not in before.removed}
                if accounts or old:
                    self._inventory.save_accounts(site, new)
                    self._inventory.confirm_accounts(site, report.digest)
                if left_out := sorted(accounts.keys() - new.keys()):
                    removal = Request(ACCOUNTS_HANDLER, {site: _updates(dict.fromkeys(left_out))})
                    await Rollout(fleet, removal, self._pace).start()
        await asyncio.to_thread(announce_passwords, self._inventory.directory, [site])
        return Adoption(
            added=sorted(new.keys() - old.keys()),
            changed=sorted(user for user in new.keys() & old.keys() if new[user] != old[user]),
            removed=sorted(old.keys() - new.keys()),
            left_out=left_out,
        )

    async def _export(self, fleet: Fleet, site: str) -> tuple[AccountReport, dict[str, Account]]:
        """Fetch all accounts of a site. It is not trusted, so they are checked like an operator's."""
        accounts: dict[str, Account] = {}
        while True:
            query = AccountUpdate(export_from=f"{max(accounts)}\0" if accounts else "").encode()
            (outcome,) = await _query(fleet, [site], query, max(self._pace.wait_s, _QUERY_WAIT_S_MIN))
            if outcome.status is Status.REFUSED and "export_from" in outcome.reason:
                raise RefusedError(
                    f"{site}: {too_old(fleet.site(site).software)}",
                    hint=f"or repeat the lost changes here, and then run `tidegate device sync {site} --overwrite`",
                )
            if outcome.status is not Status.ANSWERED:
                error = RefusedError if outcome.status is Status.REFUSED else UnreachableError
                raise error(f"{site}: {outcome.reason}", hint="nothing was changed; repeat this when the site answers")
            report = AccountReport.decode(outcome.answers[0])
            is_last = report.exported.keys() <= accounts.keys()
            for user, account in report.exported.items():
                CentralUser.of(user, account)
                accounts[user] = account
            check_site_limits(site, [encode_entry(*one) for one in accounts.items()])
            if is_last or len(accounts) >= report.count:
                return report, accounts

    async def _compare(
        self, fleet: Fleet, sites: Sequence[str], wait_s: float
    ) -> tuple[dict[str, AccountsResult], list[str]]:
        """Ask the sites. Return each one's result, and those that may be sent all their accounts."""
        results, safe = {}, []
        for outcome in await _query(fleet, sites, b"", wait_s):
            site, result = outcome.site, AccountsResult(outcome.site, outcome.status, outcome.reason)
            if outcome.status is Status.ANSWERED:
                result, report = self._result(fleet, outcome, self._inventory.history(site).digest, is_query=True)
                safe += [site] * bool(report and (not result.reason or self._may_overwrite(fleet, site, report)))
            results[site] = result
        return results, safe

    def _may_overwrite(self, fleet: Fleet, site: str, report: AccountReport) -> bool:
        """Whether a site that differs from the folder has lost its accounts, or has older ones."""
        status = fleet.site(site).report
        is_blank = not (report.count or report.changed_ms or (status and status.accounts == "present"))
        return is_blank or self._inventory.history(site).is_older(report.digest, report.changed_ms)

    async def _check_none_is_newer(self, fleet: Fleet, sites: Iterable[str]) -> None:
        """Changing an account that a site has since removed would bring it back."""
        reports = {site: report for site in sites if fleet.site(site).online and (report := fleet.site(site).report)}
        unsure = [site for site, one in reports.items() if one.accounts_digest != self._inventory.history(site).digest]
        results, safe = await self._compare(fleet, unsure, _QUERY_WAIT_S_MIN)
        if newer := [site for site in _with(results, Status.DIFFERS) if site not in safe]:
            raise RefusedError(f"{newer[0]}: {results[newer[0]].reason}", hint="nothing was changed")

    async def _finish(self, fleet: Fleet, rollout: Rollout, digests: Mapping[str, str]) -> list[AccountsResult]:
        warnings = await asyncio.to_thread(announce_passwords, self._inventory.directory, digests)
        results, confirmed = [], dict[str, str]()
        for one in await rollout.run():
            if one.status is Status.ANSWERED:
                result, report = self._result(fleet, one, digests[one.site], is_query=False)
                confirmed |= {one.site: report.digest} if report else {}
            else:
                notes = [warnings[one.site]] if one.site in warnings else ()
                result = AccountsResult(one.site, one.status, one.reason, notes)
            results.append(result)
        self._confirm(confirmed)
        return results

    def _confirm(self, digests: Mapping[str, str]) -> None:
        with suppress(OSError), self._inventory.locked():  # whoever only compares may be unable to write
            for site, digest in digests.items():
                self._inventory.confirm_accounts(site, digest)

    def _digests(self, sites: Iterable[str]) -> dict[str, str]:
        return {site: digest_of(self._inventory.accounts(site)) for site in sites}

    def _result(
        self, fleet: Fleet, outcome: SiteOutcome, digest: str, *, is_query: bool
    ) -> tuple[AccountsResult, AccountReport | None]:
        site, directory = outcome.site, self._inventory.directory
        try:
            answers = [AccountReport.decode(answer) for answer in outcome.answers]
        except UplinkMessageError as error:
            return AccountsResult(site, Status.NO_ANSWER, f"its answer can't be read: {error}"), None
        notes, report = [*dict.fromkeys(note for answer in answers for note in answer.notes)], answers[-1]
        if report.digest == digest:
            return AccountsResult(site, Status.IN_SYNC if is_query else Status.APPLIED, warnings=notes), report
        differs = f"the edge's accounts are not those in {directory}; run `tidegate device sync {site}`"
        if not self._may_overwrite(fleet, site, report):
            differs = (
                f"the edge's accounts may be newer than those in {directory}; if this server was restored or rolled "
                f"back, keep them with `tidegate device adopt {site}`; otherwise sync the site with --overwrite"
            )
        if is_query:
            return AccountsResult(site, Status.DIFFERS, differs, notes), report
        return AccountsResult(site, Status.APPLIED, warnings=[*notes, differs]), report


async def _query(fleet: Fleet, sites: Sequence[str], payload: bytes, wait_s: float) -> list[SiteOutcome]:
    request = Request(ACCOUNTS_HANDLER, {site: [payload] for site in sites}, max(wait_s, _QUERY_EXPIRES_S_MIN))
    return await Rollout(fleet, request, Pace(wait_s)).run()


def _with(results: Mapping[str, AccountsResult], *states: Status) -> list[str]:
    return [site for site, result in results.items() if result.state in states]


def _pages(accounts: Mapping[str, Account]) -> list[bytes]:
    return [page.encode() for page in AccountUpdate.pages(accounts, complete=True)]


def _updates(changed: Mapping[str, Account | None]) -> list[bytes]:
    kept = {name: one for name, one in changed.items() if one is not None}
    updates = [*AccountUpdate.pages(kept, complete=False)] if kept else []
    updates += [AccountUpdate(remove=(name,)) for name in changed if name not in kept]
    return [update.encode() for update in updates]
