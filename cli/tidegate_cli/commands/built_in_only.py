"""Stops a command that manages the built-in core's nodes before it changes another Kafka cluster."""

from __future__ import annotations

from typing import TYPE_CHECKING

from tidegate_wire.errors import RefusedError

if TYPE_CHECKING:
    from tidegate.kafka_admin import KafkaAdmin


async def require_built_in_core(admin: KafkaAdmin, command: str, *, kafka_tool: str) -> None:
    """Raise `RefusedError` unless the cluster is the built-in core."""
    if not await admin.is_built_in_core():
        raise RefusedError(
            f"`tidegate {command}` is for the built-in core only, and this is another Kafka cluster",
            hint=f"use Apache Kafka's {kafka_tool}; nothing was changed",
        )
