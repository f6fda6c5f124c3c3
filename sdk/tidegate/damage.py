"""What the nodes of a core say of damage on their disks (docs/how-to/damage.md). Other Kafka clusters say nothing."""

from __future__ import annotations

import asyncio
import json
from collections.abc import Iterable
from dataclasses import dataclass
from typing import TYPE_CHECKING, Final

from tidegate_wire.errors import TidegateError

if TYPE_CHECKING:
    from tidegate.kafka_admin import KafkaAdmin

DAMAGE_SETTING: Final = "tidegate.damage"


@dataclass(frozen=True, slots=True)
class Damage:
    """One damaged place of a partition."""

    node: int
    stream: str
    partition: int
    first_offset: int
    """-1 where it is not mended."""
    lost_records: int
    """So many offsets from there on have no record any more; 0 where the node could put it right."""
    path: str
    """On the node: what was set aside, or else the partition."""
    problem: str = ""
    """What is wrong, as long as it is not mended."""

    @property
    def is_loss(self) -> bool:
        """Whether there are records that can't be read."""
        return bool(self.lost_records or self.problem)

    def __str__(self) -> str:
        place = f"{self.stream}[{self.partition}] on node {self.node}"
        if self.problem:
            return f"{place} is damaged and not mended: {self.problem}"
        if not self.lost_records:
            return f"{place}: damage at offset {self.first_offset} was put right, nothing is lost"
        last_offset = self.first_offset + self.lost_records - 1
        records = "1 record" if self.lost_records == 1 else f"{self.lost_records:,} records"
        return f"{place}: damage took {records}, offsets {self.first_offset} to {last_offset}"


async def read_damage(admin: KafkaAdmin, nodes: Iterable[int]) -> list[Damage]:
    """Ask each node; one that does not answer, or refuses, adds nothing."""
    answers = await asyncio.gather(*(_damage_of(admin, node) for node in nodes))
    return [damage for answer in answers for damage in answer]


async def _damage_of(admin: KafkaAdmin, node: int) -> list[Damage]:
    try:
        settings = await admin.describe_settings(node, DAMAGE_SETTING)
        return [
            Damage(
                node,
                one["stream"],
                one["partition"],
                one["first_offset"],
                one["lost_records"],
                one["path"],
                one["problem"],
            )
            for one in json.loads(settings.get(DAMAGE_SETTING) or "[]")
        ]
    except (TidegateError, ValueError, KeyError, TypeError):
        return []
