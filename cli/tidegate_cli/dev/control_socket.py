"""The socket in the data directory through which a running `tidegate dev` takes commands; its owner alone gets in.

A socket's path may have no more than some hundred bytes, so it is reached through the open directory, whatever that is
called (/proc/self/fd).
"""

from __future__ import annotations

import asyncio
import os
import socket
from collections.abc import AsyncIterator, Awaitable, Callable, Iterator
from contextlib import asynccontextmanager, contextmanager
from pathlib import Path
from typing import Any, Final

from tidegate_cli.dev import control
from tidegate_cli.dev.errors import CommandRefusedError, NotRunningError

CONNECTIONS_MAX: Final = 16
"""At once; a terminal has one for the moment of a command."""

ANSWER_TIMEOUT_S: Final = 10.0
LINE_TIMEOUT_S: Final = 5.0
"""For a caller to say what it wants."""

Handler = Callable[[control.Command], Awaitable[dict[str, Any]]]


@asynccontextmanager
async def serve(path: Path, handle: Handler) -> AsyncIterator[None]:
    """Take commands on `path` and answer with what `handle` returns; CommandRefusedError becomes a refusal.

    Raises:
        OSError: the socket can't be made.
    """
    connections: set[asyncio.Task[None]] = set()

    async def connected(reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        task = asyncio.current_task()
        assert task is not None
        connections.add(task)
        try:
            if len(connections) <= CONNECTIONS_MAX:
                await _answer(reader, writer, handle)
        except (TimeoutError, OSError, ValueError):
            pass  # whoever asked has nothing to say, too much, or is gone
        finally:
            connections.discard(task)
            writer.close()

    listener = _listen(path)
    server = await asyncio.start_unix_server(connected, sock=listener, limit=control.LINE_BYTES_MAX)
    try:
        yield
    finally:
        server.close()
        _forget(path)
        if connections:
            await asyncio.wait(connections, timeout=LINE_TIMEOUT_S)


async def _answer(reader: asyncio.StreamReader, writer: asyncio.StreamWriter, handle: Handler) -> None:
    async with asyncio.timeout(LINE_TIMEOUT_S):
        line = await reader.readline()
    try:
        answer = control.encode_answer(await handle(control.decode_command(line)))
    except CommandRefusedError as error:
        answer = control.encode_refusal(error)
    writer.write(answer)
    await writer.drain()


async def ask(path: Path, command: control.Command) -> dict[str, Any]:
    """Have the `tidegate dev` behind `path` do something; returns its answer.

    Raises:
        NotRunningError: there is none, or it does not answer.
        CommandRefusedError: it said no.
    """
    try:
        with _short(path) as short:
            reader, writer = await asyncio.open_unix_connection(short, limit=control.LINE_BYTES_MAX)
    except OSError as error:
        raise not_running(path.parent) from error
    try:
        writer.write(control.encode_command(command))
        async with asyncio.timeout(ANSWER_TIMEOUT_S):
            line = await reader.readline()
    except (OSError, ValueError) as error:  # TimeoutError is an OSError
        raise NotRunningError(f"the tidegate dev on {path.parent} does not answer: {error}") from error
    finally:
        writer.close()
    if not line:
        raise NotRunningError(f"the tidegate dev on {path.parent} ended")
    return control.decode_answer(line)


def not_running(data_dir: Path) -> NotRunningError:
    """The error that nothing runs on a data directory."""
    return NotRunningError(
        f"no tidegate dev runs on {data_dir}", hint="start one: `tidegate dev`; name its --data-dir if it has another"
    )


def _listen(path: Path) -> socket.socket:
    _forget(path)
    listener = socket.socket(socket.AF_UNIX, socket.SOCK_STREAM)
    try:
        with _short(path) as short:
            listener.bind(short)
        path.chmod(0o600)
        listener.listen(CONNECTIONS_MAX)
    except OSError:
        listener.close()
        raise
    return listener


def _forget(path: Path) -> None:
    path.unlink(missing_ok=True)


@contextmanager
def _short(path: Path) -> Iterator[str]:
    directory = os.open(path.parent, os.O_RDONLY | os.O_DIRECTORY | os.O_CLOEXEC)
    try:
        yield f"/proc/self/fd/{directory}/{path.name}"
    finally:
        os.close(directory)
