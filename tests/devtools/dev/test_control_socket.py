"""Tests the control socket with commands that are answered, refused or malformed, and with no server."""

import asyncio
import socket
import stat
from pathlib import Path
from typing import Any

import pytest

from tidegate_devtools.dev import control
from tidegate_devtools.dev.errors import CommandRefusedError, NotRunningError
from tidegate_devtools.dev.remote import ask, serve


async def handle(command: control.Command) -> dict[str, Any]:
    if isinstance(command, control.Stop):
        raise CommandRefusedError("not now", hint="later")
    return {"was": repr(command)}


async def test_a_command_is_answered_however_long_the_path_is(tmp_path: Path) -> None:
    directory = tmp_path / ("d" * 120) / ("e" * 120)
    directory.mkdir(parents=True)
    path = directory / "control.sock"
    async with serve(path, handle):
        assert stat.S_IMODE(path.stat().st_mode) == 0o600
        assert await ask(path, control.Status()) == {"was": "Status()"}
        with pytest.raises(CommandRefusedError, match="not now") as refused:
            await ask(path, control.Stop())
        assert refused.value.hint == "later"
    assert list(directory.iterdir()) == []


async def test_noise_and_silence_disturb_nobody(tmp_path: Path) -> None:
    path = tmp_path / "control.sock"
    async with serve(path, handle):
        for noise in (b"\xff\n", b"x" * (2 * control.LINE_BYTES_MAX), b""):
            reader, writer = await asyncio.open_unix_connection(str(path))
            try:
                writer.write(noise)
                writer.write_eof()
                await reader.read()
            except ConnectionResetError, BrokenPipeError:
                pass  # it had heard enough
            finally:
                writer.close()
        assert await ask(path, control.Status()) == {"was": "Status()"}


async def test_a_socket_that_was_left_behind_is_made_anew(tmp_path: Path) -> None:
    path = tmp_path / "control.sock"
    with socket.socket(socket.AF_UNIX) as left_behind:
        left_behind.bind(str(path))
    with pytest.raises(NotRunningError):
        await ask(path, control.Status())
    async with serve(path, handle):
        assert await ask(path, control.Status()) == {"was": "Status()"}


async def test_where_nothing_runs_the_error_says_what_to_type(tmp_path: Path) -> None:
    for directory in (tmp_path, tmp_path / "missing"):
        with pytest.raises(NotRunningError, match="tidegate dev is not running on") as error:
            await ask(directory / "control.sock", control.Status())
        assert "tidegate dev" in (error.value.hint or "")
        assert error.value.exit_code == 3
