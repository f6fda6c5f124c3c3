"""Tests that the join port makes a crowd of slow sites wait, and that silent connections keep no site out."""

import asyncio
import json
import socket
import ssl
from contextlib import ExitStack, asynccontextmanager, closing
from functools import partial

import pytest

from tests.support.certificates import Authority
from tests.support.proxies import tinyproxy
from tidegate_bridge.sites import listener
from tidegate_runtime.address import Address
from tidegate_runtime.enrolment import ask
from tidegate_runtime.proxy import ProxyUrl
from tidegate_runtime.tls.identity import ListenerContext, unverified_context

pytestmark = pytest.mark.slow


@asynccontextmanager
async def join_port(directory):
    async def answer(question, _shown):
        if question.get("wait"):
            await asyncio.Event().wait()
        return {"asked": question["ask"]}

    own = Authority(directory).identity("bridge")
    context = ListenerContext.of(own.certificate, own.key, [own.authorities], lenient=True)
    async with listener.JoinListener(answer).open(Address("127.0.0.1", 0), context) as address:
        yield Address.parse(address)


async def test_no_handshake_is_cut_off_while_hundreds_wait_for_their_sites(tmp_path, monkeypatch):
    patient = partial(listener.TlsAcceptor, handshake_timeout_s=600)  # only the limit on their number is tested
    monkeypatch.setattr(listener, "TlsAcceptor", patient)
    count, context = 300, unverified_context()
    context.set_ecdh_curve("prime256v1")  # the cheapest that every Python can select
    all_half_done = asyncio.Barrier(count)

    async def site(address):
        reader, writer = await asyncio.open_connection(address.host, address.port)
        incoming, outgoing = ssl.MemoryBIO(), ssl.MemoryBIO()
        tls = context.wrap_bio(incoming, outgoing)

        async def complete(step):
            while True:
                try:
                    return step()
                except ssl.SSLWantReadError:
                    writer.write(outgoing.read())
                    data = await reader.read(65_536)
                    assert data, "the bridge closed the connection"
                    incoming.write(data)

        with closing(writer):
            await complete(tls.do_handshake)
            await all_half_done.wait()  # the last flight of the handshake is still unsent
            tls.write(b'{"ask": "status"}\n')
            return json.loads(await complete(tls.read))

    async with join_port(tmp_path) as address:
        assert await asyncio.gather(*(site(address) for _ in range(count))) == count * [{"asked": "status"}]


async def test_silent_connections_keep_no_site_out(tmp_path, monkeypatch):
    monkeypatch.setattr(listener, "STRANGERS_MAX", 20)
    async with join_port(tmp_path) as address:
        with ExitStack() as stack:
            for _ in range(60):
                silent = stack.enter_context(socket.socket())
                silent.setblocking(False)
                await asyncio.get_running_loop().sock_connect(silent, (address.host, address.port))
            async with asyncio.timeout(10):  # before the silent ones time out
                assert await ask(address, unverified_context(), {"ask": "status"}) == {"asked": "status"}


@pytest.mark.peer("tinyproxy")
async def test_a_long_poll_that_a_proxy_closes_as_idle_does_not_fail(tmp_path):
    async with join_port(tmp_path / "pki") as address:
        with tinyproxy(tmp_path, f"ConnectPort {address.port}", "Timeout 3") as proxy:
            question, url = {"ask": "check", "wait": True}, ProxyUrl.parse(f"http://{proxy}")
            assert await ask(address, unverified_context(), question, url) == {"asked": "check", "again_s": 1}
