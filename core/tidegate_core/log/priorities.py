"""Decides which streams are still written while the disk is full, and from which pool of the reserve."""

from collections.abc import Sequence
from typing import Final

from tidegate_core.log.identity import METADATA_TOPIC
from tidegate_core.log.reserve import SEGMENT_SPARE_BYTES, Pool
from tidegate_wire.internal_streams import find_internal
from tidegate_wire.records import BatchHeader
from tidegate_wire.uplink.event import EDGES_STREAM

_POOLS: Final = {METADATA_TOPIC: Pool.RECOVERY, "__consumer_offsets": Pool.STATE, EDGES_STREAM: Pool.BULK}
_GROW_WITH_EVENTS: Final = ("tidegate.latest.", "tidegate.batches", "tidegate.fleet.commands")


def pool_of(topic: str) -> Pool | None:
    """Return the pool for a stream's new records, or None if a full disk refuses them."""
    if topic in _POOLS:
        return _POOLS[topic]
    return None if find_internal(topic) is None or topic.startswith(_GROW_WITH_EVENTS) else Pool.STATE


def spare_for(
    headers: Sequence[BatchHeader], pool: Pool | None, segment_bytes: int, *, is_copy: bool
) -> tuple[Pool | None, int]:
    """Return the pool and the best size of a spare for batches that did not fit after `segment_bytes`.

    `pool` is that of their stream. A busy log gets a large spare, so that it does not fall into many tiny segments.
    """
    size_bytes = sum(header.size_bytes for header in headers)
    if all(header.is_control for header in headers):  # a new leader can't delete before it has committed one
        return Pool.RECOVERY, size_bytes
    return pool or (Pool.BULK if is_copy else None), max(size_bytes, min(2 * segment_bytes, SEGMENT_SPARE_BYTES))
