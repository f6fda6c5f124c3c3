"""Keeps the bridges that an edge has learned of in its data directory, so that it can fail over after a restart."""

from __future__ import annotations

from contextlib import suppress
from dataclasses import asdict
from pathlib import Path
from typing import Final

import structlog

from tidegate_runtime.address import Address, AddressError
from tidegate_runtime.learned_addresses import LearnedAddresses
from tidegate_wire.uplink.bridge_list import BridgeList
from tidegate_wire.uplink.json_fields import UplinkMessageError, get

FILE_NAME: Final = "bridges.json"

_log = structlog.get_logger()


class KnownBridges:
    """The list of bridges for one configured uplink."""

    def __init__(self, data_dir: Path | None, configured: Address) -> None:
        """Read the file, if there is one. Without `data_dir`, the list is kept in memory only."""
        self._learned = LearnedAddresses(data_dir and data_dir / FILE_NAME, str(configured))

    @property
    def uplinks(self) -> list[Address]:
        """The addresses at which the bridges accept uplinks."""
        return self._addresses("uplink")

    @property
    def joins(self) -> list[Address]:
        """The addresses of the bridges' join listeners."""
        return self._addresses("join")

    def replace(self, listed: BridgeList) -> None:
        """Take a new list; `save` writes it."""
        self._learned.entries = [asdict(bridge) for bridge in listed.bridges]

    async def save(self) -> None:
        """Write the list if it has changed."""
        if await self._learned.save():
            _log.info("uplink.bridges_learned", bridges=[*map(str, self.uplinks)])

    def _addresses(self, kind: str) -> list[Address]:
        addresses = []
        for entry in self._learned.entries:
            with suppress(UplinkMessageError, AddressError, UnicodeError):
                address = Address.parse(get(entry, kind, str))
                address.host.encode("idna")  # the resolver raises this error, and not OSError, for a malformed name
                if address.host.isprintable():
                    addresses.append(address)
        return addresses
