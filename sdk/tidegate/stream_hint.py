"""Suggests stream names to a user who asked for one that does not exist."""

import difflib
from collections.abc import Iterable
from typing import Final

_STREAMS_NAMED_MAX: Final = 10
"""The most streams that a hint names, so that it stays a line or two long."""


def streams_hint(requested: str, streams: Iterable[str]) -> str:
    """Return a hint that lists the existing streams, the likeliest match first."""
    named = sorted(stream for stream in streams if not stream.startswith("__"))
    if not named:
        return "it has no streams yet: a stream is created by its first event"
    near = difflib.get_close_matches(requested, named, _STREAMS_NAMED_MAX)
    shown = list(dict.fromkeys((*near, *named)))
    more = f" and {len(shown) - _STREAMS_NAMED_MAX} more" if len(shown) > _STREAMS_NAMED_MAX else ""
    return f"it has {', '.join(shown[:_STREAMS_NAMED_MAX])}{more}"
