"""A listener with TLS, and clients over real sockets: Python's own, and openssl's."""

import asyncio
import hashlib
import random
import select
import socket
import ssl
import time
from collections.abc import AsyncIterator
from contextlib import ExitStack, asynccontextmanager, suppress
from pathlib import Path

import pytest
from cryptography import x509
from cryptography.hazmat.primitives import hashes, serialization

from tests.support.certificates import Authority
from tests.support.peers import require_peer
from tests.support.waiting import until
from tidegate_runtime.tls.acceptor import Queueing, TlsAcceptor
from tidegate_runtime.tls.handshake_queue import HandshakeQueue
from tidegate_runtime.tls.identity import TlsIdentity, peer_name

BIG = random.Random(1).randbytes(5_000_000)


class Echo(asyncio.BufferedProtocol):
    """Says back what it hears, 100,000 bytes at a time, and reads no faster than it is read."""

    def __init__(self) -> None:
        self.buffer = bytearray(100_000)
        self.heard_eof = False
        self.lost: asyncio.Future[None] = asyncio.get_running_loop().create_future()

    def connection_made(self, transport: asyncio.BaseTransport) -> None:
        assert isinstance(transport, asyncio.Transport)
        self.transport = transport
        self.name = peer_name(transport)

    def get_buffer(self, sizehint: int) -> memoryview:
        return memoryview(self.buffer)

    def buffer_updated(self, nbytes: int) -> None:
        self.transport.write(bytes(self.buffer[:nbytes]))

    def pause_writing(self) -> None:
        self.transport.pause_reading()

    def resume_writing(self) -> None:
        self.transport.resume_reading()

    def eof_received(self) -> None:
        self.heard_eof = True

    def connection_lost(self, exc: Exception | None) -> None:
        self.lost.set_result(None)


class Listener:
    def __init__(self) -> None:
        self.port = 0
        self.accepted: list[Echo] = []
        self.refused: list[str] = []
        self.has_refused = asyncio.Event()

    def refuse(self, _host: str, reason: str) -> None:
        self.refused.append(reason)
        self.has_refused.set()

    def make(self) -> Echo:
        self.accepted.append(Echo())
        return self.accepted[-1]


@asynccontextmanager
async def listening(
    identity: TlsIdentity, *, handshakes_max: int = 10, timeout_s: float = 10, queueing: Queueing | None = None
) -> AsyncIterator[Listener]:
    listener = Listener()
    acceptor = TlsAcceptor(
        identity.server_context(),
        listener.make,
        handshakes_max=handshakes_max,
        on_refused=listener.refuse,
        handshake_timeout_s=timeout_s,
        queueing=queueing,
    )
    listener.queue = acceptor.queue
    server = await asyncio.get_running_loop().create_server(acceptor, "127.0.0.1", 0)
    listener.port = server.sockets[0].getsockname()[1]
    try:
        yield listener
    finally:
        server.close()
        acceptor.close()
        for echo in listener.accepted:
            echo.transport.abort()
        await asyncio.gather(*(echo.lost for echo in listener.accepted))


@asynccontextmanager
async def connected(
    listener: Listener, context: ssl.SSLContext | None = None
) -> AsyncIterator[tuple[asyncio.StreamReader, asyncio.StreamWriter]]:
    reader, writer = await asyncio.open_connection("127.0.0.1", listener.port, ssl=context)
    try:
        yield reader, writer
    finally:
        writer.close()
        with suppress(OSError):
            await writer.wait_closed()


@pytest.fixture
def authority(tmp_path: Path) -> Authority:
    return Authority(tmp_path / "pki")


async def test_bytes_come_through_as_they_were_sent_however_many(authority: Authority) -> None:
    context = authority.identity("oslo-3").client_context()
    async with listening(authority.identity("server")) as listener:
        async with connected(listener, context) as (reader, writer):
            writer.write(BIG)
            echoed = await reader.readexactly(len(BIG))
            assert hashlib.sha256(echoed).digest() == hashlib.sha256(BIG).digest()
            writer.write(b"and a little")
            assert await reader.readexactly(12) == b"and a little"
        (echo,) = listener.accepted
        assert echo.name == "oslo-3"
        await echo.lost
        assert echo.heard_eof


@pytest.mark.parametrize("close", ["close", "write_eof"])
async def test_a_listener_that_closes_says_so(authority: Authority, close: str) -> None:
    """TLS tells a connection that was closed from one that somebody cut."""
    context = authority.identity("oslo-3").client_context()
    async with listening(authority.identity("server")) as listener, connected(listener, context) as (reader, writer):
        writer.write(b"hello")
        assert await reader.readexactly(5) == b"hello"
        getattr(listener.accepted[0].transport, close)()
        assert await reader.read() == b""


async def shake_and_hear(listener: Listener, context: ssl.SSLContext | None) -> bytes:
    """What a client hears that speaks at once, as MQTT and Kafka clients do."""
    async with connected(listener, context) as (reader, writer):
        writer.write(b"\x10\x0c\x00\x04MQTT\x04\x02\x00\x3c\x00\x00")
        return await reader.read()


@pytest.mark.parametrize("version", [ssl.TLSVersion.TLSv1_2, ssl.TLSVersion.TLSv1_3])
async def test_who_is_refused_is_told_why_and_so_are_we(
    authority: Authority, tmp_path: Path, version: ssl.TLSVersion
) -> None:
    other = Authority(tmp_path / "other").identity("oslo-3")
    nobody = ssl.create_default_context(cafile=authority.certificate)
    stranger = TlsIdentity(other.certificate, other.key, authority.certificate).client_context()
    late = authority.identity("oslo-4", age_days=31).client_context()
    certificate_required = "ALERT_CERTIFICATE_REQUIRED" if version is ssl.TLSVersion.TLSv1_3 else "ALERT_HANDSHAKE"
    async with listening(authority.identity("server")) as listener:
        for context, told, reason in (
            (nobody, certificate_required, "it presented no certificate"),
            (
                stranger,
                "ALERT_UNKNOWN_CA",
                "its certificate is not signed by a CA in tls_authorities (it names 'oslo-3')",
            ),
            (
                late,
                "ALERT_CERTIFICATE_EXPIRED",
                "its certificate is not accepted: certificate has expired (it names 'oslo-4')",
            ),
        ):
            context.minimum_version = context.maximum_version = version
            with pytest.raises(ssl.SSLError, match=told):
                await shake_and_hear(listener, context)
            assert listener.refused.pop() == reason
        assert not listener.accepted
        assert not listener.refused


async def test_plain_text_is_refused(authority: Authority) -> None:
    async with listening(authority.identity("server")) as listener:
        assert await shake_and_hear(listener, None) == b""
        assert listener.refused == ["it does not speak TLS"]


@pytest.mark.peer("openssl")
async def test_a_client_that_does_not_believe_us_is_told_of(authority: Authority, tmp_path: Path) -> None:
    suspicious = Authority(tmp_path / "other").identity("oslo-3")
    async with listening(authority.identity("server")) as listener:
        process = await asyncio.create_subprocess_exec(
            *(require_peer("openssl"), "s_client", "-connect", f"127.0.0.1:{listener.port}", "-verify_return_error"),
            *("-CAfile", str(suspicious.authorities)),
            stdin=asyncio.subprocess.DEVNULL,
            stdout=asyncio.subprocess.DEVNULL,
            stderr=asyncio.subprocess.DEVNULL,
        )
        await process.wait()
        await listener.has_refused.wait()
        assert listener.refused == ["it does not trust the CA that signed our certificate"]


async def test_a_handshake_that_stalls_ends(authority: Authority) -> None:
    async with listening(authority.identity("server"), timeout_s=0.2) as listener:
        address = "127.0.0.1", listener.port
        with socket.create_connection(address) as silent, socket.create_connection(address) as slow:
            slow.sendall(b"\x16\x03\x01")  # the beginning of a ClientHello, sent before the listener starts its timer
            for client in (silent, slow):
                client.setblocking(False)
                assert await asyncio.get_running_loop().sock_recv(client, 1) == b""
        assert listener.refused == ["the handshake took too long"]


async def test_a_flood_of_half_done_handshakes_keeps_nobody_out(authority: Authority) -> None:
    context = authority.identity("oslo-3").client_context()
    loop = asyncio.get_running_loop()
    async with listening(authority.identity("server"), handshakes_max=5) as listener:
        with ExitStack() as stack:  # the listener finds all of them at once
            flood = [stack.enter_context(socket.create_connection(("127.0.0.1", listener.port))) for _ in range(20)]
            async with connected(listener, context) as (reader, writer):
                writer.write(b"hello")
                assert await reader.readexactly(5) == b"hello"
            for silent in flood[:15]:
                silent.setblocking(False)
                assert await loop.sock_recv(silent, 1) == b""


async def test_a_revocation_list_ends_the_session_that_it_names_and_no_other(authority):
    stolen, honest = authority.identity("oslo-3"), authority.identity("oslo-4")
    certificate = x509.load_pem_x509_certificate(stolen.certificate.read_bytes())
    began = certificate.not_valid_before_utc
    entry = x509.RevokedCertificateBuilder(certificate.serial_number, began).build()
    key = serialization.load_pem_private_key((authority.directory / "authority.key").read_bytes(), None)
    builder = x509.CertificateRevocationListBuilder(certificate.issuer, began, began).add_revoked_certificate(entry)
    listed = builder.sign(key, hashes.SHA256()).public_bytes(serialization.Encoding.PEM)
    async with (
        listening(authority.identity("server")) as listener,
        connected(listener, stolen.client_context()) as (cut, cut_writer),
        connected(listener, honest.client_context()) as (reader, writer),
    ):
        cut_writer.write(b"1")
        assert await cut.readexactly(1) == b"1"
        authority.certificate.write_bytes(authority.certificate.read_bytes() + listed)
        assert await cut.read() == b""
        with suppress(ConnectionError):
            assert await shake_and_hear(listener, stolen.client_context()) == b""
        assert listener.refused == ["its certificate is revoked (it names 'oslo-3')"] * 2
        writer.write(b"2")
        assert await reader.readexactly(1) == b"2"


async def test_a_client_that_gave_up_in_the_queue_costs_no_handshake(authority):
    sent = ssl.MemoryBIO()
    tls = authority.identity("oslo-3").client_context().wrap_bio(ssl.MemoryBIO(), sent, server_hostname="localhost")
    with pytest.raises(ssl.SSLWantReadError):
        tls.do_handshake()
    async with listening(authority.identity("server")) as listener:
        with socket.create_connection(("127.0.0.1", listener.port)) as client:
            client.sendall(sent.read())
            client.shutdown(socket.SHUT_WR)
            client.setblocking(False)
            assert await asyncio.get_running_loop().sock_recv(client, 1) == b""
        assert listener.refused == ["it disconnected while it waited for its turn"]


def begin_handshake(listener, identity, protocols=()):
    """Send a ClientHello without yielding to the listener, and return the socket."""
    context = identity.client_context()
    context.set_alpn_protocols(protocols)
    plain = socket.create_connection(("127.0.0.1", listener.port))
    plain.setblocking(False)
    client = context.wrap_socket(plain, server_hostname="127.0.0.1", do_handshake_on_connect=False)
    with suppress(ssl.SSLWantReadError):
        client.do_handshake()
    return client


async def test_an_urgent_client_is_answered_before_those_that_came_first(authority):
    identity, queueing = authority.identity("oslo-3"), Queueing(60, b"urgent")
    async with listening(authority.identity("server"), handshakes_max=50, queueing=queueing) as listener:
        with ExitStack() as stack:
            clients = [stack.enter_context(begin_handshake(listener, identity)) for _ in range(30)]
            urgent = stack.enter_context(begin_handshake(listener, identity, ["mqtt", "urgent"]))
            await until(lambda: len(listener.queue) > 20, every_s=0)
            await until(lambda: len(listener.queue) <= 20, every_s=0)
            answered = select.select([*clients, urgent], [], [], 0)[0]
            assert urgent in answered
            assert len(answered) < 20


async def test_a_client_that_has_waited_too_long_is_reset_without_a_handshake(authority):
    identity = authority.identity("oslo-3")
    async with listening(authority.identity("server"), queueing=Queueing(1.0)) as listener:
        with begin_handshake(listener, identity) as late:
            time.sleep(1.2)  # noqa: ASYNC251 # The listener is busy, and the connection is in the kernel's queue.
            await until(lambda: listener.queue.turned_away == 1)
            await until(lambda: select.select([late], [], [], 0)[0])
            with pytest.raises(ConnectionResetError):
                late.do_handshake()
        assert listener.refused == []


def test_long_rounds_lower_the_number_of_handshakes_to_one_and_short_ones_raise_it():
    queue = HandshakeQueue()
    assert [queue.quota(0.01) for _ in range(9)] == [2, 3, 4, 5, 6, 7, 8, 8, 8]
    assert [queue.quota(1.0) for _ in range(4)] == [4, 2, 1, 1]


def test_clients_that_claim_to_be_urgent_leave_the_others_a_tenth():
    queue = HandshakeQueue()
    for number in range(100):
        queue.add(("ordinary", number), is_urgent=False)
        queue.add(("urgent", number), is_urgent=True)
    taken = [queue.take() for _ in range(100)]
    assert [number for kind, number in taken if kind == "ordinary"] == list(range(10))
    assert [number for kind, number in taken if kind == "urgent"] == list(range(90))
