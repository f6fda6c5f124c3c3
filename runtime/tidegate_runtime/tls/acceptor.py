"""Adds TLS to a listener: `loop.create_server(TlsAcceptor(context, make_protocol, ...), host, port)`.

asyncio's own TLS reports a failed handshake to neither side, and holds 256 KiB per connection. Here, a rejected peer
gets a TLS alert and the listener gets the reason. Handshakes are limited in time and number, and an idle connection
needs only OpenSSL's own memory.
"""

import asyncio
import contextlib
import socket
import ssl
import struct
from collections.abc import Callable, Iterable
from typing import Any, Final, NamedTuple, cast

from tidegate_runtime.address import Address
from tidegate_runtime.tls.certificates import Certificate
from tidegate_runtime.tls.handshake_queue import HandshakeQueue
from tidegate_runtime.tls.identity import ListenerContext, tls_failure

HANDSHAKE_TIMEOUT_S: Final = 15.0
"""The time allowed from accept to the end of the handshake: three round trips of 2 s on a radio link fit easily."""

REVIEW_INTERVAL_S: Final = 1.0
"""How often to check open connections for revoked certificates. Each check is a `stat` of three files."""

_NAME_LENGTH_MAX: Final = 64
_HANDSHAKE_RECORD: Final = 22
_TCP_INFO: Final = struct.Struct("=B51xI")
"""These fields of Linux's `tcp_info`: the state, and the milliseconds since data last arrived."""
_ESTABLISHED: Final = 1
_RESET_AT_CLOSE: Final = struct.pack("ii", 1, 0)
_BUFFER_BYTES: Final = 65_536
"""The size of one read or write. OpenSSL keeps a buffer this large for any connection that has once filled it."""


class Guest(NamedTuple):
    """A second protocol on a listener's port. A connection's first byte after the handshake decides between the two."""

    context: ListenerContext
    """A lenient context, which does all handshakes. It trusts at least the CAs of the listener's own context."""
    make: Callable[[], asyncio.BufferedProtocol]
    takes: Callable[[bytes], bool]
    """Whether a connection with this first byte is the guest's."""


class Queueing(NamedTuple):
    """How connections wait for their handshake, at a listener to which many clients may connect at once."""

    wait_s_max: float
    """A connection that has waited this long is reset, because its client would give up before it is served."""
    urgent_protocol: bytes = b""
    """Clients that offer this application protocol (ALPN) go first."""


class TlsAcceptor:
    """A protocol factory that does the TLS handshake, and then acts as the transport of a protocol from `make`.

    If more than `handshakes_max` handshakes are in progress, the oldest is closed, so that a flood can't lock others
    out for long. `on_refused(host, reason)` is called for each failed connection, unless the peer sent nothing. It is
    also called when an open connection is closed because its certificate was revoked.

    A peer whose certificate is valid but rejected, for example as revoked, gets no TLS alert. If `explain` is given,
    `explain(first_bytes, reason)` returns the answer to the peer's first bytes, and the connection is closed after it.

    With a `guest`, the connections that it does not take must still have a certificate that `context` accepts.
    With `queueing`, connections wait in `queue` until the process has time for their handshake.
    """

    def __init__(
        self,
        context: ssl.SSLContext,
        make: Callable[[], asyncio.BufferedProtocol],
        *,
        handshakes_max: int | Callable[[], int],
        on_refused: Callable[[str, str], None],
        handshake_timeout_s: float = HANDSHAKE_TIMEOUT_S,
        explain: Callable[[bytes, str], bytes] | None = None,
        buffer_bytes: int = _BUFFER_BYTES,
        guest: Guest | None = None,
        queueing: Queueing | None = None,
    ) -> None:
        self.queue: HandshakeQueue[_TlsConnection] = HandshakeQueue()
        self._queueing = queueing
        self._next_turn: asyncio.Handle | None = None
        self._guest = guest
        self._context = context
        self._make = make
        self._handshakes_max = handshakes_max if callable(handshakes_max) else lambda: handshakes_max
        self._buffer_bytes = buffer_bytes
        self._on_refused = on_refused
        self._explain = explain
        self._handshake_timeout_s = handshake_timeout_s
        self._landing = memoryview(bytearray(buffer_bytes))
        self._half_done: dict[_TlsConnection, None] = {}
        """The connections whose handshake is in progress, oldest first."""
        self._judge = context if isinstance(context, ListenerContext) and not context.is_lenient else None
        assert self._judge is not None or guest is None, "nothing would check the certificates"
        self._admitted: dict[_TlsConnection, Certificate] = {}
        self._reviewed: object = None
        self._next_review: asyncio.TimerHandle | None = None

    def __call__(self) -> asyncio.BufferedProtocol:
        """A protocol for one connection."""
        return _TlsConnection(self)

    def close(self) -> None:
        """Close the connections that are still in their handshake. Call this after closing the listener."""
        for connection in list(self._half_done):
            connection.abort()

    def _admit(self, connection: _TlsConnection, der: bytes | None) -> str | None:
        """Return why a connection is rejected after its handshake, or admit it and return None."""
        if self._judge is None or der is None:
            return None if self._guest is None else "it presented no certificate"
        try:
            shown = Certificate.decode(der)
        except ValueError:
            return "its certificate is not in DER"
        if objection := (self._guest and self._judge.unverified_because(shown)) or self._judge.objection(shown):
            return objection
        self._admitted[connection] = shown
        self._review_soon()
        return None

    def _review_soon(self) -> None:
        if self._admitted and self._next_review is None:
            self._next_review = asyncio.get_running_loop().call_later(REVIEW_INTERVAL_S, self._review)

    def _review(self) -> None:
        assert self._judge is not None
        self._next_review = None
        self._review_soon()
        if self._admitted and (state := self._judge.refresh()) != self._reviewed:
            self._reviewed = state
            for connection, shown in list(self._admitted.items()):
                if objection := self._judge.objection(shown):
                    connection._refuse(objection)
                    connection.abort()

    def _take_turn_soon(self) -> None:
        if self.queue and self._next_turn is None:
            loop = asyncio.get_running_loop()
            self._next_turn = loop.call_soon(self._take_turn, loop, loop.time())

    def _take_turn(self, loop: asyncio.AbstractEventLoop, asked_s: float) -> None:
        self._next_turn = None
        self._take_turn_soon()  # first, so that the next round's length includes this work
        left = self.queue.quota(loop.time() - asked_s)
        while self.queue and left:
            left -= self.queue.take()._leave_queue()

    def _begin(self, connection: _TlsConnection) -> None:
        self._half_done[connection] = None
        while len(self._half_done) > (limit := self._handshakes_max()):
            oldest = next(iter(self._half_done))
            if oldest in self.queue:
                oldest._turn_away()
                continue
            oldest._refuse(f"more than {limit} handshakes at once")
            oldest._end_handshake()
            oldest.abort()


class _TlsConnection(asyncio.Transport, asyncio.BufferedProtocol):
    """One connection. It is the protocol of its socket, and the transport of the protocol inside."""

    def __init__(self, acceptor: TlsAcceptor) -> None:
        super().__init__()
        self._acceptor = acceptor
        self._loop = asyncio.get_running_loop()
        self._incoming, self._outgoing = ssl.MemoryBIO(), ssl.MemoryBIO()
        context = acceptor._context if acceptor._guest is None else acceptor._guest.context
        self._tls = context.wrap_bio(self._incoming, self._outgoing, server_side=True)
        self._first_byte = b""
        """The byte that was read to choose between the listener and its guest, until it has been passed on."""
        self._socket: asyncio.Transport
        self._inside: asyncio.BufferedProtocol | None = None
        """None until the handshake is complete."""
        self._timeout: asyncio.TimerHandle | None = None
        self._has_spoken = False
        self._is_refused = False
        self._objection: str | None = None
        """Why the certificate was rejected, until the peer has been answered."""
        self._is_reading = True
        self._has_said_goodbye = False
        self._has_heard_goodbye = False

    # The socket's protocol

    def connection_made(self, transport: asyncio.BaseTransport) -> None:
        self._socket = cast("asyncio.Transport", transport)
        self._limit(self._acceptor._handshake_timeout_s, self._time_out)
        self._acceptor._begin(self)

    def get_buffer(self, sizehint: int) -> memoryview:  # noqa: ARG002 - BufferedProtocol's signature
        return self._acceptor._landing

    def buffer_updated(self, nbytes: int) -> None:
        if self._is_refused and self._objection is None:  # keep reading, so that a reset does not discard the alert
            return
        is_first, self._has_spoken = not self._has_spoken, True
        received = self._acceptor._landing[:nbytes]
        self._incoming.write(received)
        if not is_first or received[0] != _HANDSHAKE_RECORD:
            self._advance()
        elif (queueing := self._acceptor._queueing) is not None:
            self._join_queue(queueing, bytes(received))
        elif self._is_still_there():
            self._advance()

    def _advance(self) -> None:
        if self._inside is None and self._objection is None:
            self._shake_hands()
        if self._objection is not None:
            self._explain_refusal(self._objection)
        if self._inside is not None:
            self._deliver(self._inside)

    def eof_received(self) -> bool | None:
        if self._inside is not None:
            return self._inside.eof_received()
        self._refuse("it disconnected during the handshake; perhaps it does not trust our certificate")
        return None

    def pause_writing(self) -> None:
        if self._inside is not None:
            self._inside.pause_writing()

    def resume_writing(self) -> None:
        if self._inside is not None:
            self._inside.resume_writing()

    def connection_lost(self, exc: Exception | None) -> None:
        self._end_handshake()
        self._acceptor._admitted.pop(self, None)
        if self._inside is not None:
            self._inside.connection_lost(exc)

    # The handshake

    def _tcp_state(self) -> tuple[bool, float]:
        """Return whether the peer is still connected, and how many seconds ago its last bytes arrived."""
        connected = self._socket.get_extra_info("socket")
        if connected is None or not hasattr(socket, "TCP_INFO"):
            return True, 0.0
        state, idle_ms = _TCP_INFO.unpack(connected.getsockopt(socket.IPPROTO_TCP, socket.TCP_INFO, _TCP_INFO.size))
        return state == _ESTABLISHED, idle_ms / 1000

    def _is_still_there(self) -> bool:
        """Close the connection if the peer has given up. Its handshake would only delay those that still wait."""
        if not (is_connected := self._tcp_state()[0]):
            self._refuse("it disconnected while it waited for its turn")
            self._socket.abort()
        return is_connected

    def _join_queue(self, queueing: Queueing, client_hello: bytes) -> None:
        self._socket.pause_reading()
        self._limit(queueing.wait_s_max - self._tcp_state()[1], self._turn_away)  # the kernel's queue counts too
        is_urgent = bool(queueing.urgent_protocol) and queueing.urgent_protocol in client_hello
        self._acceptor.queue.add(self, is_urgent=is_urgent)
        self._acceptor._take_turn_soon()

    def _leave_queue(self) -> bool:
        """Begin the handshake, and return whether it was still of use."""
        assert self._timeout is not None
        if self._socket.is_closing():
            return False
        if self._timeout.when() <= self._loop.time():
            self._turn_away()
            return False
        if is_there := self._is_still_there():
            self._limit(self._acceptor._handshake_timeout_s, self._time_out)
            self._socket.resume_reading()
            self._advance()
        return is_there

    def _turn_away(self) -> None:
        """Reset a waiting connection. It is only counted, because a log line would cost more than the connection."""
        self._acceptor.queue.turned_away += 1
        self._end_handshake()
        with contextlib.suppress(OSError):
            self._socket.get_extra_info("socket").setsockopt(socket.SOL_SOCKET, socket.SO_LINGER, _RESET_AT_CLOSE)
        self._socket.abort()

    def _limit(self, timeout_s: float, time_out: Callable[[], None]) -> None:
        if self._timeout is not None:
            self._timeout.cancel()
        self._timeout = self._loop.call_later(timeout_s, time_out)

    def _shake_hands(self) -> None:
        guest = self._acceptor._guest
        try:
            self._tls.do_handshake()
            if guest is not None:
                self._first_byte = self._tls.read(1)
        except ssl.SSLWantReadError:
            self._flush()
        except ssl.SSLError as error:
            self._refuse(tls_failure(error))
            self._flush()
            self._end_writing()
        else:
            # The handshake's context has a hook that would slow down every record.
            self._tls.context = self._acceptor._context
            make = self._acceptor._make
            if guest is not None and guest.takes(self._first_byte):
                make = guest.make
            elif objection := self._acceptor._admit(self, self._tls.getpeercert(binary_form=True)):
                self._refuse(objection)
                self._objection = objection
                self._flush()
                return
            self._end_handshake()
            self._flush()
            self._inside = make()
            self._inside.connection_made(self)

    def _explain_refusal(self, reason: str) -> None:
        """Answer the peer's first bytes with the reason. The handshake's limits apply while waiting for them."""
        if explain := self._acceptor._explain:
            try:
                self.write(explain(self._first_byte + self._tls.read(_BUFFER_BYTES), reason))
            except ssl.SSLWantReadError:
                return
            except ssl.SSLError:
                self._socket.abort()
        self._objection = None
        self.close()

    def _refuse(self, reason: str) -> None:
        if self._has_spoken and not self._is_refused:
            if name := getattr(self._tls, "claimed_name", None):
                reason += f" (it names {name[:_NAME_LENGTH_MAX]!r})"
            peer = self._socket.get_extra_info("peername")
            self._acceptor._on_refused(str(peer and Address(*peer[:2])), reason)
        self._is_refused = True

    def _time_out(self) -> None:
        self._refuse("the handshake took too long")
        self._socket.abort()

    def _end_handshake(self) -> None:
        self._acceptor._half_done.pop(self, None)
        self._acceptor.queue.discard(self)
        if self._timeout is not None:
            self._timeout.cancel()
            self._timeout = None

    # Reading

    def _deliver(self, inside: asyncio.BufferedProtocol) -> None:
        """Pass decrypted data to the protocol inside, for as long as it is reading."""
        while self._is_reading and not self._socket.is_closing():
            buffer = memoryview(inside.get_buffer(-1))
            size_bytes = len(buffer)
            try:
                count = self._decrypt(buffer)
            except ssl.SSLError:  # the data is corrupt or was tampered with
                self._flush()
                self._socket.abort()
                return
            if count:
                inside.buffer_updated(count)
            if count == size_bytes:  # there may be more
                continue
            if not self._has_heard_goodbye:
                return
            if not count:
                if not inside.eof_received():
                    self.close()
                return

    def _decrypt(self, buffer: memoryview) -> int:
        """Decrypt as much of the received data as fits into the buffer."""
        filled = len(self._first_byte)
        if filled:
            buffer[:filled], self._first_byte = self._first_byte, b""
        try:
            while filled < len(buffer) and (not filled or self._incoming.pending or self._tls.pending()):
                count = cast("int", self._tls.read(len(buffer) - filled, buffer[filled:]))
                if not count:
                    self._has_heard_goodbye = True
                    break
                filled += count
        except ssl.SSLWantReadError:
            pass
        return filled

    # The transport of the protocol inside

    def get_extra_info(self, name: str, default: Any = None) -> Any:
        """Like asyncio's own TLS, provide `peercert`, `ssl_object` and the socket's information."""
        if name == "ssl_object":
            return self._tls
        return self._tls.getpeercert() if name == "peercert" else self._socket.get_extra_info(name, default)

    def is_closing(self) -> bool:
        return self._socket.is_closing()

    def pause_reading(self) -> None:
        self._is_reading = False
        self._socket.pause_reading()

    def resume_reading(self) -> None:
        if not self._is_reading:
            self._is_reading = True
            self._socket.resume_reading()
            self._loop.call_soon(self._read_on)

    def _read_on(self) -> None:
        assert self._inside is not None
        self._deliver(self._inside)

    def set_write_buffer_limits(self, high: int | None = None, low: int | None = None) -> None:
        self._socket.set_write_buffer_limits(high, low)

    def get_write_buffer_size(self) -> int:
        return self._socket.get_write_buffer_size()

    def write(self, data: bytes | bytearray | memoryview[Any]) -> None:
        self.writelines((data,))

    def writelines(self, list_of_data: Iterable[bytes | bytearray | memoryview[Any]]) -> None:
        if self._has_said_goodbye or self._socket.is_closing():
            return
        buffer_bytes = self._acceptor._buffer_bytes
        for data in list_of_data:
            rest = memoryview(data)
            while rest:
                rest = rest[self._tls.write(rest[:buffer_bytes]) :]
                if self._outgoing.pending >= buffer_bytes:
                    self._flush()
        self._flush()

    def can_write_eof(self) -> bool:
        return True

    def write_eof(self) -> None:
        self._say_goodbye()
        self._end_writing()

    def close(self) -> None:
        self._say_goodbye()
        self._socket.close()

    def abort(self) -> None:
        self._socket.abort()

    def _say_goodbye(self) -> None:
        """Send close_notify, so that the peer can tell a clean end from a truncation."""
        if not self._has_said_goodbye and not self._socket.is_closing():
            self._has_said_goodbye = True
            with contextlib.suppress(ssl.SSLError):  # the peer has not sent its close_notify, and need not
                self._tls.unwrap()
            self._flush()

    def _end_writing(self) -> None:
        try:
            self._socket.write_eof()
        except OSError:  # the other side is gone already, and asyncio has not noticed
            self._socket.abort()

    def _flush(self) -> None:
        if data := self._outgoing.read():
            self._socket.write(data)
