"""Defines `Gap`, a range of offsets that a consumer had to skip."""

from typing import Literal, NamedTuple

from tidegate_values.event import StreamPartition


class Gap(NamedTuple):
    """Events that retention deleted before they were read, or that can't be decoded."""

    partition: StreamPartition
    first_offset: int
    last_offset: int
    cause: Literal["expired", "unreadable"]
