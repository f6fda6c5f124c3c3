"""Changes the device accounts in the CA's folder, and sends the changes to edges."""

from __future__ import annotations

import asyncio
import os
import secrets
from collections.abc import Mapping, Sequence
from dataclasses import dataclass, field
from enum import StrEnum
from typing import Final

from tidegate import Gateway
from tidegate.gateway import Sent
from tidegate_broker.password_file import SALT_BYTES, PasswordHash
from tidegate_cli.edge_requests import takes_no_commands, too_old, why_offline, why_refused
from tidegate_cli.inventory.folder import Inventory
from tidegate_edge.devices.central_access import CentralUser
from tidegate_wire.errors import ConfigError
from tidegate_wire.uplink.commands import EXPIRES_S_MAX
from tidegate_wire.uplink.device_accounts import (
    ACCOUNTS_HANDLER,
    ACCOUNTS_MAX,
    Account,
    AccountReport,
    AccountUpdate,
    digest_of,
)
from tidegate_wire.uplink.json_fields import UplinkMessageError
from tidegate_wire.uplink.status_report import StatusReport

_PASSWORD_ALPHABET: Final = "abcdefghijkmnpqrstuvwxyzABCDEFGHJKLMNPQRSTUVWXYZ23456789"
"""It needs no quoting in a shell or a spreadsheet, and has no characters that look alike."""
_PASSWORD_LENGTH: Final = 20


def new_password() -> str:
    """Return a random password of 116 bits."""
    return "".join(secrets.choice(_PASSWORD_ALPHABET) for _ in range(_PASSWORD_LENGTH))


def hash_of(password: bytes) -> str:
    """Return the hash of a password, with a salt of its own."""
    return str(PasswordHash.of(password, os.urandom(SALT_BYTES)))


def check_account(name: str, account: Account) -> None:
    """Raise `ConfigError` if an edge would refuse the account."""
    CentralUser.of(name, account)


class State(StrEnum):
    """How a site's accounts compare with the folder. The values appear in `--json` output."""

    APPLIED = "applied"
    IN_SYNC = "in sync"
    DIFFERS = "differs"
    QUEUED = "queued"
    OFFLINE = "offline"
    NO_ANSWER = "no answer"
    REFUSED = "refused"


@dataclass(frozen=True, slots=True)
class Result:
    """What one site did with its accounts."""

    site: str
    state: State
    reason: str = ""
    warnings: Sequence[str] = ()


@dataclass(slots=True)
class AccountRollout:
    """Sends accounts to sites. Call `change`, `sync` or `ask`, and then `results`."""

    gateway: Gateway
    inventory: Inventory
    reports: Mapping[str, StatusReport]
    _digests: dict[str, str] = field(default_factory=dict)
    _sent: dict[str, list[Sent]] = field(default_factory=dict)
    _only_asks: bool = False

    def save(self, changes: Mapping[str, Mapping[str, Account | None]]) -> None:
        """Store changes by site and user name in the folder. None removes an account.

        Raises:
            ConfigError: an account is invalid, or a site would have too many. Nothing is stored then.
        """
        wanted = {}
        for site, changed in changes.items():
            wanted[site] = {name: one for name, one in {**self.inventory.accounts(site), **changed}.items() if one}
            if len(wanted[site]) > ACCOUNTS_MAX:
                raise ConfigError(f"{site} would have more than {ACCOUNTS_MAX:,} accounts")
            for name in changed.keys() & wanted[site].keys():
                check_account(name, wanted[site][name])
        for site, accounts in wanted.items():
            self.inventory.save_accounts(site, accounts)

    async def change(self, changes: Mapping[str, Mapping[str, Account | None]]) -> None:
        """Send only the accounts that were changed, which leaves the edge's other accounts alone."""
        payloads = {}
        for site, changed in changes.items():
            kept = {name: one for name, one in changed.items() if one is not None}
            updates = [*AccountUpdate.pages(kept, complete=False)] if kept else []
            updates += [AccountUpdate(remove=(name,)) for name in changed if name not in kept]
            payloads[site] = [update.encode() for update in updates]
        await self._send(payloads, EXPIRES_S_MAX)

    async def sync(self, sites: Sequence[str]) -> None:
        """Send all accounts of each site. The edge removes those that the folder lacks."""
        pages = {site: AccountUpdate.pages(self.inventory.accounts(site), complete=True) for site in sites}
        await self._send({site: [page.encode() for page in pages[site]] for site in sites}, EXPIRES_S_MAX)

    async def ask(self, sites: Sequence[str], expires_s: float) -> None:
        """Ask the online sites which accounts they have."""
        self._only_asks = True
        await self._send({site: [b""] * self._is_online(site) for site in sites}, expires_s)

    async def results(self, wait_s: float) -> list[Result]:
        """Wait for the answers of the online sites."""
        deadline_s = asyncio.get_running_loop().time() + wait_s
        return await asyncio.gather(*(self._result(site, deadline_s) for site in sorted(self._sent)))

    def _is_online(self, site: str) -> bool:
        return site in self.reports and self.reports[site].online

    async def _send(self, payloads: Mapping[str, Sequence[bytes]], expires_s: float) -> None:
        async def send_in_order(site: str) -> None:
            self._sent[site] = [
                await self.gateway.send(site, None, payload, topic=ACCOUNTS_HANDLER, expires_s=expires_s)
                for payload in payloads[site]
            ]

        self._digests = {site: digest_of(self.inventory.accounts(site)) for site in payloads}
        await asyncio.gather(*map(send_in_order, payloads))

    async def _result(self, site: str, deadline_s: float) -> Result:
        report = self.reports.get(site)
        if takes_no_commands(report):
            return Result(site, State.REFUSED, too_old(report))
        if not self._is_online(site):
            return Result(site, State.OFFLINE if self._only_asks else State.QUEUED, why_offline(report))
        answers = []
        for sent in self._sent[site]:
            try:
                async with asyncio.timeout_at(deadline_s):
                    outcome = await anext(sent.outcomes())
                if not outcome.ok:
                    return Result(site, State.REFUSED, why_refused(outcome, report))
                answers.append(AccountReport.decode(outcome.answer))
            except TimeoutError:
                return Result(site, State.NO_ANSWER, "the site is online, and has not answered yet")
            except UplinkMessageError as error:
                return Result(site, State.NO_ANSWER, f"its answer can't be read: {error}")
        notes = [*dict.fromkeys(note for answer in answers for note in answer.notes)]
        if answers[-1].digest == self._digests[site]:
            return Result(site, State.IN_SYNC if self._only_asks else State.APPLIED, warnings=notes)
        differs = f"the edge's accounts are not those in {self.inventory.directory}; run `tidegate device sync {site}`"
        if self._only_asks:
            return Result(site, State.DIFFERS, differs, notes)
        return Result(site, State.APPLIED, warnings=[*notes, differs])
