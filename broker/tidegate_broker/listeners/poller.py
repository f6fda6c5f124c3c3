"""Reads all plain TCP sockets that are ready in one callback of the event loop."""

from __future__ import annotations

import asyncio
import os
import select
from collections.abc import Callable
from typing import Protocol

from tidegate_broker.budget import READ_BYTES
from tidegate_broker.connections.connection import ServerConnection


class Polled(Protocol):
    """A client's socket."""

    connection: ServerConnection

    def close(self) -> None:
        """Close once everything is sent."""

    def abort(self) -> None:
        """Close now."""


class Poller:
    """Bypasses asyncio's dispatch for each socket, which costs more than forwarding a device's one message."""

    def __init__(self, end_turn: Callable[[], None]) -> None:
        self._end_turn = end_turn
        self._watched: dict[int, Polled] = {}
        self._epoll: select.epoll
        """Open while any is watched."""

    def watch(self, descriptor: int, protocol: Polled, loop: asyncio.AbstractEventLoop) -> None:
        """Begin to read a socket."""
        if not self._watched:
            self._epoll = select.epoll()
            loop.add_reader(self._epoll.fileno(), self._read, loop)
        self._epoll.register(descriptor, select.EPOLLIN)
        self._watched[descriptor] = protocol

    def forget(self, descriptor: int, loop: asyncio.AbstractEventLoop) -> None:
        """Stop reading a socket."""
        del self._watched[descriptor]
        self._epoll.unregister(descriptor)
        if not self._watched:
            loop.remove_reader(self._epoll.fileno())
            self._epoll.close()

    def _read(self, loop: asyncio.AbstractEventLoop) -> None:
        now_s, watched = loop.time(), self._watched
        for descriptor, _ in self._epoll.poll(0, len(watched)):
            protocol = watched.get(descriptor)
            if protocol is None:  # paused or closed by what another has sent
                continue
            try:
                if data := os.read(descriptor, READ_BYTES):
                    protocol.connection.receive(data, now_s)
                else:
                    protocol.close()
            except BlockingIOError:
                pass
            except OSError:
                protocol.abort()
            except Exception as error:  # a fault of ours costs one connection, as in asyncio
                loop.call_exception_handler({"message": "an MQTT connection failed", "exception": error})
                protocol.abort()
        self._end_turn()
