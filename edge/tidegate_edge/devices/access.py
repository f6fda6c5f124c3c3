"""Authenticates and authorizes an edge's devices with accounts, certificates and topic ACLs.

The password file and the ACL file have mosquitto's formats. They are reloaded when they change, without a restart.
"""

from __future__ import annotations

import asyncio
import hashlib
import hmac
import os
import secrets
import stat
from collections.abc import Callable, Set
from functools import partial
from pathlib import Path
from typing import Final, Generic, NoReturn, TypeVar

import structlog

from tidegate_broker.access import Client, Login
from tidegate_broker.password_file import PasswordHash, parse_passwords, scan_passwords
from tidegate_edge.devices.acl_file import Dialect, Right, parse_acl
from tidegate_edge.listener_settings import ListenerSettings
from tidegate_edge.settings import EdgeSettings
from tidegate_runtime.files import decode_text, file_stamp
from tidegate_wire.errors import ConfigError
from tidegate_wire.mqtt.errors import ProtocolViolationError, ReasonCode

LOOK_INTERVAL_S: Final = 1.0
"""How often the files are checked. A device whose account was removed is disconnected after two checks."""
FILE_BYTES_MAX: Final = 16_777_216
"""A hundred thousand accounts."""

log = structlog.get_logger()
T = TypeVar("T")
Accounts = dict[str, PasswordHash]


def device_access(settings: EdgeSettings, listener: ListenerSettings | None = None) -> DeviceAccess | None:
    """The rules of a listener with `own_rules`, or else the edge's. None where everybody may do everything.

    Raises:
        ConfigError: see `DeviceAccess`.
    """
    own = listener or settings
    if not (own.password_file or own.acl_file or own.use_username_as_clientid or settings.client_id_prefix):
        return None
    return DeviceAccess(
        own.password_file,
        own.acl_file,
        use_username_as_clientid=own.use_username_as_clientid,
        allow_anonymous=own.allow_anonymous,
        use_identity_as_username=listener is None or listener.use_identity_as_username,
        trust_usernames=settings.trust_usernames,
        client_id_prefix=settings.client_id_prefix,
        dialect=settings.access_dialect,
    )


def check_regular_file(setting: str, path: Path) -> None:
    """Refuse a pipe or a device before it is opened, since reading one may never end. /dev/null is an empty file.

    Raises:
        ConfigError: the file is missing, is not a regular file, or is larger than `FILE_BYTES_MAX`.
    """
    try:
        status = path.stat()
    except OSError as error:
        raise _unreadable(setting, path, error) from error
    if not stat.S_ISREG(status.st_mode) and path.resolve() != Path(os.devnull):
        raise ConfigError(f"{setting}: {path} can't be read: it is a directory, a pipe or a device, not a file")
    if status.st_size > FILE_BYTES_MAX:
        raise ConfigError(f"{setting}: {path} is larger than {FILE_BYTES_MAX} bytes")


def read_access_file(setting: str, path: Path) -> str:
    """The text of a password file or an ACL file.

    Raises:
        ConfigError: the file can't be read, is too large, or is not text.
    """
    check_regular_file(setting, path)
    try:
        with path.open("rb") as stream:
            raw = stream.read(FILE_BYTES_MAX)
    except OSError as error:
        raise _unreadable(setting, path, error) from error
    return decode_text(raw, source=f"{setting}: {path}")


def _unreadable(setting: str, path: Path, error: OSError) -> ConfigError:
    return ConfigError(
        f"{setting}: {path} can't be read: {error.strerror}",
        hint="allow the user that runs the edge to read it",
    )


def _usable_accounts(text: str, source: str) -> Accounts:
    """Skip and log the wrong lines of a password file, as mosquitto 2.0 does."""
    accounts, mistakes = scan_passwords(text, source)
    for mistake in mistakes:
        log.warning("password_file_mistake", reason=str(mistake), hint=mistake.hint)
    return accounts


class DeviceAccess:
    """The `Access` of an edge's endpoint.

    The common name of a client's certificate is its user name, unless `use_identity_as_username` is off. Any other
    client logs in against the `password_file`. Without that file a client has no user name, unless `trust_usernames`
    is on. A client that `allow_anonymous` lets in has no user name either.

    Raises:
        ConfigError: (when made) a file can't be read, or a line of it is wrong; the message names it.
    """

    def __init__(
        self,
        password_file: Path | None,
        acl_file: Path | None,
        *,
        use_username_as_clientid: bool,
        allow_anonymous: bool = False,
        use_identity_as_username: bool = True,
        trust_usernames: bool = False,
        client_id_prefix: str = "",
        dialect: Dialect = "tidegate",
    ) -> None:
        parse_accounts = parse_passwords if dialect == "tidegate" else _usable_accounts
        self._passwords = None if password_file is None else _File("password_file", password_file, parse_accounts)
        self._rules = None if acl_file is None else _File("acl_file", acl_file, partial(parse_acl, dialect=dialect))
        self._use_identity_as_username = use_identity_as_username
        self._trust_usernames = trust_usernames
        self._client_id_prefix = client_id_prefix
        self._use_username_as_clientid = use_username_as_clientid
        self._allow_anonymous = allow_anonymous
        self._one_login = asyncio.Lock()
        self._secret = secrets.token_bytes()
        self._proofs: dict[str, bytes] = {}
        """Of users who logged in, a quick hash of the right password: a site whose devices all come back at once does
        not wait for all the slow ones again."""

    async def admit(self, login: Login) -> Client:
        """See `Access`."""
        if not login.client_id.startswith(self._client_id_prefix):
            raise ProtocolViolationError("its client id lacks the client_id_prefix", ReasonCode.NOT_AUTHORIZED)
        username = await self._username(login)
        if not self._use_username_as_clientid:
            return Client(login.client_id, username)
        if not username:
            raise ProtocolViolationError("it has no user name to be its client id", ReasonCode.NOT_AUTHORIZED)
        return Client(username, username)

    def may_publish(self, client: Client, topic: str) -> bool:
        """See `Access`."""
        return self._rules is None or self._rules.content.allow(client, Right.WRITE, topic)

    def may_hear(self, client: Client, topic: str) -> bool:
        """See `Access`."""
        return self._rules is None or self._rules.content.allow(client, Right.READ, topic)

    async def watch(self, changed: Callable[[Set[str]], None]) -> NoReturn:
        """Take up files that change, and call `changed` with users whose account is gone or has another password."""
        while True:
            await asyncio.sleep(LOOK_INTERVAL_S)
            accounts = {} if self._passwords is None else self._passwords.content
            files = [file for file in (self._passwords, self._rules) if file is not None]
            if any([await asyncio.to_thread(file.renew) for file in files]):
                accounts_now = {} if self._passwords is None else self._passwords.content
                revoked = {name for name, account in accounts.items() if accounts_now.get(name) != account}
                for name in revoked:
                    self._proofs.pop(name, None)
                changed(revoked)

    async def _username(self, login: Login) -> str | None:
        if login.certificate_name is not None and self._use_identity_as_username:
            if not login.certificate_name:
                raise ProtocolViolationError("its certificate has no common name", ReasonCode.NOT_AUTHORIZED)
            return login.certificate_name
        if self._passwords is None:
            return login.username if self._trust_usernames else None
        is_guest = self._allow_anonymous and login.username is None
        if not is_guest and not await self._is_right(self._passwords, login.username, login.password):
            reason = "no user name" if login.username is None else "wrong user name or password"
            raise ProtocolViolationError(reason, ReasonCode.BAD_USER_NAME_OR_PASSWORD)
        return login.username

    async def _is_right(self, file: _File[Accounts], username: str | None, password: bytes | None) -> bool:
        """Whether it is the user's password. They are looked at one by one, on a thread; a wrong one is followed by a
        pause as long as the look took, so that strangers who guess get half a core at most.
        """
        accounts = file.content
        if username is None or password is None or not accounts:
            return False
        # An unknown user takes as long as one that is known, always the same.
        stand_in = tuple(accounts.values())[hash(username) % len(accounts)]
        account = accounts.get(username, stand_in)
        proof = hashlib.blake2b(password, key=self._secret).digest()
        if hmac.compare_digest(self._proofs.get(username, b""), proof):
            return True
        async with self._one_login:
            loop = asyncio.get_running_loop()
            began_s = loop.time()
            is_right = await asyncio.to_thread(account.matches, password)
            if not is_right or file.content.get(username) != account:  # the file may have changed meanwhile
                await asyncio.sleep(loop.time() - began_s)
                return False
        self._proofs[username] = proof
        return True


class _File(Generic[T]):
    """A watched file. Its content stays in use until a newer version is valid."""

    def __init__(self, setting: str, path: Path, parse: Callable[[str, str], T]) -> None:
        self._setting = setting
        self._path = path
        self._parse = parse
        self._taken = self._seen = file_stamp(path)
        self.content = self._read()

    def renew(self) -> bool:
        """Take the file up if it has changed, and not since the last look: it might be half written. Returns whether it
        was taken.
        """
        stamp = file_stamp(self._path)
        rests = stamp == self._seen
        self._seen = stamp
        if stamp == self._taken or not rests:
            return False
        self._taken = stamp
        try:
            self.content = self._read()
        except ConfigError as error:
            log.warning("access_file_not_taken", reason=str(error), hint=error.hint)
            return False
        log.info("access_file_taken", file=str(self._path))
        return True

    def _read(self) -> T:
        return self._parse(read_access_file(self._setting, self._path), f"{self._setting}: {self._path}")
