"""Stores the device accounts that an edge gets over its uplink, and applies changes to them.

A change takes effect in the running agent, and disconnects only the devices whose account was removed or changed. The
exception is the change that first closes an open site. The agent is then replaced, so that every client logs in again.
"""

from __future__ import annotations

import asyncio
import threading
import zlib
from collections.abc import Mapping
from dataclasses import dataclass, field
from functools import partial
from itertools import islice
from pathlib import Path
from typing import TYPE_CHECKING, Final, Self

import structlog

from tidegate_edge.devices.access import FILE_BYTES_MAX
from tidegate_edge.devices.central_access import CentralAccess, CentralUser
from tidegate_runtime.files import replace_file
from tidegate_wire.errors import ConfigError, RefusedError
from tidegate_wire.uplink.commands import Command
from tidegate_wire.uplink.device_accounts import (
    ACCOUNTS_HANDLER,
    ACCOUNTS_MAX,
    Account,
    AccountReport,
    AccountUpdate,
    accounts_from_fields,
    accounts_to_fields,
    digest_of,
)
from tidegate_wire.uplink.json_fields import UplinkMessageError, from_json, get, to_json

if TYPE_CHECKING:
    from tidegate_edge.agent import Agent

FILE_NAMES: Final = ("device-accounts.json", "device-accounts.copy.json")
"""There are two copies, because one damaged file would otherwise lock out every device."""
FORMAT: Final = 1
SYNC_HINT: Final = "run `tidegate device sync SITE` on the gateway"
_NAMES_SHOWN_MAX: Final = 5

log = structlog.get_logger()


@dataclass(frozen=True, slots=True)
class StoredAccounts:
    """A site's central accounts as they are on disk, and as the broker checks them."""

    accounts: Mapping[str, Account] = field(default_factory=dict)
    access: CentralAccess = field(default_factory=CentralAccess)
    damage: str = ""
    """Why no copy can be read. The site then requires a login, and has no central account."""

    def updated(self, update: AccountUpdate) -> StoredAccounts:
        """Return the state after an update.

        Raises:
            ConfigError: an account is invalid, or there are too many.
        """
        accounts = update.applied_to(self.accounts)
        if len(accounts) > ACCOUNTS_MAX:
            raise ConfigError(f"a site may have at most {ACCOUNTS_MAX:,} accounts")
        users = {name: user for name, user in self.access.users.items() if name in accounts}
        users |= {name: CentralUser.of(name, account) for name, account in update.accounts.items()}
        requires_login = self.access.requires_login or any(one.password_hash for one in update.accounts.values())
        return StoredAccounts(accounts, CentralAccess(users, requires_login))

    @classmethod
    def read(cls, data_dir: Path) -> Self:
        """Read the first usable copy. Without any file, the site has no central accounts."""
        damage = ""
        for path in (data_dir / name for name in FILE_NAMES):
            try:
                with path.open("rb") as file:
                    return cls._decode(file.read(FILE_BYTES_MAX))
            except (FileNotFoundError, NotADirectoryError):
                continue
            except (OSError, UplinkMessageError, ConfigError) as error:
                damage = damage or f"{path} can't be used: {error}"
        return cls(access=CentralAccess(requires_login=bool(damage)), damage=damage)

    @classmethod
    def _decode(cls, content: bytes) -> Self:
        whole = from_json(content, "it is damaged")
        if get(whole, "format", int) != FORMAT:
            raise UplinkMessageError("another version of Tidegate wrote it")
        state = get(whole, "state", dict)
        accounts = accounts_from_fields(get(state, "accounts", dict))
        if get(whole, "crc32", int) != _checksum(accounts, requires_login=get(state, "requires_login", bool)):
            raise UplinkMessageError("it is damaged, or was edited")
        users = {name: CentralUser.of(name, account) for name, account in accounts.items()}
        return cls(accounts, CentralAccess(users, state["requires_login"]))

    def write(self, data_dir: Path) -> None:
        """Replace both copies.

        Raises:
            ConfigError: the accounts are too large.
            OSError: the disk is full or has failed.
        """
        state = {"accounts": accounts_to_fields(self.accounts), "requires_login": self.access.requires_login}
        crc32 = _checksum(self.accounts, requires_login=self.access.requires_login)
        if len(content := to_json({"format": FORMAT, "crc32": crc32, "state": state})) > FILE_BYTES_MAX:
            raise ConfigError(f"a site's accounts may have at most {FILE_BYTES_MAX:,} bytes")
        for name in reversed(FILE_NAMES):  # the copy that is read first is the commit
            replace_file(data_dir / name, content, mode=0o600)


def _checksum(accounts: Mapping[str, Account], *, requires_login: bool) -> int:
    return zlib.crc32(f"{digest_of(accounts)} {requires_login}".encode())


class CentralAccounts:
    """Owns the stored accounts for all agents of this process."""

    def __init__(self, data_dir: Path, *, is_enabled: bool) -> None:
        self._data_dir = data_dir
        self._is_enabled = is_enabled
        self.stored = StoredAccounts.read(data_dir) if is_enabled else StoredAccounts()
        self._one_write = threading.Lock()
        """A write goes on in its thread when the agent that began it is closed."""
        self._agent_outdated = asyncio.Event()
        self._clients_without_login: list[str] = []
        """The clients that were connected when the site began to require a login, until that has been reported."""
        if self.stored.damage:
            log.error("accounts.unusable", reason=self.stored.damage, hint=SYNC_HINT)

    def introduce(self, agent: Agent) -> None:
        """Give an agent the accounts and the command handler, before it starts."""
        self._agent_outdated.clear()
        agent.central_access = self.stored.access
        agent.handlers[ACCOUNTS_HANDLER] = partial(self._handle, agent)

    async def accompany(self) -> None:
        """Return when the agent has to be replaced."""
        await self._agent_outdated.wait()

    async def _handle(self, agent: Agent, command: Command) -> bytes:
        if not self._is_enabled:
            raise RefusedError("this edge takes no central accounts, because it has central_accounts = false")
        try:
            update = AccountUpdate.decode(command.payload or b"{}")
            if command.payload:
                await asyncio.to_thread(self._store, update)
        except (UplinkMessageError, ConfigError) as error:
            raise RefusedError(str(error)) from error
        except OSError as error:
            raise RefusedError(f"the accounts can't be written to {self._data_dir}: {error.strerror}") from error
        assert agent.running is not None
        running, old, new = agent.running, agent.central_access, self.stored.access
        if new.requires_login != old.requires_login or (new.is_in_use and running.access is None):
            sessions = (running.endpoint.sessions.get(client) for client in running.endpoint.connected)
            self._clients_without_login = [
                one.client_id for one in sessions if one and not one.rules and one.client.username is None
            ]
            self._agent_outdated.set()
            await asyncio.Future()  # the next agent gets this command again, and answers it
        agent.central_access = new
        if running.access is not None:
            running.endpoint.judge_again(running.access.use_central(new))
        accounts = self.stored.accounts
        digest = await asyncio.to_thread(digest_of, accounts)
        return AccountReport(digest=digest, count=len(accounts), notes=self._notes(agent, update)).encode()

    def _store(self, update: AccountUpdate) -> None:
        with self._one_write:
            stored = self.stored.updated(update)
            if stored.accounts != self.stored.accounts or self.stored.damage:
                stored.write(self._data_dir)
                self.stored = stored
                log.info("accounts.applied", accounts=len(stored.accounts), requires_login=stored.access.requires_login)

    def _notes(self, agent: Agent, update: AccountUpdate) -> tuple[str, ...]:
        assert agent.running is not None
        access, notes = agent.running.access, [self.stored.damage]
        clients, self._clients_without_login = self._clients_without_login, []
        if access is None:
            return tuple(filter(None, notes))
        if clients and not access.admits_anonymous:
            notes.append(f"the site now requires a login, and these clients had none: {_some(clients)}")
        if overridden := [name for name in (*update.accounts, *update.remove) if access.is_local(name)]:
            notes.append(f"the site's own password_file also has these accounts, and it wins: {_some(overridden)}")
        return tuple(filter(None, notes))


def _some(names: list[str]) -> str:
    more = len(names) - _NAMES_SHOWN_MAX
    return ", ".join(name[:80] for name in islice(sorted(names), _NAMES_SHOWN_MAX)) + f" and {more} more" * (more > 0)
