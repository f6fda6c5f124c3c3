"""Gives an existing site its former defaults, so that an upgrade neither lowers its limits nor raises its traffic.

A new event log records that its site began with the smaller defaults. The logs of 0.2.0 and 0.3.0 can't be told apart,
so every log without that record gets the larger ones (ADR 0036). In the same way, a log of 0.4.0 or earlier keeps the
long commit pauses on any disk (ADR 0051). Nothing here writes to the log.
"""

import sqlite3
from collections.abc import Callable
from contextlib import closing, suppress
from functools import partial
from typing import Final

from tidegate_edge.event_log.commit_policy import LOW_LATENCY
from tidegate_edge.event_log.opening import FILE_NAME
from tidegate_edge.event_log.storage.database import read_only
from tidegate_edge.event_log.storage.disk_kind import Disk
from tidegate_edge.event_log.storage.schema import has_short_pauses, has_small_defaults, was_open_by_default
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
    return _read(settings, partial(kept_defaults, settings), without_log=dict[str, int]())


def keeps_long_pauses(settings: EdgeSettings, disk: Disk, connection: sqlite3.Connection) -> bool:
    """Whether the site with this log has longer commit pauses than a new site with its settings and its disk."""
    is_default = settings.commit_interval_ms_max is None and settings.commit_policy(disk) == LOW_LATENCY
    return is_default and not has_short_pauses(connection)


def describe_site_commits(settings: EdgeSettings) -> str:
    """As `describe_commits`, for the site in the data directory of a running or stopped edge."""
    disk = settings.disk()
    is_kept = _read(settings, partial(keeps_long_pauses, settings, disk), without_log=False)
    doubt = "; the event log can't be read, and an upgraded site may keep longer pauses" if is_kept is None else ""
    return settings.describe_commits(disk, keeps_long_pauses=bool(is_kept)) + doubt


def ran_open_by_default(settings: EdgeSettings) -> bool | None:
    """Whether a version that was open by default has run last on the data directory. None if the log can't be read."""
    return _read(settings, was_open_by_default, without_log=False)


def _read[T](settings: EdgeSettings, query: Callable[[sqlite3.Connection], T], *, without_log: T) -> T | None:
    path = settings.data_dir.absolute() / FILE_NAME
    try:
        path.stat()
        if wal_of(path).exists():
            with suppress(sqlite3.OperationalError), closing(read_only(path)) as connection:
                return query(connection)
        with closing(read_only(path, is_immutable=True)) as connection:
            return query(connection)
    except FileNotFoundError, NotADirectoryError:
        return without_log
    except OSError, sqlite3.Error, UnicodeDecodeError:
        return None
