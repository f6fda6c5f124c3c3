"""Calls a consumer's `on_assign`, `on_revoke` and `on_rewind`."""

import inspect
from collections.abc import Awaitable, Callable, Mapping
from dataclasses import dataclass, field
from typing import Any

from tidegate.checkpoint import Rewind
from tidegate.kafka_settings import Position, check_position
from tidegate_values.event import StreamPartition

Starts = Mapping[StreamPartition, Position] | None
AssignHook = Callable[[list[StreamPartition]], Awaitable[Starts] | Starts]
RevokeHook = Callable[[list[StreamPartition]], object]
RewindHook = Callable[[list[Rewind]], object]


@dataclass(slots=True)
class Hooks:
    """The application's hooks, and the changes that they have not been called with yet."""

    on_assign: AssignHook | None
    on_revoke: RevokeHook | None
    on_rewind: RewindHook | None
    revoked: list[StreamPartition] = field(default_factory=list)
    rewinds: list[Rewind] = field(default_factory=list)

    async def call(self, held: list[StreamPartition]) -> Mapping[StreamPartition, Position]:
        """Call the hooks that are due, and return where `on_assign` starts the held partitions."""
        if self.revoked and self.on_revoke is not None:
            await _result(self.on_revoke(list(self.revoked)))
        self.revoked.clear()
        if self.rewinds and self.on_rewind is not None:
            await _result(self.on_rewind(list(self.rewinds)))
        self.rewinds.clear()
        starts: Starts = await _result(self.on_assign(list(held))) if held and self.on_assign is not None else None
        for position in (starts or {}).values():
            check_position(position)
        return starts or {}


async def _result(returned: Any) -> Any:
    """Return the result of a hook, awaiting it if the hook is async."""
    return await returned if inspect.isawaitable(returned) else returned
