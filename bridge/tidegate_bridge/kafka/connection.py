"""A connection to a core node that speaks what a bridge needs, and takes record batches as they are."""

from __future__ import annotations

import asyncio
import math
from typing import Final, Self

import structlog

from tidegate_bridge.errors import CoreTooOld
from tidegate_bridge.kafka import api
from tidegate_bridge.kafka.produce import ProduceResult, decode_produce_response, encode_produce
from tidegate_wire.address import Address
from tidegate_wire.kafka.connection import ClientOptions, KafkaConnection

THROTTLE_TOLD_INTERVAL_S: Final = 600.0

_log = structlog.get_logger()


class ProducerConnection(KafkaConnection):
    """An open connection to a node whose versions were checked."""

    def __init__(self, address: Address, options: ClientOptions) -> None:
        super().__init__(address, options)
        self.partitions: set[tuple[str, int]] = set()
        """Written to since nothing was on its way."""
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
            raise CoreTooOld(f"the core at {address} does not speak {listed}", hint="Apache Kafka 2.4 is old enough")
        return connection

    def produce(
        self, topic: str, partition: int, batch: bytes | memoryview, timeout_ms: int
    ) -> asyncio.Future[ProduceResult]:
        """Send one record batch now; the future fails with CoreUnreachable if it is not known what became of it."""
        if not self.conversation.waiting:
            self.partitions.clear()
        self.partitions.add((topic, partition))
        correlation_id = self.conversation.next_correlation_id()
        head = encode_produce(
            correlation_id,
            self.options.client_id.encode(),
            topic.encode(),
            partition=partition,
            batch_bytes=len(batch),
            timeout_ms=timeout_ms,
        )
        return self.send([head, batch], correlation_id, self._read_produced)

    def _read_produced(self, frame: memoryview) -> ProduceResult:
        throttle_ms = int.from_bytes(frame[-4:], signed=True)  # the last field
        if throttle_ms > 0:
            self.throttled(throttle_ms)
            if self.heard_at - self._throttle_told_at > THROTTLE_TOLD_INTERVAL_S:
                self._throttle_told_at = self.heard_at
                _log.warning(
                    "core_limit",
                    limit=f"{self.address} throttles this bridge, for {throttle_ms} ms now: events wait at the edges",
                    remedy="raise the user's producer_byte_rate, or the cluster's throughput",
                )
        return decode_produce_response(frame)
