"""Listens at `join_listen`. Each TLS connection carries one request, as a line of JSON or as HTTP (EST)."""

import asyncio
import json
import time
from collections.abc import AsyncIterator, Awaitable, Callable, Mapping
from contextlib import asynccontextmanager
from typing import Any, Final, cast

import structlog

from tidegate_bridge.sites import est
from tidegate_broker.listeners.accepting import listen
from tidegate_runtime.address import Address
from tidegate_runtime.enrolment import ANSWER_TIMEOUT_S, QUESTION_BYTES_MAX, WAIT_S
from tidegate_runtime.enrolment.errors import encode_refusal
from tidegate_runtime.tasks import spawn_for_client
from tidegate_runtime.tls.acceptor import Guest, Queueing, TlsAcceptor
from tidegate_runtime.tls.identity import ListenerContext
from tidegate_wire.errors import ConfigError, RefusedError, TidegateError

STRANGERS_MAX: Final = 3_000
"""The most connections without a certificate, and the most handshakes.

A busy bridge begins at most some hundred handshakes a second, so this leaves each of them several seconds. The oldest
is closed to make room, so silent connections keep nobody out.
"""
REFUSALS_LOGGED_MAX: Final = 20
"""The most refusals that are logged in a minute."""

_QUEUEING: Final = Queueing(wait_s_max=ANSWER_TIMEOUT_S / 2)
_MQTT_CONNECT: Final = b"\x10"

Answer = Mapping[str, object]

_log = structlog.get_logger()


class JoinListener:
    """Limits connections. Anonymous clients share a few, and each certificate gets two: a long poll and `doctor`."""

    def __init__(self, answer: Callable[[Mapping[str, Any], bytes | None], Awaitable[Answer]]) -> None:
        self.answer = answer
        self._connections: dict[bytes | None, list[_Connection]] = {}
        self._minute, self._refusals = 0.0, 0

    @asynccontextmanager
    async def open(self, address: Address, context: ListenerContext) -> AsyncIterator[str]:
        """Listen, and yield the bound address. Raises `ConfigError` if the address cannot be bound."""
        acceptor = TlsAcceptor(
            context,
            lambda: _Connection(self),
            handshakes_max=STRANGERS_MAX,
            on_refused=self.refused,
            queueing=_QUEUEING,
        )
        try:
            server = await listen(acceptor, address, waiting_max=STRANGERS_MAX, is_tls=True)
        except OSError as error:
            raise ConfigError(f"join_listen = {address}: {error.strerror}", hint="choose another port") from error
        try:
            yield str(Address(*server.sockets[0].getsockname()[:2]))
        finally:
            server.close()
            acceptor.close()
            self.close()

    def as_guest(self, context: ListenerContext) -> Guest:
        """Return what serves these requests on a port that MQTT uses too."""
        return Guest(context, lambda: _Connection(self), takes=lambda first_byte: first_byte != _MQTT_CONNECT)

    def close(self) -> None:
        """Close all connections."""
        for connection in [connection for connections in self._connections.values() for connection in connections]:
            connection.transport.abort()

    def enter(self, connection: _Connection) -> None:
        """Count a new connection, and close the oldest ones of the same certificate beyond its limit."""
        connections = self._connections.setdefault(connection.shown, [])
        connections.append(connection)
        for oldest in connections[: -(2 if connection.shown else STRANGERS_MAX)]:
            oldest.transport.abort()

    def leave(self, connection: _Connection) -> None:
        """Forget a closed connection."""
        self._connections[connection.shown].remove(connection)
        if not self._connections[connection.shown]:
            del self._connections[connection.shown]

    def refused(self, peer: str, reason: str) -> None:
        """Log a refusal, at a limited rate."""
        minute = time.monotonic() // 60
        self._minute, self._refusals = minute, self._refusals + 1 if minute == self._minute else 1
        if self._refusals <= REFUSALS_LOGGED_MAX:
            _log.warning("site_refused", peer=peer, reason=reason)


class _Connection(asyncio.BufferedProtocol):
    """A connection that carries one request and its response."""

    def __init__(self, listener: JoinListener) -> None:
        self._listener = listener
        self._buffer = bytearray(QUESTION_BYTES_MAX)
        self._filled = 0
        self._task: asyncio.Task[None] | None = None

    def connection_made(self, transport: asyncio.BaseTransport) -> None:
        self.transport = cast("asyncio.Transport", transport)
        self.shown: bytes | None = transport.get_extra_info("ssl_object").getpeercert(binary_form=True)
        patience_s = ANSWER_TIMEOUT_S + (WAIT_S if self.shown else 0)
        self._deadline = asyncio.get_running_loop().call_later(patience_s, self.transport.abort)
        self._listener.enter(self)

    def get_buffer(self, _size_hint: int) -> memoryview:
        return memoryview(self._buffer)[self._filled :]

    def buffer_updated(self, nbytes: int) -> None:
        self._filled += nbytes
        received = bytes(self._buffer[: self._filled])
        if self._task is not None:
            self.transport.abort()
        elif received[:1].isupper():
            self._take_http(received)
        elif self._filled == QUESTION_BYTES_MAX:
            self.transport.abort()
        elif received.endswith(b"\n"):
            self._task = spawn_for_client(self._respond(None), on_failure=self.transport.abort)

    def _take_http(self, received: bytes) -> None:
        try:
            if request := est.read_request(received, bytes_max=QUESTION_BYTES_MAX):
                self._task = spawn_for_client(self._respond(request), on_failure=self.transport.abort)
        except est.BadRequestError as error:
            self._note_refusal(error)
            self._end_with(error.response)

    def connection_lost(self, _error: Exception | None) -> None:
        self._deadline.cancel()
        self._listener.leave(self)
        if self._task is not None:
            self._task.cancel()

    async def _respond(self, http: est.EstRequest | None) -> None:
        try:
            answer = await self._listener.answer(http.question if http else self._question(), self.shown)
        except TidegateError as error:
            self._note_refusal(error)
            answer = encode_refusal(error)
        self._end_with(http.response(answer) if http else json.dumps(answer).encode() + b"\n")

    def _note_refusal(self, error: TidegateError) -> None:
        peer = self.transport.get_extra_info("peername")
        self._listener.refused(str(peer and Address(*peer[:2])), str(error))

    def _end_with(self, answer: bytes) -> None:
        self.transport.write(answer)
        self.transport.close()

    def _question(self) -> dict[str, Any]:
        try:
            return dict(json.loads(self._buffer[: self._filled]))
        except (ValueError, TypeError, RecursionError) as error:
            raise RefusedError("a request must be a JSON object on one line") from error
