"""Reads the token that a container is given. Every start needs this, so it imports little."""

import hashlib
import os
from contextlib import suppress
from pathlib import Path
from typing import Final, NamedTuple

from tidegate_runtime.files import read_text, replace_file
from tidegate_wire.errors import ConfigError

VARIABLE: Final = "TIDEGATE_TOKEN"
FILE_VARIABLE: Final = "TIDEGATE_TOKEN_FILE"
SITE_VARIABLE: Final = "TIDEGATE_SITE"
_APPLIED: Final = "etc/tidegate/edge.token-digest"
_FILE_BYTES_MAX: Final = 64 * 1024


class GivenToken(NamedTuple):
    """A text in the format of a token file, and the variable or file that it is from."""

    text: str
    source: str

    def is_applied(self, root: Path) -> bool:
        """Whether this is the text that the volume's site has last used."""
        with suppress(OSError):
            return (root / _APPLIED).read_bytes() == self._digest()
        return False

    def note_applied(self, root: Path) -> None:
        """Let later starts skip this text."""
        with suppress(OSError):  # then they find out again that it changes nothing
            replace_file(root / _APPLIED, self._digest(), mode=0o600)

    def _digest(self) -> bytes:
        text = f"{os.environ.get(SITE_VARIABLE, '')}\n{self.text.strip()}"
        return hashlib.sha256(text.encode(errors="replace")).hexdigest().encode()


def given_token() -> GivenToken | None:
    """Return the token, if there is one. Raises `ConfigError` if there are two, or if its file can't be read."""
    text, file = os.environ.get(VARIABLE, "").strip(), os.environ.get(FILE_VARIABLE)
    if text and file:
        raise ConfigError(f"both {VARIABLE} and {FILE_VARIABLE} are set", hint="remove one of them")
    if not file:
        return GivenToken(text, VARIABLE) if text else None
    try:
        return GivenToken(read_text(Path(file), bytes_max=_FILE_BYTES_MAX), file)
    except ConfigError as error:
        hint = f"mount the file so that user {os.geteuid()} can read it"
        raise ConfigError(f"{FILE_VARIABLE}: {error}", hint=hint) from error
