"""Remembers the core's nodes, so that a bridge finds a grown cluster even if the nodes in `core` are offline."""

import asyncio
from collections.abc import Callable, Collection, Sequence
from contextlib import suppress
from typing import Final

from tidegate_bridge.settings import BridgeSettings
from tidegate_runtime.address import Address, AddressError
from tidegate_runtime.learned_addresses import LearnedAddresses

INTERVAL_S: Final = 2.0
_NODES_MIN: Final = 3
"""Metadata lists only the nodes that are online. Offline ones are kept until there are this many addresses."""


class KnownNodes:
    """The addresses from which a bridge bootstraps: those in `core`, and those in `core_nodes_file`."""

    def __init__(self, settings: BridgeSettings) -> None:
        self._learned = LearnedAddresses(settings.core_nodes_file, ",".join(settings.core))
        self._has_file = settings.core_nodes_file is not None
        self.bootstrap: Sequence[Address] = [*map(Address.parse, settings.core)]
        with suppress(AddressError):
            self.bootstrap = [*self.bootstrap, *(Address.parse(str(entry)) for entry in self._learned.entries)]

    async def follow(self, online: Callable[[], Collection[Address]]) -> None:
        """Save the addresses of the nodes whenever they change, until cancelled."""
        while self._has_file:
            await asyncio.sleep(INTERVAL_S)
            if nodes := [*map(str, online())]:
                newest_first = [*dict.fromkeys([*nodes, *map(str, self._learned.entries)])]
                self._learned.entries = sorted(newest_first[: max(len(nodes), _NODES_MIN)])
                await self._learned.save()
