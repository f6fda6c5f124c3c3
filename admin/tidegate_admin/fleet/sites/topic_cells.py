"""Reads the topic filters in a spreadsheet's cell, and recognizes columns that may be about rights.

A topic may contain spaces, commas and semicolons. Splitting it would allow other topics, or fail to deny this one.
"""

import difflib
import re
from itertools import pairwise
from typing import Final

from tidegate_wire.errors import ConfigError

FILTER_COLUMNS: Final = ("publish", "subscribe", "deny")

_ITEM: Final = re.compile(r"""(?P<quote>["'])(?P<quoted>[^\n]+?)(?P=quote)(?![^\s,;])|[^\s,;]+""")
_QUOTES: Final = "\"'`\u2018\u2019\u201a\u201c\u201d\u201e\u00ab\u00bb"
_ABOUT_RIGHTS: Final = re.compile(
    r"publish|subscri|topic|allow|deny|denied|forbid|permi|restrict|\b(pub|sub|acls?|rights?|access|read|write|blocked)\b"
    r"|\b(enabled|disabled|locked|revoked)\b"
)
_NEGATION: Final = re.compile(r"deny|denied|forbid|block|except|disallow|\b(no|not|never)\b")
_FOREIGN_SYNTAX: Final = re.compile(r"[*|]|^[\[({<]|%[UC]|\$?\{\w+\}")
"""Wildcards, lists and placeholders of other programs. In a topic filter, they match only themselves."""
_NOTES: Final = ("note", "comment", "remark", "description")
_LIKE_FILTER: Final = re.compile(r"#$|[^\s/]/[#+%]|[#+]/|[^\W\d]{2}/\w|\w/[^\W\d]{2}")


def topic_filters(cell: str, column: str) -> tuple[str, ...]:
    """Split a cell into topic filters.

    Raises:
        ConfigError: the cell can be read in more than one way.
    """
    items = list(_ITEM.finditer(cell))
    for item in items:
        if not item["quoted"] and item[0] != item[0].strip(_QUOTES):
            raise ConfigError(f'{column}: the quotes in {cell!r} do not enclose a topic filter; write "a filter"')
        if column == "deny" and not item["quoted"] and (_FOREIGN_SYNTAX.search(item[0]) or not item[0].isprintable()):
            raise ConfigError(
                f"deny: {item[0]!r} would deny only a topic with these very characters; use the wildcards + and #,"
                ' %u for the user name and one line for each filter, or put the filter in "quotes" if it is right'
            )
    for left, right in pairwise(items):
        gap = cell[left.end() : right.start()]
        if not (left["quoted"] or right["quoted"] or _are_apart(left[0], gap, right[0], column)):
            raise ConfigError(
                f'{column}: {left[0] + gap + right[0]!r} may be one topic filter or two; put each filter in "quotes",'
                ' which a text editor shows as """quotes"""'
            )
    return tuple(item["quoted"] or item[0] for item in items)


def _are_apart(left: str, gap: str, right: str, column: str) -> bool:
    if "\n" in gap or left.endswith(("#", "+")):  # a wildcard fills a whole level
        return True
    if gap.isspace():  # splitting `room/living room/#` or `hall/pump #` would allow far more
        return False
    if right.startswith(("#", "+")):
        return True
    if "/" not in left or "/" not in right:
        return False
    return left.partition("/")[0] == right.partition("/")[0] or (gap.strip() == ";" and column != "deny")


def may_hold_rights(heading: str, cell: str, *, may_be_shifted: bool) -> bool:
    """Whether it would be unsafe to ignore this cell of an unknown column."""
    words = _words(heading)
    if not cell:
        return False
    is_like_filter = _LIKE_FILTER.search(cell) and "://" not in cell
    if words.startswith(_NOTES):
        return may_be_shifted and bool(is_like_filter)
    return bool(
        is_like_filter or _ABOUT_RIGHTS.search(words) or difflib.get_close_matches(words, FILTER_COLUMNS, 1, 0.75)
    )


def is_negated(heading: str) -> bool:
    """Whether a heading such as `Publish (denied)` forbids what its first word would allow."""
    return _NEGATION.search(_words(heading)) is not None


def _words(heading: str) -> str:
    return re.sub(r"[\W_]+", " ", heading).strip().casefold()
