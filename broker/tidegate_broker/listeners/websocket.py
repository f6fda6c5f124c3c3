"""Carries MQTT over WebSocket (MQTT 5, section 6), as a layer between a socket and the MQTT protocol.

The MQTT protocol owns the connection from its first byte, so its limits and timeouts cover the HTTP handshake too.
"""

import asyncio
from collections.abc import Callable
from typing import Any, Final

from wsproto import ConnectionType, WSConnection, events
from wsproto.connection import ConnectionState
from wsproto.frame_protocol import CloseReason
from wsproto.utilities import RemoteProtocolError

from tidegate_broker.listeners.layer import Layer

SUBPROTOCOLS: Final = ("mqtt", "mqttv3.1")


class WebSocket(Layer):
    """One WebSocket connection."""

    def __init__(self, make: Callable[[], asyncio.BufferedProtocol], buffer: memoryview) -> None:
        super().__init__(make, buffer)
        self._frames = WSConnection(ConnectionType.SERVER)

    # The socket's protocol

    def buffer_updated(self, nbytes: int) -> None:
        """Handle the frames as they arrive, so that a large one is never buffered whole."""
        try:
            self._frames.receive_data(bytes(self._buffer[:nbytes]))
        except RemoteProtocolError as error:
            self._reject(str(error))
            return
        except UnicodeError:
            self._reject("a header is not ASCII")
            return
        for event in self._frames.events():
            if self._socket.is_closing():
                return
            self._handle(event)

    def _handle(self, event: events.Event) -> None:
        match event:
            case events.BytesMessage():
                self._pass_inside(event.data)
            case events.Request():
                name = next((name for name in SUBPROTOCOLS if name in event.subprotocols), None)
                if name is None and event.subprotocols:
                    self._reject("ask for the sub-protocol mqtt")
                else:
                    self._send(events.AcceptConnection(subprotocol=name))
            case events.Ping() if self._frames.state is ConnectionState.OPEN and not self._is_backed_up:
                self._send(event.response())
            case events.TextMessage():
                self._say_goodbye(CloseReason.UNSUPPORTED_DATA)
                self._socket.close()
            case events.CloseConnection():
                self._say_goodbye(event.code)
                self._socket.close()

    def _reject(self, reason: str) -> None:
        text = f"This is MQTT over WebSocket: {reason}\n".encode()
        head = b"HTTP/1.1 400 Bad Request\r\nContent-Type: text/plain\r\nSec-WebSocket-Version: 13\r\n"
        self._socket.write(head + b"Connection: close\r\nContent-Length: %d\r\n\r\n" % len(text) + text)
        self._socket.close()

    def _say_goodbye(self, code: int = CloseReason.NORMAL_CLOSURE) -> None:
        if self._frames.state in (ConnectionState.OPEN, ConnectionState.REMOTE_CLOSING):
            self._send(events.CloseConnection(code))

    def _send(self, event: events.Event) -> None:
        if not self._socket.is_closing():
            self._socket.write(self._frames.send(event))

    # The transport of the protocol inside

    def write(self, data: bytes | bytearray | memoryview[Any]) -> None:
        """Send as one binary message."""
        if data and self._frames.state is ConnectionState.OPEN:
            self._send(events.BytesMessage(bytes(data)))

    def write_eof(self) -> None:
        """Begin the closing handshake; the socket is closed when the client has answered."""
        self._say_goodbye()

    def close(self) -> None:
        """Send a close frame, and close the socket."""
        self._say_goodbye()
        self._socket.close()
