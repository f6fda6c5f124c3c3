"""Names the stream that holds a gateway's mappings. `tidegate.mapping_records` has the format of its records."""

from __future__ import annotations

from typing import Final

MAPPINGS_STREAM: Final = "tidegate.mappings"
