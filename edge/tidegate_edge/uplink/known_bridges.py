"""Keeps the bridges that an edge has learned of in its data directory, so that it can fail over after a restart."""

from __future__ import annotations

from contextlib import suppress
from pathlib import Path
from typing import Any, Final

import structlog

from tidegate_runtime.address import Address, AddressError
from tidegate_runtime.learned_addresses import LearnedAddresses
from tidegate_wire.uplink.bridge_list import BridgeList
from tidegate_wire.uplink.json_fields import UplinkMessageError, get

FILE_NAME: Final = "bridges.json"

_log = structlog.get_logger()


class KnownBridges:
    """The list of bridges for one configured uplink.

    An edge whose uplink goes to a shared port, such as 443, may be unable to reach other ports. So it uses the shared
    port of each bridge that has one.
    """

    def __init__(self, data_dir: Path | None, configured: Address) -> None:
        """Read the file, if there is one. Without `data_dir`, the list is kept in memory only."""
        self._learned = LearnedAddresses(data_dir and data_dir / FILE_NAME, str(configured))
        self._configured = configured

    @property
    def uplinks(self) -> list[Address]:
        """The addresses at which the bridges accept uplinks."""
        return self._addresses("uplink")

    @property
    def joins(self) -> list[Address]:
        """The addresses of the bridges' join listeners."""
        return self._addresses("join")

    def join_for(self, configured: Address) -> Address:
        """Return where to reach the bridge of the setting `join`, which a site keeps when it moves to a shared port."""
        for entry in self._learned.entries if self._uses_shared_port else ():
            if _address_in(entry, "join") == configured:
                return _address_in(entry, "shared") or configured
        return configured

    def replace(self, listed: BridgeList) -> None:
        """Take a new list; `save` writes it."""
        self._learned.entries = [bridge.to_fields() for bridge in listed.bridges]

    async def save(self) -> None:
        """Write the list if it has changed."""
        if await self._learned.save():
            _log.info("uplink.bridges_learned", bridges=[*map(str, self.uplinks)])

    @property
    def _uses_shared_port(self) -> bool:
        shared = (_address_in(entry, "shared") for entry in self._learned.entries)
        return any(address and address.port == self._configured.port for address in shared)

    def _addresses(self, kind: str) -> list[Address]:
        preferred = "shared" if self._uses_shared_port else kind
        found = (_address_in(entry, preferred) or _address_in(entry, kind) for entry in self._learned.entries)
        return [address for address in found if address]


def _address_in(entry: Any, kind: str) -> Address | None:
    with suppress(UplinkMessageError, AddressError, UnicodeError):
        address = Address.parse(get(entry, kind, str))
        address.host.encode("idna")  # the resolver raises this error, and not OSError, for a malformed name
        if address.host.isprintable():
            return address
    return None
