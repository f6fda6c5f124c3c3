"""Lets the bridge of a restored server record that one of the gateway's sites has connected (ADR 0078).

The restore writes the sites' names into a file in the bridge's state directory, and the bridge renames that file.
"""

from contextlib import suppress
from pathlib import Path
from typing import Final

AWAITED_NAME: Final = "awaited-sites"
ARRIVED_NAME: Final = "awaited-sites.arrived"


class AwaitedSites:
    """The bridge's side. If the file lists no site, any site counts."""

    def __init__(self, folder: Path | None) -> None:
        self._file: Path | None = None
        self._names: set[str] = set()
        with suppress(OSError):
            if folder is not None:
                self._names = set((folder / AWAITED_NAME).read_text(encoding="utf-8", errors="replace").split())
                self._file = folder / AWAITED_NAME

    def greeted(self, site: str) -> None:
        """Take note of a site that has completed its handshake."""
        if self._file is not None and (site in self._names or not self._names):
            with suppress(OSError):  # the next handshake tries again
                self._file.replace(self._file.with_name(ARRIVED_NAME))
                self._file, self._names = None, set()
