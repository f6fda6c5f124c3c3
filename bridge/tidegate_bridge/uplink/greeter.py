"""Reads an edge's `Hello`, and sends its `Welcome`. Between the two, `handshake` asks the core."""

import time
from dataclasses import replace
from typing import Final

from tidegate_bridge.commands.downlink import Downlink
from tidegate_bridge.kafka.cluster_fence import cluster_file
from tidegate_bridge.settings import BridgeSettings
from tidegate_bridge.status.bridge_directory import BridgeDirectory
from tidegate_bridge.status.edge_reports import log_duplicate_id
from tidegate_bridge.status.edge_roster import EdgeRoster
from tidegate_bridge.status.refusals import Refusals
from tidegate_bridge.uplink.batch_intake import Publish
from tidegate_runtime.awaited_sites import AwaitedSites
from tidegate_runtime.kernel_clock import is_clock_synchronized
from tidegate_wire.uplink.messages import REQUIRED_OF_BRIDGE, Feature, Hello, UplinkMessageError, Welcome
from tidegate_wire.uplink.topics import UplinkKind, topic

HELLO_BYTES_MAX: Final = 256 * 1024
"""The largest `Hello`, which holds a thousand streams with the longest names that Kafka allows."""

NAME_LENGTH_MAX: Final = 128
"""The longest instance name or address that an edge may report."""


def read_hello(edge: str, payload: bytes, peer: str) -> Hello:
    """Decode an edge's `Hello`, and add the address that it came from. Raises `UplinkMessageError`."""
    if len(payload) > HELLO_BYTES_MAX:
        raise UplinkMessageError(f"hello: {len(payload)} bytes; the limit is {HELLO_BYTES_MAX}")
    hello = Hello.decode(payload)
    if hello.edge != edge:
        raise UplinkMessageError("hello: it names another edge than its topic does")
    own = hello.address[:NAME_LENGTH_MAX]
    address = f"{peer} ({own})" if peer and own else peer or own
    return replace(hello, address=address, instance=hello.instance[:NAME_LENGTH_MAX])


def _features(settings: BridgeSettings) -> set[Feature]:
    features = {*REQUIRED_OF_BRIDGE, Feature.BUSY if settings.broker is None else Feature.ROLL_CALL}
    if settings.listen and (settings.advertise or settings.site_authority):  # other bridges need no right to read
        features.add(Feature.BRIDGES)
    return features


class Greeter:
    """Negotiates the features, detects duplicate edge ids, and announces each welcomed edge within the bridge."""

    def __init__(
        self,
        settings: BridgeSettings,
        publish: Publish,
        *,
        roster: EdgeRoster,
        directory: BridgeDirectory,
        downlink: Downlink,
        refusals: Refusals,
    ) -> None:
        self.features = _features(settings)
        self._publish = publish
        self._roster = roster
        self._directory = directory
        self._downlink = downlink
        self._refusals = refusals
        self._awaited = AwaitedSites(file.parent if (file := cluster_file(settings)) else None)

    def send_welcome(self, hello: Hello, welcome: Welcome) -> None:
        """Complete the answer to a `Hello`, and publish it."""
        twin = self._roster.hello(hello.edge, hello.instance, hello.address, time.monotonic()) if hello.instance else ""
        if twin:
            log_duplicate_id(self._roster, hello.edge, hello.address, twin)
        self._refusals.welcomed(hello.edge, welcome.refused_streams, time.monotonic())
        welcome = replace(
            welcome,
            session=hello.session,
            features=tuple(sorted(self.features.intersection(hello.features))),
            time_ms=time.time_ns() // 1_000_000,
            is_time_synchronized=is_clock_synchronized(),
            address=hello.address,
            twin_address=twin,
        )
        self._publish(topic(hello.edge, UplinkKind.WELCOME), welcome.encode())
        self._directory.greeted(hello.edge, takes_list=Feature.BRIDGES in welcome.features)
        self._downlink.greeted(hello.edge)
        self._awaited.greeted(hello.edge)
