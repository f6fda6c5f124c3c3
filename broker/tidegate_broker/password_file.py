"""Reads and edits mosquitto's password file, which has one account a line: `user:$7$iterations$salt$hash`.

`$7$` is PBKDF2 with HMAC-SHA-512. `$6$` is the older SHA-512 of password and salt. Salt and hash are in base64.
"""

import hashlib
import hmac
from base64 import b64decode, b64encode
from collections import Counter
from dataclasses import dataclass
from typing import Final, NamedTuple, Self

from tidegate_wire.errors import ConfigError

ITERATIONS: Final = 10_000
"""The PBKDF2 iterations of a new hash. mosquitto uses 101 or 1,000. With this number a login takes about 50 ms on a
Raspberry Pi, so a thousand devices can reconnect within a minute.
"""
ITERATIONS_MAX: Final = 250_000
"""This is above the 210,000 that OWASP recommends for people's passwords. A Raspberry Pi needs about a second."""
SALT_BYTES: Final = 12
"""The size that mosquitto 2.0 accepts. Version 2.1 writes 64 bytes."""
USERNAME_BYTES_MAX: Final = 256
"""The same as for a client id, because a user name may become the client id."""
MISTAKES_MAX: Final = 100
"""The most invalid lines that are reported. A file with more is probably not a password file."""

_HASH_BYTES: Final = 64
_SHA512: Final = "6"
_PBKDF2: Final = "7"
_AGAIN: Final = "set the password again with `tidegate device password-file`, or `mosquitto_passwd -H sha512-pbkdf2`"


class UnsupportedAccountError(ConfigError):
    """An account with which a client could log in to mosquitto, but can't log in here."""


@dataclass(frozen=True, slots=True)
class PasswordHash:
    """The salted hash of a password."""

    salt: bytes
    digest: bytes
    iterations: int | None
    """The PBKDF2 iterations. None means a single SHA-512, as mosquitto wrote before 2.0."""

    @classmethod
    def of(cls, password: bytes, salt: bytes, iterations: int | None = ITERATIONS) -> Self:
        """Hash a new password. The caller supplies a random salt of `SALT_BYTES`."""
        return cls(salt, _digest(password, salt, iterations), iterations)

    @classmethod
    def parse(cls, text: str) -> Self:
        """Parse the part of a line that follows the user name.

        Raises:
            ConfigError: it is not a hash that can be checked here. The message says why.
        """
        kind, *fields = text.removeprefix("$").split("$")
        if kind.startswith("argon2"):
            raise UnsupportedAccountError(
                "it is an argon2 hash of mosquitto 2.1, which can't be checked here", hint=_AGAIN
            )
        counts = kind == _PBKDF2 and bool(fields) and fields[0].isdecimal() and len(fields[0]) < 10
        iterations = int(fields.pop(0)) if counts else None
        if len(fields) != 2 or kind != (_SHA512 if iterations is None else _PBKDF2) or not text.startswith("$"):
            raise ConfigError(
                "it is not a mosquitto_passwd hash, which has the form $7$iterations$salt$hash, or $6$salt$hash",
                hint=_AGAIN,
            )
        if iterations is not None and not 0 < iterations <= ITERATIONS_MAX:
            failure = UnsupportedAccountError if iterations else ConfigError
            raise failure(f"it has {iterations} iterations; 1 to {ITERATIONS_MAX} are allowed", hint=_AGAIN)
        try:
            salt, digest = (b64decode(field, validate=True) for field in fields)
        except ValueError:
            salt = digest = b""
        if not salt or len(digest) != _HASH_BYTES:
            raise ConfigError("its hash is damaged", hint=_AGAIN)
        return cls(salt, digest, iterations)

    def matches(self, password: bytes) -> bool:
        """Whether this is the hash of `password`. The interpreter lock is released during the computation."""
        return hmac.compare_digest(_digest(password, self.salt, self.iterations), self.digest)

    def __str__(self) -> str:
        kind = f"${_SHA512}" if self.iterations is None else f"${_PBKDF2}${self.iterations}"
        return f"{kind}${b64encode(self.salt).decode()}${b64encode(self.digest).decode()}"


class PasswordFile(NamedTuple):
    """The usable accounts of a file by user name, and an error for each line that is wrong."""

    accounts: dict[str, PasswordHash]
    mistakes: list[ConfigError]


def scan_passwords(text: str, source: str) -> PasswordFile:
    """Read a file as mosquitto 2.0 does: a line that is not an account is skipped, and a user's last account wins.

    `source` names the file in the mistakes, of which at most `MISTAKES_MAX` of each kind are kept.
    """
    accounts: dict[str, PasswordHash] = {}
    mistakes: list[ConfigError] = []
    counts: Counter[type] = Counter()
    for number, line in enumerate(text.split("\n"), start=1):
        if line.startswith("#") or not line.strip():
            continue
        try:
            _add_account(accounts, line, f"{source}, line {number}")
        except ConfigError as error:
            counts[type(error)] += 1
            if counts[type(error)] <= MISTAKES_MAX:
                mistakes.append(error)
    return PasswordFile(accounts, mistakes)


def parse_passwords(text: str, source: str) -> dict[str, PasswordHash]:
    """The accounts of a password file that has no mistakes, by user name; `source` names the file in errors.

    Raises:
        ConfigError: a line is not an account, or repeats a user; the message names the line.
    """
    accounts, mistakes = scan_passwords(text, source)
    if mistakes:
        raise mistakes[0]
    return accounts


def _add_account(accounts: dict[str, PasswordHash], line: str, where: str) -> None:
    name, colon, rest = (part.strip() for part in line.partition(":"))
    if not colon:
        raise ConfigError(f"{where}: there is no colon between a user name and a hash", hint=_AGAIN)
    try:
        check_username(name, where)
    except ConfigError as error:
        if name and name[0] != "#" and rest.startswith("$"):
            raise UnsupportedAccountError(str(error), hint="give the device another user name") from error
        raise
    try:
        account = PasswordHash.parse(rest.partition(":")[0].rstrip())  # mosquitto ignores further fields
    except ConfigError as error:
        if isinstance(error, UnsupportedAccountError):
            accounts.pop(name, None)  # this line replaced the earlier password
        raise type(error)(f"{where}: {name}: {error}", hint=error.hint) from error
    is_duplicate = name in accounts
    accounts[name] = account
    if is_duplicate:
        raise ConfigError(f"{where}: {name} is there twice", hint="delete one of the two lines")


def with_password(text: str, username: str, password_hash: PasswordHash) -> str:
    """Return the file with the user's line replaced, or appended if the user is new. Other lines are unchanged."""
    lines = text.removesuffix("\n").split("\n") if text else []
    is_old = [not line.startswith("#") and line.partition(":")[0].strip() == username for line in lines]
    kept = [line for line, old in zip(lines, is_old, strict=True) if not old]
    kept.insert(is_old.index(True) if any(is_old) else len(kept), f"{username}:{password_hash}")
    return "\n".join(kept) + "\n"


def check_username(name: str, where: str) -> None:
    """Check that a name can be a user name in the file.

    Raises:
        ConfigError: it is empty, too long, or has a character that the file or its reader can't keep.
    """
    if not name or len(name.encode()) > USERNAME_BYTES_MAX or ":" in name or not name.isprintable() or name[0] == "#":
        raise ConfigError(
            f"{where}: {name[:40]!r} is not a valid user name: use 1 to {USERNAME_BYTES_MAX} bytes, no colon, "
            "no control character, and no # at its beginning"
        )


def _digest(password: bytes, salt: bytes, iterations: int | None) -> bytes:
    if iterations is None:
        return hashlib.sha512(password + salt).digest()
    return hashlib.pbkdf2_hmac("sha512", password, salt, iterations)
