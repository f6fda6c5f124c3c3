"""Adds to a Kafka connection what the bridge needs: a check of the versions, and the partitions that it writes to."""

import asyncio
import math
from collections.abc import Callable
from typing import Final, Self

import structlog

from tidegate_bridge.errors import CoreTooOld, CoreUnreachable
from tidegate_bridge.kafka import api
from tidegate_runtime.address import Address
from tidegate_runtime.kafka_client.connection import ClientOptions, KafkaConnection
from tidegate_runtime.kafka_client.produce import ACKS_ALL, ProduceResult

THROTTLE_TOLD_INTERVAL_S: Final = 600.0

_log = structlog.get_logger()


class ProducerConnection(KafkaConnection):
    """An open connection to a node whose versions were checked."""

    def __init__(self, address: Address, options: ClientOptions) -> None:
        super().__init__(address, options)
        self.partitions: set[tuple[str, int]] = set()
        """The partitions written to since the connection was last idle."""
        self.on_closed: Callable[[], None] = lambda: None
        self._throttle_told_at = -math.inf

    @classmethod
    async def open(cls, address: Address, options: ClientOptions) -> Self:
        """Connect, and check that the node speaks the versions that are needed.

        Raises:
            CoreUnreachable, LoginRefused: as for any connection.
            CoreTooOld: a version is missing.
        """
        connection = await super().open(address, options)
        missing = api.missing_versions(connection.conversation.versions)
        if missing:
            connection.close()
            listed = ", ".join(f"API {key} version {version}" for key, version in missing.items())
            raise CoreTooOld(f"the core at {address} does not speak {listed}", hint="use Apache Kafka 2.4 or later")
        return connection

    def produce(
        self, topic: str, partition: int, batch: bytes | memoryview, timeout_ms: int, acks: int = ACKS_ALL
    ) -> asyncio.Future[ProduceResult]:
        """Send one record batch now, and remember its partition."""
        if not self.conversation.waiting:
            self.partitions.clear()
        self.partitions.add((topic, partition))
        return super().produce(topic, partition, batch, timeout_ms, acks)

    def close(self, error: CoreUnreachable | None = None) -> None:
        """Close the socket, and call `on_closed`."""
        if not self.closed:
            self.on_closed()
        super().close(error)

    def throttled(self, throttle_ms: int) -> None:
        """Note the pause, and log it now and then."""
        super().throttled(throttle_ms)
        if self.heard_at - self._throttle_told_at > THROTTLE_TOLD_INTERVAL_S:
            self._throttle_told_at = self.heard_at
            _log.warning(
                "core_limit",
                limit=f"{self.address} throttles this bridge, for {throttle_ms} ms now: events wait at the edges",
                remedy="raise the user's producer_byte_rate, or the cluster's throughput",
            )
