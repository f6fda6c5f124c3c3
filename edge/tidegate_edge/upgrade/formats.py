"""Keeps a version on trial from writing what the previous version can't read. It does no I/O.

Before an upgrade, the running edge saves its `READS`. The new version compares its `WRITES_ON_TRIAL` with them before
it opens any file, and exits if one is newer. The site then rolls back with its files untouched.

So a new format reaches sites in one of two ways. Either one release learns to read it, and a later release writes it.
Or the migration waits while `installer.State.read().may_roll_back`, and `WRITES_ON_TRIAL` keeps the old number.
"""

import re
from collections.abc import Mapping
from typing import Final

from tidegate_edge.configuration import accounts, stored
from tidegate_edge.event_log.storage.schema import SCHEMA_VERSION
from tidegate_wire.errors import RefusedError

READS: Final = {
    "event log": SCHEMA_VERSION,
    "device accounts": accounts.FORMAT,
    "desired configuration": stored.FORMAT,
    "kept events": 1,
}
"""The newest format of each file that this version reads. The edge can do without its other files."""
WRITES_ON_TRIAL: Final = dict(READS)

KEPT_BYTES_FOR_OLD_VERSION: Final = 64 * 1024 * 1024
"""The most kept events that are left to a version that keeps none.

It deletes them all in its first commit, for which devices wait: ten seconds for a gigabyte, and longer on an SD card.
"""
_LAST_WITHOUT_KEPT_EVENTS: Final = (0, 3, 0)


def lacks_kept_events(version: str) -> bool:
    """Whether a version is a release that keeps no delivered events. Builds after that release have a suffix."""
    release = re.fullmatch(r"(\d{1,9})\.(\d{1,9})\.(\d{1,9})", version)
    return release is not None and tuple(map(int, release.groups())) <= _LAST_WITHOUT_KEPT_EVENTS


def check_rollback_is_safe(previous_reads: Mapping[str, int]) -> None:
    """Raise `RefusedError` if this version would write a format that the previous one does not read.

    The previous version ignores a kind of file that it does not know.
    """
    for name, written in WRITES_ON_TRIAL.items():
        if written > previous_reads.get(name, written):
            raise RefusedError(
                f"this version writes its {name} in format {written}, which the previous version can't read, so a "
                "rollback would not be safe; upgrade to an earlier release first (see the changelog)"
            )
