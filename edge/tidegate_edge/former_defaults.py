"""Gives an existing site the larger default limits of 0.2.0, so that an upgrade never lowers them.

A new event log records that its site began with the smaller defaults. The logs of 0.2.0 and 0.3.0 can't be told apart,
so every log without that record gets the larger ones (ADR 0036). Nothing here writes to the log.
"""

from __future__ import annotations

import sqlite3
from contextlib import closing, suppress
from typing import Final

from tidegate_edge.event_log.opening import FILE_NAME
from tidegate_edge.event_log.storage.database import read_only
from tidegate_edge.event_log.storage.schema import has_small_defaults
from tidegate_edge.event_log.storage.wal import wal_of
from tidegate_edge.settings import EdgeSettings

FORMER_DEFAULTS: Final = {
    "sessions_max": 20_000,
    "retained_messages_max": 100_000,
    "retained_bytes_max": 32 * 2**20,
    "queue_total_bytes_max": 64 * 2**20,
}


def kept_defaults(settings: EdgeSettings, connection: sqlite3.Connection) -> dict[str, int]:
    """Return the former defaults that apply to the site with this log. A setting that was given is left out."""
    if has_small_defaults(connection):
        return {}
    return {name: value for name, value in FORMER_DEFAULTS.items() if name not in settings.model_fields_set}


def read_kept_defaults(settings: EdgeSettings) -> dict[str, int] | None:
    """As `kept_defaults`, from the data directory of a running or stopped edge. None if the log can't be read."""
    path = settings.data_dir.absolute() / FILE_NAME
    try:
        path.stat()
        if wal_of(path).exists():
            with suppress(sqlite3.OperationalError), closing(read_only(path)) as connection:
                return kept_defaults(settings, connection)
        with closing(read_only(path, is_immutable=True)) as connection:
            return kept_defaults(settings, connection)
    except (FileNotFoundError, NotADirectoryError):
        return {}
    except (OSError, sqlite3.Error, UnicodeDecodeError):
        return None
