"""The parts' log files, bounded: a part keeps its file open for appending, so it is emptied in place."""

from __future__ import annotations

import os
import shutil
from pathlib import Path
from typing import Final

LOG_BYTES_MAX: Final = 8 * 1024 * 1024
"""Weeks of a healthy part; with the one before, two such files a part."""


def bound_log(path: Path) -> None:
    """Begin a log anew that has grown too long; what it held is kept as PATH.1 until the next time."""
    if not path.exists() or path.stat().st_size <= LOG_BYTES_MAX:
        return
    shutil.copyfile(path, path.with_name(f"{path.name}.1"))
    os.truncate(path, 0)
