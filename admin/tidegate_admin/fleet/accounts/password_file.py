"""Sets passwords in the file that an edge keeps itself, as its `password_file`."""

import os
from pathlib import Path

from tidegate_broker.password_file import SALT_BYTES, PasswordHash, with_password
from tidegate_runtime.files import read_text, replace_file
from tidegate_wire.errors import ConfigError


def salted_hash(password: bytes) -> PasswordHash:
    """Return the hash of a password, with a salt of its own."""
    return PasswordHash.of(password, os.urandom(SALT_BYTES))


def set_password(file: Path, username: str, password: str) -> None:
    """Add an account or change its password, and create the file if it is missing.

    Raises:
        ConfigError: the password is empty, or the file can't be read.
        OSError: the file can't be written.
    """
    if not password:
        raise ConfigError("an empty password lets everybody in", hint="give a password of at least one character")
    text = read_text(file) if file.exists() else ""
    replace_file(file, with_password(text, username, salted_hash(password.encode())).encode(), mode=0o600)
