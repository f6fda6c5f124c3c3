"""Keeps a socket that another project's client leaves to the garbage collector from failing a later test."""

import socket


class _ClosedWhenFreed(socket.socket):
    __slots__ = ()

    def __del__(self):
        self.close()


def closed_when_freed(opened):
    """Return the same socket, which now needs no `close`. Any other socket that is left open still warns."""
    opened.__class__ = _ClosedWhenFreed
    return opened
