"""Opens TCP connections, directly or through an HTTP proxy's CONNECT tunnel (RFC 9110, 9.3.6).

The proxy resolves the host name and only relays bytes, so TLS runs from end to end. No error contains the login.
"""

import asyncio
import base64
import os
import re
import socket
import ssl
from contextlib import suppress
from dataclasses import dataclass, field
from typing import Final
from urllib.parse import quote, unquote

from tidegate_runtime.address import Address, AddressError
from tidegate_runtime.failures import detached

CONNECT_TIMEOUT_S: Final = 5.0
"""The timeout for the TCP connection to one address of a host name."""
TUNNEL_TIMEOUT_S: Final = 20.0
"""The timeout for the proxy's response. The proxy has to resolve the name and to connect first."""
IDLE_S_MIN: Final = 2.0
"""A tunnel that is closed after at least this much silence may have met the proxy's idle timeout."""

_NEXT_ADDRESS_S: Final = 2.0
"""If one DNS name resolves to several addresses, how long to wait for one before trying the next as well."""
_HEAD_BYTES_MAX: Final = 16_384
_STATUS: Final = re.compile(r"HTTP/1\.[01] +([0-9]{3})([ -~]{0,60})")
_SCHEME: Final = re.compile(r"(?im)^(?:proxy|www)-authenticate:\s*([\w-]{1,20})")
_BASIC: Final = re.compile(r"(?im)^(?:proxy|www)-authenticate:(?:.*,)?\s*basic\b")


class ProxyError(Exception):
    """The proxy opened no tunnel. The message says why, and `hint` what to do."""

    def __init__(self, proxy: ProxyUrl, reason: str, *, hint: str) -> None:
        super().__init__(f"the proxy {proxy.address} {reason}")
        self.hint = hint


@dataclass(frozen=True, slots=True)
class ProxyUrl:
    """An HTTP proxy and the login to it. Its text form leaves out the login."""

    address: Address
    username: str | None = None
    password: str | None = field(default=None, repr=False)

    @classmethod
    def parse(cls, text: str) -> ProxyUrl:
        """Parse `http://[USER[:PASSWORD]@]HOST:PORT`. The user name and the password may be percent-encoded.

        Raises:
            AddressError: the text has another form. The message does not quote it, because any part may be a password.
        """
        scheme, _, rest = text.strip().partition("://")
        login, at, place = rest.rpartition("@")
        username, colon, password = login.partition(":")
        with suppress(AddressError):
            address = Address.parse(place.removesuffix("/"))
            if scheme.lower() == "http" and address.port and (username or not at):
                username, password = (unquote(part, errors="surrogateescape") for part in (username, password))
                return cls(address, username if at else None, password if colon else None)
        raise AddressError(
            "a proxy is http://HOST:PORT or http://USER:PASSWORD@HOST:PORT, for example http://proxy.example:3128; "
            "https:// and SOCKS proxies are not supported"
        )

    @property
    def secret_text(self) -> str:
        """The URL including the login, in the form that `parse` reads."""
        parts = [one for one in (self.username, self.password) if one is not None]
        login = ":".join(quote(one, safe="", errors="surrogateescape") for one in parts)
        return f"http://{login}@{self.address}" if login else str(self)

    def __str__(self) -> str:
        return f"http://{self.address}"


async def dial(address: Address, proxy: ProxyUrl | None = None) -> socket.socket:
    """Return a non-blocking socket that is connected to `address`.

    Raises:
        ProxyError: the proxy opened no tunnel.
        OSError, UnicodeError: there is no proxy, and the connection failed; or the host name is malformed.
    """
    if proxy is None:
        return await _connect(address)
    target = Address(address.host.encode("idna").decode(), address.port)
    hint = "check the host and the port in the setting proxy, and that it is an HTTP proxy"
    try:
        connected = await _connect(proxy.address)
    except (OSError, UnicodeError) as error:
        raise ProxyError(proxy, f"can't be reached: {connection_failure(error)}", hint=hint) from error
    with connected:
        try:
            async with asyncio.timeout(TUNNEL_TIMEOUT_S):
                await asyncio.get_running_loop().sock_sendall(connected, _request(target, proxy))
                head = await _read_head(connected)
        except TimeoutError as error:
            reason = f"has not answered the request for {target} within {TUNNEL_TIMEOUT_S:g} s"
            raise ProxyError(proxy, reason, hint=f"{hint} that can reach {target}") from error
        except OSError:
            head = ""
        if (status := _STATUS.match(head)) is None:
            reason = "does not answer with HTTP" if head else "closed the connection without an answer"
            raise ProxyError(proxy, reason, hint=f"{hint} that serves this machine")
        if not status[1].startswith("2"):
            raise _refusal(proxy, target, status, head)
        return connected.dup()


async def open_stream(
    address: Address, context: ssl.SSLContext | None, proxy: ProxyUrl | None, *, limit_bytes: int = 65_536
) -> tuple[asyncio.StreamReader, asyncio.StreamWriter]:
    """As `asyncio.open_connection`, through the proxy if there is one. Raises as `dial` does, or `ssl.SSLError`."""
    if proxy is None:
        return await asyncio.open_connection(
            address.host, address.port, ssl=context, limit=limit_bytes, happy_eyeballs_delay=_NEXT_ADDRESS_S
        )
    name = None if context is None else address.host
    tunnel = await dial(address, proxy)
    return await asyncio.open_connection(sock=tunnel, ssl=context, server_hostname=name, limit=limit_bytes)


def connection_failure(error: Exception) -> str:
    """Describe for people why a TCP connection has failed."""
    if isinstance(error, socket.gaierror | UnicodeError):
        return f"its host name can't be resolved: {error}"
    if isinstance(error, TimeoutError):
        return "no answer: the link is down, or a firewall drops the packets"
    return os.strerror(error.errno) if isinstance(error, OSError) and error.errno else str(error)


async def _connect(address: Address) -> socket.socket:
    """Connect to the first address of a host name that accepts the connection."""
    loop = asyncio.get_running_loop()
    failure = OSError("its host name has no address")
    for family, kind, protocol, _, place in await loop.getaddrinfo(address.host, address.port, type=socket.SOCK_STREAM):
        try:
            with socket.socket(family, kind, protocol) as sock:
                sock.setblocking(False)
                async with asyncio.timeout(CONNECT_TIMEOUT_S):
                    await loop.sock_connect(sock, place)
                return sock.dup()
        except OSError as error:
            failure = detached(error)
    raise detached(failure)


def _request(target: Address, proxy: ProxyUrl) -> bytes:
    lines = [f"CONNECT {target} HTTP/1.1", f"Host: {target}", "User-Agent: tidegate"]
    if proxy.username is not None:
        login = f"{proxy.username}:{proxy.password or ''}".encode(errors="surrogateescape")
        lines.append(f"Proxy-Authorization: Basic {base64.b64encode(login).decode()}")
    return "\r\n".join([*lines, "", ""]).encode()


async def _read_head(connected: socket.socket) -> str:
    """Read a response's status line and headers, or the first bytes of anything else.

    It reads byte by byte, because what follows belongs to the tunnel.
    """
    loop, head = asyncio.get_running_loop(), bytearray()
    while len(head) < _HEAD_BYTES_MAX and b"HTTP/".startswith(head[:5]) and not head.endswith((b"\n\r\n", b"\n\n")):
        if not (byte := await loop.sock_recv(connected, 1)):
            break
        head += byte
    return head.decode("latin-1")


def _refusal(proxy: ProxyUrl, target: Address, status: re.Match[str], head: str) -> ProxyError:
    code, said = int(status[1]), f"({status[1]}{status[2].rstrip()})"
    if code in (401, 407):  # tinyproxy answers a wrong password with 401
        if (schemes := _SCHEME.findall(head)) and not _BASIC.search(head):
            reason = f"accepts only {' or '.join(schemes[:4])} logins, and Tidegate supports only Basic {said}"
            hint = "ask its administrator for Basic or an exemption, or run a local relay such as cntlm"
        elif proxy.username is None:
            reason, hint = f"requires a login {said}", f"set proxy to http://USER:PASSWORD@{proxy.address}"
        else:
            reason = f"rejects the login {said}"
            hint = "check the user name and the password; in the proxy's URL, write % as %25"
    elif code >= 500:
        reason = f"can't connect to {target} {said}"
        hint = "check that the bridge is running, and that the proxy can resolve and reach it"
    else:
        reason, hint = f"refuses a tunnel to {target} {said}", f"ask its administrator to allow CONNECT to {target}"
        if target.port != 443:
            hint += "; most proxies allow only port 443, which `tidegate server install --port 443` adds"
    return ProxyError(proxy, reason, hint=hint)
