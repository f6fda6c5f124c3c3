"""Serves the monitor to browsers through textual-serve, with a page that loads nothing from other hosts.

Each browser tab gets its own monitor process, with the login of whoever started the server. Every user of a machine can
reach its loopback address, so the page and its WebSocket are below a secret path. A cookie would not do, because a
browser sends it to every port of a host. Only the static files, and downloads with their random keys, are outside.

Browsers let any web page open a WebSocket to 127.0.0.1, so the server also requires the Origin header to name its own
page. When it listens on loopback, it requires a loopback Host header, which defeats DNS rebinding.
"""

import asyncio
import ipaddress
import secrets
from collections.abc import Awaitable, Callable
from dataclasses import dataclass
from pathlib import Path
from typing import Any, Final
from urllib.parse import urlsplit

from aiohttp import WSCloseCode, web
from textual_serve.server import Server

from tidegate_runtime.address import Address
from tidegate_wire.errors import ConfigError

SESSIONS_MAX: Final = 8
"""Browser tabs at once: each is a process of about 80 MB that reads the whole cluster."""
SHUTDOWN_S: Final = 5.0
"""How long open tabs have to end when the server stops."""
_SECURITY_HEADERS: Final = {
    # Nothing is ever loaded from another host; the page's own script and style stand in it.
    "Content-Security-Policy": (
        "default-src 'self'; script-src 'self' 'unsafe-inline'; style-src 'self' 'unsafe-inline'; "
        "font-src 'self' data:; img-src 'self' data:; connect-src 'self' ws: wss:; frame-ancestors 'none'"
    ),
    "X-Content-Type-Options": "nosniff",
    "Referrer-Policy": "no-referrer",
}

Handler = Callable[[web.Request], Awaitable[web.StreamResponse]]


@dataclass(frozen=True, slots=True, kw_only=True)
class WebSettings:
    """Holds the address to listen on, and the command that each tab runs."""

    listen: Address
    command: str
    """The shell command that runs the monitor in a terminal."""
    title: str


async def serve(settings: WebSettings, on_ready: Callable[[str], None]) -> None:
    """Serve until cancelled; `on_ready` is given the page's URL.

    Raises:
        ConfigError: the address can't be listened on.
    """
    server = _MonitorServer(settings)
    runner = web.AppRunner(await server.make_app(), shutdown_timeout=SHUTDOWN_S, access_log=None)
    await runner.setup()
    try:
        try:
            await web.TCPSite(runner, settings.listen.host, settings.listen.port).start()
        except OSError as error:
            raise ConfigError(
                f"--web: can't listen on {settings.listen}: {error.strerror or error}",
                hint="choose another port, for example --web 127.0.0.1:8001, or 0 for any that is free",
            ) from error
        host, port = runner.addresses[0][:2]
        on_ready(f"http://{Address(host, port)}/{server.secret}/")
        await asyncio.get_running_loop().create_future()
    finally:
        await runner.cleanup()


class _MonitorServer(Server):
    """Extends textual-serve's server with our page, the secret, the origin checks and a limit on tabs."""

    def __init__(self, settings: WebSettings) -> None:
        super().__init__(
            settings.command,
            host=settings.listen.host,
            port=settings.listen.port,
            title=settings.title,
            templates_path=Path(__file__).parent,
        )
        self.secret = secrets.token_urlsafe(24)
        self._on_loopback = _is_loopback(settings.listen.host)
        self._open: set[asyncio.Task[Any]] = set()

    async def make_app(self) -> web.Application:
        """The aiohttp application."""
        app = await self._make_app()
        app.router.add_get("/{secret}/", self.handle_index)
        app.router.add_get("/{secret}/ws", self.handle_websocket)
        app.middlewares.append(self._guard)
        return app

    async def on_startup(self, app: web.Application) -> None:
        """Do nothing. textual-serve would print its name here, and the caller prints ours."""

    async def on_shutdown(self, app: web.Application) -> None:  # noqa: ARG002 # the seam's
        """End all open tabs, so that their processes end."""
        for task in self._open:
            task.cancel()
        if self._open:
            await asyncio.wait(self._open, timeout=SHUTDOWN_S)

    @web.middleware
    async def _guard(self, request: web.Request, handler: Handler) -> web.StreamResponse:
        if self._on_loopback and not _is_loopback(_host_of(f"//{request.host}")):
            raise web.HTTPForbidden(text=f"{request.host} is not this machine's own name; use 127.0.0.1 or localhost\n")
        is_public = request.match_info.route.name in ("static", "download")
        if not (is_public or secrets.compare_digest(ascii(request.match_info.get("secret")), ascii(self.secret))):
            raise web.HTTPForbidden(text="Open the whole address that `tidegate tui --web` has printed.\n")
        response = await handler(request)
        if not response.prepared:
            response.headers.update(_SECURITY_HEADERS)
        return response

    async def handle_websocket(self, request: web.Request) -> web.WebSocketResponse:
        """Accept a tab's WebSocket, if it comes from our own page and the limit on tabs is not reached."""
        origin = request.headers.get("Origin", "")
        if origin.partition("://")[2] != request.host:
            raise web.HTTPForbidden(text="Only the monitor's own page may open this WebSocket.\n")
        if len(self._open) >= SESSIONS_MAX:
            refused = web.WebSocketResponse()
            await refused.prepare(request)
            message = f"{SESSIONS_MAX} tabs are open already"
            await refused.close(code=WSCloseCode.TRY_AGAIN_LATER, message=message.encode())
            return refused
        task = asyncio.current_task()
        assert task is not None
        self._open.add(task)
        try:
            return await super().handle_websocket(request)
        finally:
            self._open.discard(task)


def _host_of(url: str) -> str:
    """The host of a URL; empty where it has none, or is no URL."""
    try:
        return urlsplit(url).hostname or ""
    except ValueError:
        return ""


def _is_loopback(host: str) -> bool:
    if host == "localhost" or host.endswith(".localhost"):
        return True
    try:
        return ipaddress.ip_address(host).is_loopback
    except ValueError:
        return False
