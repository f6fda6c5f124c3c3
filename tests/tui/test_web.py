"""Tests the monitor's web server and its page without a browser. tests/e2e/test_monitor_web.py uses one."""

import asyncio
import base64
import contextlib
import gc
import re
import shlex
import sys
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from urllib.parse import urljoin, urlsplit

import aiohttp
import psutil
import pytest

from tests.support.waiting import until
from tidegate_runtime.address import Address
from tidegate_tui.web import WebSettings, serve
from tidegate_wire.errors import ConfigError

PROGRAM = r"import os; os.write(1, b'__GANGLION__\nD\0\0\0\4' + os.getpid().to_bytes(4)); os.read(0, 1)"
ECHO = shlex.join(["exec", sys.executable, "-c", PROGRAM])
"""Stands in for the monitor. It greets textual-serve, sends its process id to the tab, and exits at the first input."""


@asynccontextmanager
async def served(command: str = ECHO) -> AsyncIterator[str]:
    url: asyncio.Future[str] = asyncio.get_running_loop().create_future()
    settings = WebSettings(listen=Address("127.0.0.1", 0), command=command, title="Tidegate")
    task = asyncio.ensure_future(serve(settings, url.set_result))
    try:
        yield await asyncio.wait_for(url, 20)
    finally:
        task.cancel()
        with contextlib.suppress(asyncio.CancelledError):
            await task


async def test_the_page_and_all_that_it_loads_come_from_this_host() -> None:
    async with served() as url, aiohttp.ClientSession() as client, client.get(url) as page:
        text = await page.text()
        policy = page.headers["Content-Security-Policy"]
        assert page.status == 200
        assert not re.search(r"""(?:src|href)=["']https?:|url\(["']?https?:""", text)
        assert policy.startswith("default-src 'self'")
        for path in re.findall(r"""["'](/static/[^"']+)["']""", text):
            async with client.get(urljoin(url, path)) as part:
                assert part.status == 200, path


async def test_another_user_of_the_machine_gets_neither_the_page_nor_a_monitor() -> None:
    async with served() as url, served() as other, aiohttp.ClientSession() as client:
        origin, secret = urljoin(url, "/")[:-1], urlsplit(url).path
        for path in ("/", urlsplit(other).path, f"{secret[:-2]}/", "/None/", "/ü/"):
            async with client.get(origin + path) as page:
                assert (page.status, secret in await page.text()) == (403, False)
            with pytest.raises(aiohttp.WSServerHandshakeError) as refused:
                await client.ws_connect(f"{origin}{path}ws", headers={"Origin": origin})
            assert refused.value.status == 403


async def test_a_web_page_from_elsewhere_does_not_reach_the_monitor() -> None:
    async with served() as url, aiohttp.ClientSession() as client:
        for origin in ("http://evil.example", "null", f"http://evil.{urlsplit(url).netloc}"):
            with pytest.raises(aiohttp.WSServerHandshakeError) as refused:
                await client.ws_connect(url + "ws", headers={"Origin": origin})
            assert refused.value.status == 403


async def test_a_name_that_was_rebound_to_loopback_is_refused() -> None:
    async with served() as url, aiohttp.ClientSession() as client:
        async with client.get(url, headers={"Host": "rebound.example"}) as page:
            assert page.status == 403
        async with client.get(url, headers={"Host": f"localhost:{urlsplit(url).port}"}) as page:
            assert page.status == 200


async def test_the_servers_end_ends_open_tabs_and_their_processes() -> None:
    async with aiohttp.ClientSession() as client:
        async with served() as url:
            tab = await client.ws_connect(url + "ws", headers={"Origin": urljoin(url, "/")[:-1]})
            pid = int.from_bytes(await asyncio.wait_for(tab.receive_bytes(), 20))
            # The server hides the process, and the event loop must outlive its pipes.
            (transport,) = [
                one
                for one in gc.get_objects()
                if issubclass(type(one), asyncio.SubprocessTransport) and one.get_pid() == pid
            ]
            receiving = asyncio.ensure_future(tab.receive())  # as a browser, which answers the server's goodbye
        message = await asyncio.wait_for(receiving, 20)
        assert message.type in (aiohttp.WSMsgType.CLOSE, aiohttp.WSMsgType.CLOSED, aiohttp.WSMsgType.CLOSING)
        await tab.close()
    await until(lambda: not psutil.pid_exists(pid) and transport.is_closing(), "the process exits")


async def test_an_address_in_use_is_said_with_what_to_type() -> None:
    async with served() as url:
        port = urlsplit(url).port
        assert port is not None
        settings = WebSettings(listen=Address("127.0.0.1", port), command=ECHO, title="Tidegate")
        with pytest.raises(ConfigError, match="can't listen on") as refused:
            await serve(settings, lambda _url: None)
        assert "--web" in refused.value.hint


async def test_a_request_without_a_host_that_is_a_name_is_refused() -> None:
    async with served() as url:
        address = urlsplit(url)
        assert address.port is not None
        reader, writer = await asyncio.open_connection(address.hostname, address.port)
        key = base64.b64encode(b"0" * 16).decode()
        writer.write(
            f"GET {address.path}ws HTTP/1.1\r\nHost: [oops\r\nUpgrade: websocket\r\nConnection: Upgrade\r\n"
            f"Sec-WebSocket-Key: {key}\r\nSec-WebSocket-Version: 13\r\n\r\n".encode()
        )
        await writer.drain()
        status = await asyncio.wait_for(reader.readline(), 20)
        writer.close()
        with contextlib.suppress(ConnectionError):
            await writer.wait_closed()
        assert status.split()[1] in (b"400", b"403")
