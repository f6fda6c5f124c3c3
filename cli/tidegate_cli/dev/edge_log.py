"""What the edge has on its disk, read from its own file, as a person would with the sqlite3 shell."""

from __future__ import annotations

import sqlite3
from contextlib import closing
from dataclasses import dataclass
from pathlib import Path
from typing import Final
from urllib.parse import quote

from tidegate_cli.local.topology import STREAM

BUSY_TIMEOUT_S: Final = 0.2

_QUERY: Final = f"SELECT next_sequence - 1, events FROM streams WHERE name = '{STREAM}'"


@dataclass(frozen=True, slots=True, kw_only=True)
class Stored:
    """The edge's events of the stream."""

    last_sequence: int = 0
    """Of the newest that was stored, and so acknowledged; they are numbered from 1."""
    buffered: int = 0
    """Stored, and not yet known to be with the core."""

    @property
    def committed(self) -> int:
        """With the core."""
        return self.last_sequence - self.buffered


class EdgeLog:
    """Reads an edge's event log while the edge writes it. Blocks for a moment."""

    def __init__(self, path: Path) -> None:
        self._uri = f"file:{quote(str(path))}?mode=ro"
        self._last = Stored()

    def read(self) -> Stored:
        """The counts now; the last ones known while the file can't be read."""
        try:
            with closing(sqlite3.connect(self._uri, uri=True, timeout=BUSY_TIMEOUT_S)) as connection:
                row = connection.execute(_QUERY).fetchone()
        except sqlite3.Error:
            return self._last
        if row is not None:
            self._last = Stored(last_sequence=row[0], buffered=row[1])
        return self._last
