"""Makes the records of database dumps, without a database."""

from pathlib import Path

from tidegate_admin.recovery.backup.database.dumps import Dump, Record
from tidegate_runtime.disks.rates import DAY_MS


def dump(backup, size_bytes=10, *, database="sensors", rows=None):
    """`rows` has the number of readings by the day on which they were received."""
    days = [[day * DAY_MS, count] for day, count in (rows or {}).items()]
    record = Record(
        name=database,
        port=5432,
        is_pooled=False,
        sinks=[f"sink-postgres_{database}"],
        time_ms=0,
        major_version=15,
        extensions={},
        identity="",
        has_events=bool(rows),
        tables={"readings": {"days": days, "kept_from_ms": 0}},
        database_bytes=0,
        size_bytes=size_bytes,
        sha256s={},
    )
    return Dump(Path(backup, f"database-{database}"), record)


def write_dump(backup, **fields):
    (written := dump(backup, **fields)).path.mkdir(parents=True)
    written.complete()
    return written
