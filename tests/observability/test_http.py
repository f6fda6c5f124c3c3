"""Tests the HTTP server for /metrics with misbehaving clients."""

import asyncio
import socket
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from http import HTTPStatus

import pytest
from hypothesis import given, settings
from hypothesis import strategies as st

from tidegate_runtime.address import Address
from tidegate_runtime.observability.endpoint import ObservabilityEndpoint
from tidegate_runtime.observability.http import HttpLimits, HttpRequest, HttpServer, Response
from tidegate_runtime.observability.metric import Readiness, Reading, counter

BODY = b"x" * 1_000
GET = b"GET /page HTTP/1.1\r\nHost: h\r\n\r\n"

Streams = tuple[asyncio.StreamReader, asyncio.StreamWriter]


@asynccontextmanager
async def serving(limits: HttpLimits | None = None, body: bytes = BODY) -> AsyncIterator[Address]:
    async def answer(request: HttpRequest) -> Response:
        return Response(body=body if request.path == "/page" else request.path.encode())

    server = HttpServer(answer, limits)
    address = await server.start(Address("127.0.0.1", 0))
    try:
        yield address
    finally:
        await server.close()


@asynccontextmanager
async def connected(address: Address, first_bytes: bytes = b"") -> AsyncIterator[Streams]:
    """`first_bytes` are sent without yielding to the event loop, so they arrive before the server's timer starts."""
    if first_bytes:
        connection = socket.create_connection((address.host, address.port))
        connection.sendall(first_bytes)
        reader, writer = await asyncio.open_connection(sock=connection)
    else:
        reader, writer = await asyncio.open_connection(address.host, address.port)
    try:
        yield reader, writer
    finally:
        writer.transport.abort()


async def everything(reader: asyncio.StreamReader) -> bytes:
    """What comes until the server ends the connection; a reset ends it too."""
    received = bytearray()
    try:
        async with asyncio.timeout(20):
            while data := await reader.read(65_536):
                received += data
    except ConnectionResetError:
        pass
    return bytes(received)


async def response(reader: asyncio.StreamReader) -> tuple[int, bytes]:
    async with asyncio.timeout(20):
        head = await reader.readuntil(b"\r\n\r\n")
        length = next(int(line[16:]) for line in head.split(b"\r\n") if line.lower().startswith(b"content-length: "))
        return int(head.split()[1]), await reader.readexactly(length)


def status_of(answer: bytes) -> int:
    return int(answer.split()[1])


async def test_a_request_that_comes_one_byte_at_a_time_is_answered() -> None:
    async with serving() as address, connected(address) as (reader, writer):
        for position in range(len(GET)):
            writer.write(GET[position : position + 1])
            await writer.drain()
            await asyncio.sleep(0)
        assert await response(reader) == (200, BODY)


async def test_requests_that_come_at_once_are_answered_in_order_on_one_connection() -> None:
    async with serving() as address, connected(address) as (reader, writer):
        writer.write(b"".join(b"GET /%d HTTP/1.1\r\nHost: h\r\n\r\n" % number for number in range(50)))
        for number in range(50):
            assert await response(reader) == (200, b"/%d" % number)


async def test_the_query_is_no_part_of_the_path() -> None:
    async with serving() as address, connected(address) as (reader, writer):
        writer.write(b"GET /page?name=x HTTP/1.1\r\nHost: h\r\n\r\n")
        assert await response(reader) == (200, BODY)


async def test_an_old_client_gets_its_answer_and_the_end_of_the_connection() -> None:
    async with serving() as address, connected(address) as (reader, writer):
        writer.write(b"GET /page HTTP/1.0\r\n\r\n")
        answer = await everything(reader)
        assert status_of(answer) == 200
        assert answer.endswith(BODY)


async def test_head_has_the_length_and_no_body() -> None:
    async with serving() as address, connected(address) as (reader, writer):
        writer.write(b"HEAD /page HTTP/1.1\r\nHost: h\r\nConnection: close\r\n\r\n")
        answer = await everything(reader)
        assert b"Content-Length: 1000\r\n" in answer
        assert answer.endswith(b"\r\n\r\n")


async def test_a_request_with_a_body_is_answered_and_its_connection_ends() -> None:
    async with serving() as address, connected(address) as (reader, writer):
        writer.write(b"POST /page HTTP/1.1\r\nHost: h\r\nContent-Length: 5000\r\n\r\n" + b"b" * 5_000)
        answer = await everything(reader)
        assert status_of(answer) == 200
        assert b"Connection: close" in answer
        assert answer.count(b"HTTP/1.1") == 1


async def test_half_a_megabyte_of_headers_is_refused() -> None:
    async with serving() as address, connected(address) as (reader, writer):
        writer.write(b"GET /page HTTP/1.1\r\n" + b"X-Long: " + b"a" * 500_000)
        assert status_of(await everything(reader)) == 431


async def test_headers_without_end_are_refused() -> None:
    async with serving() as address, connected(address) as (reader, writer):
        writer.write(b"GET /page HTTP/1.1\r\n" + b"A: b\r\n" * 10_000)
        assert status_of(await everything(reader)) == 431


@pytest.mark.parametrize(
    "request_bytes",
    [
        b"\x16\x03\x01\x02\x00\x01\x00\x01\xfc\x03\x03 a TLS client\r\n\r\n",
        b"GET\r\n\r\n",
        b"GET /page HTTP/9.9\r\n\r\n",
        b"GET /page HTTP/1.1\r\n\r\n",
        b"GET /pa\x00ge HTTP/1.1\r\nHost: h\r\n\r\n",
        b"GET /page HTTP/1.1\r\nHost: h\r\nContent-Length: -1\r\n\r\n",
        b"GET /page HTTP/1.1\r\nHost: h\r\nContent-Length: 5\r\nContent-Length: 6\r\n\r\n",
        b"GET /page HTTP/1.1\r\nHost: h\r\n folded\x00\r\n\r\n",
        b"PRI * HTTP/2.0\r\n\r\nSM\r\n\r\n",
    ],
)
async def test_what_is_no_request_is_refused_and_the_next_client_is_served(request_bytes: bytes) -> None:
    async with serving() as address:
        async with connected(address) as (reader, writer):
            writer.write(request_bytes)
            assert 400 <= status_of(await everything(reader)) < 506
        async with connected(address) as (reader, writer):
            writer.write(GET)
            assert await response(reader) == (200, BODY)


@pytest.mark.slow
@given(st.lists(st.binary(max_size=200), max_size=5))
@settings(max_examples=25)
def test_no_bytes_whatever_stop_the_server(pieces: list[bytes]) -> None:
    async def scenario() -> None:
        async with serving() as address:
            async with connected(address) as (reader, writer):
                for piece in pieces:
                    writer.write(piece)
                writer.write_eof()
                await everything(reader)
            async with connected(address) as (reader, writer):
                writer.write(GET)
                assert await response(reader) == (200, BODY)

    asyncio.run(scenario())


async def test_a_slow_loris_is_told_so_and_closed() -> None:
    limits, start = HttpLimits(request_timeout_s=0.3), b"GET /page HTTP/1.1\r\nX: "
    async with serving(limits) as address, connected(address, start) as (reader, writer):

        async def drip() -> None:
            while True:
                writer.write(b"a")
                await asyncio.sleep(0.02)

        dripping = asyncio.create_task(drip())
        answer = await everything(reader)
        dripping.cancel()
        assert status_of(answer) == 408


async def test_a_client_that_says_nothing_is_closed() -> None:
    async with serving(HttpLimits(request_timeout_s=0.2)) as address, connected(address) as (reader, _):
        assert await everything(reader) == b""


async def test_a_client_that_does_not_read_its_answer_is_closed() -> None:
    limits = HttpLimits(write_timeout_s=0.3)
    async with serving(limits, body=b"x" * 30_000_000) as address, connected(address) as (reader, writer):
        reader._transport.pause_reading()  # type: ignore[attr-defined] # nobody takes what comes
        writer.write(GET)
        async with connected(address) as (other, other_writer):
            other_writer.write(b"GET /other HTTP/1.1\r\nHost: h\r\n\r\n")
            assert await response(other) == (200, b"/other")
        with pytest.raises(ConnectionError):
            await _send_until_reset(writer)


async def _send_until_reset(writer: asyncio.StreamWriter) -> None:
    async with asyncio.timeout(20):
        while True:
            writer.write(b"GET")
            await writer.drain()
            await asyncio.sleep(0.02)


async def test_a_scraper_gets_in_though_idle_connections_fill_the_server() -> None:
    async with serving(HttpLimits(connections_max=3)) as address:
        idle: list[Streams] = []
        for _ in range(10):
            reader, writer = await asyncio.open_connection(address.host, address.port)
            idle.append((reader, writer))
            writer.write(GET)
            assert await response(reader) == (200, BODY)
        ended = [reader.at_eof() or await _ends_soon(reader) for reader, _ in idle[:7]]
        for _, writer in idle:
            writer.transport.abort()
        assert all(ended)


async def _ends_soon(reader: asyncio.StreamReader) -> bool:
    return await everything(reader) == b""


async def test_beyond_the_limit_of_connections_that_are_busy_a_client_is_told_so() -> None:
    async with (
        serving(HttpLimits(connections_max=2, request_timeout_s=5)) as address,
        connected(address) as (_, first),
        connected(address) as (_, second),
    ):
        first.write(b"GET")
        second.write(b"GET")
        await asyncio.gather(first.drain(), second.drain())
        async with connected(address) as (reader, _):
            answer = await everything(reader)
            assert status_of(answer) == 503
            assert answer.endswith(b"too many connections\n")


class _Part:
    part = "core"

    def __init__(self, error: Exception | None = None) -> None:
        self.error = error
        self.reading = 0
        self.reading_max = 0

    async def read(self) -> list[Reading]:
        if self.error is not None:
            raise self.error
        self.reading += 1
        self.reading_max = max(self.reading_max, self.reading)
        await asyncio.sleep(0.01)
        self.reading -= 1
        hostile = {'a"b\nc\\d': 1.0, "\x1b[31m": 2.0, "\N{SNOWMAN}": 3.0}
        return [counter("tidegate_test_events_total", 'Counts "events"\nof \\ a test.', "stream").by(hostile)]

    async def readiness(self) -> Readiness:
        return Readiness(missing=("the sun",), details={"edge": "\N{SNOWMAN}"})


@asynccontextmanager
async def endpoint(part: _Part) -> AsyncIterator[Address]:
    server = ObservabilityEndpoint(part)
    address = await server.start(Address("127.0.0.1", 0))
    try:
        yield address
    finally:
        await server.close()


async def test_labels_that_are_hostile_are_escaped() -> None:
    async with endpoint(_Part()) as address, connected(address) as (reader, writer):
        writer.write(b"GET /metrics HTTP/1.1\r\nHost: h\r\n\r\n")
        status, body = await response(reader)
        assert status == 200
        assert rb'tidegate_test_events_total{stream="a\"b\nc\\d"} 1.0' in body
        assert 'stream="\N{SNOWMAN}"'.encode() in body


async def test_a_part_that_is_not_ready_says_so_with_503() -> None:
    async with endpoint(_Part()) as address, connected(address) as (reader, writer):
        writer.write(b"GET /readyz HTTP/1.1\r\nHost: h\r\n\r\n")
        status, body = await response(reader)
        assert status == HTTPStatus.SERVICE_UNAVAILABLE
        assert body == '{"ready": false, "missing": ["the sun"], "details": {"edge": "\N{SNOWMAN}"}}\n'.encode()


async def test_a_failure_of_the_part_shows_nothing_of_its_inside() -> None:
    async with endpoint(_Part(RuntimeError("a secret"))) as address, connected(address) as (reader, writer):
        writer.write(b"GET /metrics HTTP/1.1\r\nHost: h\r\n\r\n")
        status, body = await response(reader)
        assert status == 500
        assert b"secret" not in body


async def test_scrapes_that_come_at_once_are_read_one_after_the_other() -> None:
    part = _Part()
    async with endpoint(part) as address:

        async def scrape() -> int:
            async with connected(address) as (reader, writer):
                writer.write(b"GET /metrics HTTP/1.1\r\nHost: h\r\n\r\n")
                return (await response(reader))[0]

        assert await asyncio.gather(*(scrape() for _ in range(8))) == [200] * 8
        assert part.reading_max == 1
