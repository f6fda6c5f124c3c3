"""Parses the paths and the patterns with which a mapping selects parts of a payload. It does no I/O."""

import fnmatch
import re
from functools import lru_cache
from typing import Final, Literal, NamedTuple

lazy import jsonpath
lazy from jsonpath import JSONPath

type _JSONPath = JSONPath  # without this alias, a field of that type would load the lazy import

_CONSTANT: Final = re.compile(r"'(.*)'|\"(.*)\"", re.DOTALL)
_OUTSIDE: Final = re.compile(r"\$(topic|key)(\[.*\])?")
_PLAIN_PATH: Final = re.compile(r"[^.\[\]$@*'\"]+(?:\.[^.\[\]$@*'\"]+)*")


class Reference(NamedTuple):
    """Where a mapping finds one part of a record, such as its name."""

    origin: Literal["record", "payload", "topic", "key", "constant"]
    query: _JSONPath | None
    text: str
    """The constant, or else the reference as the operator wrote it."""


@lru_cache(maxsize=10_000)
def reference(text: str) -> Reference:
    """Parse a reference, or raise `ValueError`."""
    if constant := _CONSTANT.fullmatch(text):
        return Reference("constant", None, constant[1] or constant[2] or "")
    if outside := _OUTSIDE.fullmatch(text):
        if outside[1] == "topic":
            return Reference("topic", _compiled(f"${outside[2] or '[*]'}", text), text)
        return Reference("key", _compiled(f"${outside[2] or '[-1]'}", text), text)
    if text.startswith("$"):
        return Reference("payload", _compiled(text, text), text)
    if _PLAIN_PATH.fullmatch(text):  # its names may have characters that JSONPath allows only in brackets
        escaped = [name.replace("\\", "\\\\") for name in text.split(".")]
        query = "".join(f"['{name}',{int(name)}]" if name.isdecimal() else f"['{name}']" for name in escaped)
    else:
        query = text[1:] if text.startswith("@") else text if text.startswith("[") else f".{text}"
    return Reference("record", _compiled(f"${query}", text), text)


def _compiled(query: str, written: str) -> JSONPath:
    try:
        compiled = jsonpath.compile(query, strict=True)
    except (jsonpath.JSONPathError, RecursionError) as error:
        reason = str(error).partition("\n")[0]
        raise ValueError(
            f"{written!r} is not a JSONPath ({reason}). Examples are $.items[*], tags.name and ['a-b'].c"
        ) from None
    assert isinstance(compiled, jsonpath.JSONPath), "RFC 9535 has no compound queries"
    return compiled


@lru_cache(maxsize=10_000)
def name_pattern(patterns: tuple[str, ...]) -> re.Pattern[str]:
    """Compile `keep` or `ignore`. A pattern matches a field's name, and all the fields inside that field."""
    literal = [pattern.replace("[", "[[]") for pattern in patterns]
    return re.compile("|".join(fnmatch.translate(one + end) for one in literal for end in ("", "[./]*")) or "(?!)")
