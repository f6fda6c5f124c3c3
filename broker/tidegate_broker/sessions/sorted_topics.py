"""Finds the topic names that a filter matches, a few at a time.

The names are kept in a sorted list. Unlike a tree, it needs no memory for each level of a name, and a search can stop
at any name and continue there later, even after a restart.
"""

import re
from bisect import bisect_left, insort
from typing import Final

_STEP_NAMES: Final = 128
"""How many names one step of a search examines."""


class SortedTopics:
    """A set of topic names."""

    def __init__(self) -> None:
        self._names: list[str] = []

    def add(self, name: str) -> None:
        """Add a name that is not in the set."""
        insort(self._names, name)

    def remove(self, name: str) -> None:
        """Remove a name that is in the set."""
        del self._names[bisect_left(self._names, name)]

    def search(self, topic_filter: str, start: str) -> tuple[list[str], str | None]:
        """Do one step of a search, which begins with `start` empty.

        Returns the matching names, and the `start` of the next step or None if the search is complete.
        """
        prefix = re.split("[+#]", topic_filter, maxsplit=1)[0].removesuffix("/")
        position = bisect_left(self._names, max(start, prefix))
        names = self._names[position : position + _STEP_NAMES]
        if not names or not names[0].startswith(prefix):
            return [], None
        levels = topic_filter.split("/")
        if "+" not in levels and "#" not in levels:
            return names[:1] if names[0] == topic_filter else [], None
        found = list(filter(_pattern(levels).fullmatch, names))
        return found, _next_candidate(levels, names[-1]) if len(names) == _STEP_NAMES else None


def just_after(name: str) -> str:
    """The first string that sorts after `name`."""
    return name + "\0"


def _pattern(levels: list[str]) -> re.Pattern[str]:
    """A filter as a regular expression. A leading wildcard does not match `$` (MQTT 5, section 4.7.2)."""
    text = "/".join("[^/]*+" if level == "+" else re.escape(level) for level in levels if level != "#")
    if levels[-1] == "#":
        text += "(?:/.*)?" if len(levels) > 1 else ".*"
    return re.compile((r"(?!\$)" if levels[0] in ("+", "#") else "") + text, re.DOTALL)


def _next_candidate(levels: list[str], name: str) -> str | None:
    """Skip the names after `name` that differ from the filter in the same level as `name` does."""
    parent = ""
    for wanted, level in zip(levels, name.split("/"), strict=False):
        if wanted not in ("+", "#", level):
            after_parent = parent[:-1] + "0" if parent else None  # "0" follows "/"
            return next((one for one in (parent + wanted, f"{parent}{wanted}/") if name < one), after_parent)
        parent += level + "/"
    return just_after(name)
