"""Asks the fork server for a process. As a script, it stands in for the `tidegate` command.

It imports only the standard library, so that it starts in milliseconds under `python -IS`.
"""

import marshal
import os
import select
import signal
import socket
import sys
import weakref
lazy import subprocess

VARIABLE = "FORK_SERVER"
"""The path of the server's socket. Without it, as in the benchmarks, every start is a real one."""

NAMESPACES = ("net", "mnt")
MODULE = [sys.executable, "-m", "tidegate"]
SCRIPT = [f"{sys.executable.rpartition('/')[0]}/tidegate"]
COMMAND = [sys.executable, "-IS", __file__]
"""`tidegate`, for a command that runs to its end. Its pid is not that of the process that does the work."""


class Forked:
    """A forked process, with the methods of `subprocess.Popen` that control one."""

    def __init__(self, pid, connection):
        self.pid, self._connection, self._code = pid, connection, None
        weakref.finalize(self, connection.close)

    def poll(self, timeout_s=0):
        exited = select.poll()
        exited.register(self._connection, select.POLLIN)
        if self._code is None and exited.poll(None if timeout_s is None else 1000 * timeout_s):
            # The answer stays in the socket for other threads. A server that has died has taken the process along.
            self._code = int(self._connection.recv(16, socket.MSG_PEEK) or -signal.SIGKILL)
        return self._code

    def wait(self, timeout_s=None):
        if self.poll(timeout_s) is None:
            raise subprocess.TimeoutExpired("tidegate", timeout_s)
        return self._code

    def send_signal(self, number):
        if self.poll() is None:
            try:  # noqa: SIM105 # contextlib is slow to import
                os.kill(self.pid, number)
            except ProcessLookupError:
                pass

    def kill(self):
        self.send_signal(signal.SIGKILL)


def fork(command, environment, streams, *, outlives_caller=False):
    """Start `command` with three descriptors as its standard streams. Return None if it needs a real start."""
    command = [os.fspath(word) for word in command]
    namespaces = {kind: f"/proc/thread-self/ns/{kind}" for kind in NAMESPACES}
    if command[:3] == ["ip", "netns", "exec"]:
        namespaces["net"], command = f"/run/netns/{command[3]}", command[4:]
    program = next((words for words in (MODULE, SCRIPT) if command[: len(words)] == words), None)
    if program is None or not os.access(environment.get(VARIABLE, ""), os.W_OK) or any(map(os.isatty, streams)):
        return None
    with open("/proc/thread-self/status", "rb") as status:  # noqa: PTH123 # pathlib is slow to import
        umask = int(status.read().partition(b"Umask:")[2].split()[0], 8)
    request = {
        "arguments": command[len(program) :],
        "environment": {name: str(value) for name, value in environment.items()},
        "umask": umask,
        "outlives_caller": outlives_caller,
    }
    connection = socket.socket(socket.AF_UNIX, socket.SOCK_SEQPACKET)
    places = [os.open(path, os.O_RDONLY) for path in (".", *namespaces.values())]
    try:
        connection.connect(environment[VARIABLE])
        socket.send_fds(connection, [marshal.dumps(request)], [*streams, *places])
    finally:
        for descriptor in places:
            os.close(descriptor)
    forked = Forked(int(connection.recv(16)), connection)
    return forked if forked.pid else None


def _main():
    command = [*MODULE, *sys.argv[1:]]
    if (forked := fork(command, os.environ, (0, 1, 2))) is None:
        os.execv(command[0], command)
    for number in (signal.SIGINT, signal.SIGTERM, signal.SIGHUP):
        signal.signal(number, lambda number, _: forked.send_signal(number))
    if (code := forked.wait()) < 0:
        if -code != signal.SIGKILL:
            signal.signal(-code, signal.SIG_DFL)
        signal.raise_signal(-code)
    sys.exit(code)


if __name__ == "__main__":
    _main()
