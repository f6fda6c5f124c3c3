"""Who may connect to an edge, and what they may publish and hear there: accounts, certificates and topic rules.

Both files are mosquitto's, and are taken up anew when they change, without a restart.
"""

from __future__ import annotations

import asyncio
import hashlib
import hmac
import secrets
from collections.abc import Callable, Set
from pathlib import Path
from typing import Final, Generic, NoReturn, TypeVar

import structlog

from tidegate_broker.access import Client, Login
from tidegate_broker.password_file import PasswordHash, parse_passwords
from tidegate_edge.devices.acl_file import Right, parse_acl
from tidegate_runtime.files import decode_text, file_stamp
from tidegate_wire.errors import ConfigError
from tidegate_wire.mqtt.errors import ProtocolViolationError, ReasonCode

LOOK_INTERVAL_S: Final = 1.0
"""How often the files are looked at: a device whose account is gone is cut off after two looks."""
FILE_BYTES_MAX: Final = 16_777_216
"""A hundred thousand accounts."""

log = structlog.get_logger()
T = TypeVar("T")
Accounts = dict[str, PasswordHash]


class DeviceAccess:
    """The `Access` of an edge's endpoint.

    A client with a certificate is who that says. Without one it is who it logs in as, where there is a `password_file`;
    where there is none nobody has looked who it is, and it has no name; nor has one that `allow_anonymous` lets in.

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
    ) -> None:
        self._passwords = None if password_file is None else _File("password_file", password_file, parse_passwords)
        self._rules = None if acl_file is None else _File("acl_file", acl_file, parse_acl)
        self._use_username_as_clientid = use_username_as_clientid
        self._allow_anonymous = allow_anonymous
        self._one_login = asyncio.Lock()
        self._secret = secrets.token_bytes()
        self._proofs: dict[str, bytes] = {}
        """Of users who logged in, a quick hash of the right password: a site whose devices all come back at once does
        not wait for all the slow ones again."""

    async def admit(self, login: Login) -> Client:
        """See `Access`."""
        username = login.certificate_name
        is_guest = self._allow_anonymous and login.username is None
        if username is None and self._passwords is not None and not is_guest:
            if not await self._is_right(self._passwords, login.username, login.password):
                reason = "no user name" if login.username is None else "wrong user name or password"
                raise ProtocolViolationError(reason, ReasonCode.BAD_USER_NAME_OR_PASSWORD)
            username = login.username
        if username == "":
            raise ProtocolViolationError("its certificate has no common name", ReasonCode.NOT_AUTHORIZED)
        if not self._use_username_as_clientid:
            return Client(login.client_id, username)
        if username is None:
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
    """A file whose content is used until there is a newer one without mistakes."""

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
        try:
            with self._path.open("rb") as stream:
                raw = stream.read(FILE_BYTES_MAX + 1)
        except OSError as error:
            raise ConfigError(
                f"{self._setting}: {self._path} can't be read: {error.strerror}",
                hint="the user that the edge runs as has to be allowed to read it",
            ) from error
        if len(raw) > FILE_BYTES_MAX:
            raise ConfigError(f"{self._setting}: {self._path} is larger than {FILE_BYTES_MAX} bytes")
        source = f"{self._setting}: {self._path}"
        return self._parse(decode_text(raw, source=source), source)
