"""Defines a layer between a socket and the MQTT protocol, which changes the bytes that pass."""

import asyncio
from collections.abc import Callable
from typing import Any, cast


class Layer(asyncio.Transport, asyncio.BufferedProtocol):
    """The protocol of one socket, and the transport of the protocol from `make`.

    A subclass implements `buffer_updated`, `write`, `write_eof` and `close`. All other calls pass through. All
    connections of a listener read into one `buffer`.
    """

    def __init__(self, make: Callable[[], asyncio.BufferedProtocol], buffer: memoryview) -> None:
        super().__init__()
        self._inside = make()
        self._buffer = buffer
        self._is_backed_up = False
        self._socket: asyncio.Transport

    def _pass_inside(self, data: bytes | bytearray) -> None:
        rest = memoryview(data)
        while rest:
            buffer = memoryview(self._inside.get_buffer(len(rest)))
            count = min(len(buffer), len(rest))
            buffer[:count], rest = rest[:count], rest[count:]
            self._inside.buffer_updated(count)

    # The socket's protocol

    def connection_made(self, transport: asyncio.BaseTransport) -> None:
        """Pass the connection to the MQTT protocol at once."""
        self._socket = cast("asyncio.Transport", transport)
        self._inside.connection_made(self)

    def get_buffer(self, sizehint: int) -> memoryview:  # noqa: ARG002 - BufferedProtocol's signature
        """Return the buffer that the socket is read into."""
        return self._buffer

    def pause_writing(self) -> None:
        """Pass the call to the MQTT protocol."""
        self._is_backed_up = True
        self._inside.pause_writing()

    def resume_writing(self) -> None:
        """Pass the call to the MQTT protocol."""
        self._is_backed_up = False
        self._inside.resume_writing()

    def connection_lost(self, exc: Exception | None) -> None:
        """Pass the call to the MQTT protocol."""
        self._inside.connection_lost(exc)

    # The transport of the protocol inside

    def abort(self) -> None:
        """Abort the socket."""
        self._socket.abort()

    def pause_reading(self) -> None:
        """Stop reading the socket. Bytes that were already read are still passed on."""
        self._socket.pause_reading()

    def resume_reading(self) -> None:
        """Read the socket again."""
        self._socket.resume_reading()

    def set_write_buffer_limits(self, high: int | None = None, low: int | None = None) -> None:
        """Pass the call to the socket."""
        self._socket.set_write_buffer_limits(high, low)

    def get_write_buffer_size(self) -> int:
        """Pass the call to the socket."""
        return self._socket.get_write_buffer_size()

    def get_extra_info(self, name: str, default: Any = None) -> Any:
        """Pass the call to the socket."""
        return self._socket.get_extra_info(name, default)
