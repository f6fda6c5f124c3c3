"""The fork server. For each request it forks a supervisor, which forks the command and reports its pid and exit code.

Its standard input is the listening socket. It imports Tidegate at the first request, so it costs other tests nothing.
"""

import atexit
import ctypes
import gc
import importlib
import io
import marshal
import os
import select
import signal
import socket
import sys
import threading
import traceback
from contextlib import suppress
from pathlib import Path

from tests.support.forking.client import MODULE, NAMESPACES, SCRIPT
from tidegate_devtools.local.processes import die_with
from tidegate_runtime.imports import left_out

_NOT_PRELOADED = (
    *("tidegate_tui", "tidegate_devtools.local.amqtt_broker", "tidegate.__main__"),
    *("tidegate.frames", "tidegate_sinks.parquet"),  # pyarrow starts threads, which a fork loses
)
_READ_AT_START = ("PYTHON", "LD_", "LC_", "LANG", "TZ", "MALLOC_", "OPENSSL_")
"""The beginnings of the variables that have no effect once a process runs."""

_REQUEST_BYTES_MAX = 2**20
_libc = ctypes.CDLL(None, use_errno=True)


def preload():
    gc.disable()
    importlib.import_module("tidegate_runtime.observability.logs")  # it decides how structlog is imported
    checkout = Path(__file__).parents[3]
    with left_out("hypothesis"):
        for file in sorted(checkout.glob("*/tidegate*/**/*.py")):
            name = ".".join(file.relative_to(checkout).with_suffix("").parts[1:]).removesuffix(".__init__")
            if not name.startswith(_NOT_PRELOADED):
                importlib.import_module(name)
    assert len(list(Path("/proc/self/task").iterdir())) == 1, "an import has started a thread"
    gc.freeze()
    gc.enable()


def serve(listener, parent):
    die_with(parent)
    select.select([listener], [], [])
    preload()
    signal.signal(signal.SIGCHLD, _reap)
    while True:
        with listener.accept()[0] as connection:
            _in_child(_supervise, connection, listener)


def _reap(*_):
    """The kernel adds a child's CPU time to this process's only if it is waited for."""
    with suppress(ChildProcessError):
        while os.waitpid(-1, os.WNOHANG)[0]:
            pass


def _in_child(function, *arguments):
    """Fork, and return the pid. The child exits with the function's result, or when this process does."""
    parent, code = os.getpid(), 1
    if pid := os.fork():
        return pid
    try:
        die_with(parent)
        code = function(*arguments) or 0
    except BaseException:
        traceback.print_exc()
    finally:
        os._exit(code)


def _read_at_start(environment):
    names = environment.keys() - {"PYTHONUNBUFFERED"}
    return {name: environment[name] for name in names if name.startswith(_READ_AT_START)}


def _supervise(connection, listener):
    listener.close()
    signal.signal(signal.SIGCHLD, signal.SIG_DFL)
    message, descriptors, *_ = socket.recv_fds(connection, _REQUEST_BYTES_MAX, 4 + len(NAMESPACES))
    request = marshal.loads(message)
    if _read_at_start(request["environment"]) != _read_at_start(os.environ):
        connection.send(b"0")
        return
    pid = _in_child(_run, request, descriptors, connection)
    for descriptor in descriptors:
        os.close(descriptor)
    connection.send(b"%d" % pid)

    def kill_with_caller():
        with suppress(OSError):
            connection.recv(1)
            os.kill(pid, signal.SIGKILL)

    if not request["outlives_caller"]:
        threading.Thread(target=kill_with_caller).start()
    with suppress(BrokenPipeError):
        connection.send(b"%d" % os.waitstatus_to_exitcode(os.waitpid(pid, 0)[1]))


def _run(request, descriptors, connection):
    connection.close()
    os.environ.clear()
    os.environ.update(request["environment"])
    os.umask(request["umask"])
    _take_streams(descriptors[:3])
    _enter(*descriptors[3:])
    for descriptor in descriptors:
        os.close(descriptor)
    sys.argv, sys.orig_argv = [*SCRIPT, *request["arguments"]], [*MODULE, *request["arguments"]]
    _show_command_line(sys.orig_argv)
    try:
        return sys.modules["tidegate_cli.commands"].main()
    except SystemExit as end:
        return end.code
    finally:  # all that Python does at its exit, except freeing each preloaded object
        threading._shutdown()
        atexit._run_exitfuncs()
        sys.stdout.flush()
        sys.stderr.flush()


def _take_streams(descriptors):
    for number, name in enumerate(("stdin", "stdout", "stderr")):
        os.dup2(descriptors[number], number)
        is_unbuffered, own = bool(number and os.environ.get("PYTHONUNBUFFERED")), getattr(sys, name)
        file = open(number, "wb" if number else "rb", 0 if is_unbuffered else -1, closefd=False)  # noqa: SIM115 # for good
        stream = io.TextIOWrapper(file, own.encoding, own.errors, "\n", name == "stderr", is_unbuffered)
        setattr(sys, name, stream)
        setattr(sys, f"__{name}__", stream)


def _enter(folder, *namespaces):
    for kind, descriptor in zip(NAMESPACES, namespaces, strict=True):
        if os.fstat(descriptor).st_ino != Path("/proc/self/ns", kind).stat().st_ino:
            os.setns(descriptor)
    os.fchdir(folder)


def _show_command_line(words):
    """Overwrite the server's padded arguments, because `ps` and `tidegate doctor` name a process by them (proc(5))."""
    start, end = map(int, Path("/proc/self/stat").read_bytes().rpartition(b")")[2].split()[45:47])
    line = b"\0".join(map(os.fsencode, words))[: end - start - 1]
    ctypes.memmove(start, line.ljust(end - start, b"\0"), end - start)


if __name__ == "__main__":
    serve(socket.socket(fileno=os.dup(0)), int(sys.argv[1]))
