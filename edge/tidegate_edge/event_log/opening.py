"""Opens the event log's file: checks, repairs, migrates and loads it, or refuses it.

Unreadable data is never deleted or overwritten.
"""

import fcntl
import os
import re
import sqlite3
from collections.abc import Callable, Sequence
from contextlib import closing, suppress
from functools import partial
from pathlib import Path
from typing import Final

import structlog
from crc32c import crc32c

from tidegate_edge.errors import EventLogDamaged, EventLogInUse, EventLogTooNew, WrongEdge
from tidegate_edge.event_log.changes import AddBatchSet
from tidegate_edge.event_log.committer import Committer, is_locked
from tidegate_edge.event_log.event import Damage
from tidegate_edge.event_log.recovery.epochs import begin_epochs
from tidegate_edge.event_log.recovery.salvage import salvage
from tidegate_edge.event_log.resend import acknowledged, kept
from tidegate_edge.event_log.state import LogLimits, LogState, StreamState
from tidegate_edge.event_log.storage import format1, runs, schema
from tidegate_edge.event_log.storage.database import read_only
from tidegate_edge.event_log.storage.packing import unpack_runs
from tidegate_edge.event_log.storage.schema import APPLICATION_ID, SCHEMA_VERSION
from tidegate_edge.event_log.storage.space import Reserve, drop_cached, finish_replacing, is_out_of_space
from tidegate_edge.event_log.storage.wal import hides_commits, wal_of
from tidegate_edge.event_log.transaction import read_notes
from tidegate_runtime.private_files import make_private_directory
from tidegate_wire.identifiers import EventSequence

FILE_NAME: Final = "event-log.db"
_LOCK_NAME: Final = "event-log.lock"
_SUSPECT_NAME: Final = "event-log.check"
_OWN_NAMES: Final = re.compile(r"event-log\..+|(wanted-settings|device-accounts|last-log)\..+|(damaged|replaced)-\d+")

SMALL_BYTES_MAX: Final = 16 * 1024 * 1024
"""A log up to this size is fully checked at every start (a second on an SD card).

A larger one is checked only after a failure.
"""


log = structlog.get_logger()


class DirectoryLock:
    """Keeps a second edge out of a data directory. The kernel releases the lock when the process exits."""

    def __init__(self, directory: Path, *, is_writable: bool = True) -> None:
        """Take the lock.

        Raises:
            EventLogInUse: another process has it.
        """
        self.path = directory / _LOCK_NAME
        self._descriptor = os.open(self.path, (os.O_RDWR | os.O_CREAT if is_writable else 0) | os.O_CLOEXEC, 0o600)
        try:
            fcntl.flock(self._descriptor, fcntl.LOCK_EX | fcntl.LOCK_NB)
        except BlockingIOError:
            os.close(self._descriptor)
            raise EventLogInUse(
                f"another edge runs on {directory}", hint="stop it first, or give this one its own --data-dir"
            ) from None

    def release(self) -> None:
        """Release the lock."""
        os.close(self._descriptor)


def prepare_directory(directory: Path) -> None:
    """Create the data directory, or make an existing one private. Commands and the uplink's password are stored in it.

    Raises:
        OSError: it can't be created.
    """
    make_private_directory(directory, _OWN_NAMES)


def may_exist(directory: Path) -> bool:
    """Whether the directory has an event log, or its disk can't tell."""
    try:
        (directory / FILE_NAME).stat()
    except OSError as error:
        return not isinstance(error, FileNotFoundError)
    return True


def suspect(directory: Path) -> None:
    """Mark the log so that the next start checks all of it, if the disk still accepts the mark."""
    with suppress(OSError):
        (directory / _SUSPECT_NAME).touch()


def check_log(path: Path, edge: str, limits: LogLimits) -> int:
    """Check the log before it is opened, and salvage it if it is damaged. Return the number of lost events.

    Raises:
        EventLogDamaged: it is no event log.
        EventLogTooNew: a later version wrote it.
        WrongEdge: it belongs to another edge.
    """
    for why in ("damaged", "replaced"):
        finish_replacing(path, why)
    if not path.exists():
        return 0
    for file in (path, wal_of(path)):
        try:
            drop_cached(file)
        except OSError:  # the kernel reports an unnoticed write failure only once
            suspect(path.parent)
            drop_cached(file)
    lost_events = _with_reserve(lambda: _check(path, edge), path, limits)
    drop_cached(path)  # reading ahead leaves large folios, and a checkpoint would dirty each whole
    path.with_name(_SUSPECT_NAME).unlink(missing_ok=True)
    return lost_events


def open_log(
    connection: sqlite3.Connection, path: Path, edge: str, streams: Sequence[str], limits: LogLimits
) -> Committer:
    """Create what is missing and load the log's state. Call `check_log` first.

    A stream that is no longer configured keeps its queue, and its events are still forwarded.

    Raises:
        EventLogNeedsRoom: see `format1.convert`.
    """
    _with_reserve(lambda: _prepare(connection, edge, streams), path, limits)
    if format1.unconverted(connection, state := _load(connection)):
        format1.convert(connection, path, edge, state, limits)
    committer = Committer(connection, path, edge, load(connection), limits)
    committer.prepare_files()
    for stream in committer.state.streams.values():
        if not stream.kept_events:  # there can be some from before a downgrade
            _with_reserve(partial(kept.clear_aside, connection, stream), path, limits)
        if not committer.room.needs_size(stream.name):
            stream.stored_bytes = None
        elif stream.stored_bytes is None:
            stream.stored_bytes = runs.stored_bytes(connection, stream, stream.weighed_from)
    assume_implied_batch_sets(connection, committer)
    return committer


def load(connection: sqlite3.Connection) -> LogState:
    """Load the log's state, and begin a new epoch in it.

    Raises:
        sqlite3.DatabaseError: it is damaged, or has events that only a start with a writable disk can convert.
    """
    if format1.unconverted(connection, state := _load(connection)):
        raise sqlite3.DatabaseError("its events of format 1 are not converted yet")
    return begin_epochs(connection, state)


def assume_implied_batch_sets(connection: sqlite3.Connection, committer: Committer) -> None:
    """Add the batch sets that the stored plans imply, because the previous process may have built and sent them."""
    for stream in committer.state.streams.values():
        if (plan := stream.plan) is not None:
            rows = runs.read(connection, stream, stream.first_unbatched, runs.UNLIMITED)
            if len(rows) != stream.unbatched:
                raise Damage(f"{stream.name} has {len(rows)} of its {stream.unbatched} unbatched events")
            implied = AddBatchSet(
                stream=stream.name,
                read_from=stream.first_unbatched,
                first_sequence=EventSequence(rows.sequences[0]),
                last_sequence=EventSequence(rows.sequences[-1]),
                device_partitions=plan.device_partitions,
                producer_id=plan.producer_id,
                producer_epoch=plan.producer_epoch,
                batches=[plan.encode(partition, own) for partition, own in plan.deal(rows).items()],
            )
            committer.defer(implied)


def verify(connection: sqlite3.Connection) -> int:
    """Read a whole log of any format, and return how many events it has.

    Raises:
        sqlite3.DatabaseError: it is damaged.
    """
    (finding,) = connection.execute("PRAGMA quick_check(1)").fetchone()
    if finding != "ok":
        raise Damage(finding)
    (edge,) = connection.execute("SELECT coalesce(max(value), '') FROM meta WHERE key = 'edge'").fetchone()
    if _version(connection) == 1:
        names = connection.execute("SELECT name FROM streams").fetchall()
        return sum(format1.count(connection, edge, f"stream_{name}") for (name,) in names)
    state = _load(connection)
    read_notes(connection)
    counts = {name: runs.verify(connection, stream) for name, stream in state.streams.items()}
    for table, stream in format1.unconverted(connection, state).items():
        counts[stream.name] += format1.count(connection, edge, table, stream.first_kept)
    for name, stream in state.streams.items():
        if counts[name] != stream.events:
            raise Damage(f"{name} has {counts[name]} of its {stream.events} events")
    return state.events


def owner_of(connection: sqlite3.Connection, path: Path) -> str:
    """The edge whose log this is.

    Raises:
        EventLogDamaged: it is no event log.
        EventLogTooNew: a later version wrote it.
    """
    if connection.execute("PRAGMA application_id").fetchone() != (APPLICATION_ID,):
        raise EventLogDamaged(
            f"{path} is an SQLite database of some other program", hint="give the edge a --data-dir of its own"
        )
    version = _version(connection)
    if version > SCHEMA_VERSION:
        raise EventLogTooNew(
            f"{path} has schema version {version}, but this Tidegate reads only versions up to {SCHEMA_VERSION}",
            hint="start the version of Tidegate that wrote it, or a later one",
        )
    owner = connection.execute("SELECT value FROM meta WHERE key = 'edge'").fetchone()
    if owner is None:
        raise Damage("it names no edge")
    return str(owner[0])


def check_owner(connection: sqlite3.Connection, path: Path, edge: str) -> None:
    """Raise `WrongEdge` if the log belongs to another edge, or an error of `owner_of`."""
    if (owner := owner_of(connection, path)) != edge:
        raise WrongEdge(
            f"{path} belongs to the edge {owner!r}, not to {edge!r}",
            hint=f"start it with --id {owner}, or give {edge} a --data-dir of its own",
        )


def _version(connection: sqlite3.Connection) -> int:
    return int(connection.execute("PRAGMA user_version").fetchone()[0])


def _with_reserve[T](work: Callable[[], T], path: Path, limits: LogLimits) -> T:
    """Run the work, and release the reserve for it if the disk is full. SQLite needs a few pages even to read."""
    try:
        return work()
    except sqlite3.OperationalError:
        if not Reserve(path, limits.reserve_bytes).release():
            raise
        return work()


def _check(path: Path, edge: str) -> int:
    is_hot = Path(f"{path}-journal").exists()  # left while it was made or rewritten: only a writer can roll that back
    try:
        with closing(sqlite3.connect(path) if is_hot else read_only(path)) as connection:
            if connection.execute("SELECT count(*) FROM sqlite_master").fetchone() != (0,):
                check_owner(connection, path, edge)
                if path.stat().st_size <= SMALL_BYTES_MAX or path.with_name(_SUSPECT_NAME).exists():
                    verify(connection)
                elif _version(connection) > 1:
                    _load(connection)
            (page_bytes,) = connection.execute("PRAGMA page_size").fetchone()
    except (sqlite3.DatabaseError, UnicodeDecodeError) as error:
        code = getattr(error, "sqlite_errorcode", sqlite3.SQLITE_ERROR)
        if isinstance(error, sqlite3.OperationalError) and code != sqlite3.SQLITE_ERROR:
            raise  # the cause is the disk or a lock, not the file's contents
        return salvage(path, edge, str(error))
    if hides_commits(path, page_bytes):
        return salvage(path, edge, "the write-ahead log has commits after a damaged frame", is_stale=True)
    return 0


def _prepare(connection: sqlite3.Connection, edge: str, streams: Sequence[str]) -> None:
    schema.configure(connection)
    version = _version(connection)
    with connection:
        connection.execute("BEGIN IMMEDIATE")
        if version == 0:
            schema.create(connection, edge)
        elif version == 1:
            format1.migrate(connection, edge)
        elif version < SCHEMA_VERSION:  # later formats only add to formats 2 and 3
            connection.execute(f"PRAGMA user_version = {SCHEMA_VERSION}")
        queues = dict(connection.execute("SELECT stream, id FROM queues"))
        for name in streams:
            if name not in queues:
                queues[name] = len(queues) + 1
                schema.create_queue(connection, StreamState(queues[name], name).row())
        schema.create_views(connection)
    if 0 < version < SCHEMA_VERSION:
        log.info("event_log.migrated", format=SCHEMA_VERSION)
    _change_page_size(connection)


def _change_page_size(connection: sqlite3.Connection) -> None:
    """Rewrite a log that began in format 1 with the current page size.

    This happens at the first start at which the log is small, the disk has room and there is no reader.
    """
    (page_bytes,) = connection.execute("PRAGMA page_size").fetchone()
    if page_bytes == schema.PAGE_BYTES or sum(schema.used_bytes(connection, page_bytes)) > SMALL_BYTES_MAX:
        return
    try:
        connection.executescript(f"PRAGMA journal_mode = DELETE; PRAGMA page_size = {schema.PAGE_BYTES}; VACUUM")
    except sqlite3.OperationalError as error:
        if not (is_out_of_space(error) or is_locked(error)):
            raise
    schema.configure(connection)


def _load(connection: sqlite3.Connection) -> LogState:
    execute = connection.execute
    state = LogState.of(dict(execute("SELECT key, value FROM meta")), execute("PRAGMA page_size").fetchone()[0])
    state.file_bytes, state.free_bytes = schema.used_bytes(connection, state.page_bytes)
    state.streams = {row[1]: StreamState.of(*row) for row in execute("SELECT id, stream, state, crc FROM queues")}
    kept_runs: dict[str, bytes] = {}
    for queue, name, text, crc, data in execute("SELECT * FROM head ORDER BY queue").fetchall():
        if not isinstance(data, bytes) or (queue == 0 and crc != crc32c(data)):
            raise Damage("a row of the table head is corrupted")
        if queue == 0:
            state.notes = data
            continue
        if queue < 0:
            kept_runs[name] = data
            continue
        stream = state.streams[name] = StreamState.of(queue, name, text, crc)
        stream.head = unpack_runs(name, kept_runs.get(name, b"") + data)
        state.head = {**state.head, name: (queue, name, text, crc)}
    for stream in state.streams.values():
        (last,) = execute(f"SELECT max(last_sequence) FROM runs_{stream.queue}").fetchone()
        stream.stored_last = last or 0
        stream.event_bytes = stream.event_bytes or state.log_bytes // max(1, state.events)
        kept.load(connection, stream)
        acknowledged.load(connection, stream)
    state.next_batch = max((batch.number for batch in state.batches), default=0) + 1
    return state
