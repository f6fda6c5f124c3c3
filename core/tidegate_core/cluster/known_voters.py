"""Remembers the metadata's voters outside the data directory.

The first node of a cluster that has grown has no `voters` setting. With a new disk, it would create a second cluster
at the address of the first. With `voters_file`, it asks the other voters instead, and copies its replicas from them.
"""

import asyncio
from collections.abc import Callable, Mapping, Sequence
from contextlib import suppress
from typing import Final

from tidegate_core.cluster.metadata.image import MetadataImage
from tidegate_core.settings import CoreSettings, parse_voters
from tidegate_runtime.address import Address
from tidegate_runtime.learned_addresses import LearnedAddresses
from tidegate_wire.identifiers import NodeId

INTERVAL_S: Final = 1.0


class KnownVoters:
    """The nodes at which a starting node looks for its cluster."""

    def __init__(self, settings: CoreSettings, advertised: Address) -> None:
        self._learned = LearnedAddresses(settings.voters_file, ",".join(settings.voters))
        self._has_file = settings.voters_file is not None
        configured, learned = parse_voters(settings.voters), dict[int, Address]()
        with suppress(ValueError):
            learned = parse_voters(map(str, self._learned.entries))
        if settings.node_id in learned:
            learned[settings.node_id] = advertised
        voters = {node: configured.get(node, at) for node, at in learned.items()} or configured
        self.addresses: Mapping[NodeId, Address] = {
            NodeId(node): at for node, at in (voters or {settings.node_id: advertised}).items()
        }

    async def follow(self, voters: Callable[[], Sequence[NodeId]], image: MetadataImage) -> None:
        """Save the voters whenever they change, until cancelled."""
        while self._has_file:
            if (current := sorted(voters())) and all(node in image.nodes for node in current):
                self._learned.entries = [f"{node}@{image.nodes[node].peer_address}" for node in current]
                await self._learned.save()
            await asyncio.sleep(INTERVAL_S)
