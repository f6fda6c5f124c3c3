"""Keeps addresses that a component has learned from its peers in a file, so that it can use them after a restart."""

import asyncio
import json
from contextlib import suppress
from pathlib import Path
from typing import Any

import structlog

from tidegate_runtime.files import replace_file

_log = structlog.get_logger()


class LearnedAddresses:
    """A list of JSON values, which is valid only for the setting through which it was learned.

    If an operator points that setting elsewhere, the list is ignored, so that it can't lead back to the old peers.
    """

    def __init__(self, file: Path | None, setting: str) -> None:
        """Read the file. One that is missing or damaged counts as empty. Without `file`, nothing is saved."""
        self._file, self._setting = file, setting
        self._saving = asyncio.Lock()
        self._failure = ""
        self.entries = self._saved = self._read()

    async def save(self) -> bool:
        """Write `entries` if they have changed, and return whether that happened. A failure is logged once."""
        async with self._saving:
            if self._file is None or (entries := self.entries) == self._saved:
                return False
            content = json.dumps({"learned_from": self._setting, "addresses": entries}).encode()
            try:
                await asyncio.to_thread(_write, self._file, content)
            except OSError as error:
                if self._failure != str(error):
                    _log.warning("addresses_not_saved", file=str(self._file), reason=error.strerror)
                self._failure = str(error)
                return False
            self._saved, self._failure = entries, ""
            return True

    def _read(self) -> list[Any]:
        with suppress(OSError, ValueError, KeyError, TypeError, RecursionError):
            fields = json.loads(self._file.read_bytes() if self._file else b"")
            if fields["learned_from"] == self._setting and isinstance(fields["addresses"], list):
                return fields["addresses"]
        return []


def _write(file: Path, content: bytes) -> None:
    file.parent.mkdir(parents=True, exist_ok=True)
    replace_file(file, content, mode=0o644)
