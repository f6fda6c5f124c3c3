"""Counts the batches that a broker loses and that the edges send again, by reading the MQTT traffic. It does no I/O."""

from dataclasses import dataclass
from typing import NamedTuple

from tidegate_wire.mqtt import Decoder, ProtocolVersion
from tidegate_wire.mqtt.packets import Puback, Publish
from tidegate_wire.records import check_batch
from tidegate_wire.uplink.messages import Batch
from tidegate_wire.uplink.topics import UplinkKind, parse_topic


@dataclass(frozen=True, slots=True, kw_only=True)
class BrokerLoss:
    """Holds what the broker lost when it was killed."""

    lost_batches: int
    """The batches that the broker had acknowledged to an edge, and had not delivered to the bridge."""
    lost_events: int
    """The events in those batches."""
    resent_batches: int
    """How many of those batches the edges sent again."""


class BatchId(NamedTuple):
    """Identifies a batch across its retransmissions."""

    stream: str
    partition: int
    producer_id: int
    base_sequence: int
    events: int


class BatchTally:
    """Follows each batch from an edge into the broker, and from the broker to the bridge."""

    def __init__(self, stream: str) -> None:
        self._stream = stream
        self._accepted: set[BatchId] = set()
        self._delivered: set[BatchId] = set()
        self._lost: set[BatchId] = set()
        self._resent: set[BatchId] = set()

    @property
    def undelivered(self) -> set[BatchId]:
        """The batches that the broker has acknowledged, and that have not reached the bridge."""
        return self._accepted - self._delivered

    @property
    def loss(self) -> BrokerLoss:
        """The counts so far."""
        events = sum(batch.events for batch in self._lost)
        return BrokerLoss(lost_batches=len(self._lost), lost_events=events, resent_batches=len(self._resent))

    def broker_killed(self) -> None:
        """Note that the undelivered batches are lost."""
        self._lost |= self.undelivered

    def accepted(self, batch: BatchId) -> None:
        """Note the broker's PUBACK for a batch."""
        if batch.stream == self._stream:
            self._accepted.add(batch)
        if batch in self._lost:
            self._resent.add(batch)

    def delivered(self, batch: BatchId) -> None:
        """Note that a batch reached the bridge."""
        self._delivered.add(batch)


class BrokerTap:
    """Decodes one connection of an edge or of the bridge to the broker, and reports its batches to the tally."""

    def __init__(self, tally: BatchTally) -> None:
        self._tally = tally
        self._to_broker = Decoder()
        self._from_broker = Decoder(version=ProtocolVersion.V311)
        self._unacknowledged: dict[int | None, BatchId] = {}

    def sent(self, data: bytes) -> None:
        """Take bytes that went to the broker."""
        for packet in self._to_broker.feed(data):
            if isinstance(packet, Publish) and (batch := _batch_in(packet)):
                self._unacknowledged[packet.packet_id] = batch

    def received(self, data: bytes) -> None:
        """Take bytes that came from the broker."""
        for packet in self._from_broker.feed(data):
            if isinstance(packet, Puback) and (batch := self._unacknowledged.pop(packet.packet_id, None)):
                self._tally.accepted(batch)
            elif isinstance(packet, Publish) and (batch := _batch_in(packet)):
                self._tally.delivered(batch)


def _batch_in(packet: Publish) -> BatchId | None:
    parsed = parse_topic(packet.topic)
    if parsed is None or parsed[1] is not UplinkKind.BATCH:
        return None
    batch = Batch.decode(packet.payload)
    header = check_batch(batch.record_batch)
    return BatchId(batch.stream, batch.partition, header.producer_id, header.base_sequence, header.record_count)
