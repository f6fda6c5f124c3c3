"""Defines the topic settings that every stream of events is created with."""

from __future__ import annotations

from typing import Final

ANY_EVENT_TIME: Final = {"message.timestamp.after.max.ms": str(2**63 - 1)}
"""Apache Kafka 4 refuses a whole batch for one event that is an hour ahead, and devices' clocks are often wrong.
Until 3.5 it had no such setting, and no such limit."""
