"""Serves and calls the control socket through which other terminals reach a running `tidegate dev`.

A socket path is limited to about 100 bytes. So the socket is addressed through the open directory in /proc/self/fd,
which works for any data directory.
"""

import asyncio
import os
import shlex
import socket
from collections.abc import AsyncIterator, Awaitable, Callable, Iterator
from contextlib import asynccontextmanager, contextmanager
from pathlib import Path
from typing import Any, Final

from tidegate_admin.trust.contexts.running_dev import running_data_dir
from tidegate_devtools.dev import control
from tidegate_devtools.dev.data_dir import DataDir
from tidegate_devtools.dev.errors import CommandRefusedError, NotRunningError
from tidegate_devtools.local.processes import end_all, wait_for_end

CONNECTIONS_MAX: Final = 16
"""The most connections at once. A terminal needs one only while it sends a command."""

ANSWER_TIMEOUT_S: Final = 10.0
LINE_TIMEOUT_S: Final = 5.0
"""How long a client may take to send its command."""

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
        except TimeoutError, OSError, ValueError:
            pass  # the client sent nothing, sent too much, or has disconnected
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
    """Send a command to the `tidegate dev` that listens at `path`, and return its response.

    Raises:
        NotRunningError: there is none, or it does not answer.
        CommandRefusedError: it refused the command.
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
        raise NotRunningError(f"the tidegate dev on {path.parent} has exited")
    return control.decode_answer(line)


def not_running(data_dir: Path) -> NotRunningError:
    """Build the error which says that no `tidegate dev` is running on a data directory."""
    hint = "start it with `tidegate dev`, or pass its --data-dir"
    if (other := running_data_dir()) and other != data_dir:
        hint = f"for the one that is running, add --data-dir {shlex.quote(str(other))}"
    return NotRunningError(f"tidegate dev is not running on {data_dir}", hint=hint)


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


STOP_TIMEOUT_S: Final = 30.0
"""How long stopping may take before processes are killed.

There are four steps, and each component may take five seconds.
"""


async def status(data_dir: Path) -> dict[str, Any]:
    """Return the status of a running `tidegate dev`.

    Raises:
        NotRunningError: none runs.
    """
    return await ask(DataDir(data_dir).socket, control.Status())


async def stop(data_dir: Path) -> bool:
    """Stop the running `tidegate dev`, and any leftover processes of an earlier one.

    Return False if there were none.
    """
    directory = DataDir(data_dir)
    state = directory.state()
    if state is None:
        return False
    try:
        await ask(directory.socket, control.Stop())
    except NotRunningError:
        return bool(await asyncio.to_thread(end_all, state.parts.values()))
    assert state.supervisor is not None, "who answers is in the state file"
    await asyncio.to_thread(wait_for_end, state.supervisor, STOP_TIMEOUT_S)
    await asyncio.to_thread(end_all, [state.supervisor, *state.parts.values()])
    return True
