"""Validates the labels of sites, and selects sites by them. No I/O."""

import difflib
import re
import unicodedata
from collections.abc import Iterable, Mapping, Sequence
from dataclasses import dataclass
from typing import Any, Final, Self

from tidegate_runtime.desired.scope import Labels as Labels  # noqa: PLC0414 # exported
from tidegate_runtime.desired.scope import Match
from tidegate_wire.errors import ConfigError

LABELS_MAX: Final = 200
"""The most labels of one site."""
KEY_LENGTH_MAX: Final = 100
VALUE_LENGTH_MAX: Final = 1_000


def label_key(text: str) -> str:
    """Return the key that a column heading or an option stands for: `Link type` becomes `link-type`.

    Raises:
        ConfigError: it has no letter or digit, or is too long.
    """
    key = "-".join(re.findall(r"[^\W_]+", unicodedata.normalize("NFKC", text).casefold()))
    if not 0 < len(key) <= KEY_LENGTH_MAX:
        raise ConfigError(f"{text[:80]!r} is not a label's name: use 1 to {KEY_LENGTH_MAX} letters, digits and dashes")
    return key


def label_value(text: str) -> str:
    """Return a value on one line, with single spaces.

    Raises:
        ConfigError: it is too long, or is not valid Unicode.
    """
    value = " ".join(unicodedata.normalize("NFC", text).split())
    if len(value) > VALUE_LENGTH_MAX or re.search("[\ud800-\udfff]", value):
        raise ConfigError(f"{text[:40]!r} is not a label's value: use at most {VALUE_LENGTH_MAX} valid characters")
    return value


def parse_label(text: str) -> tuple[str, str]:
    """Split `KEY=VALUE`. The value may be empty.

    Raises:
        ConfigError: the text has another form.
    """
    key, equals, value = text.partition("=")
    if not equals:
        raise ConfigError(f"{text[:80]!r} is not a label", hint="write it as KEY=VALUE, for example region=north")
    return label_key(key), label_value(value)


def parse_labels(texts: Iterable[str]) -> dict[str, str]:
    """Read the labels to give to a site.

    Raises:
        ConfigError: one is invalid, or a key has two values.
    """
    labels: dict[str, str] = {}
    for key, value in map(parse_label, texts):
        if labels.setdefault(key, value) != value:
            raise ConfigError(f"the label {key} is given twice, and a site can have only one value for it")
    return labels


def format_labels(labels: Labels) -> str:
    """Return the labels as one line."""
    return ", ".join(f"{key}={value}" for key, value in sorted(labels.items()))


def nearest(name: str, names: Iterable[str]) -> str:
    """Return ` (did you mean NAME?)` with the most similar of `names`, or an empty string if none is similar."""
    folded = {one.casefold(): one for one in names}
    found = difflib.get_close_matches(name.casefold(), folded, 1)
    return f" (did you mean {folded[found[0]]}?)" if found else ""


@dataclass(frozen=True, slots=True)
class Selector:
    """Matches a site that has, for every key, one of that key's values. Letter case is ignored.

    The empty value matches a site that lacks the label.
    """

    values: Mapping[str, frozenset[str]]

    @classmethod
    def parse(cls, texts: Iterable[str]) -> Self:
        """Read `KEY=VALUE` options.

        Raises:
            ConfigError: one is invalid.
        """
        values: dict[str, frozenset[str]] = {}
        for key, value in map(parse_label, texts):
            values[key] = values.get(key, frozenset()) | {value.casefold()}
        return cls(values)

    @classmethod
    def from_table(cls, table: Any) -> Self:
        """Read a TOML table, in which each key has one value or a list of values.

        Raises:
            ConfigError: it has another form.
        """
        lists = {}
        if isinstance(table, dict):
            lists = {key: one if isinstance(one, list) else [one] for key, one in table.items()}
        if not lists or not all(one and all(isinstance(value, str | int) for value in one) for one in lists.values()):
            raise ConfigError('write labels as a table of texts, such as labels = {region = "north", link = ["lte"]}')
        return cls.parse(f"{label_key(key)}={value}" for key, values in lists.items() for value in values)

    def matches(self, labels: Labels) -> bool:
        """Whether a site with these labels is selected."""
        return Match(labels=self.values).has("", labels)

    def check_keys(self, sites: Mapping[str, Labels]) -> None:
        """Find a misspelt key, or a folder that is not the fleet's.

        Raises:
            ConfigError: no site has one of the keys.
        """
        keys = {key for labels in sites.values() for key in labels}
        if unknown := self.values.keys() - keys:
            raise ConfigError(
                f"no site has the label {min(unknown)}{nearest(min(unknown), keys)}",
                hint="`tidegate site label` lists the labels; they are in the CA's folder, which --dir names",
            )

    def select(self, sites: Mapping[str, Labels], expected: Sequence[Labels] = ()) -> list[str]:
        """Return the matching sites, sorted. There may be none yet, if one of the `expected` sets of labels matches.

        Raises:
            ConfigError: no site matches, or no site has one of the values.
        """
        selected = sorted(site for site, labels in sites.items() if self.matches(labels))
        sites = {**sites, **{f"/{number}": labels for number, labels in enumerate(expected)}}
        self.check_keys(sites)
        for key, values in self.values.items():
            known = {labels.get(key, "").casefold() for labels in sites.values()}
            if unknown := values - known:
                raise ConfigError(f"no site has the label {key}={min(unknown)}{nearest(min(unknown), known)}")
        if not any(map(self.matches, sites.values())):
            raise ConfigError("no site has all of these labels", hint="`tidegate site label` lists the labels")
        return selected
