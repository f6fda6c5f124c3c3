"""Names the streams that hold a gateway's mappings. `tidegate.mapping_records` has the format of a mapping."""

import hashlib
import re
from collections.abc import Container
from typing import Final

MAPPINGS_STREAM: Final = "tidegate.mappings"
COPY_PREFIX: Final = "tidegate.mappings."
"""A login that may read only some streams has a stream of its own, with the mappings that its events need."""
READERS_STREAM: Final = "tidegate.fleet.readers"
"""Its keys are the names of those copies. A value lists the streams, and the prefixes with *, that the login reads."""
NOTICED_S: Final = 5.0
"""A reader delivers no event without having looked for the mappings' stream within this time. So the command that
creates the stream waits this long, and every later event gets the mapping."""

_PLAIN_NAME: Final = re.compile(r"[A-Za-z0-9][A-Za-z0-9-]{0,63}")


def copy_stream(login: str) -> str:
    """Return the name of a login's copy. Kafka takes `.` and `_` for equal in a topic's name, and allows few others."""
    return COPY_PREFIX + (
        login if _PLAIN_NAME.fullmatch(login) else f"-{hashlib.sha256(login.encode()).hexdigest()[:32]}"
    )


def source_among(listed: Container[str], login: str | None) -> str | None:
    """Return the stream from which a login gets its mappings, or None if the gateway has none."""
    return next((one for one in (login and copy_stream(login), MAPPINGS_STREAM) if one and one in listed), None)
