"""Wraps one aiosqlite connection, and runs whole functions on its thread."""

import asyncio
import socket
import sqlite3
from collections import deque
from collections.abc import Callable, Sequence
from functools import partial
from pathlib import Path
from typing import Any, Final
from urllib.parse import quote

import aiosqlite

from tidegate_edge.errors import EventLogClosed
from tidegate_runtime.tasks import spawn_awaited

BUSY_TIMEOUT_S: Final = 1.0
"""How long a transaction waits for another process's lock, before the writer says so in the log and tries again."""

_CACHED_STATEMENTS: Final = 128


Statement = tuple[str, Sequence[object]]
"""An SQL statement, and the values of its placeholders."""
Done = Callable[[Any, Exception | None], None]
"""A callback that gets a function's result, or its exception."""


def read_only(path: Path, *, is_immutable: bool = False) -> sqlite3.Connection:
    """A connection for the caller's thread that changes nothing in the file, not even when it is closed.

    Even a reader creates a write-ahead log and its index, unless the file `is_immutable`. Then it ignores them.
    """
    return sqlite3.connect(
        f"file:{quote(str(path))}?mode=ro&immutable={is_immutable:d}", uri=True, isolation_level=None
    )


class Database:
    """A connection that runs a whole transaction with one switch to its thread and back.

    With one switch per statement, each could wait a full switch interval for the GIL while the event loop is busy.
    """

    def __init__(self, connection: aiosqlite.Connection, bell: tuple[socket.socket, socket.socket]) -> None:
        self._connection = connection
        # aiosqlite's public interface runs only one statement at a time. These are the internals that it uses for that.
        self._jobs, self._sqlite = connection._tx, connection._conn
        self._loop = asyncio.get_running_loop()
        self._outcomes: deque[tuple[Done, Any, Exception | None]] = deque()
        self._closing: asyncio.Task[None] | None = None
        self._bell, self._button = bell
        self._loop.add_reader(self._bell, self._deliver)

    @classmethod
    async def open(cls, path: Path, options: str) -> Database:
        """Connect with the options of an SQLite URI, such as `mode=ro`.

        Raises:
            sqlite3.Error: the file can't be opened.
        """
        connecting = aiosqlite.connect(
            f"file:{quote(str(path))}?{options}",
            uri=True,
            timeout=BUSY_TIMEOUT_S,
            isolation_level=None,
            cached_statements=_CACHED_STATEMENTS,
        )
        bell = socket.socketpair()
        try:
            return cls(await connecting, bell)
        except BaseException:
            for end in bell:
                end.close()
            raise

    def submit(self, function: Callable[[], object], done: Done) -> None:
        """Run `function` on the connection's thread, then `done` on the event loop, as the first thing that it does."""

        def job() -> None:
            try:
                self._outcomes.append((done, function(), None))
            except Exception as error:
                self._outcomes.append((done, None, error))
            self._button.send(b"!")

        if self._closing is not None:
            raise EventLogClosed("the event log is closed")
        self._jobs.put((None, job))

    async def run[T](self, function: Callable[[sqlite3.Connection], T]) -> T:
        """Run `function` on the connection's thread, to its end even if the caller is cancelled."""
        outcome: asyncio.Future[T] = self._loop.create_future()
        self.submit(lambda: function(self._sqlite), partial(resolve, outcome))
        return await outcome

    async def close(self) -> None:
        """End the connection and its thread, which would otherwise keep the process from ending."""
        self._closing = self._closing or spawn_awaited(self._close())
        await asyncio.shield(self._closing)

    async def _close(self) -> None:
        try:
            await self._connection.close()
        finally:
            while self._outcomes:
                self._deliver()
            self._loop.remove_reader(self._bell)
            self._bell.close()
            self._button.close()

    def _deliver(self) -> None:
        self._bell.recv(1)
        done, result, error = self._outcomes.popleft()
        done(result, error)


def resolve[T](future: asyncio.Future[T], result: T, error: Exception | None = None) -> None:
    """Pass the result to the caller, if it still waits."""
    if future.done():
        return
    if error is None:
        future.set_result(result)
    else:
        future.set_exception(error)
