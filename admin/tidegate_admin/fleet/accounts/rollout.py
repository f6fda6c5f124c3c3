"""Changes the device accounts in the CA's folder, gives them to the gateway, and waits for the sites.

Accounts are published while the folder is locked, so that the gateway gets changes in the order in which they were
saved. The gateway does not overwrite a site whose accounts may be newer than the folder's, unless it is told to.
"""

import asyncio
from collections.abc import Callable, Iterable, Mapping, Sequence
from contextlib import suppress
from dataclasses import dataclass, replace
from pathlib import Path
from typing import Final

from tidegate_admin.fleet.accounts.changes import AccountEditor, Changes
from tidegate_admin.fleet.desired.declaring import Declaring, declaring
from tidegate_admin.fleet.desired.folder_records import AccountChange, all_pages
from tidegate_admin.fleet.desired.following import Goal
from tidegate_admin.fleet.rollout.engine import Cluster, Fleet, Pace, Rollout, SiteRequest
from tidegate_admin.fleet.rollout.outcomes import SiteOutcome, Status
from tidegate_admin.fleet.sites.discovery import announce_passwords
from tidegate_admin.fleet.sites.selection import select_sites, select_with_accounts
from tidegate_admin.trust.ca.inventory import Inventory
from tidegate_admin.trust.contexts.lookup import check_same_gateway
from tidegate_edge.devices.central_access import CentralUser
from tidegate_runtime.desired.accounts import is_older
from tidegate_runtime.desired.progress import AccountsSeen, AccountsTrack, State
from tidegate_runtime.desired.records import Subject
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
"""How long a change waits for the answer that decides whether it may be made, even with `--wait 0`."""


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
        self._cluster, self._inventory, self._wait_s = replace(cluster, ca_dir=directory), Inventory(directory), wait_s
        check_same_gateway(directory, cluster.login)

    async def change(
        self, edit: Callable[[AccountEditor], None], on_saved: Callable[[Changes], None]
    ) -> list[AccountsResult]:
        """Save what `edit` changes, and wait for the sites.

        `on_saved` gets the changes before they are sent, because their passwords are valid even if the sending fails.
        """
        inventory = self._inventory
        async with declaring(self._cluster) as job:
            with inventory.locked():
                edit(editor := AccountEditor(inventory, job.fleet.sites))
                await self._check_none_is_newer(job, editor.sites_with_changed_accounts())
                on_saved(saved := editor.save(job.next_id(), job.channel, lambda site: _digest_at(job, site)))
                changes = {
                    site: AccountChange(saved.digests[site], changed, channel=job.channel)
                    for site, changed in saved.accounts.items()
                }
                try:
                    await job.publish(inventory, changes)
                except TidegateError as error:
                    hint = f"the change is saved in {inventory.directory}; send it with `tidegate device sync`"
                    error.hint = f"{error.hint}; {hint}" if isinstance(error, RefusedError) and error.hint else hint
                    raise
            return await self._finish(job, changes, lambda site: changes[site].payloads(), is_change=True)

    async def sync(
        self, names: Sequence[str], labels: Sequence[str], *, only_compare: bool, overwrite: bool = False
    ) -> list[AccountsResult]:
        """Give the gateway the selected sites' accounts, and have it try again where a site has refused them.

        With `overwrite`, the sites get them even if theirs may be newer.
        """
        inventory = self._inventory
        async with declaring(self._cluster) as job:
            if not (sites := select_with_accounts(inventory, names, labels)):
                message = f"no selected site has accounts in {inventory.directory}"
                raise ConfigError(message, hint="see `tidegate device add`")
            if only_compare:
                return await self._check(job, sites)
            change = AccountChange(overwrites=overwrite, channel=job.channel)
            with inventory.locked():
                await job.publish(inventory, dict.fromkeys(sites, change))
            left_out = []
            if job.stand_in is not None and not overwrite:  # nobody could ask a site that returns later
                left_out = [one for one in await self._check(job, sites) if one.state is Status.OFFLINE]
                sites = sorted(set(sites).difference(one.site for one in left_out))

            def to_queue(site: str) -> list[bytes]:
                return all_pages(inventory.accounts(site)) if overwrite else []

            results = await self._finish(job, sites, to_queue, is_change=False)
            return sorted([*results, *left_out], key=lambda one: one.site)

    async def adopt(self, name: str) -> Adoption:
        """Replace a site's accounts in the folder with those that its edge has."""
        inventory = self._inventory
        async with declaring(self._cluster) as job:
            (site,) = select_sites(inventory.sites(job.fleet.sites), [name])
            before = inventory.history(site)
            report, accounts = await self._export(job.fleet, site)
            if report.digest != before.digest and self._is_older(job, site, report):
                raise RefusedError(
                    f"the accounts of {site} are older than those in {inventory.directory}; nothing was changed",
                    hint=f"run `tidegate device sync {site}`",
                )
            with inventory.locked():
                if inventory.history(site).digest != before.digest or digest_of(accounts) != report.digest:
                    raise RefusedError(f"the accounts of {site} have changed meanwhile", hint="run the command again")
                old = inventory.accounts(site)
                new = {user: one for user, one in accounts.items() if user not in before.removed}
                left_out = sorted(accounts.keys() - new.keys())
                change = AccountChange(report.digest, dict.fromkeys(left_out), channel=job.channel)
                if accounts or old:
                    inventory.save_accounts(site, accounts)
                    inventory.confirm_accounts(site, report.digest)
                    inventory.save_accounts(site, new)
                    await job.publish(inventory, {site: change})
            if left_out:
                await self._finish(job, [site], lambda _site: change.payloads(), is_change=True)
        await asyncio.to_thread(announce_passwords, inventory.directory, [site])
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
            wait_s = max(self._wait_s, _QUERY_WAIT_S_MIN)
            request = SiteRequest(ACCOUNTS_HANDLER, {site: [query]}, max(wait_s, _QUERY_EXPIRES_S_MIN))
            (outcome,) = await Rollout(fleet, request, Pace(wait_s)).run()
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

    async def _check(self, job: Declaring, sites: Sequence[str]) -> list[AccountsResult]:
        answers = await self._ask_for_digests(job, sites)
        return [
            self._compared(job, site, answer) if isinstance(answer, AccountReport) else answer
            for site, answer in answers.items()
        ]

    async def _ask_for_digests(self, job: Declaring, sites: Sequence[str]) -> dict[str, AccountReport | AccountsResult]:
        """Return each site's report, or why it gave none. This changes nothing at a site, and publishes nothing."""
        request = SiteRequest(ACCOUNTS_HANDLER, dict.fromkeys(sites, (b"",)), max(self._wait_s, _QUERY_EXPIRES_S_MIN))
        answers: dict[str, AccountReport | AccountsResult] = {}
        for outcome in await Rollout(job.fleet, request, Pace(self._wait_s or _QUERY_WAIT_S_MIN)).run():
            site = outcome.site
            answers[site] = AccountsResult(site, outcome.status, outcome.reason)
            if outcome.status is Status.ANSWERED:
                try:
                    answers[site] = AccountReport.decode(outcome.answers[0])
                except UplinkMessageError as error:
                    answers[site] = AccountsResult(site, Status.NO_ANSWER, f"its answer can't be read: {error}")
        return answers

    def _compared(self, job: Declaring, site: str, report: AccountReport) -> AccountsResult:
        if report.digest == self._inventory.history(site).digest:
            return AccountsResult(site, Status.IN_SYNC, warnings=report.notes)
        older = f"the edge's accounts are not those in {self._inventory.directory}; run `tidegate device sync {site}`"
        reason = older if self._is_older(job, site, report) else self._newer(site)
        return AccountsResult(site, Status.DIFFERS, reason, report.notes)

    def _is_older(self, job: Declaring, site: str, report: AccountReport) -> bool:
        status = job.fleet.site(site).report
        seen = AccountsSeen.of(report)
        return is_older(seen, status.accounts if status else "", _track(job, site), self._inventory.history(site))

    def _newer(self, site: str) -> str:
        return (
            f"the edge's accounts may be newer than those in {self._inventory.directory}; if this server was restored "
            f"or rolled back, keep them with `tidegate device adopt {site}`; otherwise sync the site with --overwrite"
        )

    async def _check_none_is_newer(self, job: Declaring, sites: Iterable[str]) -> None:
        """Changing an account that a site has since removed would bring it back."""
        online = (site for site in sites if job.fleet.site(site).online)
        unsure = [site for site in online if _reported(job, site) != self._inventory.history(site).digest]
        for site, answer in (await self._ask_for_digests(job, unsure)).items():
            if not isinstance(answer, AccountReport) or answer.digest == self._inventory.history(site).digest:
                continue
            if not self._is_older(job, site, answer):
                raise RefusedError(f"{site}: {self._newer(site)}", hint="nothing was changed")

    async def _finish(
        self, job: Declaring, sites: Iterable[str], to_queue: Callable[[str], Sequence[bytes]], *, is_change: bool
    ) -> list[AccountsResult]:
        inventory, entries = self._inventory, job.state.accounts
        targets = {one: entries[one].target if one in entries else inventory.history(one).digest for one in sites}
        warnings = await asyncio.to_thread(announce_passwords, inventory.directory, targets)
        outcomes = await job.follow(Goal(Subject.ACCOUNTS, targets, self._wait_s), to_queue=to_queue)
        results = [self._result(one, _track(job, one.site), warnings, is_change=is_change) for one in outcomes]
        with suppress(OSError), inventory.locked():
            for site in targets:
                if (track := _track(job, site)).state is State.IN_SYNC and track.aim:
                    inventory.confirm_accounts(site, track.aim[0])
        return results

    def _result(
        self, outcome: SiteOutcome, track: AccountsTrack, warnings: Mapping[str, str], *, is_change: bool
    ) -> AccountsResult:
        site, notes = outcome.site, track.notes if track.delivered == track.target else ()
        if outcome.status is Status.DIFFERS:
            if is_change and track.delivered == track.target:
                return AccountsResult(site, Status.APPLIED, warnings=[*notes, self._newer(site)])
            return AccountsResult(site, Status.DIFFERS, self._newer(site))
        if outcome.status in (Status.ANSWERED, Status.IN_SYNC, Status.LEFT_OUT):
            return AccountsResult(site, Status.APPLIED, warnings=[*notes, *filter(None, [outcome.reason])])
        return AccountsResult(site, outcome.status, outcome.reason, [warnings[site]] if site in warnings else ())


def _track(job: Declaring, site: str) -> AccountsTrack:
    return (job.progress[site].accounts if site in job.progress else None) or AccountsTrack()


def _reported(job: Declaring, site: str) -> str:
    report = job.fleet.site(site).report
    return report.accounts_digest if report else ""


def _digest_at(job: Declaring, site: str) -> str:
    """Return the digest that a site is last known to have had. A last will has none."""
    aim = _track(job, site).aim
    return _reported(job, site) or (aim[0] if aim else "")
