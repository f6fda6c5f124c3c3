"""Tunnels through squid, and through proxies that misbehave."""

import asyncio
import json
from contextlib import asynccontextmanager, closing

import pytest

from tests.support.ports import free_port
from tests.support.proxies import squid
from tests.support.waiting import until
from tidegate_admin.install.installation import holds_password
from tidegate_edge.upgrade import installer
from tidegate_runtime import proxy as module
from tidegate_runtime.address import Address, AddressError, hide_password
from tidegate_runtime.proxy import ProxyError, ProxyUrl, dial, open_stream

PASSWORD = "s3cret @:/#?\"'\\ä%"


@pytest.mark.parametrize("user", ["plant", "CORP\\plant", "plant@corp.example"])
@pytest.mark.parametrize("place", ["proxy:3128", "[2001:db8::1]:3128"])
def test_a_login_may_have_any_character_and_is_never_shown(user, place, tmp_path):
    typed = f"http://{user}:{PASSWORD}@{place}/"
    url = ProxyUrl.parse(typed)
    assert url == ProxyUrl(Address.parse(place), user, PASSWORD) == ProxyUrl.parse(url.secret_text)
    assert "s3cret" not in f"{url} {url!r} {hide_password(url.secret_text)} {hide_password(json.dumps(typed))}"
    (tmp_path / "request").write_bytes(installer.Request("download", "1", proxy=url.secret_text).encode())
    for_apt = installer._proxy_variables(installer.Request.read(tmp_path / "request").proxy)
    assert for_apt == {"http_proxy": url.secret_text, "https_proxy": url.secret_text}
    assert holds_password(f"id = 'a'\nproxy = {json.dumps(typed)}\n")


@pytest.mark.parametrize(
    "text", ["a:s3cret@p:1", "https://a:s3cret@p:1", "http://a:s3cret", "http://a:s3cret@p", "http://:s3cret@p:1"]
)
def test_the_error_for_a_malformed_url_does_not_quote_it(text):
    with pytest.raises(AddressError, match="http://HOST:PORT") as raised:
        ProxyUrl.parse(text)
    assert "s3cret" not in str(raised.value)


@asynccontextmanager
async def answering(response):
    """Yield a server that answers a request's head with these bytes, or never for None, and the heads it has got."""
    heads, answered = [], []

    async def answer(reader, writer):
        with closing(writer):
            heads.append(await reader.readuntil(b"\r\n\r\n"))
            writer.write(await reader.read() if response is None else response)
        await writer.wait_closed()
        answered.append(writer)

    async with await asyncio.start_server(answer, "127.0.0.1", 0) as server:
        yield Address(*server.sockets[0].getsockname()), heads
        await until(lambda: 0 < len(answered) == len(heads))


@pytest.mark.parametrize(
    ("host", "target"), [("2001:db8::1", b"[2001:db8::1]:443"), ("bücher.invalid", b"xn--bcher-kva.invalid:443")]
)
async def test_the_proxy_resolves_the_host_and_no_byte_of_the_tunnel_is_lost(host, target):
    async with answering(b"HTTP/1.0 200 OK\nVia: x\n\nfirst") as (address, heads):
        reader, writer = await open_stream(Address(host, 443), None, ProxyUrl(address))
        assert await reader.read() == b"first"
        writer.close()
    assert heads[0].startswith(b"CONNECT %b HTTP/1.1\r\nHost: %b\r\n" % (target, target))


@pytest.mark.parametrize(
    ("response", "reason"),
    [
        (b"HTTP/1.1 407 X\r\nProxy-Authenticate: Negotiate\r\nProxy-Authenticate: NTLM\r\n\r\n", "Negotiate or NTLM"),
        (b'HTTP/1.1 407 X\r\nProxy-Authenticate: NTLM, Basic realm="x"\r\n\r\n', "rejects the login"),
        (b"HTTP/1.1 502 Bad Gateway\r\n\r\n", r"can't connect to gw.invalid:443 \(502 Bad Gateway\)"),
        (b"HTTP/1.1 302 \x1b[2J\r\n\r\n", r"refuses a tunnel to gw.invalid:443 \(302\)"),
        (b"SSH-2.0-OpenSSH\r\n", "does not answer with HTTP"),
        (b"", "closed the connection without an answer"),
        (None, "has not answered"),
    ],
)
async def test_a_failure_says_what_the_proxy_did(response, reason, monkeypatch):
    if response is None:
        monkeypatch.setattr(module, "TUNNEL_TIMEOUT_S", 0.2)
    async with answering(response) as (address, _):
        with pytest.raises(ProxyError, match=reason):
            await dial(Address("gw.invalid", 443), ProxyUrl(address, "plant", PASSWORD))


@pytest.mark.slow
@pytest.mark.peer("squid")
async def test_squid_takes_special_characters_and_its_refusals_are_explained():
    async with answering(b"pong") as (server, _):
        closed, denied = (Address("127.0.0.1", free_port()) for _ in range(2))
        with squid("plant", PASSWORD, f"acl denied port {denied.port}", "http_access deny denied") as address:
            good = ProxyUrl(address, "plant", PASSWORD)
            reader, writer = await open_stream(server, None, good)
            writer.write(b"ping\r\n\r\n")
            assert await reader.read() == b"pong"
            writer.close()
            for target, proxy, reason in (
                (server, ProxyUrl(address), r"requires a login \(407"),
                (server, ProxyUrl(address, "plant", "wrong"), r"rejects the login \(407"),
                (denied, good, r"refuses a tunnel to .* \(403"),
                (closed, good, r"can't connect to .* \(503"),
                (server, ProxyUrl(closed), "can't be reached: Connection refused"),
            ):
                with pytest.raises(ProxyError, match=reason):
                    await dial(target, proxy)
