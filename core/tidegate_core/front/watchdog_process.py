"""Runs beside a node as its watchdog, and closes the node's connections for as long as the node hangs.

It imports only the standard library, so that it starts quickly and stays small. Its standard input is a socket on which
the node sends heartbeats and copies of its sockets. It exits when that socket closes.
"""

import contextlib
import os
import select
import socket
import struct
import sys

MESSAGE = struct.Struct("=Q")
"""The key of a socket. The socket is held if a descriptor comes with the key, and released otherwise."""

BEAT = 0
"""Sent instead of a key, as a heartbeat of the node's event loop."""

BEAT_S = 0.1
LOOK_S = 0.05
"""How often to check a node whose heartbeat is overdue."""

BUSY_FACTOR = 20
"""A node that is running or waiting for a CPU gets this many times longer than one blocked on a disk or lock."""


class HangDetector:
    """Decides whether a silent node hangs. It counts checks, not time, so a pause of the whole machine is no hang."""

    def __init__(self, timeout_s: float) -> None:
        self._looks_max = timeout_s / LOOK_S
        self._looks = self._blocked_looks = 0
        self._ticks = -1

    def hangs(self, state: str, ticks: int) -> bool:
        """Record one check, given the state and CPU time of the event loop's thread as in proc_pid_stat(5)."""
        self._looks += 1
        self._blocked_looks = self._blocked_looks + 1 if state != "R" and ticks == self._ticks else 0
        self._ticks = ticks
        return state == "T" or self._blocked_looks >= self._looks_max or self._looks >= self._looks_max * BUSY_FACTOR


def _look_at(stat: int) -> tuple[str, int]:
    fields = os.pread(stat, 4096, 0).rpartition(b")")[2].split()
    return fields[0].decode(), int(fields[11]) + int(fields[12])


def _turn_away(node: socket.socket, held: list[socket.socket]) -> None:
    """Close all existing and new connections until the node sends another message."""
    poll = select.poll()
    poll.register(node, select.POLLIN)
    listeners = {}
    for one in held:
        with contextlib.suppress(OSError):  # its peer ended it first
            if one.getsockopt(socket.SOL_SOCKET, socket.SO_ACCEPTCONN):
                listeners[one.fileno()] = one
                poll.register(one, select.POLLIN)
            else:
                one.shutdown(socket.SHUT_RDWR)
    node.send(b"!")
    while node.fileno() not in (ready := dict(poll.poll())):
        for descriptor in ready:
            with contextlib.suppress(OSError):
                listeners[descriptor].accept()[0].close()


def watch(node: socket.socket, stat: int, timeout_s: float) -> None:
    """Watch until the node exits. `stat` is the open /proc file of its event loop's thread."""
    held: dict[int, socket.socket] = {}
    while True:
        detector, wait_s = HangDetector(timeout_s), BEAT_S + LOOK_S
        while not select.select([node], [], [], wait_s)[0]:
            wait_s = LOOK_S
            if detector.hangs(*_look_at(stat)):
                _turn_away(node, list(held.values()))
        message, descriptors, _, _ = socket.recv_fds(node, MESSAGE.size, 1)
        if not message:
            return
        (key,) = MESSAGE.unpack(message)
        if key in held:
            held.pop(key).close()
        if descriptors:
            held[key] = socket.socket(fileno=descriptors[0])


if __name__ == "__main__":
    with contextlib.suppress(ConnectionError, ProcessLookupError):  # the node died
        watch(socket.socket(fileno=0), int(sys.argv[1]), float(sys.argv[2]))
