"""Keeps a version on trial from writing what the previous version can't read. It does no I/O.

Before an upgrade, the running edge saves its `READS`. The new version compares its `WRITES_ON_TRIAL` with them before
it opens any file, and exits if one is newer. The site then rolls back with its files untouched.

So a new format reaches sites in one of two ways. Either one release learns to read it, and a later release writes it.
Or the migration waits while `installer.State.read().may_roll_back`, and `WRITES_ON_TRIAL` keeps the old number.
"""

from collections.abc import Mapping
from typing import Final

from tidegate_edge.configuration import accounts, stored
from tidegate_edge.event_log.storage.schema import SCHEMA_VERSION
from tidegate_wire.errors import RefusedError
from tidegate_wire.uplink.upgrade import is_later

READS: Final = {
    "event log": SCHEMA_VERSION,
    "device accounts": accounts.FORMAT,
    "desired configuration": stored.FORMAT,
    "kept events": 1,
}
"""The newest format of each file that this version reads. The edge can do without its other files."""
WRITES_ON_TRIAL: Final = dict(READS)

OLDEST_DOWNGRADE: Final = "0.6.0"
"""The oldest release that is known to read everything that this version writes."""


def check_downgrade_is_safe(version: str) -> None:
    """Raise `RefusedError` if the site is asked to install a version that may not read its files."""
    if is_later(OLDEST_DOWNGRADE, version):
        raise RefusedError(f"{version} may not read this site's data; the oldest version for it is {OLDEST_DOWNGRADE}")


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
