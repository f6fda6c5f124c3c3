"""Says which sites a declaration is for, including those that join or get their labels later."""

from collections.abc import Mapping
from dataclasses import dataclass, field
from fnmatch import fnmatchcase
from functools import lru_cache
from typing import Final

Labels = Mapping[str, str]

_ANY_NAME: Final = frozenset("*")


@dataclass(frozen=True, slots=True)
class Match:
    """The sites whose name fits one of the patterns, and that have one of the values of each label.

    The values are case-folded. The empty value matches a site that lacks the label.
    """

    patterns: frozenset[str] = _ANY_NAME
    labels: Mapping[str, frozenset[str]] = field(default_factory=dict)

    def has(self, site: str, labels: Labels) -> bool:
        """Whether the site matches."""
        has_labels = all(labels.get(key, "").casefold() in values for key, values in self.labels.items())
        return has_labels and (
            site in self.patterns or any(fnmatchcase(site, one) for one in _wildcards(self.patterns))
        )

    def narrowed(self, labels: Mapping[str, frozenset[str]]) -> Match:
        """Return the match for those of the sites that also have these labels."""
        both = {key: values & self.labels.get(key, values) for key, values in labels.items()}
        return Match(self.patterns, {**self.labels, **both})

    def __str__(self) -> str:
        labels = [f"{key}={'|'.join(sorted(values))}" for key, values in sorted(self.labels.items())]
        return (
            " ".join(labels if self.patterns == _ANY_NAME else [",".join(sorted(self.patterns)), *labels])
            or "all sites"
        )


@dataclass(frozen=True, slots=True)
class Scope:
    """The named sites, and every site that fits one of the matches."""

    names: frozenset[str] = frozenset()
    matches: tuple[Match, ...] = ()

    def has(self, site: str, labels: Labels) -> bool:
        """Whether the site is in the scope."""
        return site in self.names or any(match.has(site, labels) for match in self.matches)

    def includes(self, other: Scope) -> bool:
        """Whether every site of the other scope is in this one, whatever labels it gets."""
        return Match() in self.matches or (other.names <= self.names and all(m in self.matches for m in other.matches))

    def __str__(self) -> str:
        return ", ".join([*map(str, self.matches), *sorted(self.names)])


EVERY_SITE: Final = Scope(matches=(Match(),))


@lru_cache(maxsize=4_096)
def _wildcards(patterns: frozenset[str]) -> list[str]:
    """A group may list thousands of plain names, which need not be tried one by one."""
    return [one for one in patterns if {"*", "?", "["} & set(one)]
