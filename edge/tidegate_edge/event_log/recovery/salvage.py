"""Builds a new event log from the intact parts of a damaged one, with loss records for the rest.

The damaged files are kept. Runs and states contain their stream's name and a checksum, so they can be found on any
page, even if the pages that pointed to them are lost. Rows of format 1 have neither, and are found only where their
table is intact.
"""

import sqlite3
import time
from collections import defaultdict
from collections.abc import Iterable, Iterator
from contextlib import ExitStack, closing, suppress
from itertools import islice
from pathlib import Path
from typing import Any, Final

import structlog
from crc32c import crc32c

from tidegate_edge.errors import EventLogDamaged
from tidegate_edge.event_log.event import NO_ROWS, Damage, EventEncoder, Rows
from tidegate_edge.event_log.recovery.duplicates import mark_rolled_back
from tidegate_edge.event_log.recovery.pages import Pages
from tidegate_edge.event_log.state import LogLimits, LogState, StreamState
from tidegate_edge.event_log.storage import format1, runs, schema
from tidegate_edge.event_log.storage.database import read_only
from tidegate_edge.event_log.storage.packing import check_run, unpack_runs
from tidegate_edge.event_log.storage.space import replace_database
from tidegate_edge.event_log.transaction import Transaction, read_notes
from tidegate_runtime.private_files import create_private_file
from tidegate_wire.identifiers import EventSequence
from tidegate_wire.uplink.event import LOSS_STREAM

REASON: Final = "damaged: the event log could not be read"

_PAGE_SIZES: Final = (schema.PAGE_BYTES, 4096)
_OWN_TABLES: Final = frozenset({"meta", "queues", "head", "notes", "refused_batches", "streams", "batches"})
_UNREADABLE: Final = (sqlite3.DatabaseError, ValueError, TypeError)
_FORMAT1_ROWS: Final = 128

log = structlog.get_logger()


def salvage(path: Path, edge: str, finding: str, *, is_stale: bool = False) -> int:
    """Replace the log at `path`, which must not be open, and return how many events are lost.

    `is_stale` means that SQLite sees the log as it was some commits ago.

    Raises:
        EventLogDamaged: nothing of an event log is found in it.
        sqlite3.Error, OSError: the new log can't be written; nothing was changed.
    """
    partial = Path(f"{path}.partial")
    partial.unlink(missing_ok=True)
    try:
        with ExitStack() as stack:
            old = stack.enter_context(closing(read_only(path)))
            old.execute("PRAGMA writable_schema = ON")  # reads a file that is shorter than its header says
            candidates = (_IntactData(Pages(path, size, stack), old, edge) for size in _PAGE_SIZES)
            remains = next((remains for remains in candidates if remains.streams), None)
            if remains is None:
                raise EventLogDamaged(
                    f"{path} is damaged, and no event is found in it: {finding}",
                    hint="nothing was changed. To continue with an empty log, move the directory away and restart "
                    "the edge",
                )
            create_private_file(partial)
            new = stack.enter_context(closing(sqlite3.connect(partial, isolation_level=None)))
            new.executescript(
                f"PRAGMA journal_mode = MEMORY; PRAGMA page_size = {schema.PAGE_BYTES};"
                " PRAGMA auto_vacuum = INCREMENTAL; BEGIN"
            )
            schema.create(new, edge, is_new_site=False)
            _copy_tables(old, new, with_hosts=not is_stale)
            # The loss records that follow belong to none of the old epochs, and a stale table may lack the newest.
            unsure = f"epochs {'*' if is_stale else LOSS_STREAM}"
            new.execute("DELETE FROM meta WHERE key GLOB ? OR key GLOB 'renumbering *'", (unsure,))
            host_bytes, _ = schema.used_bytes(new, schema.PAGE_BYTES)
            new.execute("REPLACE INTO meta VALUES ('host_bytes', ?)", (host_bytes,))
            kept, lost = _rebuild(remains, new, edge)
            new.execute("COMMIT")
        mark_rolled_back(path.parent)
        replace_database(path, partial, "damaged")
    finally:
        partial.unlink(missing_ok=True)
    hint = f"the old files are in {path.parent}/damaged-N, and can be deleted; the SD card may be worn out"
    log.error("event_log.salvaged", finding=finding, kept_events=kept, lost_events=lost, hint=hint)
    return lost


class _IntactData:
    """The intact parts of a damaged file."""

    def __init__(self, pages: Pages, old: sqlite3.Connection, edge: str) -> None:
        self.streams: dict[str, StreamState] = {}
        self.is_end_known = False
        """Whether the head was found, without which the newest events may be missing unnoticed."""
        self._pages = pages
        self._encoder = EventEncoder(edge)
        self._runs: dict[str, list[tuple[int, int, int]]] = defaultdict(list)
        """The first sequence, page and rowid of each run."""
        self._format1_roots: dict[str, int] = {}
        for page in pages:
            for row in pages.rows(page):
                with suppress(Damage):
                    self._take(page, row)
        with suppress(*_UNREADABLE):
            if old.execute("PRAGMA page_size").fetchone() == (pages.page_bytes,):
                self._find_format1(old)
        for name, found in self._runs.items():
            found.sort()
            self.streams.setdefault(name, StreamState(0, name, first_unbatched=EventSequence(found[0][0])))

    def events(self, name: str) -> Iterator[Rows]:
        """Yield the events in order.

        Free pages are read too, so an event may appear twice, or may have left the log already.
        """
        rows = self._pages.table(self._format1_roots.get(name, 0))
        while some := list(islice(rows, _FORMAT1_ROWS)):
            whole = NO_ROWS
            for row in some:
                with suppress(Damage):
                    if row[0] < self.streams[name].next_sequence and (not whole or row[0] > whole.sequences[-1]):
                        whole += format1.encode(self._encoder, [row])
            yield whole
        for _, page, rowid in self._runs.get(name, ()):
            for row in self._pages.rows(page):
                with suppress(Damage):
                    if row[:2] == [rowid, name]:
                        yield unpack_runs(name, row[-1])

    def _take(self, page: int, row: list[Any]) -> None:
        match row:
            case [0, None, None, int(), bytes()]:
                self.is_end_known = True
            case [int(queue), str(name), str(text), int(crc), last]:
                is_head = isinstance(last, bytes)
                try:
                    stream = StreamState.of(queue, name, text, crc)
                except Damage:
                    self.is_end_known &= not is_head
                else:
                    known = self.streams.setdefault(name, stream)
                    if is_head or (stream.next_sequence, -stream.events) > (known.next_sequence, -known.events):
                        self.streams[name] = stream
        match row:
            case [int(rowid), str(name), _, _, bytes(run)]:
                first, _, _ = check_run(name, run)
                self._runs[name].append((first, page, rowid))

    def _find_format1(self, old: sqlite3.Connection) -> None:
        roots = dict(old.execute("SELECT name, rootpage FROM sqlite_master WHERE type = 'table'"))
        self._format1_roots = {name: roots.get(f"format1_{stream.queue}", 0) for name, stream in self.streams.items()}
        for table, root in roots.items():
            if (name := table.removeprefix("stream_")) == table:
                continue
            self._format1_roots[name] = root
            last = max((row[0] for row in self._pages.table(root)), default=0)
            stream = StreamState(0, name, next_sequence=EventSequence(last + 1))
            with suppress(*_UNREADABLE):
                stream = format1.load_stream(old, 0, name, last)
            found = (row[0] for row in self._pages.table(root) if row[0] >= stream.first_unbatched)
            first = min(next(found, runs.UNLIMITED), stream.next_sequence - stream.unbatched)
            stream.first_unbatched = EventSequence(max(first, stream.first_unbatched))
            self.streams[name] = stream


def _rebuild(remains: _IntactData, new: sqlite3.Connection, edge: str) -> tuple[int, int]:
    """Fill the new log, and return how many events are kept and how many are lost."""
    now_ms = time.time_ns() // 1_000_000
    state = LogState.of(dict(new.execute("SELECT key, value FROM meta")), schema.PAGE_BYTES)
    state.streams = {LOSS_STREAM: StreamState(0, LOSS_STREAM)} | remains.streams
    gaps = {}
    for queue, (name, stream) in enumerate(state.streams.items(), start=1):
        # Delivered events are not kept: on a free page, they look like events that were dropped or refused.
        stream.queue, stream.stored_bytes, stream.kept_events = queue, None, 0
        schema.create_queue(new, stream.row())
        gaps[name] = _refill(new, stream, remains.events(name), now_ms)
        new.execute("REPLACE INTO queues (id, stream, state, crc) VALUES (?, ?, ?, ?)", stream.row())
    transaction = Transaction(new, state, EventEncoder(edge), LogLimits(), now_ms)
    for name, stream in state.streams.items():
        for first, last in gaps[name]:
            transaction.add_loss(name, first, last, last - first + 1, why="damaged", reason=REASON)
        if not remains.is_end_known and name != LOSS_STREAM:
            reason = f"{REASON}; events from {stream.next_sequence} on, if there were any, are missing uncounted"
            transaction.add_loss(name, 0, 0, 0, why="damaged", reason=reason)
    transaction.finish(copies_states=True)
    transaction.write()
    return state.events, transaction.state.lost_events - state.lost_events


def _refill(new: sqlite3.Connection, stream: StreamState, found: Iterable[Rows], now_ms: int) -> list[tuple[int, int]]:
    """Store what the stream still had of `found`, and correct its state; returns the ranges that are missing."""
    cuts = sorted({(batch.first_sequence, batch.last_sequence) for batch in stream.batches})
    following: dict[tuple[int, int], int] = {
        span: span[0] for span in (*cuts, (stream.first_unbatched, runs.UNLIMITED))
    }
    counts = dict.fromkeys(following, 0)
    gaps: list[tuple[int, int]] = []
    for rows in found:
        for span in counts:
            for run in rows.between(following[span], span[1]).runs():
                if run.sequences[0] > following[span]:
                    gaps.append((following[span], run.sequences[0] - 1))
                runs.put_back(new, stream, run, now_ms)
                following[span] = run.sequences[-1] + 1
                counts[span] += len(run)
    end = EventSequence(max(stream.next_sequence, *following.values()))
    gaps += [(first, min(last, end - 1)) for (_, last), first in following.items() if first <= min(last, end - 1)]
    if (end, sum(counts.values())) == (stream.next_sequence, stream.events):
        return []
    stream.next_sequence, stream.events = end, sum(counts.values())
    stream.is_batch_set_implied = False
    for span in cuts:
        if counts[span] != sum(batch.record_count for batch in stream.batches if batch.first_sequence == span[0]):
            # The batch can't be resent unchanged. Its remaining events and all later ones are batched again, which may
            # cause duplicates.
            stream.batches = tuple(batch for batch in stream.batches if batch.first_sequence < span[0])
            stream.first_unbatched = span[0]
            break
    return sorted(gaps)


def _copy_tables(old: sqlite3.Connection, new: sqlite3.Connection, *, with_hosts: bool) -> None:
    """Copy the other tables, as far as they can be read.

    The broker's tables and notes are only valid together, so all or none are copied.
    """
    for table in ("meta", "refused_batches"):
        with suppress(*_UNREADABLE):
            _copy_rows(old, new, table)
    if not with_hosts:
        return
    new.execute("SAVEPOINT host")
    try:
        for kind, table, sql in old.execute("SELECT type, tbl_name, sql FROM sqlite_master").fetchall():
            is_own = table in _OWN_TABLES or table.startswith(("runs_", "format1_", "stream_", "sqlite_"))
            if kind != "view" and sql and not is_own:
                new.execute(sql)
                if kind == "table":
                    _copy_rows(old, new, table)
        if schema.has_table(old, "head"):
            _copy_rows(old, new, "notes")
            newest = old.execute("SELECT crc, data FROM head WHERE queue = 0 AND crc != ?", (crc32c(b""),))
            new.executemany("INSERT INTO notes (crc, data) VALUES (?, ?)", newest)
            read_notes(new)
    except _UNREADABLE as error:
        new.execute("ROLLBACK TO host")
        log.warning("event_log.sessions_lost", reason=str(error))


def _copy_rows(old: sqlite3.Connection, new: sqlite3.Connection, table: str) -> None:
    rows = old.execute(f'SELECT * FROM "{table}"')
    new.executemany(f'REPLACE INTO "{table}" VALUES ({",".join("?" * len(rows.description))})', rows)
