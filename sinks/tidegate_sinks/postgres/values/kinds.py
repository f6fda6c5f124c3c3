"""Stores the kinds that mappings declare for the series, inside the caller's transaction."""

from __future__ import annotations

from collections.abc import Sequence

from tidegate_sinks.postgres.database import Connection
from tidegate_sinks.postgres.tables.schema import Schema
from tidegate_sinks.postgres.value_rows import Series


async def store_kinds(connection: Connection, schema: Schema, all_series: Sequence[Series], *, is_remap: bool) -> None:
    """Store the kinds of the series' values."""
