"""Describes where readers of offset ranges continue after an offset jump (ADR 0055). It does no I/O."""

import json
from collections.abc import Mapping
from typing import Final

lazy from tidegate.kafka_admin.streams import StreamReport

READERS: Final = "readers of offset ranges, such as Spark with maxOffsetsPerTrigger,"
MANUAL: Final = "see `tidegate manual reference/offset-jumps`"
_EARLIEST: Final = -2
"""Spark needs an offset for every partition. This one skips no record."""


def starting_offsets(stream: str, offsets: Mapping[int, int]) -> str:
    """Format the offsets of a stream's partitions as Spark's option."""
    return f"startingOffsets={json.dumps({stream: dict(offsets)}, separators=(',', ':'))}"


def describe_jumps(report: StreamReport) -> list[str]:
    """Describe the end of each partition's last jump. There are no lines if no partition has jumped."""
    if not (jumped := [one for one in report.partitions if one.jumps]):
        return []
    offsets = {one.partition: one.jumps[-1].to_offset if one.jumps else _EARLIEST for one in report.partitions}
    lines = [f"offsets have jumped, and {READERS} continue here:", f"  {starting_offsets(report.name, offsets)}"]
    if idle := sum((one.end_offset or 0) <= offsets[one.partition] for one in jumped):
        lines.append(f"partitions that still end before the jump, until they get a record: {idle}; {MANUAL}")
    return lines
