"""Runs a fork server for this process and for all that it starts."""

import os
import shlex
import socket
import subprocess
import sys
import tempfile
from contextlib import contextmanager
from pathlib import Path

import pytest

from tests.support.forking.client import COMMAND, VARIABLE

_ROOM_FOR_COMMAND_LINES = " " * 1024


@contextmanager
def fork_server():
    """Yield the server's pid. At the end, the server and all its processes are killed."""
    with tempfile.TemporaryDirectory(prefix="tidegate-forks-") as folder, pytest.MonkeyPatch.context() as patch:
        script = Path(folder, "tidegate")
        script.write_text(f'#!/bin/sh\nexec {shlex.join(COMMAND)} "$@"\n')
        script.chmod(0o755)
        patch.setenv(VARIABLE, f"{folder}/socket")
        command = [sys.executable, "-um", "tests.support.forking.server", str(os.getpid()), _ROOM_FOR_COMMAND_LINES]
        with socket.socket(socket.AF_UNIX, socket.SOCK_SEQPACKET) as listener:
            listener.bind(os.environ[VARIABLE])
            listener.listen()
            server = subprocess.Popen(command, stdin=listener, cwd=Path(__file__).parents[3])
        with server:
            try:
                yield server.pid
            finally:
                server.kill()


def search_path():
    """Return a PATH for the manual's commands, with this Python, and a `tidegate` that is forked where possible."""
    folders = [Path(file).parent for file in (os.environ.get(VARIABLE), sys.executable) if file]
    return ":".join([*map(str, folders), os.environ["PATH"]])
