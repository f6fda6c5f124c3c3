"""Reads all plain TCP sockets that are ready in one callback of the event loop."""

import asyncio
import os
import select
from collections.abc import Callable
from typing import Final, Protocol

from tidegate_broker.budget import READ_BYTES
from tidegate_broker.connections.connection import ServerConnection

_BATCH_BYTES: Final = 262_144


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
        """The epoll object, which is open while any socket is watched."""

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
        """Read many sockets first, because a system call between two messages would evict the CPU's caches."""
        now_s, watched = loop.time(), self._watched
        received: list[tuple[Polled, bytes]] = []
        size_bytes = 0
        for descriptor, _ in self._epoll.poll(0, len(watched)):
            protocol = watched.get(descriptor)
            if protocol is None:  # it was paused or closed because of what another client sent
                continue
            try:
                data = os.read(descriptor, READ_BYTES)
            except BlockingIOError:
                continue
            except OSError:
                protocol.abort()
                continue
            received.append((protocol, data))
            size_bytes += len(data)
            if size_bytes >= _BATCH_BYTES:
                _handle(received, now_s, loop)
                received, size_bytes = [], 0
        _handle(received, now_s, loop)
        self._end_turn()


def _handle(received: list[tuple[Polled, bytes]], now_s: float, loop: asyncio.AbstractEventLoop) -> None:
    for protocol, data in received:
        try:
            if data:
                protocol.connection.receive(data, now_s)
            else:
                protocol.close()
        except Exception as error:  # a bug of ours costs one connection, as in asyncio
            loop.call_exception_handler({"message": "an MQTT connection failed", "exception": error})
            protocol.abort()
