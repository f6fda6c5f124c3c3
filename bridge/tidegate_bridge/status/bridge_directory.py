"""Reads the addresses of all bridges from `tidegate.bridges`, and sends them to edges, which use them to fail over.

With `spread_sites`, the list also says among which bridges the edges choose (ADR 0091).
"""

import asyncio
import time
from collections.abc import Callable, Container, Iterable, Mapping, Sequence
from typing import Final, NamedTuple

import structlog

from tidegate_bridge.errors import CoreRefused
from tidegate_bridge.kafka.client import KafkaClient
from tidegate_bridge.kafka.internal_streams import StreamReader
from tidegate_bridge.settings import BridgeSettings
from tidegate_bridge.status.edge_roster import EDGES_MAX
from tidegate_runtime.tls.certificates import REVOKED
from tidegate_wire.errors import TidegateError
from tidegate_wire.records import Record
from tidegate_wire.uplink.bridge_list import BRIDGES_MAX, BridgeAddresses, BridgeList, Spread
from tidegate_wire.uplink.bridge_report import INTERVAL_MS, MISSED_REPORTS
from tidegate_wire.uplink.event import BRIDGES_STREAM
from tidegate_wire.uplink.json_fields import UplinkMessageError, from_json, get

POLL_S: Final = 2.0
FORGOTTEN_MS: Final = 7 * 86_400_000
"""A bridge stays listed for this long after its last report, so that edges still know it when it is repaired."""
REVOKED_FORGOTTEN_MS: Final = 60_000
"""The same for a name that was revoked. A bridge that reports with a newer certificate stays listed."""

_log = structlog.get_logger()


class Advertisement(NamedTuple):
    """The addresses in a bridge's last report, and the time of that report."""

    addresses: BridgeAddresses
    time_ms: int


def current_bridges(advertised: Mapping[str, Advertisement], revoked: Container[str]) -> BridgeList:
    """List the bridges that have reported lately. Ages count from the newest report, so an outage forgets none.

    The list is ordered by id. An edge whose `join` address is gone asks the bridges in this order, and of the bridges
    that `tidegate server` installs, only `bridge-1` renews certificates.
    """
    newest_first = sorted(advertised.items(), key=lambda item: -item[1].time_ms)
    current = {
        one.addresses: name
        for name, one in newest_first
        if newest_first[0][1].time_ms - one.time_ms <= (REVOKED_FORGOTTEN_MS if name in revoked else FORGOTTEN_MS)
    }
    return BridgeList(tuple(sorted(list(current)[:BRIDGES_MAX], key=current.__getitem__)))


def spread_among(
    listed: Sequence[BridgeAddresses], own: BridgeAddresses, taking_sites: Iterable[BridgeAddresses], window_s: int
) -> Spread | None:
    """Return what the bridge with the addresses `own` tells its edges, or None if the list lacks that bridge."""
    if own not in listed:
        return None
    among = {own, *taking_sites}
    indexes = tuple(index for index, one in enumerate(listed) if one in among)
    return Spread(among=indexes, sender=listed.index(own), window_s=window_s)


class BridgeDirectory:
    """Follows the bridges' reports. `send(edge, payload)` publishes the list to an edge."""

    def __init__(self, client: KafkaClient, send: Callable[[str, bytes], None], settings: BridgeSettings) -> None:
        self._reader = StreamReader(client, BRIDGES_STREAM)
        self._name, self._addresses = settings.name, settings.advertised
        self._window_s = settings.spread_window_s if settings.spread_sites else None
        self._missed: dict[str, int] = {}
        """For each bridge whose last report offers to take sites, how often this bridge has reported since.

        Unlike an age, that needs no clocks that agree, and stands still while the core does.
        """
        self._has_read = False
        self._send = send
        self.rotation_step: Callable[[], int] = lambda: 0
        self._advertised: dict[str, Advertisement] = {}
        self._listed = BridgeList(())
        self._edges: set[str] = set()
        """The edges whose last handshake offered to take the list."""

    @property
    def others(self) -> list[str] | None:
        """The uplink addresses of the other bridges, or None before a list was read."""
        listed = [bridge.uplink for bridge in self._listed.bridges]
        return [address for address in listed if address != self._addresses.uplink] if listed else None

    def greeted(self, edge: str, *, takes_list: bool) -> None:
        """Send the list to an edge that has just completed its handshake."""
        self._edges.discard(edge)
        if takes_list and len(self._edges) < EDGES_MAX:
            self._edges.add(edge)
        if takes_list and self._listed.bridges:
            self._send(edge, self._listed.encode())

    async def run(self) -> None:
        """Follow the stream until cancelled."""
        refusal = ""
        while True:
            try:
                await self._read()
            except CoreRefused as error:
                if refusal != str(error):
                    hint = f"edges learn of no other bridge until this bridge may read {BRIDGES_STREAM}"
                    _log.warning("bridges_not_read", reason=str(error), hint=hint)
                refusal = str(error)
            except TidegateError as error:  # the produce path already logs that the core is offline
                _log.debug("bridges_not_read", reason=str(error))
            await asyncio.sleep(POLL_S)

    async def _read(self) -> None:
        async for records in self._reader.read_on():
            for record in {record.key: record for record in records}.values():
                try:
                    self._take(record)
                except UplinkMessageError as error:
                    self._reader.skips.record(record, str(error))
        self._has_read = True
        bridges = current_bridges(self._with_own_addresses(), REVOKED.until_s).bridges
        listed = BridgeList(bridges, self.rotation_step(), self._spread(bridges))
        if listed.bridges and listed != self._listed:
            self._listed, payload = listed, listed.encode()
            spread = {"spread_among": [bridges[one].uplink for one in listed.spread.among]} if listed.spread else {}
            _log.info("bridges_listed", bridges=[bridge.uplink for bridge in bridges], **spread)
            for edge in self._edges:
                self._send(edge, payload)

    def _spread(self, listed: Sequence[BridgeAddresses]) -> Spread | None:
        if self._window_s is None:
            return None
        running = (self._advertised[name].addresses for name, count in self._missed.items() if count <= MISSED_REPORTS)
        return spread_among(listed, self._addresses, running, self._window_s)

    def _with_own_addresses(self) -> Mapping[str, Advertisement]:
        """Return the advertisements, and take this bridge's own from its settings.

        Until the bridge has reported, a restored core may have an old address for it, or none. An edge that took such a
        list would forget the address that works.
        """
        if not self._advertised or not self._addresses.uplink:
            return self._advertised
        newest_ms = max(one.time_ms for one in self._advertised.values())
        return self._advertised | {self._name: Advertisement(self._addresses, newest_ms)}

    def _take(self, record: Record) -> None:
        name, fields = (record.key or b"").decode(errors="replace"), from_json(record.value or b"{}", "bridge report")
        if name == self._name and self._has_read:
            self._missed = {other: count + 1 for other, count in self._missed.items() if count <= MISSED_REPORTS}
        self._missed.pop(name, None)
        if uplink := get(fields, "uplink_address", str, ""):
            join, shared = (get(fields, key, str, "") for key in ("join_address", "shared_address"))
            addresses = BridgeAddresses(uplink=uplink, join=join, shared=shared)
            self._advertised[name] = Advertisement(addresses, record.timestamp_ms)
            if fields.get("spread_sites") is True and fields.get("online") and not fields.get("closed_because"):
                age_ms = 0 if self._has_read else max(0, time.time_ns() // 1_000_000 - record.timestamp_ms)
                self._missed[name] = age_ms // INTERVAL_MS
        else:
            self._advertised.pop(name, None)
