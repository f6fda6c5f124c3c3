"""Keeps the bridges that an edge has learned of in a file, so that the edge can fail over after a restart."""

from __future__ import annotations

import asyncio
from collections.abc import Iterable
from contextlib import suppress
from dataclasses import asdict
from pathlib import Path
from typing import Final

import structlog

from tidegate_runtime.address import Address, AddressError
from tidegate_runtime.files import replace_file
from tidegate_wire.uplink.bridge_list import BridgeList
from tidegate_wire.uplink.json_fields import UplinkMessageError, from_json, to_json

FILE_NAME: Final = "bridges.json"

_log = structlog.get_logger()


class KnownBridges:
    """The list of bridges for one configured uplink. A list that was learned through another uplink is ignored."""

    def __init__(self, data_dir: Path | None, configured: Address) -> None:
        """Read the file, if there is one. Without `data_dir`, the list is kept in memory only."""
        self._file, self._configured = data_dir and data_dir / FILE_NAME, str(configured)
        self._saving = asyncio.Lock()
        self.listed = self._saved = self._read()

    @property
    def uplinks(self) -> list[Address]:
        """The addresses at which the bridges accept uplinks."""
        return _valid(bridge.uplink for bridge in self.listed.bridges)

    @property
    def joins(self) -> list[Address]:
        """The addresses of the bridges' join listeners."""
        return _valid(bridge.join for bridge in self.listed.bridges)

    async def save(self) -> None:
        """Write `listed` to the file if it has changed. A failure is logged, and the next call tries again."""
        async with self._saving:
            if self._file is None or (listed := self.listed) == self._saved:
                return
            content = to_json({"learned_from": self._configured, **asdict(listed)})
            try:
                await asyncio.to_thread(replace_file, self._file, content, mode=0o644)
            except OSError as error:
                _log.warning("uplink.bridges_not_saved", file=str(self._file), reason=error.strerror)
            else:
                self._saved = listed
                _log.info("uplink.bridges_learned", bridges=[*map(str, self.uplinks)])

    def _read(self) -> BridgeList:
        with suppress(OSError, UplinkMessageError):  # the next handshake replaces a damaged file
            content = self._file.read_bytes() if self._file else b"{}"
            if from_json(content, FILE_NAME).get("learned_from") == self._configured:
                return BridgeList.decode(content) or BridgeList(())
        return BridgeList(())


def _valid(texts: Iterable[str]) -> list[Address]:
    addresses = []
    for text in texts:
        with suppress(AddressError, UnicodeError):
            address = Address.parse(text)
            address.host.encode("idna")  # the resolver raises this error, and not OSError, for a malformed name
            if address.host.isprintable():
                addresses.append(address)
    return addresses
