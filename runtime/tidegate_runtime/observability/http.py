"""Implements a small HTTP/1.1 server for GET and HEAD, on top of h11, with a limit on everything.

It is meant for a scraper and a supervisor on a private address. The most that a peer can make it hold is one request
head and one response on each of a few connections, until the timeouts expire.
"""

import asyncio
import contextlib
from collections.abc import Awaitable, Callable
from dataclasses import dataclass
from email.utils import formatdate
from http import HTTPStatus
from typing import Final, NamedTuple

import h11
import structlog

from tidegate_runtime.address import Address
from tidegate_runtime.listeners import stop_listening
from tidegate_runtime.tasks import cancel_and_wait, spawn_for_client

READ_BYTES: Final = 4_096
"""The size of one read, which fits a scraper's whole request."""

LINGER_S: Final = 1.0
LINGER_BYTES_MAX: Final = 64 * 1024
"""How long and how much to keep reading from a refused peer, so that a TCP reset does not discard the response."""

_BUSY: Final = (
    b"HTTP/1.1 503 Service Unavailable\r\nContent-Length: 21\r\nContent-Type: text/plain; charset=utf-8\r\n"
    b"Connection: close\r\n\r\ntoo many connections\n"
)

_VERSIONS: Final = (b"1.0", b"1.1")

_log = structlog.get_logger()


@dataclass(frozen=True, slots=True, kw_only=True)
class HttpLimits:
    """The server's size and time limits."""

    connections_max: int = 32
    """Enough for two Prometheus servers, a supervisor and a few people. Beyond it, the longest idle one is closed."""
    head_bytes_max: int = 8 * 1024
    """The limit for the request line and headers. A scraper sends 300 bytes, and a browser with cookies about 2 KiB."""
    request_timeout_s: float = 5.0
    """The time allowed from accept to the first byte, and from there to the end of the head. It stops slowloris."""
    idle_timeout_s: float = 120.0
    """The time allowed between two requests.

    It exceeds usual scrape intervals (15 s to 1 min), so that scrapers keep their connection.
    """
    write_timeout_s: float = 30.0
    """Enough to send 3 MB of metrics over a 1 Mbit/s link."""


class HttpRequest(NamedTuple):
    """The parts of a request that a response may depend on."""

    method: str
    path: str
    """The path, without the query."""
    accept: str


@dataclass(frozen=True, slots=True, kw_only=True)
class Response:
    """An HTTP response. `allow` lists the allowed methods in a 405 response."""

    status: HTTPStatus = HTTPStatus.OK
    content_type: str = "text/plain; charset=utf-8"
    body: bytes
    allow: str = ""


Answer = Callable[[HttpRequest], Awaitable[Response]]


class HttpServer:
    """Calls `answer` for each request, one at a time per connection. Call `start`, and later `close`."""

    def __init__(self, answer: Answer, limits: HttpLimits | None = None) -> None:
        self.limits = limits or HttpLimits()
        self._answer = answer
        self._server: asyncio.Server | None = None
        self._tasks: set[asyncio.Task[None]] = set()
        self._idle: dict[asyncio.Task[None], None] = {}
        """The idle connections, longest idle first."""

    async def start(self, address: Address) -> Address:
        """Start listening, and return the bound address. Port 0 asks for a free port.

        Raises:
            OSError: the address can't be listened on.
        """
        self._server = await asyncio.start_server(
            self._accept, address.host, address.port, limit=READ_BYTES, backlog=self.limits.connections_max
        )
        host, port = self._server.sockets[0].getsockname()[:2]
        return Address(host, port)

    async def close(self) -> None:
        """Stop listening, and end every connection."""
        if self._server is not None:
            await stop_listening([self._server])
        await cancel_and_wait(self._tasks)
        if self._server is not None:
            await self._server.wait_closed()

    def _accept(self, reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        if len(self._tasks) >= self.limits.connections_max:
            oldest = next(iter(self._idle), None)
            if oldest is None:
                writer.write(_BUSY)
                writer.close()
                return
            del self._idle[oldest]
            oldest.cancel()
        task = spawn_for_client(self._serve(reader, writer), name="observability http")
        self._tasks.add(task)
        task.add_done_callback(self._tasks.discard)
        task.add_done_callback(lambda _: writer.transport.abort())  # it may be cancelled before its first step

    async def _serve(self, reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        try:
            await self._serve_requests(_Peer(reader, writer, self.limits))
        except OSError, TimeoutError:
            pass  # the peer is gone or is not reading, so it can't be told
        except Exception:
            _log.exception("http_connection_failed")
        finally:
            writer.transport.abort()
            with contextlib.suppress(OSError):
                await writer.wait_closed()

    async def _serve_requests(self, peer: _Peer) -> None:
        task = asyncio.current_task()
        assert task is not None
        timeout_s = self.limits.request_timeout_s
        while True:
            try:
                request = await peer.next_request(timeout_s, on_begin=lambda: self._idle.pop(task, None))
            except h11.RemoteProtocolError as error:
                await peer.refuse(HTTPStatus(error.error_status_hint), f"{error}\n")
                return
            except _TooSlow:
                await peer.refuse(HTTPStatus.REQUEST_TIMEOUT, "timed out waiting for the rest of the request\n")
                return
            finally:
                self._idle.pop(task, None)
            if request is None or not await peer.send(request, await self._answer(request)):
                return
            timeout_s = self.limits.idle_timeout_s
            self._idle[task] = None


class _TooSlow(Exception):  # noqa: N818  # says what happened
    """A request began, and did not end in time."""


class _Peer:
    """One connection: requests in, answers out."""

    def __init__(self, reader: asyncio.StreamReader, writer: asyncio.StreamWriter, limits: HttpLimits) -> None:
        self._reader = reader
        self._writer = writer
        self._limits = limits
        writer.transport.set_write_buffer_limits(high=0)  # so that `drain` returns only when the kernel has everything
        self._http = h11.Connection(h11.SERVER, max_incomplete_event_size=limits.head_bytes_max)

    async def next_request(self, timeout_s: float, on_begin: Callable[[], object]) -> HttpRequest | None:
        """Read the next request's head. Return None if the peer closes, or sends nothing for `timeout_s`.

        Raises:
            h11.RemoteProtocolError: the request is malformed or unsupported.
            _TooSlow: the request started but was not completed in time.
        """
        loop = asyncio.get_running_loop()
        has_begun = False
        try:
            async with asyncio.timeout(timeout_s) as timeout:
                while (event := self._http.next_event()) is h11.NEED_DATA:
                    data = await self._reader.read(READ_BYTES)
                    if data and not has_begun:
                        has_begun = True
                        on_begin()
                        timeout.reschedule(loop.time() + self._limits.request_timeout_s)
                    self._http.receive_data(data)
        except TimeoutError:
            if has_begun:
                raise _TooSlow from None
            return None
        if not isinstance(event, h11.Request):
            return None
        if event.http_version not in _VERSIONS:
            raise h11.RemoteProtocolError("only HTTP/1.0 and 1.1 are supported", error_status_hint=505)
        path = event.target.decode("ascii", "replace").partition("?")[0]
        accept = b",".join(value for name, value in event.headers if name == b"accept").decode("ascii", "replace")
        return HttpRequest(event.method.decode("ascii", "replace"), path, accept)

    async def send(self, request: HttpRequest, response: Response) -> bool:
        """Send a response, and return whether another request may follow on this connection."""
        has_body = not isinstance(self._http.next_event(), h11.EndOfMessage)
        self._write(response, with_body=request.method != "HEAD", is_last=has_body)
        async with asyncio.timeout(self._limits.write_timeout_s):
            await self._writer.drain()
            if has_body or self._http.our_state is not h11.DONE:
                await self._say_goodbye()
                return False
        self._http.start_next_cycle()
        return True

    async def refuse(self, status: HTTPStatus, reason: str) -> None:
        """Answer an invalid request with an error, and close the connection."""
        if self._http.our_state not in (h11.IDLE, h11.SEND_RESPONSE):
            return
        self._write(Response(status=status, body=reason.encode()), with_body=True, is_last=True)
        async with asyncio.timeout(self._limits.write_timeout_s):
            await self._say_goodbye()

    def _write(self, response: Response, *, with_body: bool, is_last: bool) -> None:
        headers = [
            ("Content-Type", response.content_type),
            ("Content-Length", str(len(response.body))),
            ("Cache-Control", "no-store"),
            ("X-Content-Type-Options", "nosniff"),
            ("Date", formatdate(usegmt=True)),
        ]
        if response.allow:
            headers.append(("Allow", response.allow))
        if is_last:
            headers.append(("Connection", "close"))
        head = h11.Response(status_code=response.status, reason=response.status.phrase, headers=headers)
        events: list[h11.Event] = [head]
        if with_body:
            events.append(h11.Data(data=response.body))
        for event in (*events, h11.EndOfMessage()):
            self._writer.write(self._http.send(event) or b"")

    async def _say_goodbye(self) -> None:
        """Half-close and keep reading briefly, so that the response reaches a peer that is still sending."""
        await self._writer.drain()
        self._writer.write_eof()
        left = LINGER_BYTES_MAX
        with contextlib.suppress(TimeoutError):
            async with asyncio.timeout(LINGER_S):
                while left > 0 and (data := await self._reader.read(READ_BYTES)):
                    left -= len(data)
