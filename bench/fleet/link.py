"""Implements a simulated edge's TCP connection and its TLS handshake."""

import socket
import ssl
import time
from abc import ABC, abstractmethod
from collections import Counter
from collections.abc import Callable
from dataclasses import dataclass
from functools import partial

from bench.fleet.loop import Loop

TIMED_OUT = "timed out"
PORT_CLOSED = ConnectionRefusedError.__name__

_READ_BYTES = 16_384
_WOULD_BLOCK = (BlockingIOError, ssl.SSLWantReadError, ssl.SSLWantWriteError)


@dataclass(frozen=True, slots=True)
class Route:
    """How one edge reaches one port of the bridge."""

    source: str
    """The edge's own loopback address."""
    port: int
    tls: ssl.SSLContext | None
    handshakes: Counter[int]
    """Counts the TLS handshakes that all edges have begun, by port."""


class Link(ABC):
    """Connects, and then passes bytes to a subclass. `stage` says what it is waiting for."""

    def __init__(self, loop: Loop, route: Route, lost: Callable[[str], None]) -> None:
        self._loop, self._route, self._lost = loop, route, lost
        self._socket = socket.socket(type=socket.SOCK_STREAM | socket.SOCK_NONBLOCK)
        self._unsent = b""
        self._handshake_timeout_s = 0.0
        self.is_closed = False
        self.stage = "TCP"

    def fail(self, reason: str) -> None:
        """Close the connection, and tell the owner."""
        if not self.is_closed:
            self.close()
            self._lost(reason)

    def close(self) -> None:
        if not self.is_closed:
            self.is_closed = True
            self._loop.forget(self._socket.fileno())
            self._socket.close()

    @abstractmethod
    def _begin(self) -> None:
        """Send the first bytes, and set the next `stage`."""

    @abstractmethod
    def _received(self, data: bytes) -> None: ...

    def _open(self, connect_timeout_s: float, handshake_timeout_s: float) -> None:
        self._handshake_timeout_s = handshake_timeout_s
        self._socket.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
        self._socket.bind((self._route.source, 0))
        self._socket.connect_ex(("127.0.0.1", self._route.port))
        self._loop.watch(self._socket.fileno(), self._ready)
        self._limit(connect_timeout_s, "TCP")

    def _limit(self, timeout_s: float, *stages: str) -> None:
        self._loop.at(time.monotonic() + timeout_s, partial(self._time_out, stages))

    def _time_out(self, stages: tuple[str, ...]) -> None:
        if self.stage in stages:
            self.fail(TIMED_OUT)

    def _ready(self) -> None:
        try:
            if self.stage in ("TCP", "TLS"):
                self._shake_hands()
            self._write(b"")
            while not self.is_closed:
                if data := self._socket.recv(_READ_BYTES):
                    self._received(data)
                else:
                    self.fail("closed")
        except _WOULD_BLOCK:
            pass
        except OSError as error:
            self.fail(type(error).__name__)

    def _shake_hands(self) -> None:
        if self.stage == "TCP":
            if code := self._socket.getsockopt(socket.SOL_SOCKET, socket.SO_ERROR):
                raise OSError(code, "the connection failed")
            if self._route.tls is not None:
                self._wrap(self._route.tls)
        if isinstance(self._socket, ssl.SSLSocket):
            self._socket.do_handshake()
        self._begin()

    def _wrap(self, tls: ssl.SSLContext) -> None:
        self._socket.getpeername()  # Raises if the connection was reset, which would make the wrapper close the socket.
        self._socket = tls.wrap_socket(self._socket, do_handshake_on_connect=False)
        self._route.handshakes[self._route.port] += 1
        self.stage = "TLS"
        self._limit(self._handshake_timeout_s, "TLS")

    def _write(self, data: bytes) -> None:
        self._unsent += data
        try:
            while self._unsent:
                self._unsent = self._unsent[self._socket.send(self._unsent) :]
        except OSError:  # The loop reports when the socket has room again, or has failed.
            pass
