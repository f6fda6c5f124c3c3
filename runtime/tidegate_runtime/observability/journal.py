"""Marks lines on stderr with their priority, if stderr is systemd's journal (sd-daemon(3))."""

import os
from contextlib import suppress
from typing import Final

_PRIORITIES: Final = {"critical": 2, "error": 3, "hint": 3, "warning": 4, "note": 5, "info": 6, "debug": 7}
"""A hint belongs to the error before it, so `journalctl -p err` shows both."""


def is_journal() -> bool:
    """Whether stderr is the journal. A child process inherits the variable, but may have another stderr."""
    with suppress(OSError):
        status = os.fstat(2)
        return os.environ.get("JOURNAL_STREAM") == f"{status.st_dev}:{status.st_ino}"
    return False


def with_priority(text: str, level: str) -> str:
    """Put a level's priority before each line. An unknown level counts as info."""
    prefix = f"<{_PRIORITIES.get(level, _PRIORITIES['info'])}>"
    return prefix + text.replace("\n", f"\n{prefix}")
