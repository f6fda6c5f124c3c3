"""Counts each stored batch once, although the core acknowledges its retransmissions too. No I/O."""

from collections import OrderedDict
from typing import Final

from tidegate_bridge.kafka.send_queue import IN_FLIGHT_MAX
from tidegate_bridge.status.uplink_stats import UplinkStats
from tidegate_bridge.uplink.batch_checks import CheckedBatch
from tidegate_wire.fleet_size import SITES_MAX

PARTITIONS_MAX: Final = SITES_MAX
"""The most pairs of edge and partition that are remembered. The pair that has been idle longest is forgotten."""


class StoredCounter:
    """Recognises a retransmission by its checksum, which covers the producer id and the sequence.

    The core returns an offset only for a producer's last few batches, so that many checksums are enough.
    """

    def __init__(self, stats: UplinkStats) -> None:
        self._stats = stats
        self._checksums: OrderedDict[tuple[str, str, int], tuple[int, ...]] = OrderedDict()

    def count(self, batch: CheckedBatch) -> bool:
        """Count a batch for which the core has returned an offset. Return False if it was counted before."""
        key, checksum = (batch.edge, batch.stream, batch.partition), batch.header.crc
        if checksum in (recent := self._checksums.get(key, ())):
            return False
        self._checksums[key] = (*recent, checksum)[-IN_FLIGHT_MAX:]
        self._checksums.move_to_end(key)
        if len(self._checksums) > PARTITIONS_MAX:
            self._checksums.popitem(last=False)
        self._stats.stored += 1
        self._stats.stored_events += batch.header.record_count
        self._stats.stored_bytes += batch.message_bytes
        return True
