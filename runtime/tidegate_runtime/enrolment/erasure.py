"""Defines the topic setting that tells the core to erase a removed site's events from a stream."""

import re
from collections.abc import Iterable
from typing import Final, NamedTuple

from tidegate_wire.uplink.event import HEADER_EDGE

ERASED: Final = "tidegate.erased"
"""The topic setting that lists the erasures."""
ERASES: Final = "tidegate.erases"
"""A node setting that shows that the node supports erasure."""

_HEADER: Final = HEADER_EDGE.encode()


class Erasure(NamedTuple):
    """An order to erase a site's events before one offset per partition, written as `SITE:END:END...`.

    Later events are kept, so the site can join again.
    """

    site: str
    ends: tuple[int, ...]

    def __str__(self) -> str:
        return ":".join(map(str, (self.site, *self.ends)))

    @classmethod
    def parse(cls, text: str) -> Erasure:
        """Parse the text form. Raise `ValueError` if it is malformed."""
        if re.fullmatch(r"[\w.-]+(:\d{1,19})+", text, re.ASCII) is None:
            raise ValueError(f"{text!r} is not SITE:OFFSET, with an offset for each partition")
        site, *ends = text.split(":")
        return cls(site, tuple(map(int, ends)))

    def end_in(self, partition: int) -> int:
        """Return the end offset for a partition, or 0 for a partition that was added after the erasure."""
        return self.ends[partition] if partition < len(self.ends) else 0


def site_of(headers: Iterable[tuple[bytes, bytes | None]]) -> bytes:
    """Return the site that a record came from, or empty bytes if it has none."""
    return next((value or b"" for name, value in headers if name == _HEADER), b"")
