"""Stores the device accounts that an edge gets over its uplink, and applies changes to them.

A change takes effect in the running agent, and disconnects only the devices whose account was removed or changed. The
exception is the change that first closes an open site. The agent is then replaced, so that every client logs in again.
"""

import asyncio
import json
import os
import re
import threading
import zlib
from collections.abc import Iterator
from contextlib import suppress
from dataclasses import dataclass, field, replace
from functools import partial
from itertools import islice
from pathlib import Path
from typing import Any, Final

import structlog

from tidegate_edge.devices.central_access import CentralAccess, CentralUser
from tidegate_runtime.files import replace_file
from tidegate_wire.errors import ConfigError, RefusedError
from tidegate_wire.uplink.commands import PAGE_BYTES, Command
from tidegate_wire.uplink.device_accounts import (
    ACCOUNTS_HANDLER,
    SITE_BYTES_MAX,
    Account,
    AccountReport,
    AccountUpdate,
    accounts_from_fields,
    check_site_limits,
    digest_of_json,
)
from tidegate_wire.uplink.json_fields import UplinkMessageError, from_json, get
lazy from tidegate_edge.agent import Agent

FILE_NAMES: Final = ("device-accounts.json", "device-accounts.copy.json")
"""There are two copies, because one damaged file would otherwise lock out every device."""
CHANGED_NAME: Final = "device-accounts.changed"
"""The digest of the accounts, and the time of the command that led to it. The edge can do without this file."""
FORMAT: Final = 1
SYNC_HINT: Final = "the gateway sends them again; if it does not, run `tidegate device sync SITE` there"
_NAMES_SHOWN_MAX: Final = 5
_DAMAGED: Final = "it is damaged, or was edited"
_SNAPSHOT: Final = re.compile(
    rb'{"format":1,"crc32":(?P<crc32>\d{1,10}),'
    rb'"state":{"accounts":(?P<accounts>.*),"requires_login":(?P<login>true|false)}}\s*'
)
_SEPARATOR: Final = b"\x1e"
"""It precedes each update in a file, and JSON never contains it."""
_UPDATES_MAX: Final = 256
"""The most updates after a snapshot, which bounds the time of a start."""
_SMALL_BYTES_MAX: Final = 16_384
"""A file of up to this size is always replaced."""

log = structlog.get_logger()


@dataclass(frozen=True, slots=True)
class StoredAccounts:
    """A site's central accounts as they are on disk, and as the broker checks them."""

    access: CentralAccess = field(default_factory=CentralAccess)
    damage: str = ""
    """Why no copy can be read. The site then requires a login, and has no central account."""

    @property
    def accounts(self) -> dict[str, Account]:
        """The accounts by user name."""
        return accounts_from_fields(from_json(self.to_json(), "accounts"))

    def to_json(self) -> bytes:
        """Return the accounts as a JSON object, sorted by user name."""
        users = self.access.users
        return b"{%s}" % b",".join([users[name].entry for name in sorted(users)])

    def updated(self, update: AccountUpdate) -> StoredAccounts:
        """Return the state after an update.

        Raises:
            ConfigError: an account is invalid, or the accounts are too many or too large.
        """
        users = update.without_removed(self.access.users)
        users |= {name: CentralUser.of(name, account) for name, account in update.accounts.items()}
        check_site_limits("the site", [user.entry for user in users.values()])
        requires_login = self.access.requires_login or any(one.password_hash for one in update.accounts.values())
        return StoredAccounts(CentralAccess(users, requires_login))

    @classmethod
    def read(cls, data_dir: Path) -> StoredAccounts:
        """Read the first usable copy. Without any file, the site has no central accounts."""
        damage = ""
        for path in (data_dir / name for name in FILE_NAMES):
            try:
                with path.open("rb") as file:
                    return cls._decode(*file.read(3 * SITE_BYTES_MAX).split(_SEPARATOR))
            except FileNotFoundError, NotADirectoryError:
                continue
            except (OSError, UplinkMessageError, ConfigError) as error:
                damage = damage or f"{path} can't be used: {error}"
        return cls(access=CentralAccess(requires_login=bool(damage)), damage=damage)

    @classmethod
    def _decode(cls, snapshot: bytes, *updates: bytes) -> StoredAccounts:
        if (found := _SNAPSHOT.fullmatch(snapshot)) is None:
            is_newer = get(from_json(snapshot, "it is damaged"), "format", int) != FORMAT
            raise UplinkMessageError("another version of Tidegate wrote it" if is_newer else _DAMAGED)
        accounts, requires_login = found["accounts"], found["login"] == b"true"
        if int(found["crc32"]) != _checksum(accounts, requires_login=requires_login):
            raise UplinkMessageError(_DAMAGED)
        users = {
            name: CentralUser.of(name, Account.from_fields(fields)) for name, fields in _members(accounts.decode())
        }
        stored = cls(CentralAccess(users, requires_login))
        for record in updates:
            if record != _with_checksum(record[8:]):
                raise UplinkMessageError(_DAMAGED)
            stored = stored.updated(AccountUpdate.decode(record[8:]))
        return stored

    def write(self, data_dir: Path) -> int:
        """Replace both copies with a snapshot, and return its size.

        Raises:
            OSError: the disk is full or has failed.
        """
        accounts, requires_login = self.to_json(), self.access.requires_login
        crc32, login = _checksum(accounts, requires_login=requires_login), b"true" if requires_login else b"false"
        content = b'{"format":%d,"crc32":%d,"state":{"accounts":%s,"requires_login":%s}}' % (
            FORMAT,
            crc32,
            accounts,
            login,
        )
        for name in reversed(FILE_NAMES):  # the copy that is read first is the commit
            replace_file(data_dir / name, content, mode=0o600)
        return len(content)


def _members(text: str) -> Iterator[tuple[str, Any]]:
    """Parse a JSON object without white space, one member at a time. All at once would take seven times its size."""
    decode, at = json.JSONDecoder().raw_decode, 0
    while at < len(text) - 2:
        name, colon = decode(text, at + 1)
        value, at = decode(text, colon + 1)
        yield name, value


def _checksum(accounts_json: bytes, *, requires_login: bool) -> int:
    return zlib.crc32(f"{digest_of_json(accounts_json)} {requires_login}".encode())


def _with_checksum(payload: bytes) -> bytes:
    return b"%08x%s" % (zlib.crc32(payload), payload)


class AccountFiles:
    """Writes both copies of the accounts. Each holds a snapshot, followed by the updates since then.

    A new snapshot is written only once the updates are as large as the last one, so an import writes a linear number
    of bytes. A crash can tear an update in only one of the copies, and the other one is then read.
    """

    def __init__(self, data_dir: Path) -> None:
        self._data_dir = data_dir
        self._room_bytes = 0
        """How much may be appended. It is 0 while the copies may differ, as they may after a crash or an error."""
        self._updates = 0

    def store(self, stored: StoredAccounts, update: AccountUpdate) -> None:
        """Make `stored` durable. It is the result of `update`.

        Raises:
            OSError: the disk is full or has failed.
        """
        record, room_bytes = _SEPARATOR + _with_checksum(update.encode()), self._room_bytes
        self._room_bytes = 0
        if len(record) <= room_bytes and self._updates < _UPDATES_MAX:
            self._updates += 1
            with suppress(OSError):  # a snapshot replaces what was half written, or reports the error
                for name in reversed(FILE_NAMES):
                    with open(os.open(self._data_dir / name, os.O_WRONLY | os.O_APPEND), "ab") as file:  # noqa: PTH123
                        file.write(record)
                        file.flush()
                        os.fsync(file.fileno())
                self._room_bytes = room_bytes - len(record)
                return
        size_bytes, self._updates = stored.write(self._data_dir), 0
        self._room_bytes = size_bytes if size_bytes > _SMALL_BYTES_MAX else 0


class CentralAccounts:
    """Owns the stored accounts for all agents of this process."""

    def __init__(self, data_dir: Path, *, is_enabled: bool) -> None:
        self._data_dir = data_dir
        self._is_enabled = is_enabled
        self.stored = StoredAccounts.read(data_dir) if is_enabled else StoredAccounts()
        self._digest = digest_of_json(self.stored.to_json())
        self._changed = ("", 0) if self.stored.damage else _read_changed(data_dir)
        self._files = AccountFiles(data_dir)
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
        agent.accounts_state = self._state

    def _state(self) -> tuple[str, str]:
        if not self._is_enabled:
            return "", ""
        return "damaged" if self.stored.damage else "present" if self.stored.access.is_in_use else "none", self._digest

    async def accompany(self) -> None:
        """Return when the agent has to be replaced."""
        await self._agent_outdated.wait()

    async def _handle(self, agent: Agent, command: Command) -> bytes:
        if not self._is_enabled:
            raise RefusedError("this edge takes no central accounts, because it has central_accounts = false")
        try:
            update = AccountUpdate.decode(command.payload or b"{}")
            if update.export_from is not None:
                return (await asyncio.to_thread(self._export, update.export_from)).encode()
            if command.payload:
                await asyncio.to_thread(self._store, update, command.time_ms)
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
        return replace(self._report(), notes=self._notes(agent, update)).encode()

    def _report(self) -> AccountReport:
        digest, changed_ms = self._changed
        count = len(self.stored.access.users)
        return AccountReport(digest=self._digest, count=count, changed_ms=changed_ms if digest == self._digest else 0)

    def _export(self, first: str) -> AccountReport:
        users, entries, size_bytes = self.stored.access.users, list[bytes](), 0
        for name in sorted(name for name in users if name >= first):
            if (size_bytes := size_bytes + len(users[name].entry)) > PAGE_BYTES and entries:
                break
            entries.append(users[name].entry)
        return replace(
            self._report(), exported=accounts_from_fields(from_json(b"{%s}" % b",".join(entries), "accounts"))
        )

    def _store(self, update: AccountUpdate, time_ms: int) -> None:
        with self._one_write:
            stored = self.stored.updated(update)
            if stored != self.stored:
                self._files.store(stored, update)
                self.stored, self._digest = stored, digest_of_json(stored.to_json())
                self._changed = self._digest, time_ms
                with suppress(OSError):
                    replace_file(self._data_dir / CHANGED_NAME, f"{self._digest} {time_ms}".encode(), mode=0o600)
                log.info(
                    "accounts.applied", accounts=len(stored.access.users), requires_login=stored.access.requires_login
                )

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


def _read_changed(data_dir: Path) -> tuple[str, int]:
    with suppress(OSError, ValueError):
        digest, time_ms = (data_dir / CHANGED_NAME).read_text(encoding="ascii").split()
        return digest, int(time_ms)
    return "", 0


def _some(names: list[str]) -> str:
    more = len(names) - _NAMES_SHOWN_MAX
    rest = f" and {more} more" if more > 0 else ""
    return ", ".join(name[:80] for name in islice(sorted(names), _NAMES_SHOWN_MAX)) + rest
