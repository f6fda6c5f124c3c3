"""Authenticates and authorizes an edge's devices with accounts, certificates and topic ACLs.

The password file and the ACL file have mosquitto's formats. They are reloaded when they change, without a restart.
Accounts that are managed centrally are used together with those files, and the files win.
"""

import asyncio
import hashlib
import hmac
import os
import secrets
import stat
from collections.abc import Callable, Iterable, Set
from functools import partial
from itertools import filterfalse
from pathlib import Path
from typing import Final, NoReturn

import structlog

from tidegate_broker.access import Client, Login
from tidegate_broker.password_file import PasswordHash, parse_passwords, scan_passwords
from tidegate_edge.devices.acl_file import Dialect, Right, parse_acl
from tidegate_edge.devices.central_access import CentralAccess, CentralUser
from tidegate_edge.listener_settings import ListenerSettings
from tidegate_edge.settings import EdgeSettings
from tidegate_runtime.files import decode_text, file_stamp
from tidegate_wire.errors import ConfigError
from tidegate_wire.mqtt.errors import ProtocolViolationError, ReasonCode

LOOK_INTERVAL_S: Final = 1.0
"""How often the files are checked. A device whose account was removed is disconnected after two checks."""
FILE_BYTES_MAX: Final = 16_777_216
"""The largest file, which holds about a hundred thousand accounts."""
_NO_USER_NAME: Final = "no user name; give the device an account, or set allow_anonymous = true at the edge"

log = structlog.get_logger()
Accounts = dict[str, PasswordHash]


def device_access(
    settings: EdgeSettings, listener: ListenerSettings | None = None, central: CentralAccess | None = None
) -> DeviceAccess | None:
    """Return the rules of a listener with `own_rules`, or else the edge's. None means that everything is allowed.

    Raises:
        ConfigError: see `DeviceAccess`.
    """
    own = listener or settings
    has_local_rules = own.password_file or own.acl_file or own.use_username_as_clientid or settings.client_id_prefix
    if not (has_local_rules or (central and central.is_in_use)):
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
        central=central,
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
    client logs in against the `password_file` and the `central` accounts. Without either, a client has no user name,
    unless `trust_usernames` is on. A client that `allow_anonymous` lets in has no user name either. A listener
    beyond loopback gets these rules only if it has a login or is open on purpose; see `open_listeners`.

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
        central: CentralAccess | None = None,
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
        """A fast hash of the correct password of each user who has logged in.

        When all devices reconnect at once, they need not wait for the slow hashes again.
        """
        self._central = central or CentralAccess()
        self._central_users: dict[str | None, CentralUser] = {}
        """The central accounts that the password file does not override."""
        self._removed_users: dict[str | None, CentralUser] = {}
        """Their rules still apply to their wills, which are published after the account is gone."""
        self._accounts: Accounts = {}
        self._stand_ins: tuple[PasswordHash, ...] = ()
        """The values of `_accounts`, once a login has needed them."""
        self._merge_all_accounts()

    @property
    def admits_anonymous(self) -> bool:
        """Whether a client may connect without a password or a certificate."""
        return self._allow_anonymous or not self._requires_login

    @property
    def _requires_login(self) -> bool:
        return self._passwords is not None or self._central.requires_login

    def is_local(self, username: str) -> bool:
        """Whether the password file has this account."""
        return self._passwords is not None and username in self._passwords.content

    def has_account(self, username: str) -> bool:
        """Whether the password file or the central accounts have this user."""
        return username in self._accounts or username in self._central_users

    def grants_by_name(self, client: Client, topic: str) -> bool:
        """Whether the ACL file or the client's central account has a rule that is meant for this topic."""
        user = self._central_users.get(client.username)
        return (self._rules is not None and self._rules.content.grants_by_name(client, topic)) or (
            user is not None and user.rules.grants_by_name(client, topic)
        )

    def use_central(self, central: CentralAccess) -> Set[str]:
        """Replace the central accounts, and return the users who have to log in again."""
        before, self._central = self._central.users, central
        changed = [name for name, user in central.users.items() if before.get(name) is not user]
        return self._merge_accounts([*changed, *filterfalse(central.users.__contains__, before)])

    def _merge_all_accounts(self) -> Set[str]:
        local = () if self._passwords is None else self._passwords.content
        return self._merge_accounts({*self._accounts, *self._central.users, *local})

    def _merge_accounts(self, names: Iterable[str]) -> Set[str]:
        """Update these users from the password file and the central accounts. Return those who have to log in again."""
        local, revoked = {} if self._passwords is None else self._passwords.content, set()
        self._stand_ins = ()
        for name in names:
            user_before, password_before = self._central_users.pop(name, None), self._accounts.pop(name, None)
            password = local.get(name)
            if name in self._central.users:
                self._removed_users.pop(name, None)
                if password is None:
                    user = self._central_users[name] = self._central.users[name]
                    password = user.password
                    # A connection that began without this account may have a client id that the account does not allow.
                    if not user.is_shared and (user_before is None or user_before.is_shared):
                        revoked.add(name)
            elif user_before is not None and user_before.password is not None:
                self._removed_users[name] = user_before
            if password is not None:
                self._accounts[name] = password
            if password_before not in (None, password):
                self._proofs.pop(name, None)
                revoked.add(name)
        return revoked

    async def admit(self, login: Login) -> Client:
        """See `Access`."""
        if not login.client_id.startswith(self._client_id_prefix):
            raise ProtocolViolationError("its client id lacks the client_id_prefix", ReasonCode.NOT_AUTHORIZED)
        username = await self._username(login)
        user = self._central_users.get(username)
        if not self._use_username_as_clientid and (user is None or user.is_shared):
            return Client(login.client_id, username)
        if not username:
            raise ProtocolViolationError("it has no user name to be its client id", ReasonCode.NOT_AUTHORIZED)
        return Client(username, username)

    def may_publish(self, client: Client, topic: str) -> bool:
        """See `Access`."""
        return self._allows(client, Right.WRITE, topic)

    def may_hear(self, client: Client, topic: str) -> bool:
        """See `Access`."""
        return self._allows(client, Right.READ, topic)

    def _allows(self, client: Client, right: Right, topic: str) -> bool:
        """A deny in the ACL file or in the central account wins. Otherwise either of them may grant the right."""
        user = self._central_users.get(client.username)
        if user is None and client.username not in self._accounts:
            user = self._removed_users.get(client.username)
        local = None if self._rules is None else self._rules.content.verdict(client, right, topic)
        central = None if user is None else user.rules.verdict(client, right, topic)
        if local is None and central is None:
            return self._rules is None and not (user and user.is_restricted)
        return local is not False and central is not False

    async def watch(self, changed: Callable[[Set[str]], None]) -> NoReturn:
        """Reload the files when they change.

        Call `changed` with the users whose account was removed or has a new password.
        """
        while True:
            await asyncio.sleep(LOOK_INTERVAL_S)
            files = [file for file in (self._passwords, self._rules) if file is not None]
            if any([await asyncio.to_thread(file.renew) for file in files]):
                changed(self._merge_all_accounts())

    async def _username(self, login: Login) -> str | None:
        if login.certificate_name is not None and self._use_identity_as_username:
            if not login.certificate_name:
                raise ProtocolViolationError("its certificate has no common name", ReasonCode.NOT_AUTHORIZED)
            return login.certificate_name
        if not self._requires_login:
            return login.username if self._trust_usernames else None
        is_guest = self._allow_anonymous and login.username is None
        if not is_guest and not await self._is_right(login.username, login.password):
            reason = _NO_USER_NAME if login.username is None else "wrong user name or password"
            raise ProtocolViolationError(reason, ReasonCode.BAD_USER_NAME_OR_PASSWORD)
        return login.username

    async def _is_right(self, username: str | None, password: bytes | None) -> bool:
        """Check a user's password.

        Checks run one at a time on a thread. A wrong password is followed by a pause as long as the check took, so
        guessing can use at most half a CPU core.
        """
        accounts = self._accounts
        if username is None or password is None or not accounts:
            return False
        # An unknown user takes as long as a known one, and is always timed against the same account.
        self._stand_ins = self._stand_ins or tuple(accounts.values())
        stand_in = self._stand_ins[hash(username) % len(accounts)]
        account = accounts.get(username, stand_in)
        proof = hashlib.blake2b(password, key=self._secret).digest()
        if hmac.compare_digest(self._proofs.get(username, b""), proof):
            return True
        async with self._one_login:
            loop = asyncio.get_running_loop()
            began_s = loop.time()
            is_right = await asyncio.to_thread(account.matches, password)
            if not is_right or self._accounts.get(username) != account:  # the accounts may have changed meanwhile
                await asyncio.sleep(loop.time() - began_s)
                return False
        self._proofs[username] = proof
        return True


class _File[T]:
    """A watched file. Its content stays in use until a newer version is valid."""

    def __init__(self, setting: str, path: Path, parse: Callable[[str, str], T]) -> None:
        self._setting = setting
        self._path = path
        self._parse = parse
        self._taken = self._seen = file_stamp(path)
        self.content = self._read()

    def renew(self) -> bool:
        """Reload the file if it has changed, and return whether it was reloaded.

        A file that changed since the last check is skipped, because it may be half written.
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
