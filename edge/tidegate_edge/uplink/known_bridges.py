"""Keeps the bridges that an edge has learned of in its data directory, so that it can fail over after a restart."""

from contextlib import suppress
from pathlib import Path
from typing import Any, Final

import structlog

from tidegate_edge.uplink.failover import Ranking
from tidegate_runtime.address import Address, AddressError
from tidegate_runtime.learned_addresses import LearnedAddresses
from tidegate_wire.uplink.bridge_list import BridgeList, Spread, ranked
from tidegate_wire.uplink.json_fields import UplinkMessageError, get

FILE_NAME: Final = "bridges.json"

_log = structlog.get_logger()


class KnownBridges:
    """The list of bridges for one configured uplink.

    An edge whose uplink goes to a shared port, such as 443, may be unable to reach other ports. So it uses the shared
    port of each bridge that has one.

    With `spread_sites`, the file has one more entry after the bridges. It has no address under a name that an older
    edge reads, so such an edge skips it.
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

    def ranking(self, edge: str) -> Ranking | None:
        """Return this edge's order of the bridges, or None if the list's sender did not have `spread_sites`."""
        *bridges, last = self._learned.entries or [None]
        try:
            spread = Spread.from_fields(get(last, "spread", dict), len(bridges))
            sender = get(bridges[spread.sender], "uplink", str)
            by_uplink = {get(bridges[index], "uplink", str): bridges[index] for index in (*spread.among, spread.sender)}
        except UplinkMessageError:
            return None
        order = ranked(edge, by_uplink)
        addresses = [self._address_of(by_uplink[uplink], "uplink") for uplink in order]
        return Ranking(
            bridges=tuple(filter(None, addresses)),
            preferred=tuple(filter(None, addresses[: order.index(sender)])),
            learned_at=_address_in(last, "learned_at") or self._configured,
            window_s=spread.window_s,
        )

    def replace(self, listed: BridgeList, learned_at: Address | None = None) -> None:
        """Take a new list, which came on a connection to `learned_at`; `save` writes it."""
        entries: list[Any] = [bridge.to_fields() for bridge in listed.bridges]
        if listed.spread is not None:
            entries.append({"spread": listed.spread.to_fields(), "learned_at": str(learned_at or self._configured)})
        self._learned.entries = entries

    async def save(self) -> None:
        """Write the list if it has changed."""
        if await self._learned.save():
            _log.info("uplink.bridges_learned", bridges=[*map(str, self.uplinks)])

    @property
    def _uses_shared_port(self) -> bool:
        shared = (_address_in(entry, "shared") for entry in self._learned.entries)
        return any(address and address.port == self._configured.port for address in shared)

    def _addresses(self, kind: str) -> list[Address]:
        return [address for entry in self._learned.entries if (address := self._address_of(entry, kind))]

    def _address_of(self, entry: Any, kind: str) -> Address | None:
        shared = _address_in(entry, "shared")
        return shared if shared and self._uses_shared_port else _address_in(entry, kind)


def _address_in(entry: Any, kind: str) -> Address | None:
    with suppress(UplinkMessageError, AddressError, UnicodeError):
        address = Address.parse(get(entry, kind, str))
        address.host.encode("idna")  # the resolver raises this error, and not OSError, for a malformed name
        if address.host.isprintable():
            return address
    return None
