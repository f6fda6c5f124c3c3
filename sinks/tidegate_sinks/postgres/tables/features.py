"""What each version of the tables can do. It does no I/O.

The tables stay at an earlier version if the sink's role may not alter them, or while a long query is in the way. The
sink then leaves out what they lack. Other modules ask for a feature, and never compare the version.
"""

from typing import Final, NamedTuple

VERSION: Final = 7


class Features(NamedTuple):
    """What the tables of one version have."""

    values: bool
    """Values, hourly summaries, gaps and the marker."""
    spans: bool
    """Time-weighted summaries, and the list of changed hours."""
    problems: bool
    """Problems, and the mappings that were used."""
    sources: bool
    """A series for each source of a topic."""
    repairs: bool
    """The rows of running commands and of the retentions."""
    senders: bool
    """Series that several client ids share."""
    partitions: bool
    """The functions that add and drop partitions."""
    kinds: bool
    """States and counters."""
    closing: bool
    """Views that compute the hours which have changed, so that a writer only lists them."""
    narrowing: bool
    """The functions that narrow a partition without copying it, and that analyse a partitioned table."""


_FIRST_VERSIONS: Final = {
    "values": 2,
    **dict.fromkeys(("spans", "problems", "sources", "repairs"), 3),
    "senders": 4,
    "partitions": 5,
    "kinds": 6,
    "closing": 7,
    "narrowing": 7,
}
_LACKS: Final = {
    1: "they get no values or gaps",
    2: "problems and sources are not recorded",
    3: "client ids that count as one device get separate series",
    4: "they get no partitions",
    5: "they have no views of states and counters",
    6: "writing is slower, and history can't be compact",
}


def features_of(version: int) -> Features:
    """Return what the tables of a version have."""
    return Features(**{name: version >= first for name, first in _FIRST_VERSIONS.items()})


def lack_of(version: int) -> str:
    """Return the first thing that the tables of an earlier version lack, as the end of a sentence about them."""
    return _LACKS[min(version, VERSION - 1)]
