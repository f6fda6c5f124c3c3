"""How a core is told to take a removed site's events out of a stream: by an item in a list among its settings."""

from __future__ import annotations

import re
from collections.abc import Iterable
from typing import Final, NamedTuple

from tidegate_wire.uplink.event import HEADER_EDGE

ERASED: Final = "tidegate.erased"
"""The topic's setting."""
ERASES: Final = "tidegate.erases"
"""A setting of the nodes that know it."""

_HEADER: Final = HEADER_EDGE.encode()


class Erasure(NamedTuple):
    """`SITE:END:END...`: its events go before these offsets, one for each partition; it may join again behind them."""

    site: str
    ends: tuple[int, ...]

    def __str__(self) -> str:
        return ":".join(map(str, (self.site, *self.ends)))

    @classmethod
    def parse(cls, text: str) -> Erasure:
        """Raises `ValueError` for what is none."""
        if re.fullmatch(r"[\w.-]+(:\d{1,19})+", text, re.ASCII) is None:
            raise ValueError(f"{text!r} is not SITE:OFFSET, with an offset for each partition")
        site, *ends = text.split(":")
        return cls(site, tuple(map(int, ends)))

    def end_in(self, partition: int) -> int:
        """A partition that was added since has nothing to lose."""
        return self.ends[partition] if partition < len(self.ends) else 0


def site_of(headers: Iterable[tuple[bytes, bytes | None]]) -> bytes:
    """Whose event a record is; empty: no site's."""
    return next((value or b"" for name, value in headers if name == _HEADER), b"")
