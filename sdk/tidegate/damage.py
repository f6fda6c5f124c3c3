"""Reads the core nodes' reports of damaged data. Other Kafka clusters report none."""

import asyncio
import json
from collections.abc import Iterable
from dataclasses import dataclass
from typing import Final

from tidegate_wire.errors import TidegateError
lazy from tidegate.kafka_admin import KafkaAdmin

DAMAGE_SETTING: Final = "tidegate.damage"


@dataclass(frozen=True, slots=True)
class Damage:
    """One damaged range in a node's replica of a partition."""

    node: int
    stream: str
    partition: int
    first_offset: int
    """The first damaged offset, or -1 if the damage is not repaired."""
    lost_records: int
    """How many offsets from `first_offset` on have lost their records; 0 if the node repaired everything."""
    path: str
    """The path on the node of the data that was set aside, or else of the partition."""
    problem: str = ""
    """What is wrong, as long as the damage is not repaired."""

    @property
    def is_loss(self) -> bool:
        """Whether there are records that can't be read."""
        return bool(self.lost_records or self.problem)

    def __str__(self) -> str:
        where = f"{self.stream}[{self.partition}] on node {self.node}"
        if self.problem:
            return f"{where} is damaged and not repaired: {self.problem}"
        if not self.lost_records:
            return f"{where}: damage at offset {self.first_offset} was repaired, nothing is lost"
        last_offset = self.first_offset + self.lost_records - 1
        records = "1 record" if self.lost_records == 1 else f"{self.lost_records:,} records"
        return f"{where}: damage destroyed {records}, offsets {self.first_offset} to {last_offset}"


async def read_damage(admin: KafkaAdmin, nodes: Iterable[int]) -> list[Damage]:
    """Collect the damage reports of these nodes. A node that does not answer, or refuses, is skipped."""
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
    except TidegateError, ValueError, KeyError, TypeError:
        return []
