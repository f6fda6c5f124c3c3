"""Defines the commands with which an operator reads an edge's checks and its log over the uplink. No I/O.

Both are commands to the edge itself, so they need the same rights as desired configuration. Their answers are stored in
the core, so the edge removes secrets from them and limits their size.
"""

import re
from collections.abc import Iterable, Mapping, Sequence
from dataclasses import asdict, dataclass
from typing import Any, Final, Self

from tidegate_wire.uplink.json_fields import UplinkMessageError, from_json, get, to_json

DOCTOR_HANDLER: Final = "doctor"
LOGS_HANDLER: Final = "logs"
"""The `topic` of each command."""

ANSWER_BYTES_MAX: Final = 48 * 1024
LINES: Final = 100
LINES_MAX: Final = 1_000
LEVELS: Final = ("debug", "info", "warning", "error", "critical")

HIDDEN: Final = "***"
_SECRET_WORD: Final = r"(?:password|passwd|passphrase|secret|token|authorization|credentials?|api_?key|private_key)"
_SECRET_NAME: Final = re.compile(rf"(?i)(?:^|_){_SECRET_WORD}(?:_hash)?$|^(?:payload|statement)$")
_SECRETS: Final = tuple(
    (re.compile(pattern), replacement)
    for pattern, replacement in (
        (r"(?s)-----BEGIN [A-Z ]*PRIVATE KEY-----.*?(?:-----END [A-Z ]*PRIVATE KEY-----|$)", HIDDEN),
        (r"(://[^/:@\s]*):\S*@", rf"\1:{HIDDEN}@"),
        (r"\$(?:6|7|argon2\w*)\$[\w$+/=,]+", HIDDEN),
        (rf"""(?i)({_SECRET_WORD}(?:["']\s*[=:]|\s*=)\s*)(?:"[^"]*"?|'[^']*'?|[^\s&]+)""", rf"\1{HIDDEN}"),
    )
)
_LOOK_AHEAD: Final = 2_000
"""Secrets are replaced before a text is truncated, so that truncating does not make one unrecognizable."""


def without_secrets(name: str, text: str, length_max: int) -> str:
    """Return a field's text without passwords, password hashes and private keys, as valid Unicode of bounded length."""
    if _SECRET_NAME.search(name):
        return HIDDEN
    text = text[: length_max + _LOOK_AHEAD]
    for pattern, replacement in _SECRETS:
        text = pattern.sub(replacement, text)
    return (text if len(text) <= length_max else f"{text[:length_max]}...").encode(errors="replace").decode()


@dataclass(frozen=True, slots=True, kw_only=True)
class LogsRequest:
    """Asks for the last `lines` lines of `level` or above."""

    lines: int = LINES
    level: str = LEVELS[0]

    def encode(self) -> bytes:
        """Return the JSON payload."""
        return to_json(asdict(self))

    @classmethod
    def decode(cls, payload: bytes) -> Self:
        """Read a payload. An empty one stands for the defaults.

        Raises:
            UplinkMessageError: it is not such a request.
        """
        given = from_json(payload or b"{}", "logs request")
        lines, level = get(given, "lines", int, LINES), get(given, "level", str, LEVELS[0])
        if not 0 < lines <= LINES_MAX or level not in LEVELS:
            raise UplinkMessageError(f"'lines' is from 1 to {LINES_MAX}, and 'level' is one of {', '.join(LEVELS)}")
        return cls(lines=lines, level=level)


@dataclass(frozen=True, slots=True, kw_only=True)
class Diagnostics:
    """The answer to either command: findings or log lines, each a flat JSON object."""

    entries: Sequence[Mapping[str, Any]]
    omitted: int = 0
    """How many entries were left out, because the answer would have been too large."""

    @classmethod
    def fitting(cls, entries: Iterable[Mapping[str, Any]]) -> Self:
        """Keep the last entries that fit into one answer."""
        rest, kept, room_bytes = list(entries), [], ANSWER_BYTES_MAX - len(cls(entries=(), omitted=2**32).encode())
        while rest and (room_bytes := room_bytes - len(to_json(dict(rest[-1]))) - 1) >= 0:
            kept.append(rest.pop())
        return cls(entries=kept[::-1], omitted=len(rest))

    def encode(self) -> bytes:
        """Return the JSON payload."""
        return to_json({"entries": self.entries, "omitted": self.omitted})

    @classmethod
    def decode(cls, payload: bytes) -> Self:
        """Read a payload.

        Raises:
            UplinkMessageError: it is not such an answer.
        """
        given = from_json(payload, "diagnostics")
        entries = get(given, "entries", list)
        if not all(isinstance(entry, dict) for entry in entries):
            raise UplinkMessageError("'entries' holds something that is not an object")
        return cls(entries=entries, omitted=get(given, "omitted", int, 0))
