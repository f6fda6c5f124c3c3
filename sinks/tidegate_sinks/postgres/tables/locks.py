"""The keys of the advisory locks that the sinks of one table share. `Schema.statement` fills in the name."""

from typing import Final

UPKEEP_LOCK: Final = "hashtext('tidegate sink: upkeep'), hashtext({events_name})"
SERIES_LOCK: Final = "hashtext('tidegate sink: series'), hashtext({events_name})"
"""Writers share this lock, so that no series is deleted while it gets a value, and no partition is replaced."""
HOURS_LOCK: Final = "hashtext('tidegate sink: hours'), hashtext({events_name})"
"""Writers of past hours share this lock, so that no hour is closed or packed while it gets a value."""
LOCK_COMPLETE: Final = "SELECT pg_advisory_xact_lock(hashtext('tidegate sink: complete'), hashtext({events_name}))"
"""A statement that comes before any change of the complete times."""
LOCK_CREATION: Final = "SELECT pg_advisory_xact_lock(hashtext('tidegate sink: create tables'))"
"""A statement that comes before the tables are created or upgraded."""
