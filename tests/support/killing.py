"""Kills the programs that this process starts, by a real signal."""

import itertools
import signal
import subprocess
from contextlib import contextmanager
from pathlib import Path
from unittest.mock import patch

_START = subprocess.Popen.__init__


def _words(arguments, options):
    return ["/bin/sh", "-c", arguments] if options.pop("shell", False) else list(map(str, arguments))


@contextmanager
def killed_at_end(chooses=lambda _call, _words: True, *, runs=True):
    """Let each chosen program do all its work and print all its output, and only then end its process with SIGKILL.

    The exit status is then the only sign of the signal. `chooses` gets the number of the call, from 1, and the command.
    Without `runs`, the signal comes before the program, which then can't change this machine.
    Yields the list of the killed programs' names.
    """
    killed, calls = [], itertools.count(1)

    def start(process, arguments, **options):
        words = _words(arguments, options)
        if chooses(next(calls), words):
            killed.append(Path(words[0]).name)
            words = ["/bin/sh", "-c", '"$@"; kill -KILL $$' if runs else "kill -KILL $$", "sh", *words]
        _START(process, words, **options)

    with patch.object(subprocess.Popen, "__init__", start):
        yield killed


@contextmanager
def killed_midway(name, number=signal.SIGKILL):
    """Send a signal to each process of this program as soon as it has printed something."""

    def start(process, arguments, **options):
        _START(process, arguments, **options)
        if Path(arguments[0]).name == name:
            process.stdout.peek(1)
            process.send_signal(number)

    with patch.object(subprocess.Popen, "__init__", start):
        yield
