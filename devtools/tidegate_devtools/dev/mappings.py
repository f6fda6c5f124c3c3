"""Saves the user's mappings in the core of `tidegate dev`, as `tidegate mapping set --toml` does."""

import asyncio
import time
from collections.abc import Sequence
from typing import Final

from tidegate.kafka_admin import KafkaAdmin
from tidegate_admin.mappings.changes import MappingRegistry
from tidegate_devtools.dev.process_supervisor import Tell
from tidegate_devtools.local.core_access import CoreAccess
from tidegate_devtools.local.processes import READY_TIMEOUT_S
from tidegate_values.mappings import TopicMapping
from tidegate_wire.errors import UnreachableError

_RETRY_S: Final = 0.2


async def save_mappings(core: CoreAccess, mappings: Sequence[TopicMapping], tell: Tell) -> bool:
    """Save the mappings once the nodes have elected their leaders. Return whether that has changed any.

    Raises:
        TidegateError: the core does not answer in time, or refuses the mappings.
    """
    deadline_s = time.monotonic() + READY_TIMEOUT_S
    async with KafkaAdmin(core.addresses, login=core.login()) as admin:
        while True:
            registry = MappingRegistry(admin)
            try:
                plan = await registry.change(lambda plan: plan.replace(mappings), has_readers=False)
                break
            except UnreachableError:
                if time.monotonic() > deadline_s:
                    raise
                await asyncio.sleep(_RETRY_S)
    for notice in registry.notices:
        if notice.kind == "warning":  # the notes are about readers that already run, and none does
            tell(f"warning: {notice.text}")
    if others := sorted(plan.mappings.keys() - {mapping.topic for mapping in mappings}):
        tell(f"earlier mappings apply too, until you run `tidegate mapping remove`: {', '.join(map(repr, others))}")
    return any(change.before != change.after for change in plan.changes())
